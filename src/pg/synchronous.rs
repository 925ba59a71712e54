//! Synchronous replication: the setting `synchronous_standby_names`, and the positions of the
//! standbys that count.

use std::sync::LazyLock;

use pgrx::pg_sys;

use crate::server::reconciler::{LEASE_LEFT_NS, Quorum};

use super::{facts, shared, slots, wait_events};

/// `synchronous_standby_names` as this process has loaded it.
pub(super) fn names() -> String {
    // SAFETY: the string of a setting, which only this thread's own reload replaces.
    unsafe { facts::setting(pg_sys::SyncRepStandbyNames) }
}

/// Whether this server may change `synchronous_standby_names` now. A primary without the lease must
/// not: that could release commits that wait. In recovery no commit waits, and with an empty value
/// every change is stricter.
pub(super) fn may_change() -> bool {
    // SAFETY: reads a flag in shared memory.
    if unsafe { pg_sys::RecoveryInProgress() } || names().is_empty() {
        return true;
    }
    // The holder of the lease may have paused the fence until the change is made.
    let later_ns = shared::lease_time_ns() + LEASE_LEFT_NS;
    let page = shared::get_or_raise().page();
    !page.is_fenced(later_ns) || page.is_leader(later_ns)
}

/// Whether commits wait for standbys: the checkpointer has loaded the setting and told all
/// backends.
pub(super) fn is_active() -> bool {
    // SAFETY: a byte in shared memory that one process writes; a short delay does no harm.
    let status = unsafe { (&raw const (*pg_sys::WalSndCtl).sync_standbys_status).read_volatile() };
    // Before PostgreSQL 17.5, the byte is a boolean.
    static IS_BOOLEAN: LazyLock<bool> = LazyLock::new(|| {
        facts::setting_named(c"server_version_num").parse().is_ok_and(|n: u32| n < 170_005)
    });
    u32::from(status) & if *IS_BOOLEAN { 1 } else { pg_sys::SYNC_STANDBY_DEFINED } != 0
}

/// Switches PostgreSQL's wait on, if this process has names, or off, which releases all commits.
pub(super) fn switch_wait(is_on: bool) {
    if !is_on && !may_change() {
        return;
    }
    // SAFETY: only this thread uses the setting. The function takes its own lock, accepts null,
    // and raises no error.
    unsafe {
        let names = pg_sys::SyncRepStandbyNames;
        if !is_on {
            pg_sys::SyncRepStandbyNames = std::ptr::null_mut();
        }
        pg_sys::SyncRepUpdateSyncStandbysDefined();
        pg_sys::SyncRepStandbyNames = names;
    }
}

/// Writes an empty WAL record if commits are in progress, so that the standbys answer. A new
/// setting releases waiting commits only at the next answer, after up to 10 s.
pub(super) fn prompt_standbys() {
    if shared::get_or_raise().page().commits_in_progress() == 0 {
        return;
    }
    // SAFETY: the server is a primary.
    unsafe { pg_sys::XLogSetAsyncXactLSN(insert_noop(&[0])) };
}

/// Inserts a WAL record that has no effect, and returns its end.
///
/// # Safety
///
/// The server must not be in recovery.
pub(super) unsafe fn insert_noop(data: &[u8]) -> u64 {
    // SAFETY: the data outlives the insertion, which only reads it.
    unsafe {
        pg_sys::XLogBeginInsert();
        pg_sys::XLogRegisterData(data.as_ptr().cast_mut().cast(), data.len() as u32);
        pg_sys::XLogInsert(pg_sys::RmgrIds::RM_XLOG_ID as u8, pg_sys::XLOG_NOOP as u8)
    }
}

/// What a standby has done with WAL. The numbers are PostgreSQL's, `SYNC_REP_WAIT_…`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reached {
    Written = 0,
    Flushed = 1,
    Applied = 2,
}

fn is_synchronous(sender: &pg_sys::WalSnd) -> bool {
    sender.state == pg_sys::WalSndState::WALSNDSTATE_STREAMING && sender.sync_standby_priority > 0
}

/// Whether this is a primary with fewer streaming standbys than `synchronous_standby_names` needs.
pub(super) fn lacks_standbys() -> bool {
    // SAFETY: the first call reads a flag in shared memory. The parsed setting is null or valid.
    let (is_standby, setting) =
        unsafe { (pg_sys::RecoveryInProgress(), pg_sys::SyncRepConfig.as_ref()) };
    let streaming = || slots::senders().filter(is_synchronous).count();
    !is_standby && setting.is_some_and(|setting| streaming() < setting.num_sync as usize)
}

/// The position of each synchronous standby that has vouched for its WAL sender. Other programs and
/// servers may have its application_name and its slot, and do not count.
pub(super) fn positions(reached: Reached) -> impl Iterator<Item = u64> {
    let counts = |sender: &pg_sys::WalSnd| {
        is_synchronous(sender) && shared::worker_area().senders.is_vouched(sender.pid)
    };
    let position = move |sender: pg_sys::WalSnd| match reached {
        Reached::Written => sender.write,
        Reached::Flushed => sender.flush,
        Reached::Applied => sender.apply,
    };
    slots::senders().filter(counts).map(position).filter(|position| *position != 0)
}

/// What commits would wait for; `None` if for nothing.
pub(super) fn quorum() -> Option<Quorum> {
    // SAFETY: the parsed setting is null or valid.
    let needed = unsafe { pg_sys::SyncRepConfig.as_ref() }?.num_sync as usize;
    // With the administrator's own names, any client of replication counts.
    let area = shared::worker_area();
    let counts = |it: &pg_sys::WalSnd| !area.needs_standbys() || area.senders.is_vouched(it.pid);
    let senders = Vec::from_iter(slots::senders().filter(is_synchronous).filter(counts));
    let reached = |position: fn(&pg_sys::WalSnd) -> u64| {
        let mut all = Vec::from_iter(senders.iter().map(position));
        all.sort_unstable();
        all.into_iter().nth_back(needed.saturating_sub(1)).unwrap_or(0)
    };
    // SAFETY: numbers in shared memory, each read as one, and a setting of this process.
    unsafe {
        let waiting = wait_events::of_backends()
            .filter(|(_, event)| *event == pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP)
            .map(|(process, _)| (&raw const (*process).waitLSN).read_volatile());
        let released = &raw const (*pg_sys::WalSndCtl).lsn[Reached::Flushed as usize];
        let oldest = waiting.filter(|lsn| *lsn != 0).min();
        Some(Quorum {
            is_incomplete: senders.len() < needed,
            flushed_lsn: reached(|it| it.flush),
            applied_lsn: reached(|it| it.apply),
            awaits_replay: pg_sys::synchronous_commit as u32
                == pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_REMOTE_APPLY,
            oldest_commit: oldest.map(|lsn| (lsn, lsn <= released.read_volatile())),
        })
    }
}

/// The process id of each WAL sender that streams, and what its client has flushed.
pub(super) fn streaming() -> impl Iterator<Item = (i32, u64)> {
    let streams =
        |sender: &pg_sys::WalSnd| sender.state == pg_sys::WalSndState::WALSNDSTATE_STREAMING;
    slots::senders().filter(streams).map(|sender| (sender.pid, sender.flush))
}

/// What the client of the WAL sender with this process id has flushed; 0 if there is no such
/// sender.
pub(super) fn flushed_by(pid: i32) -> u64 {
    slots::senders().find(|sender| sender.pid == pid).map_or(0, |sender| sender.flush)
}

/// Whether `synchronous_commit` lets the commits of this process do without standbys.
pub(super) fn is_waived() -> bool {
    // SAFETY: a setting, read by this process's main thread.
    unsafe {
        pg_sys::synchronous_commit as u32 <= pg_sys::SyncCommitLevel::SYNCHRONOUS_COMMIT_LOCAL_FLUSH
    }
}
