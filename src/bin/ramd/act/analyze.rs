//! Gives autovacuum its counters back after a promotion. A standby does not count dead rows, so the
//! new primary would vacuum a table only after as many further changes. `ANALYZE` estimates them.

use std::time::{Duration, Instant};

use super::upgrade::upkeep::Superuser;
use crate::base::clock::{iso8601, unix_ms};
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::observe::monitor::Monitor;

/// In this time, the clients return, and the former primary is repaired.
const DELAY_MS: u64 = 30_000;
/// After this time, no further table is begun, so that the thread can do its other work.
const SLICE: Duration = Duration::from_secs(1);
/// As gentle as autovacuum. A table that is locked is in use, and is left to autovacuum.
const ANALYZE: &str = "SET vacuum_cost_delay = '2ms'; SET client_min_messages = error; \
                       ANALYZE (SKIP_LOCKED)";

/// The tables that autovacuum would have to treat, and that were not analyzed since this time.
fn tables(since: &str) -> String {
    format!(
        "SELECT format('%I.%I', schemaname, s.relname) \
         FROM pg_stat_all_tables s JOIN pg_class c ON c.oid = relid \
         WHERE relkind IN ('r', 'm') AND relpersistence = 'p' AND relpages > 8 \
           AND coalesce(greatest(last_analyze, last_autoanalyze) < '{since}', true) \
           AND current_setting('autovacuum')::bool AND NOT EXISTS (SELECT \
             FROM pg_options_to_table(reloptions) \
             WHERE CASE option_name WHEN 'autovacuum_enabled' THEN NOT option_value::bool END) \
         ORDER BY relpages"
    )
}

/// The work after the last promotion. A ramd that starts finds the tables that are left.
#[derive(Default)]
pub struct Work {
    epoch: u64,
    databases: Vec<String>,
    /// The tables that remain in the last of the `databases`.
    tables: Option<Vec<String>>,
}

impl Work {
    pub fn run(&mut self, daemon: &Daemon, monitor: &Monitor) {
        let snapshot = monitor.latest();
        let own = daemon.pgraft.node_id.get();
        let serves =
            snapshot.page.as_ref().is_ok_and(|it| it.primary_id == own && !it.site.follows());
        let last = snapshot.moves.last().filter(|it| serves && it.to_id == own && it.has_ended);
        // After a day, autovacuum knows the tables that change.
        let is_due = |at: u64| (at + DELAY_MS..at + 86_400_000).contains(&unix_ms());
        let Some(last) = last.filter(|it| is_due(it.unix_ms)) else { return };
        let is_new = std::mem::replace(&mut self.epoch, last.epoch) != last.epoch;
        if (is_new || !self.databases.is_empty())
            && let Err(error) = self.go_on(daemon, is_new, &iso8601(last.unix_ms))
        {
            log::info!("tables are not analyzed after the promotion: {error}");
            self.databases.clear();
        }
    }

    fn go_on(&mut self, daemon: &Daemon, is_new: bool, since: &str) -> Result<()> {
        let (superuser, began) = (Superuser::log_in(daemon)?, Instant::now());
        if is_new {
            // A session would delay `CREATE DATABASE`.
            let sql = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate";
            (self.databases, self.tables) = (superuser.texts::<1>("", sql)?.concat(), None);
        }
        while let Some(database) = self.databases.last().filter(|_| began.elapsed() < SLICE) {
            // A database or a table may have been dropped meanwhile.
            let ask = |sql: &str| {
                let rows = superuser.texts::<1>(database, sql);
                rows.inspect_err(|error| log::debug!("{error}")).unwrap_or_default().concat()
            };
            match self.tables.get_or_insert_with(|| ask(&tables(since))).pop() {
                Some(table) => drop(ask(&format!("{ANALYZE} {table}"))),
                None => (_, self.tables) = (self.databases.pop(), None),
            }
        }
        Ok(())
    }
}
