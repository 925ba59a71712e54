//! What any node records if another one is lost or late, so that no phase of an upgrade lasts for
//! ever. A wrong suspicion costs only the attempt, or the way back.

use std::collections::BTreeMap;

use super::{Event, Failure, Part, Phase, Upgrade};
use crate::bugs::{self, Bug};
use crate::repair::rolling::View;

/// How long a ramd may be silent. systemd restarts it within a second or two.
const SILENT_MS: u64 = 5000;
/// How long a user has to confirm the plan.
const CONFIRMATION_MS: u64 = 3_600_000;
/// The standbys get as much time as the conversion has taken, but at least this.
const STANDBYS_MS: u64 = 20_000;
/// How long automatic failover waits for the start of the primary.
const START_MS: u64 = 30_000;

/// Since when this ramd has seen conditions, in milliseconds of a clock that is never set.
#[derive(Clone, Debug, Default)]
pub struct Oversight {
    phase: Option<((u64, Phase), u64)>,
    converted_ms: Option<u64>,
    silent_ms: BTreeMap<u32, u64>,
}

impl Oversight {
    /// Whether [`Oversight::event`] may have a result for this record.
    pub fn is_needed(record: &Upgrade) -> bool {
        !record.has_ended() && !bugs::on(Bug::UpgradeNotOverseen)
    }

    /// The event that is due.
    pub fn event(&mut self, record: &Upgrade, view: &View, now_ms: u64) -> Option<Event> {
        let began_ms = self.observe(record, view, now_ms);
        let is_silent =
            |id: &u32| self.silent_ms.get(id).is_some_and(|it| now_ms >= it + SILENT_MS);
        let fail = |node, message, hint| Some(Event::Fail(Failure::new(node, message, hint)));
        let silence = |node| fail(Some(node), "its ramd does not answer", "Start it.");
        let primary = record.node_with(Part::Primary);
        match record.phase {
            Phase::Checking | Phase::Checked | Phase::Converting if view.primary != primary => {
                fail(None, "another server has become the primary", "Repeat the command.")
            }
            Phase::Checking | Phase::Checked if view.pause.is_some() => {
                fail(None, "automatic failover was paused", "First run `pgraftctl resume`.")
            }
            Phase::Checking => record.unchecked().find(is_silent).and_then(silence),
            Phase::Checked if now_ms >= began_ms + CONFIRMATION_MS => {
                fail(None, "its plan was not confirmed", "")
            }
            Phase::Checked => None,
            Phase::Converting if let Some(node) = primary.filter(is_silent) => silence(node),
            Phase::Converting => {
                let due_ms = self.converted_ms.map(|ms| ms + STANDBYS_MS.max(ms - began_ms));
                let is_late = |id: &u32| is_silent(id) || due_ms.is_some_and(|ms| now_ms >= ms);
                record.awaited().find(is_late).map(Event::Absent)
            }
            Phase::Opening | Phase::Returning => {
                let writes = record.phase.is_open() && view.servers.iter().any(|it| it.writes);
                let is_lost = view.primary.is_none_or(|it| is_silent(&it));
                (writes || is_lost || now_ms >= began_ms + START_MS).then_some(Event::Resume)
            }
            Phase::GoingBack => record.node_with(Part::Kept).filter(is_silent).and_then(silence),
            Phase::Serving | Phase::Finished => {
                let mut members = record.members.iter();
                let removed = members.find(|(id, _)| view.server(**id).is_none());
                // The cluster can no longer spare the kept standby.
                let is_lost = |(id, member): (&u32, &super::Member)| {
                    matches!(member.part, Part::Primary | Part::Standby)
                        && (is_silent(id) && view.server(*id).is_some_and(|it| !it.is_up))
                };
                let is_needed = record.node_with(Part::Kept).is_some()
                    && record.members.iter().any(is_lost)
                    && !bugs::on(Bug::KeptForEver);
                removed.map(|(id, _)| Event::Removed(*id)).or(is_needed.then_some(Event::Finish))
            }
            Phase::Aborted => None,
        }
    }

    /// Returns when the present phase began.
    fn observe(&mut self, record: &Upgrade, view: &View, now_ms: u64) -> u64 {
        let phase = (record.id, record.phase);
        if self.phase.is_none_or(|(known, _)| known != phase) {
            (self.phase, self.converted_ms) = (Some((phase, now_ms)), None);
        }
        self.converted_ms = self.converted_ms.or(record.converted.map(|_| now_ms));
        let is_silent = |id: &&u32| !view.server(**id).is_some_and(|it| it.has_ramd);
        let since = |id: &u32| (*id, self.silent_ms.get(id).copied().unwrap_or(now_ms));
        self.silent_ms = record.members.keys().filter(is_silent).map(since).collect();
        self.phase.map_or(now_ms, |(_, began_ms)| began_ms)
    }
}
