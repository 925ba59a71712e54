//! Chooses the timeline that a standby follows when it starts.
//!
//! The replay begins before the end of the received WAL. From there, PostgreSQL would take the
//! latest timeline, even that of a test restore or of another site, and skip confirmed commits.

use std::sync::atomic::Ordering::SeqCst;

use pgrx::pg_sys;
use pgrx::pg_sys::RecoveryTargetTimeLineGoal::{
    RECOVERY_TARGET_TIMELINE_CONTROLFILE, RECOVERY_TARGET_TIMELINE_LATEST,
    RECOVERY_TARGET_TIMELINE_NUMERIC,
};

use super::symbols::{findNewestTimeLine, readTimeLineHistory};
use crate::pg::wal::{timelines, wal_on_disk, wal_segment};
use crate::pg::{facts, fence, guc, shared};
use crate::shmem::FenceMode;
use crate::timeline_history::CHECKED_VARIABLE;

/// Whether the recovery has begun with another target than the latest timeline.
pub(in crate::pg) fn is_fixed() -> bool {
    // Before the replay begins, a request to follow the latest timeline would undo the choice.
    !wants_latest()
        || shared::worker_area().has_fixed_timeline.load(SeqCst) && facts::replayed().1 != 0
}

fn wants_latest() -> bool {
    // SAFETY: a variable of this process, which the postmaster sets before a recovery.
    unsafe { pg_sys::recoveryTargetTimeLineGoal == RECOVERY_TARGET_TIMELINE_LATEST }
}

/// Runs in the postmaster before each recovery. A number in `recovery_target_timeline` outlasts a
/// crash and `pg_ctl restart`, but a failover may have taken the standby beyond it. Recovery would
/// then wait forever for a checkpoint that is not on its way.
pub(in crate::pg) fn drop_if_passed() {
    let Some((reached, _)) = reached() else { return };
    // SAFETY: variables of this process, which the startup process inherits.
    unsafe {
        if pg_sys::recoveryTargetTimeLineGoal == RECOVERY_TARGET_TIMELINE_NUMERIC
            && pg_sys::recoveryTargetTLIRequested < reached
        {
            pg_sys::recoveryTargetTimeLineGoal = RECOVERY_TARGET_TIMELINE_CONTROLFILE;
            pgrx::log!("pgraft: ignoring recovery_target_timeline: timeline {reached} is later");
        }
    }
}

/// Runs in the startup process, just before PostgreSQL looks for the latest timeline. Sets the
/// recovery target to the latest timeline that contains all received WAL. Does nothing if ramd has
/// approved the latest timeline in [`CHECKED_VARIABLE`].
pub(in crate::pg) fn keep_received_wal() {
    let applies = wants_latest() && fence::mode_at_start() != FenceMode::Off;
    let Some((reached, lsn)) = reached().filter(|_| applies) else { return };
    let end_of = |ancestor: u32, timeline: u32| {
        Some(timelines::history(timeline)?.iter().find(|it| it.timeline == ancestor)?.ends)
    };
    let continues = |timeline: &u32| end_of(reached, *timeline) >= Some(lsn);
    let received = wal_segment::timelines().into_iter().rfind(continues).unwrap_or(reached);
    let checked = std::env::var(CHECKED_VARIABLE).ok().and_then(|text| text.parse().ok());
    // SAFETY: PostgreSQL calls the same functions right after this one, and the variables are
    // local to the startup process. An error terminates that process.
    unsafe {
        pg_sys::ArchiveRecoveryRequested = true;
        let latest = findNewestTimeLine(reached);
        if latest <= received.max(checked.unwrap_or(0)) {
            return;
        }
        let contains_all = |timeline: &u32| {
            pg_sys::list_free_deep(readTimeLineHistory(*timeline));
            let fork = end_of(received, *timeline).filter(|_| continues(timeline));
            fork.is_some_and(|fork| !wal_on_disk::has_wal_after(received, fork))
        };
        let target = (received + 1..=latest).rfind(contains_all).unwrap_or(received);
        if target != latest {
            pgrx::log!("pgraft: ignoring timeline {latest}, because it lacks WAL of this standby");
            pg_sys::recoveryTargetTimeLineGoal = RECOVERY_TARGET_TIMELINE_CONTROLFILE;
            pg_sys::recoveryTargetTLI = target;
            shared::worker_area().has_fixed_timeline.store(true, SeqCst);
        }
    }
}

/// The timeline and the LSN in the control file of a standby without a `backup_label`.
fn reached() -> Option<(u32, u64)> {
    let has = |name| guc::data_directory().join(name).exists();
    let control =
        facts::control_file().filter(|_| has("standby.signal") && !has("backup_label"))?;
    let checkpoint = (control.checkPointCopy.ThisTimeLineID, control.checkPoint + 1);
    Some(checkpoint.max((control.minRecoveryPointTLI, control.minRecoveryPoint)))
}
