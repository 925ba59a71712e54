//! Chooses the timeline that a standby follows when it starts (see [`OwnWal`]). The gate hides the
//! wrong timelines in the archive. If `pg_wal` has the history of one, the postmaster fixes the
//! target, as `recovery_target_timeline` does.

use std::cell::Cell;

use pgrx::pg_sys;
use pgrx::pg_sys::RecoveryTargetTimeLineGoal::{
    RECOVERY_TARGET_TIMELINE_CONTROLFILE, RECOVERY_TARGET_TIMELINE_LATEST,
    RECOVERY_TARGET_TIMELINE_NUMERIC,
};

use super::archive_gate;
use crate::archive::OwnWal;
use crate::pg::wal::timelines;
use crate::pg::{facts, fence, guc};
use crate::shmem::FenceMode;
use crate::timeline_history::CHECKED_VARIABLE;

/// Whether the recovery has begun with another target than the latest timeline.
pub(in crate::pg) fn is_fixed() -> bool {
    // SAFETY: a variable of this process, which the postmaster sets before a recovery.
    unsafe { pg_sys::recoveryTargetTimeLineGoal != RECOVERY_TARGET_TIMELINE_LATEST }
}

/// Runs in the postmaster before each recovery. The startup process inherits its variables.
pub(in crate::pg) fn choose() {
    thread_local!(static HAS_FIXED: Cell<bool> = const { Cell::new(false) });
    if HAS_FIXED.take() {
        set(RECOVERY_TARGET_TIMELINE_LATEST, 0);
    }
    let Some(reached) = reached() else { return };
    if is_fixed() {
        return drop_if_passed(reached.0);
    }
    if fence::mode_at_start() == FenceMode::Off {
        return;
    }
    let approved = std::env::var(CHECKED_VARIABLE).ok().and_then(|text| text.parse().ok());
    let data = guc::data_directory();
    let own = OwnWal::find(&data, reached, approved.unwrap_or(0));
    own.announce(&archive_gate::state());

    let later = timelines::with_history().into_iter().filter(|it| *it > own.timeline);
    let (usable, others): (Vec<u32>, Vec<u32>) = later.partition(|it| {
        let history = timelines::history(*it).unwrap_or_default();
        own.is_in(&history, &data, archive_gate::format())
    });
    if let Some(wrong) = others.into_iter().max().filter(|it| *it > own.approved) {
        pgrx::log!("pgraft: ignoring timeline {wrong}, because it lacks WAL of this standby");
        match usable.into_iter().max().unwrap_or(own.timeline) {
            target if target == reached.0 => set(RECOVERY_TARGET_TIMELINE_CONTROLFILE, 0),
            target => set(RECOVERY_TARGET_TIMELINE_NUMERIC, target),
        }
        HAS_FIXED.set(true);
    }
}

/// A number in `recovery_target_timeline` outlasts a crash and `pg_ctl restart`, but a failover may
/// have taken the standby beyond it. Recovery would then wait forever for a checkpoint that is not
/// on its way.
fn drop_if_passed(reached: u32) {
    // SAFETY: variables of this process.
    let (goal, number) =
        unsafe { (pg_sys::recoveryTargetTimeLineGoal, pg_sys::recoveryTargetTLIRequested) };
    if goal == RECOVERY_TARGET_TIMELINE_NUMERIC && number < reached {
        set(RECOVERY_TARGET_TIMELINE_CONTROLFILE, 0);
        pgrx::log!("pgraft: ignoring recovery_target_timeline: timeline {reached} is later");
    }
}

fn set(goal: pg_sys::RecoveryTargetTimeLineGoal::Type, number: u32) {
    // SAFETY: the variables of `recovery_target_timeline`, which no reload changes.
    unsafe {
        (pg_sys::recoveryTargetTimeLineGoal, pg_sys::recoveryTargetTLIRequested) = (goal, number)
    };
}

/// The timeline and the LSN in the control file of a standby without a `backup_label`.
fn reached() -> Option<(u32, u64)> {
    let has = |name| guc::data_directory().join(name).exists();
    let control =
        facts::control_file().filter(|_| has("standby.signal") && !has("backup_label"))?;
    let checkpoint = (control.checkPointCopy.ThisTimeLineID, control.checkPoint + 1);
    Some(checkpoint.max((control.minRecoveryPointTLI, control.minRecoveryPoint)))
}
