//! Asks the servers what a new primary would mean and destroy.

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft::cluster::Address;

use super::Collector;
use crate::act::site;
use crate::base::daemon::Daemon;
use crate::base::threads;
use crate::model::member::Member;
use crate::observe::in_force::InForce;
use crate::observe::settings::in_log;
use crate::observe::site::ask_other;
use crate::observe::sql::{Target, texts};
use crate::observe::unloaded;
use crate::report::inventory::{Inventory, Outlook};
use crate::report::plan::losses::{Slot, Slots};

/// For a question to a server.
pub const TIMEOUT: Duration = Duration::from_millis(1500);
/// The server lists the files of all its databases.
const FILES_TIMEOUT: Duration = Duration::from_secs(4);

const OUTLOOK: &str = "\
    SELECT greatest(0, current_setting('max_wal_senders')::int - count(*)), \
        current_setting('default_transaction_read_only')::bool, \
        current_setting('archive_mode') <> 'off' \
            AND current_setting('archive_command') || current_setting('archive_library') <> '', \
        (SELECT count(*) FROM pg_subscription WHERE subenabled) \
            > current_setting('max_logical_replication_workers')::int \
    FROM pg_stat_replication \
    WHERE application_name !~ '^pgraft_[0-9]+$' AND application_name <> 'ramd'";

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

impl Collector {
    /// Asks all running servers at once. `with_losses`: the primary also tells what it would lose.
    pub fn ask_servers(&self, inventory: &mut Inventory, with_losses: bool) {
        let custom = inventory.nodes.values().flat_map(|it| it.custom_settings.clone());
        let custom = BTreeSet::from_iter(custom.chain(unloaded::custom_settings(&self.daemon)));
        let exceptions = in_log(&self.daemon).map(|(all, _)| all.exceptions).unwrap_or_default();
        let drain_ms = inventory.config().drain_timeout_ms;
        let ask = |member: &Member| {
            let (target, custom) =
                (target_of(&self.daemon, member)?, Vec::from_iter(custom.clone()));
            let is_primary = member.is_primary() && with_losses;
            let ask = move || {
                let mut own = outlook(&target)?;
                own.settings = InForce::of(target.clone(), &custom, TIMEOUT / 2);
                if is_primary {
                    own.unlogged = unlogged(&target);
                    own.long_transactions = long_transactions(&target, drain_ms);
                }
                Some(own)
            };
            Some((member.id, threads::ask("ramd query", ask).ok()?))
        };
        let running = inventory.cluster.members.iter().filter(|it| it.is_up());
        for (id, answer) in Vec::from_iter(running.filter_map(ask)) {
            let Ok(Some(mut outlook)) = answer.recv() else { continue };
            // An exception for a node is intended.
            let own = exceptions.iter().filter(|(node, _)| node.get() == id);
            own.flat_map(|(_, values)| values.keys())
                .for_each(|name| outlook.settings.ignore(name));
            inventory.servers.insert(id, outlook);
        }
    }

    /// Reads the slots again. They only advance, so if the primary comes last, a copy cannot seem
    /// to be ahead of its original.
    pub fn refresh_slots(&self, Inventory { cluster, servers, .. }: &mut Inventory) {
        let standbys = cluster.members.iter().filter(|it| !it.is_primary());
        for member in standbys.chain(cluster.primary()) {
            if let Some(outlook) = servers.get_mut(&member.id) {
                outlook.slots = target_of(&self.daemon, member).as_ref().and_then(slots);
            }
        }
    }

    /// Asks the primary of the other site, if that is the primary site.
    pub fn ask_other_site(&self, Inventory { status, other_site, .. }: &mut Inventory) {
        // A site that is known to be down does not delay the answer.
        let page = status.page().ok().filter(|_| status.site_link.error.is_empty());
        let other = page.and_then(|page| ask_other(&self.daemon, &(&page.site).into()).ok());
        *other_site = other.filter(|it| !it.site.follows()).map(|other| {
            let target = Target::member(&self.daemon, &other.address);
            outlook(&target).map_or_else(Outlook::default, |outlook| Outlook {
                restart_obstacle: site::restart_check::obstacle(&target, TIMEOUT / 2),
                unlogged: unlogged(&target),
                ..outlook
            })
        });
    }
}

pub fn target_of(daemon: &Daemon, member: &Member) -> Option<Target> {
    match member.id == daemon.pgraft.node_id.get() {
        true => Target::local(daemon).ok(),
        false => {
            Some(Target::member(daemon, &Address::new(member.host.as_ref()?, member.port?).ok()?))
        }
    }
}

fn outlook(server: &Target) -> Option<Outlook> {
    let [free, read_only, archives, lacks_workers] = texts(server, OUTLOOK, TIMEOUT).ok()?.pop()?;
    Some(Outlook {
        free_senders: free.parse().ok()?,
        is_read_only: read_only == "t",
        archives: archives == "t",
        lacks_workers: lacks_workers == "t",
        slots: slots(server),
        ..Outlook::default()
    })
}

fn slots(server: &Target) -> Option<Slots> {
    let slot = |[name, database, lsn]: [String; 3]| {
        (name, Slot { database: database.parse().ok(), restart_lsn: lsn.parse().ok() })
    };
    Some(texts(server, SLOTS, TIMEOUT).ok()?.into_iter().map(slot).collect())
}

fn unlogged(server: &Target) -> Option<Vec<String>> {
    Some(texts::<1>(server, UNLOGGED, FILES_TIMEOUT).ok()?.concat())
}

fn long_transactions(server: &Target, older_than_ms: u32) -> Vec<String> {
    let sql = format!(
        "SELECT format('%s (user %s, application %s, for %s s)', pid, to_json(usename), \
            to_json(application_name), floor(extract(epoch FROM now() - xact_start))) \
         FROM pg_stat_activity WHERE backend_type = 'client backend' \
            AND application_name <> 'ramd' AND xact_start < now() - interval '{older_than_ms} ms' \
         ORDER BY xact_start"
    );
    texts::<1>(server, &sql, TIMEOUT / 3).unwrap_or_default().concat()
}
