//! Asks the servers for what [`crate::report::plan::losses`] compares.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::Api;
use super::forecast::{TIMEOUT, target_of};
use crate::model::member::Member;
use crate::observe::sql::{Row, Target, query};
use crate::report::plan::losses::{self, Slot, Slots};

/// A standby needs a few seconds to copy a new slot. `pgraftctl` waits 20 s for a plan.
const COPY_TIMEOUT: Duration = Duration::from_secs(8);
const INTERVAL: Duration = Duration::from_millis(200);
/// The server lists the files of all its databases.
const FILES_TIMEOUT: Duration = Duration::from_secs(4);

/// The copy of a logical slot is temporary until it is usable.
const SLOTS: &str = "\
    SELECT slot_name, datoid, restart_lsn - '0/0' FROM pg_replication_slots \
    WHERE NOT temporary AND invalidation_reason IS NULL AND slot_name !~ '^pgraft_([0-9]+|site)$'";

/// The databases with an unlogged table that has pages. This reads the directories, because ramd
/// may not be allowed to connect to each database. Each unlogged relation has an `_init` file,
/// which is empty only for a table.
const UNLOGGED: &str = "\
    SELECT DISTINCT datname FROM pg_database d, pg_tablespace t, pg_control_system(), \
        format('%s/%s', CASE spcname WHEN 'pg_default' THEN 'base' \
            ELSE format('pg_tblspc/%s/PG_%s_%s', t.oid, \
                current_setting('server_version_num')::int / 10000, catalog_version_no) END, \
            d.oid) directory, \
        pg_ls_dir(directory, true, false) file \
    WHERE CASE WHEN file ~ '^[0-9]+_init$' \
        THEN (pg_stat_file(directory || '/' || file, true)).size = 0 \
            AND (pg_stat_file(directory || '/' || split_part(file, '_', 1), true)).size > 0 END \
    ORDER BY 1";

/// `None` if the server does not answer.
pub fn slots(server: &Target) -> Option<Slots> {
    let slot = |row: Row| {
        let [name, database, lsn] = <[Option<String>; 3]>::try_from(row).ok()?;
        let database = database.and_then(|it| it.parse().ok());
        Some((name?, Slot { database, restart_lsn: lsn.and_then(|it| it.parse().ok()) }))
    };
    query(server, SLOTS, TIMEOUT).ok()?.into_iter().map(slot).collect()
}

fn unlogged_rows(server: &Target) -> Option<Vec<String>> {
    let rows = query(server, UNLOGGED, FILES_TIMEOUT).ok()?;
    Some(losses::of_unlogged_tables(&Vec::from_iter(rows.into_iter().flatten().flatten())))
}

/// What is destroyed if `next` replaces `primary`; `None` if the primary does not answer. Waits
/// for missing copies of slots, but not beyond [`COPY_TIMEOUT`] after the plan has `begun`.
pub fn of_new_primary(
    api: &Api,
    primary: &Member,
    next: &Member,
    begun: Instant,
) -> Option<Vec<String>> {
    let (primary, next) = (target_of(&api.daemon, primary)?, target_of(&api.daemon, next));
    let rows = unlogged_rows(&primary)?;
    loop {
        // Slots only advance, so in this order a copy cannot seem to be ahead of its original.
        let copies = next.as_ref().and_then(slots).unwrap_or_default();
        let lost = losses::of_slots(&slots(&primary)?, &copies);
        if lost.is_empty() || begun.elapsed() >= COPY_TIMEOUT {
            return Some([lost, rows].concat());
        }
        sleep(INTERVAL);
    }
}

/// What is destroyed if the site of this primary becomes a standby site. It keeps its physical
/// slots.
pub fn of_demoted_site(primary: Option<Target>) -> Vec<String> {
    let known = primary.and_then(|primary| {
        let mut logical = slots(&primary)?;
        logical.retain(|_, slot| slot.database.is_some());
        Some([losses::of_slots(&logical, &Slots::new()), unlogged_rows(&primary)?].concat())
    });
    known.unwrap_or_else(|| vec![losses::unknown("the primary")])
}
