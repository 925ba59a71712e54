//! Commits, replication and failovers in the world of upgrades.

use pgraft::cluster::{Command, Primary};
use pgraft::repair::upgrade::Stage;

use super::{OLD, World};
use crate::world::id;

/// The time after which a primary counts as lost, or drops a missing standby from its rule.
const NOTICED_MS: u64 = 1000;

/// A data directory.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    /// `None`: it is empty.
    pub version: Option<u32>,
    /// The commits that its tables have.
    pub rows: u64,
    /// The end of the WAL that it has replayed.
    pub lsn: u64,
    /// The rows and the end of the WAL that it has received, and when it replays them.
    pub received: Option<(u64, u64, u64)>,
    pub is_shut_down: bool,
    /// `pg_upgrade` has renamed its control file.
    pub is_disabled: bool,
    pub is_durable: bool,
}

impl Directory {
    pub fn old() -> Directory {
        Directory { version: Some(OLD), ..Directory::default() }
    }
}

impl World {
    pub(super) fn primary(&self) -> usize {
        self.log.primary.map_or(0, |it| it.node.get() as usize - 1)
    }

    /// The version of the primary that the log names.
    pub(super) fn version(&self) -> Option<u32> {
        let member = &self.log.members[&id(self.primary() as u32 + 1)];
        member.system_identifier.map(|it| it as u32)
    }

    fn takes_part(&self, at: usize) -> bool {
        self.machines[at].runs && self.machines[at].data.version == self.version()
    }

    pub(super) fn writes(&self, at: usize) -> bool {
        at == self.primary() && self.takes_part(at) && self.has_majority()
    }

    /// Whether clients can write, or only the lost machine could let them.
    pub(super) fn serves(&mut self) -> bool {
        let primary = self.primary();
        // A standby that needs a copy cannot tell which commits it has confirmed.
        let needs_copy = |at: &usize| self.machines[*at].data.version.is_none();
        let is_alone = self.machines[primary].is_off
            && (self.confirmers.is_empty() || self.confirmers.iter().any(needs_copy));
        !self.log.paused && (self.writes(primary) || is_alone)
    }

    pub(super) fn start(&mut self, at: usize) -> bool {
        let machine = &mut self.machines[at];
        let is_converted = machine.staged.is_some()
            && machine.journal.as_ref().is_some_and(|(stage, _)| *stage >= Stage::Converting);
        assert!(!is_converted, "no server starts during its conversion: n{}", at + 1);
        machine.runs = machine.data.version.is_some() && !machine.data.is_disabled;
        machine.data.is_shut_down &= !machine.runs;
        machine.runs
    }

    /// An orderly shutdown. A standby may miss the last WAL of the primary.
    pub(super) fn stop(&mut self, at: usize) {
        if self.writes(at) {
            self.machines[at].data.lsn += 1;
            let misses = self.random.one_in(8).then(|| self.random.index(self.machines.len()));
            self.had_loss |= misses.is_some();
            let rows = self.machines[at].data.rows + 1;
            self.machines[at].data.rows = rows;
            self.stream(misses);
        }
        let machine = &mut self.machines[at];
        machine.data.is_shut_down |= std::mem::take(&mut machine.runs);
    }

    /// Returns the standbys that have all WAL of the primary.
    fn stream(&mut self, except: Option<usize>) -> Vec<usize> {
        let (primary, now_ms) = (self.primary(), self.now_ms);
        let Directory { rows, lsn, .. } = self.machines[primary].data;
        let mut standbys =
            Vec::from_iter((0..self.machines.len()).filter(|at| self.takes_part(*at)));
        standbys.retain(|at| *at != primary && Some(*at) != except);
        for at in &standbys {
            let machine = &mut self.machines[*at];
            machine.data.received = Some((rows, lsn, now_ms + machine.delay_ms));
        }
        self.replay();
        standbys.into_iter().filter(|at| self.machines[*at].delay_ms == 0).collect()
    }

    fn replay(&mut self) {
        for machine in self.machines.iter_mut().filter(|it| it.runs) {
            if let Some((rows, lsn, _)) = machine.data.received.take_if(|it| it.2 <= self.now_ms) {
                (machine.data.rows, machine.data.lsn) = (rows, lsn);
            }
        }
    }

    pub(super) fn run_servers(&mut self) {
        self.replay();
        let primary = self.primary();
        let writes = self.writes(primary);
        if self.primary_since.0 != writes {
            self.primary_since = (writes, self.now_ms);
        }
        let is_settled = self.now_ms >= self.primary_since.1 + NOTICED_MS;
        if writes {
            let data = &mut self.machines[primary].data;
            assert!(data.rows >= self.acknowledged, "no commit is lost: {data:?}");
            (data.rows, data.lsn) = (data.rows + 1, data.lsn + 1);
            let (rows, standbys) = (data.rows, self.stream(None));
            if is_settled {
                self.confirmers = standbys.iter().copied().collect();
            }
            if self.confirmers.is_empty() || standbys.iter().any(|it| self.confirmers.contains(it))
            {
                self.acknowledged = rows;
                self.stats.commits += 1;
            }
        } else if is_settled && !self.log.paused && self.has_majority() {
            self.fail_over();
        }
    }

    /// Each standby that may have confirmed a commit has to answer.
    fn fail_over(&mut self) {
        let answers = self.confirmers.iter().all(|at| self.takes_part(*at));
        let best = self.confirmers.iter().copied().max_by_key(|at| self.machines[*at].data.rows);
        let Some(next) = best.filter(|_| answers) else { return };
        assert!(self.had_loss, "an upgrade keeps the primary: {:?}", self.record);
        let (epoch, timeline) = (self.log.epoch() + 1, self.log.last_timeline() + 1);
        let (version, node) = (self.version(), id(next as u32 + 1));
        self.append(Command::SetPrimary { primary: Primary { node, epoch, timeline } });
        // Its worker has told the log.
        self.log.members.entry(node).and_modify(|it| it.system_identifier = version.map(u64::from));
        self.confirmers.remove(&next);
        self.stats.promotions += 1;
    }
}
