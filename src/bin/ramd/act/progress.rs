//! How far a copy is.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use pgraft::cluster::Address;
use pgraft::size;

use crate::base::daemon::Daemon;
use crate::base::threads;
use crate::observe::sql::{Target, first_value, query};

const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(5);
/// The copy comes from the same address as this query. The total is an estimate.
const SQL: &str = "\
    SELECT CASE WHEN phase <> 'streaming database files' THEN phase \
      ELSE format('%s of %s copied', pg_size_pretty(backup_streamed), \
        pg_size_pretty(greatest(backup_total, backup_streamed))) END \
    FROM pg_stat_progress_basebackup JOIN pg_stat_activity USING (pid) \
    WHERE client_addr IS NOT DISTINCT FROM inet_client_addr() AND application_name = 'ramd'";

/// Publishes the progress of a copy of this server until the value is dropped.
pub fn watch_copy(daemon: &Daemon, primary: &Address) -> Sender<()> {
    let target = Target::member(daemon, primary);
    watch(daemon, move || first_value(query(&target, SQL, TIMEOUT).ok()?))
}

/// The same for a program that fills these directories with a backup of that server.
pub fn watch_restore(daemon: &Daemon, primary: &Address, directories: Vec<PathBuf>) -> Sender<()> {
    let sql = "SELECT pg_size_pretty(sum(pg_database_size(oid))) FROM pg_database";
    let total = query(&Target::member(daemon, primary), sql, TIMEOUT).ok().and_then(first_value);
    let total = total.map_or(String::new(), |total| format!(" of about {total}"));
    watch(daemon, move || {
        let bytes: u64 = directories.iter().map(|directory| bytes_in(directory)).sum();
        Some(format!("{}{total} restored", size::format(bytes)))
    })
}

fn bytes_in(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let found = entry.metadata().ok()?;
            Some(if found.is_dir() { bytes_in(&entry.path()) } else { found.len() })
        })
        .sum()
}

fn watch(daemon: &Daemon, measure: impl Fn() -> Option<String> + Send + 'static) -> Sender<()> {
    let ((running, ended), daemon) = (channel(), daemon.clone());
    let spawned = threads::spawn("ramd progress", move || {
        let mut pause = INTERVAL;
        while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            let started = Instant::now();
            daemon.set_progress(measure().unwrap_or_default());
            // A database may have millions of files.
            pause = INTERVAL.max(10 * started.elapsed());
        }
        daemon.set_progress(String::new());
    });
    if let Err(error) = spawned {
        log::warn!("{error}");
    }
    running
}
