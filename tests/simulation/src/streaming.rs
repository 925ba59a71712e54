//! What the simulated servers do by themselves: they recover, stream, archive and restore WAL, are
//! promoted, and end. Network cuts affect them, too.

use pgraft::cluster::{Address, PgRole, Ping};

use pgraft::raft::NodeId;
use pgraft::shmem::Verdict;

use crate::host::Host;
use crate::postgres::{Postgres, Receiver, Record, Sender, Step, conninfo};
use crate::themes::Theme;
use crate::world::{What, World};

const MS: u64 = 1_000_000;
/// The pause before an event is repeated that a cut or a stopped process delays.
const AGAIN_NS: u64 = 100 * MS;
/// The pause until a probe without an answer fails.
const PROBE_NS: u64 = 800 * MS;
/// The length of a segment, which is archived as a whole.
const SEGMENT_RECORDS: usize = 16;

/// An event for the processes of one server.
#[derive(Clone, Debug)]
pub enum Act {
    /// Recovery has ended.
    Recovered,
    /// The promotion has ended.
    Promoted,
    /// The startup process starts a WAL receiver.
    Connect,
    /// WAL arrives that begins at `from`.
    Wal { stream: u64, from: usize, records: Vec<Record> },
    /// A standby reports its flush position.
    Confirmed { stream: u64, standby: u32, lsn: usize },
    /// It reports what it has written.
    Written { stream: u64, lsn: usize },
    /// The WAL receiver flushes what it has written.
    Flush { stream: u64 },
    /// The WAL receiver ends.
    ReceiverEnds { stream: u64 },
    /// The other end of a WAL sender is gone.
    SenderEnds { stream: u64, standby: u32 },
    /// A backend does its next step.
    Backend(u64),
    /// The admin worker of this number runs its next command.
    Command(u64),
    /// The startup process applies the configuration.
    StartupReloads,
    /// The WAL senders apply the configuration.
    SendersReload,
    /// The server archives WAL if it is a primary, and restores WAL if it is a standby without a
    /// WAL receiver.
    Archive,
    /// The check of the settings ends that the worker of this boot has begun.
    Checked {
        /// The boot.
        boot: u64,
    },
    /// The server ends its shutdown, if the standbys that stream have all WAL.
    Stop,
}

impl World {
    pub(crate) fn pg(&self, host: u32) -> &Postgres {
        &self.hosts[&host].pg
    }

    pub(crate) fn pg_mut(&mut self, host: u32) -> &mut Postgres {
        &mut self.hosts.get_mut(&host).expect("an installed machine").pg
    }

    /// Schedules an event for this run of the server.
    pub(crate) fn act_later(&mut self, host: u32, pause_ns: u64, act: Act) {
        let boot = self.pg(host).boot;
        self.schedule(self.now_ns + pause_ns, What::Server { host, boot, act });
    }

    /// Handles an event.
    pub(crate) fn act(&mut self, host: u32, boot: u64, act: Act) {
        let pg = self.pg(host);
        if pg.boot != boot || !pg.up {
            return;
        }
        let writes = match &act {
            Act::Backend(number) => pg.backends.get(number).is_some_and(|b| b.step == Step::Flush),
            act => matches!(act, Act::Promoted),
        };
        if pg.stopped || (writes && pg.disk_hangs.get()) {
            return self.act_later(host, AGAIN_NS, act);
        }
        match act {
            Act::Recovered => self.recovered(host),
            Act::Promoted => self.promoted(host),
            Act::Connect => self.connect(host),
            Act::Wal { stream, from, records } => self.receive(host, stream, from, records),
            Act::Confirmed { stream, standby, lsn } => {
                if self.is_cut(standby, host) {
                    let act = Act::Confirmed { stream, standby, lsn };
                    return self.act_later(host, AGAIN_NS, act);
                }
                if let Some(sender) = self.pg_mut(host).senders.get_mut(&stream) {
                    sender.confirmed = sender.confirmed.max(lsn);
                    self.release_commits(host);
                }
            }
            Act::Written { stream, lsn } => {
                if let Some(sender) = self.pg_mut(host).senders.get_mut(&stream) {
                    sender.written = sender.written.max(lsn);
                    self.release_commits(host);
                }
            }
            Act::Flush { stream } => self.flush_received(host, stream),
            Act::ReceiverEnds { stream } => self.receiver_ends(host, stream),
            Act::SenderEnds { stream, standby } => {
                if self.is_cut(standby, host) {
                    return self.act_later(host, AGAIN_NS, Act::SenderEnds { stream, standby });
                }
                self.pg_mut(host).senders.remove(&stream);
            }
            Act::Backend(backend) => self.backend(host, backend),
            Act::Command(serial) => self.run_command(host, serial),
            Act::StartupReloads => self.startup_reloads(host),
            Act::SendersReload => self.senders_reload(host),
            Act::Archive => self.archive(host),
            Act::Checked { boot } => self.end_check(host, boot),
            Act::Stop => self.end_shutdown(host),
        }
    }

    fn is_cut(&self, from: u32, to: u32) -> bool {
        self.blocked.contains_key(&(from, to))
    }

    /// The time that WAL takes from server to server, with the fsync.
    fn wal_latency(&mut self) -> u64 {
        let mix = &self.mix;
        let (spread, sync) = (mix.latency_spread_ns, mix.sync_ns.0);
        let is_slow = mix.theme == Theme::Loss && self.now_ns < mix.chaos_ns;
        let spread = if is_slow { 400_000_000 } else { spread };
        mix.latency_ns + self.random.below(spread + 1) + sync
    }

    /// Starts a server.
    pub(crate) fn start_server(&mut self, host: u32) {
        if self.pg(host).stopping {
            self.end_server(host, false);
        }
        if self.pg(host).up {
            return;
        }
        self.pg_mut(host).start();
        let (least, most) = self.mix.recovery_ms;
        let takes = self.random.scaled(least, most) * MS;
        self.act_later(host, takes, Act::Recovered);
        if self.mix.archives {
            self.act_later(host, takes, Act::Archive);
        }
    }

    fn recovered(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        (pg.flushed, pg.unflushed_from) = (pg.wal.len(), None);
        let standby = pg.standby_signal;
        pg.role = Some(if standby { PgRole::Standby } else { PgRole::Primary });
        let role = pg.role;
        self.trace.line(self.now_ns, || format!("n{host}'s server is up as {role:?}"));
        self.want_receiver(host, 10);
        self.main_soon(host);
    }

    /// Archives whole segments of a primary's WAL, or restores them on a standby.
    fn archive(&mut self, host: u32) {
        let pause = self.random.between(500, 5000) * MS;
        self.act_later(host, pause, Act::Archive);
        let found = self.hosts.get_mut(&host).expect("an installed machine");
        let pg = &mut found.pg;
        if pg.role == Some(PgRole::Primary) {
            let segments = &pg.wal[..pg.flushed - pg.flushed % SEGMENT_RECORDS];
            let archived = self.archived_wal.entry(pg.timeline()).or_default();
            if segments.len() > archived.len() {
                *archived = segments.to_vec();
            }
        }
        let is_waiting = pg.role == Some(PgRole::Standby) && pg.receiver.is_none();
        let restores = !pg.settings.restore_command.is_empty() && pg.saved.closed_archive.is_none();
        if !is_waiting || !restores || pg.promoting.is_some() {
            return;
        }
        let end = pg.wal.len();
        let continues = |wal: &&Vec<Record>| end < wal.len() && wal.get(end - 1) == pg.wal.last();
        if let Some(wal) = self.archived_wal.values().rev().find(continues) {
            assert!(!pg.is_paused, "a paused standby gets no WAL: n{host} restores some");
            pg.wal.extend_from_slice(&wal[end..]);
            pg.flushed = pg.wal.len();
            self.stats.wal_restored += 1;
        }
    }

    /// The startup process of a standby starts a WAL receiver within so many milliseconds.
    pub(crate) fn want_receiver(&mut self, host: u32, within_ms: u64) {
        let pg = self.pg_mut(host);
        let wants = pg.role == Some(PgRole::Standby)
            && pg.upstream.is_some()
            && pg.receiver.is_none()
            && !pg.connecting;
        if wants {
            pg.connecting = true;
            let pause = self.random.below(within_ms * MS);
            self.act_later(host, pause, Act::Connect);
        }
    }

    fn connect(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        pg.connecting = false;
        let Some(upstream) = pg.upstream else { return };
        if pg.receiver.is_some() || pg.promoting.is_some() || pg.role != Some(PgRole::Standby) {
            return;
        }
        let reached = !self.is_cut(host, upstream) && !self.is_cut(upstream, host);
        let fits = self.hosts.get(&upstream).is_some_and(|found| {
            let other = &found.pg;
            let serves = other.up && !other.stopped && !other.stopping && other.role.is_some();
            // Without its slot a standby is refused.
            let slot = &self.pg(host).settings.primary_slot_name;
            let has_slot = slot.is_empty() || other.reserved_slots.contains_key(slot);
            serves
                && has_slot
                && !self.has_impostor(upstream, host)
                && other.has_all_of(self.pg(host))
        });
        if upstream == host || !reached || !fits {
            return self.want_receiver(host, 1000);
        }
        self.last_conn += 1;
        let stream = self.last_conn;
        let sent = self.pg(host).wal.len();
        let files = self.pg(upstream).history_files.clone();
        let pg = self.pg_mut(host);
        assert!(!pg.is_paused, "a paused standby gets no WAL: n{host} connects to n{upstream}");
        (pg.receiver, pg.unflushed_from) = (Some(Receiver { upstream, stream }), None);
        pg.history_files.extend(files);
        self.pg_mut(upstream).senders.insert(stream, Sender::new(host, sent));
        self.wake_main(upstream, MS);
        self.trace.line(self.now_ns, || format!("n{host}'s server streams from n{upstream}"));
        self.send_wal(upstream);
        self.main_soon(host);
    }

    /// Sends flushed WAL to the standbys that lack it.
    pub(crate) fn send_wal(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        let end = pg.flushed;
        let mut parcels = Vec::new();
        for (stream, sender) in &mut pg.senders {
            if sender.is_impostor {
                sender.confirmed = end;
            } else if sender.sent < end && !sender.in_flight {
                let records = pg.wal[sender.sent..end].to_vec();
                let wal = Act::Wal { stream: *stream, from: sender.sent, records };
                (sender.in_flight, sender.sent) = (true, end);
                parcels.push((sender.standby, wal));
            }
        }
        for (standby, wal) in parcels {
            let pause = self.wal_latency();
            self.act_later(standby, pause, wal);
        }
    }

    fn receive(&mut self, host: u32, stream: u64, from: usize, records: Vec<Record>) {
        let pg = self.pg(host);
        let Some(receiver) = pg.receiver.filter(|receiver| receiver.stream == stream) else {
            return;
        };
        let upstream = receiver.upstream;
        if pg.stalled || self.is_cut(upstream, host) {
            return self.act_later(host, AGAIN_NS, Act::Wal { stream, from, records });
        }
        let pg = self.pg_mut(host);
        assert!(!pg.is_paused, "a paused standby gets no WAL: n{host} receives {records:?}");
        assert_eq!(pg.wal.len(), from, "a stream has no gaps");
        let is_on_one_timeline = records.iter().all(|it| it.timeline == pg.timeline());
        pg.wal.extend(records);
        pg.flushed = pg.wal.len();
        let lsn = pg.flushed;
        let is_late = self.mix.remote_write && is_on_one_timeline;
        if !is_late {
            self.pg_mut(host).unflushed_from = None;
        } else if self.pg(host).unflushed_from.is_none() {
            self.pg_mut(host).unflushed_from = Some(from);
            let pause = self.random.scaled(1, 400) * MS;
            self.act_later(host, pause, Act::Flush { stream });
        }
        self.stats.wal_received += 1;
        self.synchronize_slot(host, upstream);
        self.send_wal(host);
        if let Some(sender) = self.pg_mut(upstream).senders.get_mut(&stream) {
            sender.in_flight = false;
            let back = self.wal_latency();
            let confirmed = Act::Confirmed { stream, standby: host, lsn };
            let report = if is_late { Act::Written { stream, lsn } } else { confirmed };
            self.act_later(upstream, back, report);
            self.send_wal(upstream);
        }
    }

    fn flush_received(&mut self, host: u32, stream: u64) {
        let pg = self.pg_mut(host);
        if let Some(Receiver { upstream, .. }) = pg.receiver.filter(|it| it.stream == stream) {
            pg.unflushed_from = None;
            let (lsn, back) = (pg.wal.len(), self.wal_latency());
            self.act_later(upstream, back, Act::Confirmed { stream, standby: host, lsn });
        }
    }

    /// The machine has lost its power, and a standby the WAL that it has not flushed.
    pub(crate) fn lose_unflushed(&mut self, host: u32) {
        let found = self.host_mut(host);
        found.power_cuts += 1;
        if let Some(kept) = found.pg.unflushed_from.take().filter(|it| *it < found.pg.wal.len()) {
            found.written_below = found.written_below.max(found.pg.wal.len());
            found.pg.wal.truncate(kept);
            found.pg.flushed = kept;
        }
    }

    fn receiver_ends(&mut self, host: u32, stream: u64) {
        let pg = self.pg_mut(host);
        let Some(receiver) = pg.receiver.filter(|receiver| receiver.stream == stream) else {
            return;
        };
        (pg.receiver, pg.unflushed_from) = (None, None);
        self.tell_upstream(host, receiver);
        self.want_receiver(host, 300);
        self.main_soon(host);
    }

    /// The connection of a WAL receiver breaks. The startup process soon starts another one.
    pub(crate) fn break_receiver(&mut self, host: u32) {
        if let Some(Receiver { stream, .. }) = self.pg(host).receiver {
            self.receiver_ends(host, stream);
        }
    }

    fn tell_upstream(&mut self, host: u32, receiver: Receiver) {
        let Receiver { upstream, stream } = receiver;
        let pause = self.wal_latency();
        self.act_later(upstream, pause, Act::SenderEnds { stream, standby: host });
    }

    /// Begins the promotion of a standby.
    pub(crate) fn promote(&mut self, host: u32, timeline: u32) {
        let takes = self.random.scaled(5, self.mix.promotion_ms) * MS;
        let pg = self.pg_mut(host);
        (pg.promoting, pg.unflushed_from) = (Some(timeline), None);
        if let Some(receiver) = pg.receiver.take() {
            self.tell_upstream(host, receiver);
        }
        self.trace.line(self.now_ns, || format!("n{host}'s server is promoted onto {timeline}"));
        self.act_later(host, takes, Act::Promoted);
    }

    fn promoted(&mut self, host: u32) {
        let record = self.random.number();
        if self.pg_mut(host).promoting.take().is_none() {
            return;
        }
        let timeline = self.begin_timeline(host);
        let pg = self.pg_mut(host);
        pg.wal.push(Record { timeline, id: record });
        pg.flushed = pg.wal.len();
        pg.role = Some(PgRole::Primary);
        pg.standby_signal = false;
        pg.is_paused = false;
        let lsn = pg.flushed;
        self.stats.promotions += 1;
        self.trace.line(self.now_ns, || format!("n{host} writes on timeline {timeline}, {lsn}"));
        self.auditor.promoted(host, timeline);
        self.send_wal(host);
        self.main_soon(host);
    }

    /// Returns the first later timeline that has no history file, neither on this server nor in the
    /// WAL archive, and writes its history file.
    fn begin_timeline(&mut self, host: u32) -> u32 {
        let is_taken = self.random.chance(self.mix.taken_timelines_ppm);
        let (pg, archive) = (&self.hosts[&host].pg, &mut self.archived_histories);
        let mut free =
            (pg.timeline() + 1..).filter(|number| !pg.history_files.contains_key(number));
        let mut next = || free.next().expect("a free number");
        let mut timeline = next();
        if self.mix.taken_timelines_ppm > 0 {
            if is_taken {
                archive.insert(timeline);
            }
            while !archive.insert(timeline) {
                timeline = next();
            }
        }
        self.pg_mut(host).history_files.insert(timeline, false);
        timeline
    }

    /// Releases the waiting commits that enough standbys have.
    pub(crate) fn release_commits(&mut self, host: u32) {
        self.decode(host);
        let (now_ns, local_ns) = (self.now_ns, self.hosts[&host].clock.local_ns(self.now_ns));
        let pg = self.pg_mut(host);
        let waiting: Vec<(u64, usize)> = pg
            .backends
            .iter()
            .filter(|(_, backend)| backend.step == Step::Wait)
            .map(|(number, backend)| (*number, backend.lsn))
            .collect();
        for (number, lsn) in waiting {
            if self.pg(host).is_confirmed(lsn) || Some(local_ns) < self.pg(host).loss_until_ns {
                if let Some(backend) = self.pg_mut(host).backends.get_mut(&number) {
                    (backend.step, backend.released_ns) = (Step::Acknowledge, now_ns);
                }
                self.backend_later(host, number);
            }
        }
    }

    fn end_shutdown(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        pg.flushed = pg.wal.len();
        self.send_wal(host);
        let pg = self.pg(host);
        match self.has_worker(host) || pg.senders.values().any(|sender| sender.in_flight) {
            true => self.act_later(host, 10 * MS, Act::Stop),
            false => self.end_server(host, false),
        }
    }

    /// Ends a server as a crash does. If the machine ends, too, its standbys are not told.
    pub(crate) fn end_server(&mut self, host: u32, machine_too: bool) {
        if !self.pg(host).up {
            return;
        }
        let (flushed, end) = (self.pg(host).flushed as u64, self.pg(host).wal.len() as u64);
        let kept = self.random.between(flushed, end) as usize;
        let receiver = self.pg(host).receiver;
        self.pg_mut(host).end(kept);
        if let Some(receiver) = receiver {
            self.tell_upstream(host, receiver);
        }
        // Its standbys notice it at once, or after a timeout.
        let from_it = |pg: &Postgres| pg.receiver.filter(|receiver| receiver.upstream == host);
        let standbys: Vec<(u32, u64)> = self
            .hosts
            .iter()
            .filter_map(|(node, found)| Some((*node, from_it(&found.pg)?.stream)))
            .collect();
        for (standby, stream) in standbys {
            let missed = machine_too || self.is_cut(host, standby);
            let pause = match missed {
                true => self.random.between(1000, 10_000) * MS,
                false => self.wal_latency(),
            };
            self.act_later(standby, pause, Act::ReceiverEnds { stream });
        }
        self.auditor.closed(host);
        self.trace.line(self.now_ns, || format!("n{host}'s server ends with {kept} records"));
    }

    /// An operator rewinds a server that cannot follow the primary, and starts it as a standby. The
    /// primary must accept commits and be the one that the log names.
    pub(crate) fn rejoin(&mut self, host: u32) -> bool {
        let ups = self.hosts.values().filter_map(|host| host.up.as_ref());
        let newest = ups.map(|up| up.consensus.cluster()).max_by_key(|state| state.applied);
        let named = newest.and_then(|state| state.primary).map(|primary| primary.node.get());
        let Some(primary) = self.committing().filter(|_| self.committing() == named) else {
            return false;
        };
        let pg = self.pg(host);
        let apart = pg.role == Some(PgRole::Primary) || !self.pg(primary).has_all_of(pg);
        if host == primary || !pg.up || pg.role.is_none() || !apart || pg.stopped {
            return false;
        }
        self.kill(host);
        let source = self.pg(primary);
        let wal = source.wal[..source.flushed].to_vec();
        let files = source.history_files.clone();
        let pg = self.pg_mut(host);
        (pg.flushed, pg.wal, pg.unflushed_from) = (wal.len(), wal, None);
        pg.history_files = files;
        pg.auto_conf.primary_conninfo = conninfo(primary);
        pg.reserved_slots.clear();
        pg.has_failover_slot = false;
        (pg.standby_signal, pg.is_paused) = (true, false);
        self.stats.rewinds += 1;
        self.trace.line(self.now_ns, || format!("n{host}'s server is rewound to n{primary}'s"));
        true
    }

    /// A node checks whether a server answers at `address`.
    pub(crate) fn probe(&mut self, host: u32, address: Address) {
        let to = u32::from(address.port()) - 5400;
        let cut = self.blocked.contains_key(&(host, to)) || self.blocked.contains_key(&(to, host));
        let there = self.hosts.get(&to);
        let silent = cut
            || there.is_none_or(|there| !there.powered || there.pg.stopped && !there.pg.stopping);
        // A killed postmaster accepts no connections.
        let listens = |there: &&Host| there.pg.up && (!there.pg.stopping || self.has_worker(to));
        let ping = match there.filter(|_| !silent).filter(listens) {
            None => Ping::NoResponse,
            Some(there) if there.pg.role.is_none() || there.pg.stopping => Ping::Reject,
            Some(_) => Ping::Accept,
        };
        let pause = if silent { PROBE_NS } else { self.random.scaled(50, 20_000) * 1000 };
        let boot = self.hosts[&host].boot;
        self.schedule(self.now_ns + pause, What::Probed { host, boot, address, ping });
    }

    /// The primary whose fence is open.
    pub fn committing(&self) -> Option<u32> {
        let mut passing = self.hosts.values().filter(|host| {
            let now = host.clock.local_ns(self.now_ns);
            host.pg.role == Some(PgRole::Primary)
                && matches!(host.pg.fence.verdict(now), Verdict::Pass { .. })
        });
        passing.next().map(|host| host.node)
    }

    /// The reason why the servers are not one primary with its standbys, as the log has it.
    pub(crate) fn servers_apart(&self, leader: u32, members: &[NodeId]) -> Option<String> {
        let primary = self.committing();
        if primary != Some(leader) {
            return Some(format!("n{leader} leads, and commits pass on {primary:?}"));
        }
        let strays = members.iter().map(|member| member.get()).find(|&node| {
            let streams = |pg: &Postgres| pg.receiver.is_some_and(|r| r.upstream == leader);
            node != leader && self.hosts.get(&node).is_some_and(|host| !streams(&host.pg))
        });
        strays.map(|node| format!("n{node}'s server does not stream from n{leader}'s"))
    }
}
