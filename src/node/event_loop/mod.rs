//! The event loop of consensus on this node. It takes [`Event`]s, passes each to the component that
//! handles it, processes the `Ready` batches of the Raft core in order, and publishes the result.
//!
//! One thread owns all of this. Disk, network and clocks are behind [`Effects`], so the simulator
//! runs the same code. Components do not know the event loop: they get the [`Context`] and return.

mod network;

use super::administration::commands::AdminTask;
use super::administration::requests::AdminRequests;
use super::administration::trial::Patience;
use super::commit_times::CommitTimes;
use super::context::{Context, command_of};
use super::effects::Effects;
use super::event::{Event, ToMain};
use super::failover::abdication::{Abdication, rank_voters};
use super::failover::unflushed::Record;
use super::failover::{Failover, end_pause, server_messages};
use super::failures::failure;
use super::fresh_reads::FreshReads;
use super::host::ticker::{TICK_MS, ticks};
use super::log_messages::{log_applied, log_note};
use super::members::connection_policy::ConnectionPolicy;
use super::members::formation::{self, Formation, names_directory};
use super::members::peers::Peers;
use super::members::records::{MemberRecords, promote_learner, raise_version};
use super::members::recovery::{self, Pending};
use super::snapshots::{Snapshots, state_of};
use super::status::Status;
use super::store::reads::StoreReads;
use super::store::writes::StoreWrites;
use crate::bugs::{self, Bug};
use crate::cluster::{
    Answer, Applied, ClusterState, Command, Done, FailureKind, Found, NodeRequest, Primary,
    Problems, Runner, ServerReport, StateCopy, Unflushed, Version, WalPositions,
};
use crate::config::Config;
use crate::primary::Replacement;
use crate::raft::{
    self, Body, Durable, Entry, LogIndex, Node, NodeId, Note, Outgoing, Ready, RoleKind,
    SnapshotMeta, Term,
};
use crate::shmem::{Counter, Histogram};
use crate::storage::{Identity, Recovered, StorageError};
use crate::wire::Packet;

/// The interval of the checks whether the server hangs. Each reads a word of all its processes.
const HEALTH_EVERY_TICKS: u32 = 5;
/// Bytes of log entries in one append message: far below the frame limit, enough to fill a network.
const APPEND_BYTES_MAX: usize = 1 << 20;
/// Unanswered append messages to one follower. More of them would only wait in its queue.
const INFLIGHT_MAX: usize = 64;
/// Bytes proposed and not committed: a limit for a leader that has lost its quorum.
const PROPOSALS_BYTES_MAX: usize = 64 << 20;
const TICKS_PER_SECOND: u32 = 1000 / TICK_MS;

/// Consensus on this node.
pub struct EventLoop<E: Effects> {
    cx: Context<E>,
    connections: ConnectionPolicy,
    formation: Formation,
    records: MemberRecords,
    admin: AdminRequests,
    writes: StoreWrites,
    reads: StoreReads,
    fresh_reads: FreshReads,
    snapshots: Snapshots,
    failover: Failover,
    abdication: Abdication,
    status: Status,
    commit_times: CommitTimes,
    /// Ticks until the next call of `on_second`.
    second_in_ticks: u32,
    /// The commit index on disk when this node started. Entries up to it are applied again, but not
    /// logged again.
    known_commit: LogIndex,
    /// The change of the settings in the log that `cx.config` contains.
    settings_at: LogIndex,
    trial: Patience,
    /// When a member last refused this node as removed.
    removed_ns: u64,
    recovery: Option<Pending>,
    /// Whether the data directory has a copy of the present state.
    is_copied: bool,
}

/// What a node starts with.
pub struct Start<E> {
    /// Disk, network, clocks, shared memory.
    pub effects: E,
    /// `pgraft.conf`.
    pub config: Config,
    /// The identity file of `raft_data_dir`.
    pub identity: Identity,
    /// The contents of the log.
    pub recovered: Recovered,
    /// What the data directory of the server says about its cluster.
    pub copy: StateCopy,
    /// The positions in the WAL that it remembers.
    pub wal_positions: WalPositions,
    /// Its record of unflushed WAL.
    pub unflushed: Unflushed,
    /// Identifies the present boot of the machine.
    pub boot: u64,
    /// The port of this node's PostgreSQL server; 0 if it votes without one.
    pub pg_port: u16,
    /// The latest cluster version that this node supports.
    pub latest: Version,
    /// The seed of the Raft core's randomized timeouts.
    pub seed: u64,
}

/// The reason why a node does not start.
#[derive(Debug)]
pub enum StartError {
    /// The identity file could not be written, or the log or the snapshot cannot be read.
    Storage(StorageError),
    /// The log contradicts itself.
    Log(raft::ConfigError),
}

fn raft_config(config: &Config) -> raft::Config {
    raft::Config {
        id: config.node_id,
        tick_ms: TICK_MS,
        election_timeout_ticks: ticks(config.election_timeout_ms),
        heartbeat_ticks: ticks(config.heartbeat_interval_ms),
        append_bytes_max: APPEND_BYTES_MAX,
        inflight_max: INFLIGHT_MAX,
        proposals_bytes_max: PROPOSALS_BYTES_MAX,
    }
}

/// The last primary that the entries name.
fn last_named(entries: &[Entry], latest: Version) -> Option<Primary> {
    entries.iter().rev().find_map(|entry| match command_of(entry, latest) {
        Ok(Some(Command::SetPrimary { primary } | Command::MovePrimary { primary, .. })) => {
            Some(primary)
        }
        _ => None,
    })
}

/// Makes durable how long promises of this node may last from now on, `promise_ms`. Longer ones
/// that it has made under other settings count until they end.
fn remember_promise<E: Effects>(cx: &mut Context<E>, promise_ms: u32) -> Result<(), StorageError> {
    let known_ms = cx.identity.promise_ms;
    if promise_ms > known_ms || (promise_ms < known_ms && cx.raft.promised_ms() <= promise_ms) {
        cx.identity.promise_ms = promise_ms;
        cx.fx.store_identity(&cx.identity)?;
    }
    Ok(())
}

/// Makes `ready` durable. Returns the new state if it contains a snapshot. A snapshot without a
/// readable state stops this node: the leader runs another version of pgraft.
fn make_durable<E: Effects>(
    cx: &mut Context<E>,
    ready: &Ready,
) -> Result<(Durable, Option<ClusterState>), StorageError> {
    let Some((meta, data)) = &ready.snapshot else {
        let hard_state = ready.hard_state.as_ref();
        return Ok((cx.fx.save(hard_state, &ready.entries, ready.must_sync)?, None));
    };
    let state = state_of(meta, data, cx.latest)?;
    let stored = cx.fx.install_snapshot(meta, data, ready.hard_state.as_ref())?;
    if ready.entries.is_empty() {
        return Ok((stored, Some(state)));
    }
    Ok((cx.fx.save(None, &ready.entries, true)?, Some(state)))
}

impl<E: Effects> EventLoop<E> {
    /// Restores the node from its disk.
    pub fn new(start: Start<E>) -> Result<EventLoop<E>, StartError> {
        let Start {
            effects: mut fx,
            config,
            mut identity,
            recovered,
            copy,
            wal_positions,
            unflushed,
            boot,
            pg_port,
            latest,
            seed,
        } = start;
        let (cluster, applied_term) = match &recovered.snapshot {
            Some((meta, data)) => {
                (state_of(meta, data, latest).map_err(StartError::Storage)?, meta.last.term)
            }
            None => (ClusterState::default(), Term(0)),
        };
        // A node that cannot read its whole log promises nothing, so it does not even start.
        let recorded =
            recorded(&cluster, &recovered.entries, latest).map_err(StartError::Storage)?;
        let runner = Runner::of(pg_port, identity.system_identifier);
        let unflushed = Record::new(unflushed, boot, fx.now_ns());
        // The number of this run makes its requests unique, so it has to be durable before the
        // first packet.
        identity.boots += 1;
        let raft_config = raft_config(&config);
        let promised_ms = identity.promise_ms;
        identity.promise_ms = promised_ms.max(raft_config.promise_ms());
        fx.store_identity(&identity).map_err(StartError::Storage)?;
        let boots = identity.boots;
        let names_own =
            |entry: &Entry| names_directory(entry, latest, identity.node, identity.directory);
        let own_record = cluster.members.get(&identity.node);
        let confirmed = identity.cluster.is_some()
            || own_record.is_some_and(|member| member.directory == Some(identity.directory))
            || recovered.entries.iter().any(names_own);
        let named = last_named(&recovered.entries, latest).or(cluster.primary);
        let known_commit = recovered.hard_state.commit;
        let mut restored = raft::Restored {
            hard_state: recovered.hard_state,
            snapshot: recovered.snapshot.map(|(meta, _)| meta),
            base: recovered.base,
            entries: recovered.entries,
        };
        restored
            .hard_state
            .vote
            .take_if(|_| runner != Runner::Worker && bugs::on(Bug::HandOverForgetsVote));
        let mut raft = Node::new(raft_config, restored, seed).map_err(StartError::Log)?;
        raft.keep_promise(promised_ms);
        raft.set_may_vote(confirmed || bugs::on(Bug::WipedVotes));
        let connections = ConnectionPolicy::new(cluster.applied);
        let mut cx = Context {
            raft_time_ns: fx.now_ns(),
            quorum_ns: fx.now_ns(),
            copy,
            fx,
            file: config.clone(),
            config,
            pg_port,
            latest,
            raft,
            removed: cluster.removed.contains(&identity.node),
            calls_back_until_ns: 0,
            refused: None,
            identity,
            cluster,
            applied_term,
            recorded,
            peers: Peers::default(),
            report: ServerReport::default(),
            confirmed,
            lease: Default::default(),
            failed: None,
            last_request_id: boots << 32,
            answers: Vec::new(),
            status_changed: true,
        };
        connections.apply(&mut cx);
        rank_voters(&mut cx);
        Ok(EventLoop {
            cx,
            connections,
            formation: Formation::default(),
            records: MemberRecords::default(),
            admin: AdminRequests::default(),
            writes: StoreWrites::default(),
            reads: StoreReads::new(boots),
            fresh_reads: FreshReads::default(),
            snapshots: Snapshots::default(),
            failover: Failover::new(wal_positions, unflushed, named),
            abdication: Abdication::default(),
            status: Status::default(),
            commit_times: CommitTimes::default(),
            second_in_ticks: 1,
            known_commit,
            settings_at: LogIndex(0),
            trial: Patience::default(),
            removed_ns: 0,
            recovery: None,
            is_copied: false,
        })
    }

    /// Handles one event. After one or more events, the caller has to call `process_ready`.
    /// `false`: the loop ends.
    pub fn handle(&mut self, event: Event) -> bool {
        if self.cx.failed.is_some() {
            return !matches!(event, Event::Stop);
        }
        if self.cx.fx.was_stopped() {
            log::warn!("this machine was stopped for a time that CLOCK_BOOTTIME does not count");
            self.cx.lease.end();
            self.failover.yield_fence(&mut self.cx);
            self.publish();
            self.fresh_reads = FreshReads::default();
            self.cx.fx.publish_fresh(0);
            self.cx.fx.go_on();
        }
        let cx = &mut self.cx;
        cx.tell_time();
        match event {
            Event::Tick => self.on_tick(),
            Event::ReadRequested => {}
            Event::Net(event) => self.on_net(event),
            Event::Request { token, request, timeout_ms } => {
                self.on_request(token, request, timeout_ms);
            }
            Event::HandOff { token, timeout_ms } => {
                let deadline_ns = deadline_ns(cx, timeout_ms);
                self.admin.add(cx, token, AdminTask::HandOff, deadline_ns);
            }
            Event::Report(report) => self.failover.on_own_report(cx, report),
            Event::WalStatus { request, status } => {
                self.failover.on_own_wal_status(cx, request, *status);
            }
            Event::Flushed { request, lsn } => self.failover.on_flushed(cx, request, lsn),
            Event::Blocker(blocker) => self.failover.on_blocker(cx, blocker),
            Event::Tell(node, message) => server_messages::send(cx, node, message),
            Event::Judged(trial, why) => self.admin.judge(cx, trial, why),
            Event::Probed { address, ping } => self.failover.on_probed(cx, address, ping),
            Event::SnapshotStored(meta, outcome) => {
                if let Err(error) = self.snapshots.on_stored(cx, meta, outcome) {
                    self.fail(&error);
                }
            }
            Event::Reconfigure(config) => {
                cx.file = cx.file.reloaded(*config).0;
                self.reconfigure();
            }
            Event::Stop => {
                cx.lease.end();
                self.failover.show_fence(cx);
                return false;
            }
        }
        true
    }

    /// After which time to call `process_ready` even if no event comes.
    pub fn poll_after(&self) -> Option<std::time::Duration> {
        self.is_switching_over().then_some(super::POLL).or(self.fresh_reads.poll_after(&self.cx))
    }

    /// Whether the clients of this primary wait for its end.
    pub fn is_switching_over(&self) -> bool {
        self.failover.is_polling()
    }

    /// The part of `process_ready` that `pgraft.read` needs.
    pub fn serve_reads(&mut self) {
        if self.cx.failed.is_none() {
            self.fresh_reads.serve(&mut self.cx);
        }
    }

    /// Serves requests and processes the batches of the Raft core until nothing is left to do, then
    /// publishes the status and sends the answers.
    pub fn process_ready(&mut self) {
        if self.cx.failed.is_some() {
            return self.answer();
        }
        self.serve_reads();
        loop {
            if self.settings_at != self.cx.cluster.settings.changed_at {
                self.reconfigure();
                if self.cx.failed.is_some() {
                    return;
                }
            }
            let cx = &mut self.cx;
            self.formation.advance(cx);
            promote_learner(cx, &mut self.failover);
            self.admin.serve(cx, &mut self.failover);
            self.writes.serve(cx);
            self.reads.serve(cx);
            if cx.has_server() {
                self.failover.run(cx);
            }
            if !cx.has_server() || self.failover.integration.only_votes(cx) {
                self.abdication.run(cx);
            }
            self.end_lost_lease();
            let Some(ready) = self.cx.raft.ready() else { break };
            if let Err(error) = self.process(ready) {
                return self.fail(&error);
            }
        }
        // Not with a batch: the answer that confirms a round causes none.
        if self.may_hold_lease() {
            let cx = &mut self.cx;
            cx.lease.confirmed(cx.raft.confirmed_round(), cx.raft.lease_ms());
        }
        self.publish();
        self.answer();
    }

    fn answer(&mut self) {
        for (token, answer) in std::mem::take(&mut self.cx.answers) {
            self.cx.fx.to_main(ToMain::Answer { token, answer });
        }
    }

    /// Whether this node leads and is not transferring leadership. After a transfer, the next
    /// leader does not wait for the end of this node's lease.
    fn may_hold_lease(&self) -> bool {
        let raft = &self.cx.raft;
        let is_transferring = raft.transferring().is_some() && !bugs::on(Bug::LeaseKeptInTransfer);
        let takes_part = self.cx.has_server() && !self.cx.is_superseded();
        raft.role() == RoleKind::Leader && !is_transferring && takes_part
    }

    /// Ends the lease, also in shared memory, before this node sends anything that relies on its
    /// end.
    fn end_lost_lease(&mut self) {
        if !self.may_hold_lease() && self.cx.lease.window() != (0, 0) {
            self.cx.lease.end();
            self.publish();
        }
    }

    fn publish(&mut self) {
        self.failover.show_fence(&mut self.cx);
        let (connections, snapshots) = (&self.connections, &self.snapshots);
        let standby = (
            self.failover.has_diverged(&self.cx),
            self.failover.lacks_confirmed_wal(&self.cx),
            self.failover.requested_timeline(),
        );
        let admission = self.failover.admission(&self.cx);
        let (epoch, lsn) = self.failover.primary_wal();
        let (pace, lsn) =
            (self.failover.pace, if epoch == self.cx.cluster.epoch() { lsn } else { 0 });
        self.status.publish(&mut self.cx, standby, admission, pace, lsn, |cx| {
            let problems = [cx.problem(), connections.problem(), snapshots.problem()];
            Problems {
                no_primary: self.failover.no_primary(cx),
                of_node: problems.into_iter().filter(|problem| !problem.is_empty()).collect(),
                of_server: self.failover.problems(cx),
            }
        });
    }

    /// The log could not be written. From now on, this node promises and sends nothing.
    fn fail(&mut self, error: &StorageError) {
        self.end(error.to_string(), ToMain::StorageFailed(error.to_string()));
    }

    /// The directory belongs to a recovered cluster now, of which the Raft core knows nothing.
    fn restart(&mut self) {
        self.end("consensus restarts in the recovered cluster".to_owned(), ToMain::Restart);
    }

    fn end(&mut self, why: String, message: ToMain) {
        self.cx.failed = Some(why);
        self.cx.lease.end();
        self.publish();
        self.answer();
        self.cx.fx.to_main(message);
    }
}

// Events.
impl<E: Effects> EventLoop<E> {
    fn on_tick(&mut self) {
        let cx = &mut self.cx;
        cx.raft.tick();
        self.status.on_tick(cx);
        self.snapshots.on_tick(cx);
        self.writes.on_tick(cx);
        self.reads.on_tick(cx);
        self.second_in_ticks -= 1;
        if self.second_in_ticks.is_multiple_of(HEALTH_EVERY_TICKS) {
            self.failover.on_time(cx, HEALTH_EVERY_TICKS * TICK_MS);
            self.trial.check(cx);
        }
        if self.second_in_ticks == 0 {
            self.second_in_ticks = TICKS_PER_SECOND;
            self.on_second();
        }
        let now_ns = self.cx.fx.now_ns();
        self.cx.fx.beat(now_ns);
        if recovery::has_quorum(&self.cx) {
            self.cx.quorum_ns = now_ns;
        }
        self.recover();
    }

    fn recover(&mut self) {
        let Some(pending) = self.recovery.take().filter(|_| self.cx.failed.is_none()) else {
            return;
        };
        match pending.advance(&mut self.cx) {
            Ok(None) => self.recovery = Some(pending),
            Ok(Some(answer)) => {
                let is_founded = answer.is_ok();
                self.cx.answers.push((pending.token, answer));
                if is_founded {
                    self.restart();
                }
            }
            Err(error) => self.fail(&error),
        }
    }

    fn on_second(&mut self) {
        let cx = &mut self.cx;
        cx.status_changed = true;
        match cx.has_server() {
            true => cx.fx.to_main(ToMain::WantReport),
            false => self.failover.remember_wal(cx),
        }
        // Peers take this node for unreachable if it sends nothing.
        cx.broadcast(&self.failover.report_packet(cx));
        self.formation.announce_again();
        cx.fx.gauge(Counter::StoreKeys, cx.cluster.store.items().len() as u64);
        cx.fx.gauge(Counter::StoreBytes, cx.cluster.store.bytes());
        // A removed node, too, counts its leader as heard for an election timeout.
        let is_heard = cx.raft.has_quorum()
            && cx.fx.now_ns()
                > self.removed_ns + 2_000_000 * u64::from(cx.config.election_timeout_ms);
        if cx.removed && cx.cluster.members.contains_key(&cx.identity.node) && is_heard {
            // The member that refused this node as removed knew less of the log.
            cx.removed = false;
            self.connections.dial(cx);
        }
        if !recovery::has_quorum(cx) {
            self.connections.dial(cx);
        }
        self.is_copied = self.is_copied || recovery::keep_copy(cx);
        self.records.update(cx);
        raise_version(cx);
        end_pause(cx);
        let promise_ms = raft_config(&cx.config).promise_ms();
        if let Err(error) = remember_promise(cx, promise_ms) {
            self.fail(&error);
        }
    }

    fn on_request(&mut self, token: u64, request: NodeRequest, timeout_ms: u32) {
        let cx = &mut self.cx;
        let deadline_ns = deadline_ns(cx, timeout_ms);
        match request {
            NodeRequest::Read(read) => self.reads.add(cx, token, read, deadline_ns),
            NodeRequest::Change(change) => self.writes.add(cx, token, change, deadline_ns),
            NodeRequest::Settings => {
                let found = Found::Settings(Box::new(cx.cluster.settings.clone()));
                let is_applied = cx.is_member() && cx.cluster.applied == cx.raft.last().index;
                cx.answers.push((token, Ok(Done { found, ..Done::new(is_applied) })));
            }
            NodeRequest::NextNodeId => cx.answers.push((token, number(cx.cluster.next_node_id()))),
            NodeRequest::LastTimeline => {
                cx.answers.push((token, number(cx.cluster.last_timeline().into())));
            }
            NodeRequest::Survey => {
                let found =
                    Found::Survivor(recovery::survey(cx, self.failover.primary_wal()).into());
                cx.answers.push((token, Ok(Done { found, ..Done::new(true) })));
            }
            NodeRequest::Recover(_) if self.recovery.is_some() => {
                let busy = failure(FailureKind::Busy, "a recovery is in progress", "", "");
                cx.answers.push((token, Err(busy)));
            }
            NodeRequest::Recover(recovery) => {
                self.recovery = Some(Pending { token, recovery, deadline_ns });
            }
            NodeRequest::Drain => {
                let is_done = self.failover.drain(cx);
                cx.answers.push((token, Ok(Done::new(is_done))));
            }
            NodeRequest::Followers(paused_for) => {
                self.failover.on_followers(cx, paused_for);
                cx.answers.push((token, Ok(Done::new(true))));
            }
            NodeRequest::Impair(impairment) => {
                self.failover.on_impairment(cx, impairment);
                cx.answers.push((token, Ok(Done::new(true))));
            }
            NodeRequest::History => {
                let found = Found::History(cx.cluster.history.clone());
                cx.answers.push((token, Ok(Done { found, ..Done::new(true) })));
            }
            NodeRequest::ForceElection => {
                self.admin.add(cx, token, AdminTask::ForceElection, deadline_ns);
            }
            NodeRequest::Admin(request) => {
                self.admin.add(cx, token, AdminTask::Request(request), deadline_ns);
            }
        }
    }

    /// `pgraft.conf` or the settings in the log have changed.
    fn reconfigure(&mut self) {
        let cx = &mut self.cx;
        self.settings_at = cx.cluster.settings.changed_at;
        let new = cx.file.with_shared(&cx.cluster.settings.pgraft());
        let timeouts = raft_config(&new);
        if let Err(error) = remember_promise(cx, timeouts.promise_ms()) {
            return self.fail(&error);
        }
        if let Err(error) =
            cx.raft.set_timeouts(timeouts.election_timeout_ticks, timeouts.heartbeat_ticks)
        {
            return log::error!("could not apply the timeouts in pgraft.conf: {error}");
        }
        cx.fx.set_stale_after(new.stale_after_ns());
        cx.config = new;
        cx.status_changed = true;
        self.connections.dial(cx);
    }
}

// The batches of the Raft core.
impl<E: Effects> EventLoop<E> {
    /// Processes one batch in the order that [`raft::Ready`] requires: messages that promise
    /// nothing, storage, messages that promise what is stored, then committed entries.
    fn process(&mut self, mut ready: Ready) -> Result<(), StorageError> {
        let now_ns = self.cx.fx.now_ns();
        for note in std::mem::take(&mut ready.notes) {
            self.on_note(note, now_ns);
        }
        let cx = &mut self.cx;
        cx.lease.sending(cx.raft.current_round(), now_ns);
        let is_heartbeat = |out: &&Outgoing| matches!(out.message.body, Body::Heartbeat { .. });
        let heartbeats = ready.messages.iter().filter(is_heartbeat).count();
        cx.fx.count(Counter::HeartbeatsSent, heartbeats as u64);
        for outgoing in std::mem::take(&mut ready.messages) {
            self.send(outgoing);
        }
        let cx = &mut self.cx;
        if cx.raft.role() == RoleKind::Leader {
            self.commit_times.storing(cx.raft.term(), &ready.entries, now_ns);
        } else {
            self.commit_times.clear();
        }
        let (stored, state) = make_durable(cx, &ready)?;
        let (node, directory) = (cx.identity.node, cx.identity.directory);
        let names_own = |entry: &Entry| names_directory(entry, cx.latest, node, directory);
        if !cx.confirmed && ready.entries.iter().any(names_own) {
            self.confirm();
        }
        for outgoing in ready.promises(&stored) {
            self.send(outgoing);
        }
        if let (Some((meta, _)), Some(state)) = (&ready.snapshot, state) {
            self.install_state(meta, state)?;
        }
        if let Some(last) = ready.committed.last().filter(|_| !self.commit_times.is_empty()) {
            let fx = &mut self.cx.fx;
            self.commit_times.committed(last.id.index, fx.now_ns(), |took_ns, entries| {
                fx.observe(Histogram::Commit, took_ns, entries);
            });
        }
        for entry in std::mem::take(&mut ready.committed) {
            self.apply(&entry)?;
        }
        let cx = &mut self.cx;
        self.reads.on_ready(cx, std::mem::take(&mut ready.reads));
        cx.raft.advance(stored);
        Ok(())
    }

    fn send(&mut self, Outgoing { to, mut message }: Outgoing) {
        if self.snapshots.read_chunk(&mut self.cx, &mut message.body) {
            self.cx.send(to, Packet::Raft(message));
        }
    }

    fn on_note(&mut self, note: Note, now_ns: u64) {
        log_note(&note);
        let cx = &mut self.cx;
        match note {
            Note::Campaign { pre_vote: false, .. } => cx.fx.count(Counter::Elections, 1),
            Note::BecameLeader { old_lease_left_ms, .. } => {
                cx.fx.count(Counter::LeaderChanges, 1);
                cx.lease.lead(now_ns, old_lease_left_ms);
            }
            Note::FollowsLeader { .. } => cx.fx.count(Counter::LeaderChanges, 1),
            Note::SentSnapshot { .. } => cx.fx.count(Counter::SnapshotsSent, 1),
            Note::ForgotEntries { node, .. } => self.connections.distrust(cx, node),
            _ => {}
        }
    }

    /// A durable entry records that this directory takes part in the cluster, so this node may
    /// vote. A wiped directory has another UUID: it gets no vote before the node was removed and
    /// added again.
    fn confirm(&mut self) {
        self.cx.confirmed = true;
        self.cx.raft.set_may_vote(true);
        formation::send_genesis(&mut self.cx);
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), StorageError> {
        let cx = &mut self.cx;
        let is_known = entry.id.index <= self.known_commit;
        let command = command_of(entry, cx.latest)?;
        if bugs::on(Bug::ApplyTwice) && is_known {
            cx.cluster.apply(entry.id, command.clone());
        }
        let applied = cx.cluster.apply(entry.id, command);
        if cx.applied_term != entry.id.term {
            cx.applied_term = entry.id.term;
            // The leader of that term accepts changes of the store from now on.
            self.writes.retry();
        }
        self.admin.on_applied(entry.id, &cx.cluster.settings);
        self.snapshots.take_if_due(cx);
        self.writes.on_applied(entry.id.index);
        match applied {
            Applied::Nothing => return Ok(()),
            Applied::Stored { id, outcome } => {
                self.writes.on_outcome(cx, id, outcome);
                return Ok(());
            }
            _ => {}
        }
        if !is_known {
            log_applied(&applied, &cx.config.cluster_id);
            if let Applied::Removed(node) = applied {
                self.connections.forget(node);
                cx.fx.disconnect(node);
            }
        }
        if let Applied::Upgraded(_) = applied {
            // Earlier builds cannot read this snapshot, so they do not start with this log.
            self.snapshots.take_soon(&mut self.cx);
        }
        if let Applied::SiteChanged = applied {
            // A backup taken just after the sites are paired must contain the pairing.
            recovery::keep_copy(&mut self.cx);
        }
        self.on_cluster_changed()
    }

    /// A snapshot of the leader replaced the state.
    fn install_state(
        &mut self,
        meta: &SnapshotMeta,
        state: ClusterState,
    ) -> Result<(), StorageError> {
        let cx = &mut self.cx;
        cx.fx.count(Counter::SnapshotsInstalled, 1);
        log::info!("installed a snapshot up to log entry {} from the leader", meta.last.index.0);
        let former = std::mem::replace(&mut cx.cluster, state);
        cx.applied_term = meta.last.term;
        self.connections.forget_all();
        for node in cx.cluster.removed.difference(&former.removed) {
            cx.fx.disconnect(*node);
        }
        self.admin.on_applied(meta.last, &cx.cluster.settings);
        self.snapshots.on_installed(cx);
        // Before `on_cluster_changed`, which ends the session if this node was removed.
        self.writes.on_snapshot_installed(cx);
        let own_record = cx.cluster.members.get(&cx.identity.node);
        let names_own =
            own_record.is_some_and(|member| member.directory == Some(cx.identity.directory));
        if names_own && !cx.confirmed {
            self.confirm();
        }
        self.on_cluster_changed()
    }

    /// Updates everything that depends on the applied members and on the primary.
    fn on_cluster_changed(&mut self) -> Result<(), StorageError> {
        let cx = &mut self.cx;
        (cx.status_changed, self.is_copied) = (true, false);
        if cx.identity.cluster != cx.cluster.uuid && cx.confirmed {
            cx.identity.cluster = cx.cluster.uuid;
            cx.fx.store_identity(&cx.identity)?;
        }
        cx.removed = cx.cluster.removed.contains(&cx.identity.node);
        self.writes.renew_session(cx)?;
        self.connections.on_members_applied(cx);
        Ok(())
    }
}

// For simulators and tests.
impl<E: Effects> EventLoop<E> {
    /// The Raft core.
    pub fn raft(&self) -> &Node {
        &self.cx.raft
    }

    /// The applied state.
    pub fn cluster(&self) -> &ClusterState {
        &self.cx.cluster
    }

    /// The next primary of a switchover that can no longer be cancelled.
    pub fn successor(&self) -> Option<NodeId> {
        self.failover.successor()
    }

    /// The last replacement of a lost primary that this node decided as leader.
    pub fn replacement(&self) -> Option<Replacement> {
        self.failover.replacement()
    }
}

fn number(value: u64) -> Answer {
    Ok(Done { found: Found::Value(Some(value.to_string())), ..Done::new(true) })
}

fn deadline_ns<E: Effects>(cx: &Context<E>, timeout_ms: u32) -> u64 {
    cx.fx.now_ns() + u64::from(timeout_ms) * 1_000_000
}

/// The members after the whole log, without a second copy of the store.
fn recorded(
    cluster: &ClusterState,
    entries: &[Entry],
    latest: Version,
) -> Result<ClusterState, StorageError> {
    let mut recorded = ClusterState {
        uuid: cluster.uuid,
        members: cluster.members.clone(),
        removed: cluster.removed.clone(),
        applied: cluster.applied,
        version: cluster.version,
        ..ClusterState::default()
    };
    for entry in entries {
        let command = command_of(entry, latest)?;
        if !matches!(command, Some(Command::Store { .. })) {
            recorded.apply(entry.id, command);
        }
    }
    Ok(recorded)
}
