//! Clients commit on every server that accepts commits. As in production, the backend checks the
//! fence, writes, flushes, waits for standbys, checks the fence again, and then acknowledges the
//! commit. It may be stopped between any two of these steps.

use std::collections::BTreeSet;

use pgraft::cluster::PgRole;
use pgraft::raft::NodeId;
use pgraft::shmem::Verdict;

use crate::auditor::Commit;
use crate::host::Host;
use crate::postgres::{Backend, Record, Step};
use crate::streaming::Act;
use crate::world::{What, World};

const MS: u64 = 1_000_000;

impl World {
    /// Begins a commit on each primary.
    pub fn write(&mut self) {
        if self.mix.write_every_ns == 0 {
            return;
        }
        let pause = 1 + self.random.below(self.mix.write_every_ns);
        self.schedule(self.now_ns + pause, What::Write);
        // Now and then, a session reads on a standby.
        if let Some(up) = self.up((pause % 32) as u32) {
            up.out.borrow_mut().has_reader = true;
        }
        let primaries: Vec<u32> = self
            .hosts
            .values()
            .filter(|host| host.pg.role == Some(PgRole::Primary))
            .filter(|host| !host.pg.stopped && !host.pg.stopping)
            .map(|host| host.node)
            .collect();
        primaries.into_iter().for_each(|host| self.begin_commit(host));
    }

    /// Begins a commit on this server.
    pub(crate) fn begin_commit(&mut self, host: u32) {
        self.last_conn += 1;
        let (number, patience) = (self.last_conn, self.random.scaled(1, 3000) * MS);
        let patience_ns = self.now_ns + patience;
        let (passed, step) = (Verdict::Refuse, Step::CheckFence);
        let backend = Backend { lsn: 0, passed, epoch: 0, step, patience_ns, released_ns: 0 };
        self.pg_mut(host).backends.insert(number, backend);
        self.stats.commits_begun += 1;
        self.backend(host, number);
    }

    /// The servers that have this commit on disk. A standby whose data was replaced
    /// by an older copy may have confirmed it before: until it has it again, it does not count when
    /// the next primary is chosen. The same holds for one that has lost unflushed WAL.
    pub(crate) fn holders(&self, (lsn, record): Commit) -> BTreeSet<NodeId> {
        let has = |host: &&Host| {
            let has_confirmed = host.lacks_confirmed() && lsn <= host.restored_below;
            let knows_reboot =
                host.unflushed.timeline != 0 && host.unflushed.boot != host.power_cuts;
            let has_written = knows_reboot && lsn <= host.written_below;
            has_confirmed || has_written || (lsn <= host.pg.flushed && host.pg.holds(lsn, record))
        };
        self.hosts.values().filter(has).map(|host| host.identity.node).collect()
    }

    /// Schedules the next step of a backend. At times the backend is stopped for seconds.
    pub(crate) fn backend_later(&mut self, host: u32, number: u64) {
        let pause = match self.random.chance(self.mix.backend_stops_ppm) {
            true => self.random.scaled(1, 4000) * MS,
            false => self.random.scaled(5, 2000) * 1000,
        };
        self.act_later(host, pause, Act::Backend(number));
    }

    /// A backend does its next step.
    pub(crate) fn backend(&mut self, host: u32, number: u64) {
        let now_ns = self.now_ns;
        let found = self.hosts.get_mut(&host).expect("an installed machine");
        let (local_ns, pg) = (found.clock.local_ns(now_ns), &mut found.pg);
        let end = pg.wal.len() + 1;
        let stopping = pg.stopping;
        let Some(backend) = pg.backends.get_mut(&number) else { return };
        match backend.step {
            Step::CheckFence if stopping => {
                pg.backends.remove(&number);
                self.stats.commits_refused += 1;
            }
            Step::CheckFence => match pg.fence.verdict(local_ns) {
                passed @ Verdict::Pass { .. } => {
                    (backend.passed, backend.step) = (passed, Step::Write);
                    backend.epoch = pg.fence_epoch;
                    pg.count(true);
                    self.backend_later(host, number);
                }
                Verdict::Wait { .. } if now_ns < backend.patience_ns => {
                    let pause = self.random.between(20, 200) * MS;
                    self.act_later(host, pause, Act::Backend(number));
                }
                Verdict::Wait { .. } | Verdict::Refuse => {
                    pg.backends.remove(&number);
                    self.stats.commits_refused += 1;
                }
            },
            Step::Write => {
                (backend.lsn, backend.step) = (end, Step::Flush);
                let timeline = pg.timeline();
                pg.wal.push(Record { timeline, id: number });
                self.backend_later(host, number);
            }
            Step::Flush => {
                let lsn = backend.lsn;
                backend.step = Step::Wait;
                pg.flushed = pg.flushed.max(lsn);
                self.send_wal(host);
                self.release_commits(host);
            }
            Step::Wait => {}
            Step::Acknowledge => {
                let (lsn, passed, epoch) = (backend.lsn, backend.passed, backend.epoch);
                let released_ns = backend.released_ns;
                pg.backends.remove(&number);
                pg.count(false);
                if !pg.fence.still_passes(local_ns, passed) {
                    self.stats.commits_open += 1;
                    return;
                }
                let record = pg.wal[lsn - 1];
                let successor = found.up.as_ref().and_then(|up| up.consensus.successor());
                self.stats.commits += 1;
                self.auditor.told(host, successor);
                self.auditor.acknowledged((host, now_ns), epoch, (lsn, record));
                for commit in self.auditor.due(epoch, (lsn, record), released_ns) {
                    let holders = self.holders(commit);
                    self.auditor.promised(commit, &holders);
                    self.auditor.meets_demand(epoch, &holders);
                }
            }
        }
    }
}
