//! Which timelines a standby may follow when it starts.
//!
//! The replay begins before the end of the received WAL. From there, PostgreSQL would take the
//! latest timeline, even that of a test restore or of another site, and skip confirmed commits.

use std::path::Path;

use super::{Field, State, WalFormat, segment};
use crate::cluster::Switch;
use crate::wal_files::{self, history_of};

/// The WAL of a standby at its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnWal {
    /// The last timeline of which it has received WAL.
    pub timeline: u32,
    /// The position that its data has reached.
    lsn: u64,
    /// The timelines up to this one need no check.
    pub approved: u32,
}

impl OwnWal {
    /// `reached` is the timeline and the position in the control file. ramd may have `approved` a
    /// timeline although the standby has WAL that it lacks.
    pub fn find(data: &Path, (reached, lsn): (u32, u64), approved: u32) -> OwnWal {
        let continues = |timeline: &u32| {
            history_of(data, *timeline).iter().any(|it| it.timeline == reached && it.ends >= lsn)
        };
        let received = wal_files::timelines(&data.join("pg_wal")).into_iter().rfind(continues);
        let timeline = received.unwrap_or(reached);
        OwnWal { timeline, lsn, approved: approved.max(timeline) }
    }

    /// Whether a timeline with this history contains all of that WAL.
    pub fn is_in(&self, history: &[Switch], data: &Path, format: WalFormat) -> bool {
        let fork = history.iter().find(|it| it.timeline == self.timeline && it.ends >= self.lsn);
        fork.is_some_and(|fork| !segment::has_wal_after(&data.join("pg_wal"), *fork, format))
    }

    /// Has the gate hide the other timelines.
    pub fn announce(&self, state: &State) {
        state.set(Field::StartTimeline, self.timeline.into());
        state.set(Field::StartLsn, self.lsn);
        state.set(Field::Approved, self.approved.into());
    }

    /// Ends that when the replay begins. From then on, PostgreSQL looks for a later timeline only
    /// at the end of its WAL, and a promotion must see all numbers that are taken.
    pub fn withdraw(state: &State) {
        state.set(Field::StartTimeline, 0);
    }

    pub(super) fn announced(state: &State) -> Option<OwnWal> {
        // A replay without a record does not withdraw it.
        let is_starting = state.get(Field::Replayed) == 0 && state.get(Field::Promotion) == 0;
        let [timeline, approved] =
            [Field::StartTimeline, Field::Approved].map(|it| state.get(it) as u32);
        let lsn = state.get(Field::StartLsn);
        (is_starting && timeline != 0).then_some(OwnWal { timeline, lsn, approved })
    }
}
