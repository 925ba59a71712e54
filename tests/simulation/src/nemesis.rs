//! The faults, and how they end.

use pgraft::cluster::{AdminRequest, PgRole, Version};
use pgraft::config::Config;
use pgraft::node::Event;
use pgraft::storage::testing::Fault as DiskFault;

use crate::hands::DiskSpeed;
use crate::host::Host;
use crate::mix::{FAULTS, Fault};
use crate::streaming::Act;
use crate::world::{What, World};

/// The end of a fault.
#[derive(Clone, Debug)]
pub enum Mend {
    /// A server is started.
    Start(u32),
    /// Packets are delivered in one direction again.
    Unblock(u32, u32),
    /// A port accepts connections again.
    Accept(u32),
    /// A stopped worker continues.
    Resume(u32),
    /// All processes of a stopped server continue.
    Continue(u32),
    /// Automatic failover resumes.
    Unpause(u32),
    /// A receiver gets WAL again.
    Unstall(u32),
    /// The disk of a server works again.
    FreeDisk(u32),
    /// A disk is fast again.
    Hasten(u32),
}

impl World {
    /// Causes a random fault.
    pub(crate) fn fault(&mut self) {
        if self.mix.fault_every_ns == 0 {
            return;
        }
        let pause = 1 + self.random.below(self.mix.fault_every_ns);
        let weights = self.mix.faults;
        if let Some(at) = self.random.weighted(&weights) {
            self.stats.faults += 1;
            self.happen(FAULTS[at]);
        }
        self.schedule(self.now_ns + pause, What::Fault);
    }

    /// Ends a fault after some time.
    pub(crate) fn mend_later(&mut self, mend: Mend) {
        let after = self.random.scaled(10, self.mix.lasts_ns / 1_000_000) * 1_000_000;
        self.schedule(self.now_ns + after, What::Mend(mend));
    }

    fn victim(&mut self) -> u32 {
        if let Some(leader) = self.leader()
            && self.random.chance(self.mix.leader_ppm)
        {
            return leader;
        }
        let all: Vec<u32> = self.hosts.keys().copied().collect();
        self.random.pick(&all)
    }

    fn happen(&mut self, fault: Fault) {
        let victim = self.victim();
        let other = self.victim();
        self.trace.mix(&[fault as u64, u64::from(victim)]);
        self.trace.line(self.now_ns, || format!("n{victim}: {fault:?}"));
        match fault {
            Fault::Kill => {
                self.kill(victim);
                self.mend_later(Mend::Start(victim));
            }
            Fault::PowerCut => {
                self.power_cut(victim);
                self.mend_later(Mend::Start(victim));
            }
            Fault::DieSoon => {
                let effects = self.random.scaled(0, 60) as u32;
                if let Some(up) = self.up(victim) {
                    up.out.borrow_mut().effects_left = Some(effects);
                }
            }
            Fault::DieWriting => {
                if let Some(up) = self.up(victim) {
                    up.out.borrow_mut().die_writing = true;
                }
            }
            Fault::CutOneWay => self.cut_for_a_while(victim, other),
            Fault::CutPair => {
                self.cut_for_a_while(victim, other);
                self.cut_for_a_while(other, victim);
            }
            Fault::Isolate => {
                let all: Vec<u32> = self.hosts.keys().copied().collect();
                for node in all {
                    self.cut_for_a_while(victim, node);
                    self.cut_for_a_while(node, victim);
                }
            }
            Fault::Split => self.split(),
            Fault::CloseConnection => {
                let open = self.open_conns();
                if !open.is_empty() {
                    let conn = self.random.pick(&open);
                    self.break_conn(conn);
                }
            }
            Fault::RefusePort => {
                self.host_mut(victim).refusing = true;
                self.break_conns(victim);
                self.mend_later(Mend::Accept(victim));
            }
            Fault::Pause => {
                if let Some(up) = self.up_mut(victim) {
                    up.paused = true;
                    self.mend_later(Mend::Resume(victim));
                }
            }
            Fault::SlowDisk => {
                let spread_ns = self.random.scaled(5, 3000) * 1_000_000;
                self.host_mut(victim).disk_speed = DiskSpeed { least_ns: 0, spread_ns };
                self.mend_later(Mend::Hasten(victim));
            }
            Fault::DiskError => self.fail_disk(victim, DiskFault::Io),
            Fault::DiskFull => {
                let room = self.random.below(400) as usize;
                self.fail_disk(victim, DiskFault::NoSpace(room));
            }
            Fault::Wipe => self.wipe_one(victim),
            Fault::Reconfigure => self.reconfigure(victim),
            Fault::Bounce => {
                let spared = self.leader().filter(|_| self.random.coin());
                let all: Vec<u32> = self.hosts.keys().copied().collect();
                for node in all {
                    if Some(node) != spared && !self.random.chance(250_000) {
                        self.bounce(node);
                    }
                }
            }
            Fault::RestartWorker
            | Fault::StopServer
            | Fault::StallReceiver
            | Fault::HangDisk
            | Fault::PauseReplay
            | Fault::RestartFrozen
            | Fault::LoseCopies
            | Fault::Shutdown
            | Fault::Stop
            | Fault::Impostor
            | Fault::SwitchMode => self.happen_to_server(victim, fault),
            Fault::Forge => self.forge(),
            Fault::Blackout => {
                let all: Vec<u32> = self.hosts.keys().copied().collect();
                for node in all {
                    self.power_cut(node);
                    self.mend_later(Mend::Start(node));
                }
            }
        }
    }

    /// Causes a fault of a PostgreSQL server, or a change of its settings.
    fn happen_to_server(&mut self, victim: u32, fault: Fault) {
        let mend = match fault {
            Fault::RestartWorker => {
                // The primary commits until its lease expires.
                let victim = self.mostly_leader(victim);
                self.end_worker(victim);
                let after = self.random.scaled(1, 8000) * 1_000_000;
                return self.schedule(self.now_ns + after, What::Mend(Mend::Start(victim)));
            }
            Fault::StopServer => {
                self.pg_mut(victim).stopped = self.pg(victim).up;
                if let Some(up) = self.up_mut(victim) {
                    up.paused = true;
                }
                Mend::Continue(victim)
            }
            Fault::StallReceiver if self.random.coin() => return self.break_receiver(victim),
            Fault::StallReceiver => {
                self.pg_mut(victim).stalled = true;
                Mend::Unstall(victim)
            }
            Fault::HangDisk => {
                self.hang_disk(victim, true);
                let after = self.random.between(1000, 15_000) * 1_000_000;
                return self.schedule(self.now_ns + after, What::Mend(Mend::FreeDisk(victim)));
            }
            Fault::PauseReplay => return self.pause_recovery(victim, true),
            Fault::RestartFrozen => {
                let frozen = |host: &&Host| {
                    host.pg.standby_signal && host.pg.settings.primary_conninfo.is_empty()
                };
                let frozen: Vec<u32> =
                    self.hosts.values().filter(frozen).map(|host| host.node).collect();
                if frozen.is_empty() {
                    return;
                }
                let victim = self.random.pick(&frozen);
                self.kill(victim);
                Mend::Start(victim)
            }
            Fault::Stop => return self.stop_in_order(victim),
            Fault::Impostor => return self.copy_takes_slot(victim),
            Fault::LoseCopies => return self.lose_copies(),
            Fault::Shutdown => {
                let victim = self.mostly_leader(victim);
                return self.shut_down(victim);
            }
            _ => {
                let synchronous = self.random.coin();
                // Some operators forget a node.
                let forgotten = self.random.clone().coin().then_some(victim);
                let now_ns = self.now_ns;
                let all: Vec<u32> = self.hosts.keys().copied().collect();
                for node in all.into_iter().filter(|node| Some(*node) != forgotten) {
                    if self.hosts[&node].synchronous != synchronous {
                        self.host_mut(node).synchronous_since_ns = now_ns;
                    }
                    self.host_mut(node).synchronous = synchronous;
                    let config = self.hosts[&node].config();
                    // Unlike `off`, `auto` weakens the rule without ending it.
                    self.auditor.demand.take_if(|_| config.is_auto());
                    self.tell(node, Event::Reconfigure(Box::new(config)));
                }
                return;
            }
        };
        self.mend_later(mend);
    }

    /// Returns the leader in four of five cases, otherwise `other`.
    fn mostly_leader(&mut self, other: u32) -> u32 {
        self.leader().filter(|_| self.random.chance(800_000)).unwrap_or(other)
    }

    /// Shuts a server down. Its commits are blocked for a while, and its postmaster is killed as
    /// soon as the worker has ended.
    fn shut_down(&mut self, host: u32) {
        if !self.has_worker(host) || self.pg(host).role.is_none() || self.pg(host).stopping {
            return;
        }
        if self.pg(host).role == Some(PgRole::Primary) {
            (0..3).for_each(|_| self.begin_commit(host));
        }
        let pg = self.pg_mut(host);
        (pg.stopping, pg.stopped) = (true, true);
        self.say_farewell(host);
        self.mend_later(Mend::Continue(host));
    }

    /// Shuts a server down in order. Its worker ends when it has handed off leadership.
    pub fn stop_in_order(&mut self, host: u32) {
        if !self.has_worker(host) || self.pg(host).role.is_none() || self.pg(host).stopping {
            return;
        }
        self.break_receiver(host);
        let pg = self.pg_mut(host);
        (pg.stopping, pg.stops_in_order, pg.upstream) = (true, true, None);
        pg.backends.clear();
        pg.under_way.set(0);
        self.say_farewell(host);
        self.act_later(host, 10_000_000, Act::Stop);
    }

    /// Kills the primary and most of the standbys that have all of its acknowledged commits. The
    /// standbys restart soon.
    fn lose_copies(&mut self) {
        let Some(primary) = self.committing() else { return };
        self.kill(primary);
        self.mend_later(Mend::Start(primary));
        let ends = |host: &Host| host.pg.wal.len();
        let most = self.hosts.values().filter(|host| host.node != primary).map(ends).max();
        let copies: Vec<u32> = self
            .hosts
            .values()
            .filter(|host| host.node != primary && Some(ends(host)) == most)
            .map(|host| host.node)
            .collect();
        for node in copies {
            if self.random.chance(800_000) {
                self.bounce(node);
            }
        }
    }

    /// Kills a server and restarts it before others give it up.
    fn bounce(&mut self, node: u32) {
        self.kill(node);
        let after = self.random.scaled(1, 100) * 1_000_000;
        self.schedule(self.now_ns + after, What::Mend(Mend::Start(node)));
    }

    /// Schedules a possible crash of a server whose fence has opened.
    pub(crate) fn fence_opened(&mut self, host: u32) {
        if self.random.chance(self.mix.opened_dies_ppm) {
            let after = self.random.scaled(20, 2000) * 1_000_000;
            self.schedule(self.now_ns + after, What::Strike { host, bounces: false });
        }
    }

    /// Schedules a possible restart of a standby that has reported its WAL status and paused
    /// replication.
    pub(crate) fn has_frozen(&mut self, host: u32) {
        if self.random.chance(self.mix.frozen_dies_ppm) {
            let after = self.random.scaled(1, 20) * 1_000_000;
            self.schedule(self.now_ns + after, What::Strike { host, bounces: true });
        }
    }

    /// Carries out a scheduled crash.
    pub(crate) fn strike(&mut self, host: u32, bounces: bool) {
        // The period with faults may have ended.
        if self.mix.fault_every_ns == 0 || self.up(host).is_none() {
            return;
        }
        self.stats.faults += 1;
        self.trace.line(self.now_ns, || format!("n{host} is struck"));
        if bounces {
            return self.bounce(host);
        }
        self.kill(host);
        self.mend_later(Mend::Start(host));
    }

    pub(crate) fn host_mut(&mut self, node: u32) -> &mut crate::host::Host {
        self.hosts.get_mut(&node).expect("an installed machine")
    }

    fn cut_for_a_while(&mut self, from: u32, to: u32) {
        if from != to {
            self.block(from, to, true);
            self.mend_later(Mend::Unblock(from, to));
        }
    }

    fn split(&mut self) {
        let all: Vec<u32> = self.hosts.keys().copied().collect();
        let side: Vec<bool> = all.iter().map(|_| self.random.coin()).collect();
        let after = self.random.scaled(10, self.mix.lasts_ns / 1_000_000) * 1_000_000;
        for (from, one) in all.iter().zip(&side) {
            for (to, other) in all.iter().zip(&side) {
                if one != other {
                    self.block(*from, *to, true);
                    self.schedule(self.now_ns + after, What::Mend(Mend::Unblock(*from, *to)));
                }
            }
        }
    }

    fn fail_disk(&mut self, node: u32, fault: DiskFault) {
        let after = self.random.below(6);
        self.host_mut(node).disk.fail_after(after, fault);
    }

    /// Wipes at most one data directory at a time, and only if the other nodes can continue without
    /// it.
    fn wipe_one(&mut self, node: u32) {
        let lost = self.hosts.values().filter(|host| self.is_lost(host)).count();
        let spares = self.hosts.len() - self.mix.nodes as usize;
        let lost = lost + self.hosts.values().filter(|host| host.lacks_confirmed()).count();
        if self.judge.committed() == 0 || lost > spares || self.mix.nodes < 3 {
            return;
        }
        self.power_cut(node);
        self.wipe(node);
        self.stats.wipes += 1;
        self.mend_later(Mend::Start(node));
    }

    /// Replaces the data of some standbys that are down by an older copy. It is older than the last
    /// stored position, as a copy that takes a second is. A majority must keep its data.
    fn restore_some(&mut self, node: u32) {
        let mut random = self.random.clone();
        let is_whole =
            self.members_known() >= self.mix.nodes.max(3) as usize && self.mix.witness.is_none();
        if !is_whole || self.hosts.values().any(Host::lacks_confirmed) {
            return;
        }
        let host = self.host_mut(node);
        let (stored, has) = (host.wal_positions.own_lsn as usize, host.pg.wal.len());
        if host.pg.up || !host.pg.standby_signal || stored < 2 || random.below(8) != 0 {
            return;
        }
        let kept = 1 + random.below(stored.min(has) as u64 - 1) as usize;
        host.restored_below = has;
        // The postmaster compares only whole pages, so the node's own comparison is tested, too.
        host.is_older_standby = !host.pg.settings.restore_command.is_empty();
        host.pg.wal.truncate(kept);
        (host.pg.flushed, host.pg.unflushed_from) = (kept, None);
        self.stats.restores += 1;
        self.trace.line(self.now_ns, || format!("n{node} has an older copy, up to {kept}"));
    }

    fn reconfigure(&mut self, node: u32) {
        let heartbeat_ms = 50 * self.random.between(1, 4) as u32;
        let election_ms = heartbeat_ms * self.random.between(3, 12) as u32;
        // Some operators restart the server, just after it has made a promise by the old timeouts.
        let restarts = self.random.clone().coin();
        let host = self.host_mut(node);
        (host.heartbeat_ms, host.election_ms) = (heartbeat_ms, election_ms);
        let config: Config = host.config();
        match restarts {
            true => self.bounce(node),
            false => self.tell(node, Event::Reconfigure(Box::new(config))),
        }
    }

    /// Ends a fault.
    pub(crate) fn mend(&mut self, mend: Mend) {
        match mend {
            Mend::Start(node) => {
                self.restore_some(node);
                if !self.start(node) {
                    self.mend_later(Mend::Start(node));
                }
            }
            Mend::Unblock(from, to) => self.block(from, to, false),
            Mend::Accept(node) => self.host_mut(node).refusing = false,
            Mend::Resume(node) => self.resume(node),
            Mend::Continue(node) => {
                self.pg_mut(node).stopped = false;
                self.resume(node);
            }
            Mend::Unpause(node) => {
                self.request(node, AdminRequest::SetPaused { paused: false }, 5000);
            }
            Mend::FreeDisk(node) => self.hang_disk(node, false),
            Mend::Unstall(node) => self.pg_mut(node).stalled = false,
            Mend::Hasten(node) => {
                let (least_ns, spread_ns) = self.mix.sync_ns;
                self.host_mut(node).disk_speed = DiskSpeed { least_ns, spread_ns };
            }
        }
    }

    /// Installs another build of pgraft on a machine, and restarts its server.
    pub(crate) fn install_build(&mut self) {
        // The period with faults may have ended.
        if self.mix.fault_every_ns == 0 {
            return;
        }
        let is_old = |host: &&Host| host.build < Version::LATEST;
        let old = |world: &World| -> Vec<u32> {
            world.hosts.values().filter(is_old).map(|host| host.node).collect()
        };
        // Operators undo some upgrades, also too late: then the node does not start.
        let (node, build) = match old(self) {
            nodes if nodes.is_empty() || self.random.below(4) == 0 => {
                (self.victim(), Version::LAST_RELEASE)
            }
            nodes => (self.random.pick(&nodes), Version::LATEST),
        };
        self.host_mut(node).build = build;
        self.stats.builds += 1;
        self.bounce(node);
        // Problems show soon after the last upgrade.
        let most_ns = if old(self).is_empty() { 4_000_000_000 } else { self.mix.chaos_ns / 8 };
        let pause = 1 + self.random.below(most_ns);
        self.schedule(self.now_ns + pause, What::Install);
    }

    /// Installs the latest build on a machine whose log the present one cannot read.
    pub(crate) fn upgrade(&mut self, node: u32) {
        self.stats.outdated += 1;
        self.host_mut(node).build = Version::LATEST;
        self.mend_later(Mend::Start(node));
    }

    fn resume(&mut self, node: u32) {
        if let Some(up) = self.up_mut(node)
            && up.paused
        {
            up.paused = false;
            self.plan_run(node);
        }
    }

    /// Ends all faults, and causes no new ones.
    pub(crate) fn heal(&mut self) {
        self.mix.fault_every_ns = 0;
        self.mix.wish_every_ns = 0;
        self.mix.ask_every_ns = 0;
        self.mix.backend_stops_ppm = 0;
        self.mix.promotion_ms = self.mix.promotion_ms.min(500);
        self.auditor.by_hand = false;
        self.mix.lost_ppm = 0;
        self.mix.doubled_ppm = 0;
        self.mix.reordered_ppm = 0;
        self.mix.delayed_ppm = 0;
        // The network and the disks are now fast enough for the shortest timeouts.
        (self.mix.latency_ns, self.mix.latency_spread_ns) = (100_000, 1_000_000);
        (self.mix.lag_ns, self.mix.sync_ns) = (100_000, (100_000, 1_000_000));
        self.unblock_all();
        let all: Vec<u32> = self.hosts.keys().copied().collect();
        for node in all {
            let timeouts = (self.mix.heartbeat_ms, self.mix.election_ms);
            let host = self.host_mut(node);
            (host.heartbeat_ms, host.election_ms) = timeouts;
            host.auto_failover = true;
            (host.pg.stopped, host.pg.stalled) = (false, false);
            host.pg.disk_hangs.set(false);
            let config = Event::Reconfigure(Box::new(host.config()));
            self.tell(node, config);
            let host = self.host_mut(node);
            host.refusing = false;
            host.disk.mend();
            if let Some(up) = &host.up {
                let mut out = up.out.borrow_mut();
                (out.effects_left, out.die_writing) = (None, false);
            }
            self.mend(Mend::Hasten(node));
            self.resume(node);
            if self.host_mut(node).build < Version::LATEST {
                self.host_mut(node).build = Version::LATEST;
                self.kill(node);
            }
            assert!(self.start(node), "a sound disk opens");
        }
    }
}
