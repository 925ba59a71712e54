//! Whether a server that does not start, or a standby that receives no WAL, needs a repair.

use super::{Facts, Goal, Next, Progress, Question, Step};
use crate::cluster::{Switch, WalPosition};
use crate::lsn::Lsn;

/// The recovery of a standby.
#[derive(Clone, Debug, Default)]
pub struct Recovery {
    /// The end of the replayed WAL; `None` while the server accepts no connections.
    pub replayed: Option<WalPosition>,
    /// The timeline of the last replayed record; 0 if unknown. That of `replayed` may be one that
    /// recovery only tries to reach.
    pub record_timeline: u32,
    /// The end of that record, as pgraft reports it; 0 if unknown.
    pub record_lsn: u64,
    /// The beginning of the segment that it replays or needs next, if that is known.
    pub segment: Option<Lsn>,
    /// pgraft reports that it cannot follow. It knows this also of a standby that receives the
    /// timeline of the primary, but has replayed too much of an older one.
    pub cannot_follow: bool,
    /// The postmaster takes clients, so the data is consistent, although logins may fail or hang.
    pub is_ready: bool,
    /// A user has paused the replay.
    pub is_paused: bool,
    /// It has been at its position for long.
    pub is_stuck: bool,
    /// `restore_command` is running.
    pub is_restoring: bool,
    /// The history file of a timeline that it has not received differs from that of the primary.
    pub has_foreign_history: bool,
}

/// Whether a standby can follow the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Diagnosis {
    /// It can, or will receive WAL later, for this reason.
    Healthy(&'static str),
    /// It never can, for this reason.
    Needs(Goal, String),
}

/// Examines a standby that receives no WAL.
pub fn of_standby(facts: &Facts, recovery: &Recovery) -> Next<Diagnosis> {
    examine_standby(&mut facts.clone(), recovery)
}

pub(super) fn examine_standby(facts: &mut Facts, recovery: &Recovery) -> Next<Diagnosis> {
    let primary = facts.primary.clone()?;
    let healthy = |reason| Ok(Diagnosis::Healthy(reason));
    let has_other_wal =
        |goal| Ok(Diagnosis::Needs(goal, format!("it has WAL that {primary} does not have")));
    facts.check_system()?;
    facts.run(Step::DropLostSlot)?;
    if recovery.has_foreign_history {
        let reason = format!("its timeline history differs from that of {primary}");
        return Ok(Diagnosis::Needs(Goal::Restart, reason));
    }
    let needed = if let Some(own) = &recovery.replayed {
        // PostgreSQL replays an older timeline past its end while it lacks the newer segment. The
        // timeline and the position belong together only if the replay has stopped.
        let is_passed =
            |end: &Switch| end.timeline == recovery.record_timeline && own.lsn > end.ends;
        let cannot_follow =
            recovery.cannot_follow || (recovery.is_stuck && own.history.iter().any(is_passed));
        if primary.has_left(own, &facts.primary_timeline()??) || cannot_follow {
            return has_other_wal(Goal::Standby);
        } else if recovery.is_paused {
            return healthy("its replay is paused");
        } else if !recovery.is_stuck {
            return healthy("it replays WAL that it has");
        } else if !facts.ask(Question::WaitsForWal)?? {
            return healthy("its replay is delayed");
        }
        // An incomplete record begins before the end of the replayed WAL.
        Lsn(own.lsn).max(recovery.segment.unwrap_or_default())
    } else if recovery.is_ready && (recovery.cannot_follow || has_passed_fork(facts, recovery)?) {
        return has_other_wal(Goal::Standby);
    } else {
        let Some(segment) = recovery.segment else {
            return healthy("the progress of its recovery is unknown");
        };
        if !recovery.is_stuck || recovery.is_restoring {
            return healthy("it is recovering");
        }
        // It is not consistent, so that neither pg_rewind nor pgraft can help it.
        if primary.has_left(&facts.control()??.position(), &facts.primary_timeline()??) {
            let reason = format!("it needs WAL that {primary} does not have");
            return Ok(Diagnosis::Needs(Goal::Copy, reason));
        } else if facts.ask(Question::HasWholeSegment(segment))?? {
            return healthy("it is recovering");
        } else if recovery.cannot_follow {
            // Without a snapshot, it has replayed more than its control file says.
            return has_other_wal(Goal::Copy);
        } else if !recovery.is_ready && !facts.ask(Question::KnowsPrimary)?? {
            let reason = format!("it waits for another server than {primary}");
            return Ok(Diagnosis::Needs(Goal::Restart, reason));
        }
        segment
    };
    if facts.ask(Question::PrimaryHasWal(needed))?? {
        return healthy("the primary has the WAL that it needs");
    }
    Ok(Diagnosis::Needs(Goal::Copy, format!("{primary} has removed the WAL from {needed} on")))
}

/// Whether the replay has stopped outside the history of the primary. pgraft does not report that
/// in a standby site.
fn has_passed_fork(facts: &mut Facts, recovery: &Recovery) -> Next<bool> {
    let Recovery { record_timeline, record_lsn, is_stuck, .. } = *recovery;
    let own = WalPosition { timeline: record_timeline, lsn: record_lsn, history: Vec::new() };
    let is_known = is_stuck && record_timeline != 0 && record_lsn != 0;
    Ok(is_known && facts.primary.clone()?.has_left(&own, &facts.primary_timeline()??))
}

/// After a failed start: why no start can make a standby of this data directory, if that is so.
/// Without a primary there is no repair, so further starts are the only hope.
pub fn of_failed_start(facts: &Facts, progress: &Progress) -> Next<Option<String>> {
    examine_start(&mut facts.clone(), progress)
}

pub(super) fn examine_start(facts: &mut Facts, progress: &Progress) -> Next<Option<String>> {
    if let Some(method) = progress.unproven_methods.last() {
        return Ok(Some(format!("its copy by {method} does not work")));
    }
    let primary = facts.primary.clone()?;
    let own = match facts.control()? {
        Err(_) if facts.ask(Question::LacksControl)?? => {
            return Ok(Some("its control file is damaged".to_owned()));
        }
        control => control?.position(),
    };
    if let Some(lsn) = facts.missing_record()? {
        return Ok(Some(format!("its WAL lacks the record at {lsn}, where recovery begins")));
    }
    let has_left = primary.has_left(&own, &facts.primary_timeline()??);
    Ok(has_left.then(|| format!("it has WAL that {primary} does not have")))
}
