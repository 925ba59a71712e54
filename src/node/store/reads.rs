//! Reads of the key/value store. Every node answers from the state that it has applied. For a
//! consistent read, it first asks the leader up to which log index that must be, and the leader
//! confirms with a majority that it still leads (Raft dissertation, §6.4). The lease does not
//! replace that confirmation, because a forced election does not wait for its end.

use std::collections::BTreeMap;

use crate::bugs::{self, Bug};
use crate::cluster::store::is_of_ramd;
use crate::cluster::{Done, Found, Query, Read};
use crate::node::context::Context;
use crate::node::effects::Effects;
use crate::node::failures;
use crate::raft::{LogIndex, ReadReady};
use crate::shmem::Counter;

/// Consistent reads in progress.
const READS_MAX: usize = 1024;
/// Rounds in progress, that is, questions to the leader for its commit index. One round serves all
/// reads that came before it.
const ROUNDS_MAX: usize = 16;

#[derive(Debug)]
struct Pending {
    token: u64,
    query: Query,
    /// The time limit, on CLOCK_BOOTTIME.
    deadline_ns: u64,
}

/// All consistent reads in progress.
#[derive(Debug, Default)]
pub struct StoreReads {
    /// Reads for the next round.
    waiting: Vec<Pending>,
    /// The last round failed. The next one begins after a tick.
    paused: bool,
    /// Reads in a round, by its number.
    asked: BTreeMap<u64, Vec<Pending>>,
    last_round: u64,
    /// Reads that wait until this node has applied an index.
    applying: BTreeMap<LogIndex, Vec<Pending>>,
}

impl StoreReads {
    /// `boots` makes round numbers unique: an answer to a former run may still arrive.
    pub fn new(boots: u64) -> StoreReads {
        StoreReads { last_round: boots << 32, ..StoreReads::default() }
    }

    fn len(&self) -> usize {
        let asked = self.asked.values().map(Vec::len).sum::<usize>();
        self.waiting.len() + asked + self.applying.values().map(Vec::len).sum::<usize>()
    }

    /// Answers a read of this server's backend, or adds it if it has to be consistent.
    pub(crate) fn add<E: Effects>(
        &mut self,
        cx: &mut Context<E>,
        token: u64,
        read: Read,
        deadline_ns: u64,
    ) {
        let Read { query, consistent } = read;
        let failure = if cx.removed {
            failures::removed(&cx.config.cluster_id)
        } else if consistent && self.len() >= READS_MAX {
            failures::busy(READS_MAX)
        } else if consistent && !bugs::on(Bug::StaleRead) {
            return self.waiting.push(Pending { token, query, deadline_ns });
        } else if cx.is_unformed() {
            failures::unformed(&cx.problem())
        } else {
            return answer(cx, token, &query);
        };
        cx.answers.push((token, Err(failure)));
    }

    /// Begins a round for the reads that wait.
    pub(crate) fn serve<E: Effects>(&mut self, cx: &mut Context<E>) {
        if self.waiting.is_empty() || self.paused || self.asked.len() >= ROUNDS_MAX {
            return;
        }
        let round = self.last_round + 1;
        match cx.raft.read_index(round) {
            Ok(()) => {
                self.last_round = round;
                self.asked.insert(round, std::mem::take(&mut self.waiting));
            }
            // There is no leader, or it has too many rounds in progress.
            Err(_) => self.paused = true,
        }
    }

    /// Ends the rounds in `ready`, then answers all reads whose index is applied.
    pub(crate) fn on_ready<E: Effects>(&mut self, cx: &mut Context<E>, ready: Vec<ReadReady>) {
        for ReadReady { token: round, index } in ready {
            let Some(mut reads) = self.asked.remove(&round) else { continue };
            match index {
                Some(index) => self.applying.entry(index).or_default().append(&mut reads),
                None => {
                    self.paused = true;
                    self.waiting.append(&mut reads);
                }
            }
        }
        while let Some(first) = self.applying.first_entry()
            && *first.key() <= cx.cluster.applied
        {
            for read in first.remove() {
                answer(cx, read.token, &read.query);
            }
        }
    }

    /// Ends the reads whose time is over, and allows the next round.
    pub(crate) fn on_tick<E: Effects>(&mut self, cx: &mut Context<E>) {
        self.paused = false;
        let now_ns = cx.fx.now_ns();
        let lists = std::iter::once(&mut self.waiting)
            .chain(self.asked.values_mut())
            .chain(self.applying.values_mut());
        let is_late = |read: &mut Pending| now_ns >= read.deadline_ns;
        let late: Vec<Pending> = lists.flat_map(|list| list.extract_if(.., is_late)).collect();
        if late.is_empty() {
            return;
        }
        let failure = match cx.is_member() && cx.raft.leader().is_some() {
            true => failures::read_unconfirmed(&cx.unreached_text()),
            false => cx.no_leader(),
        };
        cx.answers.extend(late.into_iter().map(|read| (read.token, Err(failure.clone()))));
    }
}

/// Answers a read from the applied state.
fn answer<E: Effects>(cx: &mut Context<E>, token: u64, query: &Query) {
    let store = &cx.cluster.store;
    let found = match query {
        Query::Get { key } => Found::Value(store.get(key).map(|item| item.value.clone())),
        Query::Keys { prefix } => {
            Found::Keys(store.keys(prefix).filter(|key| !is_of_ramd(key)).cloned().collect())
        }
        Query::Items => {
            let items = store
                .items()
                .filter(|(key, _)| !is_of_ramd(key))
                .map(|(key, item)| (key.clone(), item.clone()));
            Found::Items(items.collect())
        }
    };
    let is_hidden = matches!(query, Query::Get { key } if is_of_ramd(key));
    cx.fx.count(Counter::StoreReads, u64::from(!is_hidden));
    cx.answers.push((token, Ok(Done { found, ..Done::default() })));
}
