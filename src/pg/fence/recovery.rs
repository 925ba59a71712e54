//! Keeps a standby from leaving recovery without a promotion. Without `standby.signal`, it would
//! write WAL of its own on the timeline of the primary, which no rewind can undo. If it then
//! started as a standby, it would confirm commits that it cannot replay.
//!
//! A copy of a stopped primary has the same state in `pg_control` as such a server. So the file
//! `pgraft.standby` marks a data directory from its time as a standby until its promotion is
//! complete: PostgreSQL removes `standby.signal` before it records the new timeline.

use std::sync::atomic::Ordering;

use pgrx::pg_sys::{self, DBState};

use super::label::control_state;
use super::marker::{Marker, has_left, is_member_by_directory};
use crate::cluster::{PgRole, StateCopy, WalPositions};
use crate::config::Config;
use crate::lsn::Lsn;
use crate::member_files::STANDBY_MARK as MARK;
use crate::older_copy::WalFiles;
use crate::pg::wal::wal_on_disk;
use crate::pg::{facts, guc, report, shared};
use crate::storage::{Owner, StorageError, remove_file, replace_data_file, replace_file};

const SIGNAL: &str = "standby.signal";
const AS_STANDBY: &str =
    "The server starts as a standby. To go back to an earlier state, use \"recovery.signal\".";

/// Runs before each recovery. Ends the postmaster if this standby has written WAL. An older
/// snapshot of the primary, another member's data directory, and a backup without a signal file are
/// started as standbys.
pub(in crate::pg) fn keep_standby() {
    // SAFETY: both are set when the process starts. The first is false in single-user mode, and
    // `pg_upgrade` starts an empty database with the configuration of the member.
    if unsafe { !pg_sys::IsPostmasterEnvironment || pg_sys::IsBinaryUpgrade } || has_left() {
        return;
    }
    refuse_copy_on_port_of_member();
    // An empty database in place of the lost one has no marker, and must not become the primary.
    let undoes_upgrade = is_member_by_directory()
        && record_database() == Some(false)
        && Marker::of_server().exists();
    if has("backup_label") || has("recovery.signal") {
        // The mark is that of another data directory.
        forget_standby();
        if !has(SIGNAL) && !has("recovery.signal") && replaces_one_of_several() {
            start_as_standby("pgraft: this backup has no signal file", AS_STANDBY);
        }
    } else if is_member_by_directory() {
        match control_state() {
            Some(DBState::DB_SHUTDOWNED_IN_RECOVERY) => restore_signal(),
            // Without the mark, the server may have crashed at the end of a restore.
            Some(DBState::DB_IN_ARCHIVE_RECOVERY) if has(MARK) => restore_signal(),
            None | Some(DBState::DB_IN_ARCHIVE_RECOVERY) => {}
            Some(_) if has(SIGNAL) && has(MARK) => report::fail_with_own_wal(),
            Some(_) if !has(SIGNAL) && is_copy_of_other_member() => start_as_standby(
                "pgraft: this data directory is a copy of another member's",
                AS_STANDBY,
            ),
            Some(_) if !has(SIGNAL) && !undoes_upgrade && is_older_copy() => {
                let message = "pgraft: this data directory lacks WAL that the server has written";
                start_as_standby(message, AS_STANDBY)
            }
            Some(_) => {}
        }
    }
}

/// Even a query would make such a copy write other WAL on the timeline of the original.
fn is_copy_of_other_member() -> bool {
    !has(MARK) && Marker::of_server().is_of_other_node() == Some(true) && replaces_one_of_several()
}

/// Whether this backup is in the place of a member's server, in a cluster with other members.
fn replaces_one_of_several() -> bool {
    let (data, Ok(config)) = (guc::data_directory(), Config::load(&guc::config_file())) else {
        return false;
    };
    let is_alone = |copy: StateCopy| copy.state.members.len() == 1;
    is_member_by_directory()
        && Owner::other_than(&data, &config.data_dir).is_ok_and(|other| other.is_none())
        && !StateCopy::load(&data, &config.cluster_id).is_some_and(is_alone)
}

/// The standbys would connect to the copy, and receive WAL that the member lacks.
fn refuse_copy_on_port_of_member() {
    if let Ok(Config { data_dir, .. }) = Config::load(&guc::config_file())
        && let Ok(Some(owner)) = Owner::other_than(&guc::data_directory(), &data_dir)
        && owner.port == facts::port()
    {
        report::fail_as_copy(owner.refusal(&data_dir));
    }
}

fn restore_signal() {
    if !has(SIGNAL) {
        let detail = "Only the cluster promotes its standbys.";
        start_as_standby("pgraft: created file \"standby.signal\" again", detail);
    }
}

fn start_as_standby(message: &'static str, detail: &str) {
    create(SIGNAL).unwrap_or_else(|error| pgrx::error!("pgraft: {error}"));
    report::warn(message, detail);
}

/// Records the system identifier in `raft_data_dir`, and returns whether the last start had the
/// same one. It differs when an administrator returns to the old version after `pg_upgrade`.
fn record_database() -> Option<bool> {
    let path = Config::load(&guc::config_file()).ok()?.data_dir.join("system_identifier");
    let own = format!("{}\n", facts::control_file()?.system_identifier);
    let is_same = std::fs::read_to_string(&path).ok().map(|former| former == own);
    if is_same != Some(true)
        && let Err(error) = replace_file(&path, &own, 0o600)
    {
        pgrx::log!("pgraft: {error}");
    }
    is_same
}

fn is_older_copy() -> bool {
    compare_wal(|files, timeline, lsn| files.end_before(timeline, lsn)) == Some(true)
}

/// Runs before each recovery. The node compares the position of its standby, too, but that may be
/// too late: the replay can pass the stored position with WAL from the archive, and still lack the
/// commits that the standby has confirmed after it.
pub(in crate::pg) fn note_older_standby() {
    let lacks = |files: &WalFiles, timeline, lsn: u64| {
        let last = lsn.saturating_sub(1);
        let begin = last - last % files.segment_bytes;
        // After a switch, the rest of a segment has no pages.
        files.lack_page(timeline, last)
            && wal_on_disk::of_timeline(timeline, begin..lsn).end_after(begin) != Some(lsn)
    };
    if has(SIGNAL) && is_member_by_directory() && compare_wal(lacks) == Some(true) {
        pgrx::log!("pgraft: this standby has less WAL than before, so it is an older copy");
        shared::worker_area().is_older_standby.store(true, Ordering::SeqCst);
    }
}

/// Compares the WAL with the timeline and the position that `raft_data_dir` remembers.
fn compare_wal(compare: impl FnOnce(&WalFiles, u32, u64) -> bool) -> Option<bool> {
    let known = WalPositions::load(&Config::load(&guc::config_file()).ok()?.data_dir)?;
    let control = facts::control_file()?;
    let files = WalFiles {
        directory: &guc::data_directory().join("pg_wal"),
        segment_bytes: control.xlog_seg_size.into(),
        page_bytes: control.xlog_blcksz.into(),
        checkpoint_lsn: control.checkPoint,
    };
    Some(compare(&files, known.own_timeline, known.own_lsn))
}

/// Shuts this primary down if its WAL ends before `lsn`. It may have written other WAL than its
/// standbys have, so it does not start again, like a standby that has run without its signal file.
pub(in crate::pg) fn require_wal(lsn: u64) {
    // SAFETY: reads shared memory under a spinlock. Recovery has ended.
    if facts::role() != Some(PgRole::Primary) || unsafe { pg_sys::GetXLogInsertRecPtr() } >= lsn {
        return;
    }
    mark_standby();
    let detail = format!(
        "A standby has replayed it up to {}. The machine may be a snapshot or a clone.",
        Lsn(lsn)
    );
    start_as_standby("pgraft: shutting down, because this server has lost WAL", &detail);
    // SAFETY: the pid is valid, because this process exits when the postmaster does.
    unsafe { libc::kill(pg_sys::PostmasterPid, libc::SIGQUIT) };
}

/// Creates `pgraft.standby`. The server must be a member, and must not write WAL any more.
pub(in crate::pg) fn mark_standby() {
    if !has(MARK)
        && let Err(error) = create(MARK)
    {
        log::debug!("{error}");
    }
}

/// Removes `pgraft.standby`.
pub(in crate::pg) fn forget_standby() {
    if let Err(error) = remove_file(&guc::data_directory().join(MARK)) {
        pgrx::log!("pgraft: {error}");
    }
}

fn has(name: &str) -> bool {
    guc::data_directory().join(name).exists()
}

fn create(name: &str) -> Result<(), StorageError> {
    replace_data_file(&guc::data_directory().join(name), "")
}
