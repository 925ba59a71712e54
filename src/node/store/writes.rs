//! Changes of the key/value store: from this server's backends to the leader and into the log.
//!
//! The called node gives each change a [`RequestId`] and keeps it until this node has applied the
//! outcome, whichever leader proposed it. Until then it sends the change to every new leader with
//! the same id, and the replicated state carries each id out once. The leader keeps no record of
//! forwarded changes and answers only those that it refuses.

use std::collections::BTreeMap;

use super::quota::StoreQuota;
use crate::cluster::store::is_of_ramd;
use crate::cluster::{
    Answer, Change, Command, Done, Failure, FailureKind, KEY_BYTES_MAX, LeaderRequest,
    OUTCOMES_MAX, RequestId, Uuid, VALUE_BYTES_MAX,
};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::failures;
use crate::raft::{LogIndex, NodeId, Term};
use crate::shmem::Counter;
use crate::storage::StorageError;
use crate::wire::Packet;

/// Changes in progress. Far more than command slots, because the change of a backend that gave up
/// stays here until its time is over.
const WRITES_MAX: usize = 1024;

/// The progress of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// No leader has it. The next tick, or the next leader, tries again.
    Waiting,
    /// This leader proposed it.
    Proposed,
    /// The leader `to` received it in packet `number`.
    Forwarded { to: NodeId, number: u64, at_ns: u64 },
}

/// A change that a backend of this server requested.
#[derive(Debug)]
struct Write {
    token: u64,
    id: RequestId,
    change: Change,
    /// The time limit, on CLOCK_BOOTTIME.
    deadline_ns: u64,
    stage: Stage,
    /// A former leader received the change, and the outcome is unknown.
    unsure: bool,
}

impl Write {
    /// The error for the backend of a change that was refused or given up.
    fn failed(&self, reason: Failure) -> Failure {
        match self.unsure || self.stage == Stage::Proposed {
            true => failures::write_outcome_unknown(&reason.message),
            false => reason,
        }
    }
}

/// The leader, its term, and whether this node was removed. When one of them changes, all changes
/// in progress are sent again.
type Destination = (Option<NodeId>, Term, bool);

/// The last packet with a change from a node: its directory, its session, the packet's number.
type Received = (Uuid, u64, u64);

/// All changes in progress.
#[derive(Debug, Default)]
pub struct StoreWrites {
    /// By serial, that is, oldest first.
    open: BTreeMap<u64, Write>,
    last_serial: u64,
    /// The serials that [`StoreWrites::serve`] sends.
    due: Vec<u64>,
    destination: Destination,
    /// A packet that arrives late or twice is dropped: its sender has given it up already.
    received: BTreeMap<NodeId, Received>,
    /// On the leader.
    quota: StoreQuota,
}

/// The reason why a leader does not propose a change.
enum Refusal {
    /// This node does not lead, or cannot judge the change yet. It may be sent again.
    Temporary,
    /// The change is not valid.
    Final(Failure),
}

impl StoreWrites {
    /// Adds a change of this server's backend. [`StoreWrites::serve`] sends it.
    pub(crate) fn add<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        token: u64,
        change: Change,
        deadline_ns: u64,
    ) {
        // The log cannot contain longer ones.
        if let Err(error) = change.check(KEY_BYTES_MAX, VALUE_BYTES_MAX) {
            return cx.answers.push((token, Err(failures::beyond_limit(&error))));
        }
        let serial = self.last_serial + 1;
        let oldest = self.open.first_key_value().map_or(serial, |(oldest, _)| *oldest);
        if self.open.len() >= WRITES_MAX || serial - oldest >= OUTCOMES_MAX {
            return cx.answers.push((token, Err(failures::busy(WRITES_MAX))));
        }
        let id = RequestId {
            node: cx.identity.node,
            directory: cx.identity.directory,
            session: cx.identity.boots,
            serial,
            oldest,
        };
        let stage = Stage::Waiting;
        let write = Write { token, id, change, deadline_ns, stage, unsure: false };
        self.last_serial = serial;
        self.open.insert(serial, write);
        self.due.push(serial);
    }

    /// Proposes or forwards the changes that are due.
    pub(crate) fn serve<E: Effects>(&mut self, cx: &mut Context<E>) {
        let destination = (cx.raft.leader(), cx.raft.term(), cx.removed);
        if destination != self.destination {
            self.destination = destination;
            self.send_all_again();
        }
        for serial in std::mem::take(&mut self.due) {
            let Some(mut write) = self.open.remove(&serial) else { continue };
            match self.begin(cx, &mut write) {
                Some(failure) => cx.answers.push((write.token, Err(failure))),
                None => _ = self.open.insert(serial, write),
            }
        }
    }

    fn send_all_again(&mut self) {
        self.quota = StoreQuota::default();
        for write in self.open.values_mut() {
            write.unsure |= write.stage != Stage::Waiting;
            write.stage = Stage::Waiting;
        }
        self.due = self.open.keys().copied().collect();
    }

    /// Sends the waiting changes again, because a leader may accept them now.
    pub(crate) fn retry(&mut self) {
        let waiting = self.open.iter().filter(|(_, write)| write.stage == Stage::Waiting);
        self.due = waiting.map(|(serial, _)| *serial).collect();
    }

    /// Proposes a change, or forwards it to the leader. `Some`: it failed.
    fn begin<E: Effects>(&mut self, cx: &mut Context<E>, write: &mut Write) -> Option<Failure> {
        if write.stage != Stage::Waiting {
            return None;
        }
        if cx.removed {
            return Some(write.failed(failures::removed(&cx.config.cluster_id)));
        }
        if !is_from_member(cx, &write.id) {
            return None;
        }
        match cx.raft.leader() {
            Some(leader) if leader == cx.identity.node => {
                match self.propose(cx, write.id, write.change.clone()) {
                    Ok(()) => write.stage = Stage::Proposed,
                    Err(Refusal::Temporary) => {}
                    Err(Refusal::Final(failure)) => return Some(write.failed(failure)),
                }
            }
            Some(leader) if cx.peers.route(leader).is_some() => {
                let number = cx.next_request_id();
                let request = LeaderRequest::Change { id: write.id, change: write.change.clone() };
                cx.send(leader, Packet::Forward { request_id: number, request });
                let at_ns = cx.fx.now_ns();
                write.stage = Stage::Forwarded { to: leader, number, at_ns };
            }
            _ => {}
        }
        None
    }

    /// On the leader: proposes the change, unless the log contains it already.
    fn propose<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        id: RequestId,
        change: Change,
    ) -> Result<(), Refusal> {
        // Entries of former leaders that are not applied yet may contain this change, and count
        // against the quota.
        if !cx.leads_knowingly() || !is_from_member(cx, &id) {
            return Err(Refusal::Temporary);
        }
        if cx.cluster.sessions.is_over(&id) {
            return Ok(()); // the node that sent it finds the outcome in the log
        }
        let (key_max, value_max) = (cx.config.kv_key_bytes_max, cx.config.kv_value_bytes_max);
        let is_limited = !is_of_ramd(change.key());
        if is_limited && let Err(error) = change.check(key_max, value_max) {
            return Err(Refusal::Final(failures::beyond_limit(&error)));
        }
        let bytes_max = cx.config.kv_store_bytes_max;
        if is_limited && !self.quota.fits(&cx.cluster.store, &change, bytes_max) {
            let bytes = cx.cluster.store.bytes();
            return Err(Refusal::Final(failures::store_full(bytes, bytes_max)));
        }
        let command = Command::Store { id, change };
        let bytes = cx.encode(&command);
        let entry = if id.node == cx.identity.node {
            cx.raft.propose_for_self(bytes)
        } else {
            cx.raft.propose(bytes)
        };
        // Leadership is being transferred, or too many proposals are in progress.
        let entry = entry.map_err(|_| Refusal::Temporary)?;
        if let Command::Store { change, .. } = &command {
            self.quota.proposed(&cx.cluster.store, change, entry.index);
        }
        Ok(())
    }

    /// Node `from` forwarded a change of its backend.
    pub(crate) fn on_forwarded<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        from: NodeId,
        number: u64,
        id: RequestId,
        change: Change,
    ) {
        let valid = id.node == from && is_from_member(cx, &id);
        if valid && !self.is_new(from, (id.directory, id.session, number)) {
            return;
        }
        let outcome = if valid { self.propose(cx, id, change) } else { Err(Refusal::Temporary) };
        let failure = match outcome {
            Ok(()) => return,
            Err(Refusal::Temporary) => failures::not_leader(),
            Err(Refusal::Final(failure)) => failure,
        };
        cx.send(from, Packet::Answer { request_id: number, index: 0, answer: Err(failure) });
    }

    /// Records the packet. `false`: it is late or a duplicate.
    fn is_new(&mut self, from: NodeId, (directory, session, number): Received) -> bool {
        let last = self.received.get(&from);
        let is_new =
            last.is_none_or(|last| last.0 != directory || (last.1, last.2) < (session, number));
        if is_new {
            self.received.insert(from, (directory, session, number));
        }
        is_new
    }

    /// The leader refuses a change that this node forwarded.
    pub(crate) fn on_answer<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        from: NodeId,
        number: u64,
        answer: Answer,
    ) {
        let is_meant = |write: &Write| {
            matches!(write.stage, Stage::Forwarded { to, number: own, .. }
                if to == from && own == number)
        };
        let Some(write) = self.open.values_mut().find(|write| is_meant(write)) else { return };
        match answer {
            // Leaders do not answer successful changes: the log contains the outcome.
            Ok(_) => {}
            Err(failure) if failure.kind == FailureKind::OutcomeUnknown => {
                write.stage = Stage::Waiting;
            }
            Err(failure) => {
                let (serial, token, failure) =
                    (write.id.serial, write.token, write.failed(failure));
                self.open.remove(&serial);
                cx.answers.push((token, Err(failure)));
            }
        }
    }

    /// The log up to `index` is applied.
    pub(crate) fn on_applied(&mut self, index: LogIndex) {
        self.quota.applied(index);
    }

    /// The change `id` of any node was applied. Without an outcome, its node was not a member at
    /// that point of the log, and earlier attempts remain open.
    pub(crate) fn on_outcome<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        id: RequestId,
        outcome: Option<bool>,
    ) {
        let is_own = id.node == cx.identity.node
            && id.directory == cx.identity.directory
            && id.session == cx.identity.boots;
        if let (true, Some(value)) = (is_own, outcome) {
            self.finish(cx, id.serial, value);
        }
    }

    fn finish<E: Effects>(&mut self, cx: &mut Context<E>, serial: u64, value: bool) {
        if let Some(write) = self.open.remove(&serial) {
            cx.fx.count(Counter::StoreWrites, 1);
            cx.answers.push((write.token, Ok(Done::new(value))));
        }
    }

    /// A snapshot replaced the state. It may contain outcomes of this node's changes.
    pub(crate) fn on_snapshot_installed<E: Effects>(&mut self, cx: &mut Context<E>) {
        let own = (cx.identity.directory, cx.identity.boots);
        let session = cx.cluster.sessions.get(cx.identity.node);
        if let Some(session) = session.filter(|known| (known.directory, known.session) == own) {
            let outcome = |serial: &u64| Some((*serial, *session.outcomes.get(serial)?));
            let finished: Vec<(u64, bool)> = self.open.keys().filter_map(outcome).collect();
            for (serial, value) in finished {
                self.finish(cx, serial, value);
            }
        }
    }

    /// Begins a new session if this node was removed: the old one stays closed even if the node is
    /// added again.
    pub(crate) fn renew_session<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
    ) -> Result<(), StorageError> {
        let Some(session) = cx.cluster.sessions.get(cx.identity.node) else { return Ok(()) };
        let own = (cx.identity.directory, cx.identity.boots);
        if !session.closed || (session.directory, session.session) != own {
            return Ok(());
        }
        cx.identity.boots += 1;
        cx.fx.store_identity(&cx.identity)?;
        for write in std::mem::take(&mut self.open).into_values() {
            let failure = write.failed(failures::removed(&cx.config.cluster_id));
            cx.answers.push((write.token, Err(failure)));
        }
        Ok(())
    }

    /// Ends the changes whose time is over. Sends those again that wait or got no answer.
    pub(crate) fn on_tick<E: Effects>(&mut self, cx: &mut Context<E>) {
        let now_ns = cx.fx.now_ns();
        let patience_ns = u64::from(cx.config.election_timeout_ms) * 1_000_000;
        let mut late = Vec::new();
        for (serial, write) in &mut self.open {
            let is_lost = matches!(write.stage, Stage::Forwarded { at_ns, .. }
                if now_ns.saturating_sub(at_ns) >= patience_ns);
            if now_ns >= write.deadline_ns {
                late.push(*serial);
            } else if is_lost || write.stage == Stage::Waiting {
                write.unsure |= is_lost;
                write.stage = Stage::Waiting;
                self.due.push(*serial);
            }
        }
        for serial in late {
            let Some(write) = self.open.remove(&serial) else { continue };
            let failure = match write.stage {
                Stage::Waiting if !write.unsure => cx.no_leader(),
                _ => failures::write_outcome_unknown(&cx.unreached_text()),
            };
            cx.answers.push((write.token, Err(failure)));
        }
    }
}

/// Whether the log lists the node and directory of this change as a member. The replicated state
/// ignores changes of others.
fn is_from_member<E: Effects>(cx: &Context<E>, id: &RequestId) -> bool {
    let member = cx.cluster.members.get(&id.node);
    member.is_some_and(|member| member.directory == Some(id.directory))
}
