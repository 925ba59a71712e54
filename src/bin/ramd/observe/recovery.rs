//! Whether a server in recovery waits for WAL that it lacks, or is only late.

use std::fs;
use std::path::Path;

use pgraft::archive::{Field, State};
use pgraft::lsn::Lsn;
use pgraft::server::END_OF_ARCHIVE;
use pgraft::server::settings::STANDBY_LIMITS;
use pgraft::sys::parent;
use pgraft::wal_files::{first_lsn, is_segment_name, segment_start};

use super::control_data;
use super::page::Page;
use super::server::Server;
use super::sql::{Target, first_value, query};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};

/// Whether a server that accepts connections has found no more WAL in `pg_wal`, in the archive, and
/// on the primary. That is false while `recovery_min_apply_delay` or a query delays the replay.
pub fn waits_for_wal(daemon: &Daemon) -> Result<bool> {
    let end = State::open(&daemon.settings.data).get(Field::EndOfWal);
    let sql = format!(
        "SELECT wait_event IN ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval') \
         OR wait_event = 'RestoreCommand' \
         AND (pg_last_wal_replay_lsn() - '0/0' = {end} \
         OR application_name = concat('{END_OF_ARCHIVE} ', pg_last_wal_replay_lsn() - '0/0')) \
         FROM pg_stat_activity WHERE backend_type = 'startup'"
    );
    Ok(local_value(daemon, &sql)? == "t")
}

/// Whether the running server has a lower limit, such as `max_connections`, than its WAL needs.
pub fn has_low_settings(daemon: &Daemon, server: &Server) -> Result<bool> {
    let needed = STANDBY_LIMITS.into_iter().zip(control_data::read(server)?.limits);
    let tests = needed.map(|(name, value)| format!("current_setting('{name}')::int < {value}"));
    Ok(local_value(daemon, &format!("SELECT {}", Vec::from_iter(tests).join(" OR ")))? == "t")
}

/// Answers [`pgraft::repair::Question::EndsAt`].
pub fn ends_at(daemon: &Daemon, timeline: u32, lsn: Lsn) -> Result<bool> {
    let sql = format!(
        "SELECT pg_current_wal_insert_lsn() = '{lsn}' \
         AND pg_walfile_name(pg_current_wal_lsn()) LIKE '{timeline:08X}%' \
         AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name !~ '^pgraft_') \
         WHERE NOT pg_is_in_recovery()"
    );
    Ok(local_value(daemon, &sql)? == "t")
}

pub fn local_value(daemon: &Daemon, sql: &str) -> Result<String> {
    let rows = query(&Target::local(daemon)?, sql, daemon.settings.probe_timeout);
    Ok(first_value(rows.map_err(Error::query("local server"))?).unwrap_or_default())
}

/// What the startup process works on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Startup {
    /// The newest timeline that recovery knows on its way to the target timeline.
    pub timeline: u32,
    /// The beginning of the segment that is replayed or needed next.
    pub segment: u64,
    /// Whether `restore_command` is running.
    pub restoring: bool,
}

impl Startup {
    /// Reads the title of the process. With `update_process_title = off`, only pgraft knows.
    pub fn read(server: &Server, page: Option<&Page>, segment_bytes: u64) -> Option<Startup> {
        let processes = server.processes();
        let title = |pid: i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok();
        let named = |pid: &i32| Some((*pid, title(*pid).filter(|it| it.contains(": startup"))?));
        let (startup, title) = processes.iter().find_map(named)?;
        let (timeline, segment) = Startup::parse(&title, segment_bytes).or_else(|| {
            let page = page.filter(|page| page.record_lsn != 0)?;
            let segment = page.record_lsn - page.record_lsn.checked_rem(segment_bytes)?;
            Some((page.presence(page.node_id)?.timeline.max(page.requested_timeline), segment))
        })?;
        let restoring = processes.iter().any(|pid| parent(*pid) == Some(startup));
        Some(Startup { timeline, segment, restoring })
    }

    /// The timeline while pgraft may not run; 0 unknown. Without a title, that of the newest WAL.
    pub fn timeline(server: &Server) -> u32 {
        const ANY_SIZE: u64 = 1 << 20;
        let of_files = || {
            let files = fs::read_dir(server.data().join("pg_wal")).ok()?.flatten();
            files.filter_map(|it| Some(Startup::parse(it.file_name().to_str()?, ANY_SIZE)?.0)).max()
        };
        Startup::read(server, None, ANY_SIZE).map(|it| it.timeline).or_else(of_files).unwrap_or(0)
    }

    /// Parses `startup recovering 0000...` or `startup waiting for 0000...`.
    fn parse(title: &str, segment_bytes: u64) -> Option<(u32, u64)> {
        let name = title.trim_matches('\0').split_whitespace().last()?;
        let (timeline, segment) = name.split_at_checked(8).filter(|_| is_segment_name(name))?;
        let timeline = u32::from_str_radix(timeline, 16).ok()?;
        Some((timeline, segment_start(segment, segment_bytes)?))
    }
}

/// Whether `pg_wal` has the segment that begins here and the next one, on any timeline.
pub fn has_whole_segment(data: &Path, Lsn(start): Lsn, segment_bytes: u64) -> bool {
    [start, start + segment_bytes].into_iter().all(|begin| {
        let is_named = |name: &str| {
            is_segment_name(name) && segment_start(&name[8..], segment_bytes) == Some(begin)
        };
        let entries = fs::read_dir(data.join("pg_wal")).into_iter().flatten().flatten();
        let mut files = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_named));
        files.any(|file| first_lsn(&file.path()) == Some(begin))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_title_of_the_startup_process_names_the_segment() {
        for activity in ["recovering", "waiting for"] {
            let title = format!("postgres: node1: startup {activity} 000000030000000000000007");
            assert_eq!(Startup::parse(&title, 1 << 24), Some((3, 7 << 24)));
        }
        for other in [
            "postgres: startup recovering 000000030000000000000007 waiting",
            "postgres: node1: startup",
            "postgres: checkpointer",
        ] {
            assert_eq!(Startup::parse(other, 1 << 24), None, "{other}");
        }
    }

    #[test]
    fn the_parent_of_a_process_is_found() {
        let own = std::process::id() as i32;
        assert_eq!(parent(own), Some(std::os::unix::process::parent_id() as i32));
    }

    #[test]
    fn a_segment_is_whole_if_it_and_the_next_one_contain_wal() {
        const MB: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let wal = dir.path().join("pg_wal");
        fs::create_dir(&wal).unwrap();
        let write = |name: &str, lsn: u64| {
            let mut page = [0_u8; 64];
            page[8..16].copy_from_slice(&lsn.to_ne_bytes());
            fs::write(wal.join(name), page).unwrap();
        };
        let is_whole =
            |segment: u64| has_whole_segment(dir.path(), Lsn(segment * 16 * MB), 16 * MB);
        write("000000010000000000000005", 5 * 16 * MB);
        assert!(!is_whole(5));
        write("000000010000000000000006", 0);
        assert!(!is_whole(5), "an empty segment");
        write("000000010000000000000006", 2 * 16 * MB);
        assert!(!is_whole(5), "a segment that was renamed");
        write("000000020000000000000006", 6 * 16 * MB);
        assert!(is_whole(5) && !is_whole(6));
        write("000000020000000100000000", 1 << 32);
        assert!(!is_whole(255), "a gap");
        write("0000000200000000000000FF", 255 * 16 * MB);
        assert!(is_whole(255));
        fs::write(wal.join("000000020000000000000007"), "short").unwrap();
        assert!(!is_whole(6));
    }
}
