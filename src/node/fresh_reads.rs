//! Finds out how recent a standby is (docs/decisions/fresh-reads.md). The standby asks the primary
//! for the end of its last commit. When it has replayed that far, it has all commits from before
//! its question. Backends repeat their requests, so any question or answer may be lost.

use std::collections::VecDeque;
use std::time::Duration;

use super::POLL;
use super::context::Context;
use super::effects::Effects;
use crate::bugs::{self, Bug};
use crate::cluster::PgRole;
use crate::raft::NodeId;
use crate::wire::Packet;

/// Further requests wait for so long for the answer to a question, and then share the next one.
const ANSWER_NS_MAX: u64 = 20_000_000;
/// The longest time between two questions if the answer to the first is not replayed yet. Each
/// question takes processor time from the writers on the primary.
const REPLAY_NS_MAX: u64 = 3_000_000;
/// For so long after a question, backends are taken to wait for the replay.
const POLL_NS: u64 = 100_000_000;
/// For this time after a question, the replay is checked four times as often.
const IMMINENT_NS: u64 = 10_000_000;
/// The most questions that wait for their answer, and answers that wait for the replay.
const WAITING_MAX: usize = 256;

/// The side of a standby.
#[derive(Debug, Default)]
pub(super) struct FreshReads {
    /// The number and the time of each question, oldest first.
    questions: VecDeque<(u64, u64)>,
    /// The time of each answered question, with the timeline and the position in its answer.
    answers: Vec<(u64, u32, u64)>,
}

impl FreshReads {
    /// Asks if backends want that, and publishes what the replay has reached.
    pub(super) fn serve<E: Effects>(&mut self, cx: &mut Context<E>) {
        if cx.report.pg_role != Some(PgRole::Standby) {
            return;
        }
        if !self.answers.is_empty() {
            self.follow_replay(cx);
        }
        if self.questions.back().is_some_and(|(_, ns)| cx.fx.now_ns() < ns + ANSWER_NS_MAX)
            || self.answers.last().is_some_and(|(ns, ..)| cx.fx.now_ns() < ns + REPLAY_NS_MAX)
        {
            return;
        }
        let is_connected = |node: &NodeId| cx.peers.get(*node).is_some();
        if let Some(primary) = cx.cluster.primary.map(|primary| primary.node).filter(is_connected)
            && let Some(asked_ns) = cx.fx.take_read_request()
        {
            let id = cx.next_request_id();
            if self.questions.len() == WAITING_MAX {
                self.questions.pop_front();
            }
            self.questions.push_back((id, asked_ns));
            cx.send(primary, Packet::LastCommitRequest { id });
        }
    }

    pub(super) fn on_answer(&mut self, id: u64, timeline: u32, lsn: u64) {
        let Some(at) = self.questions.iter().position(|(known, _)| *known == id) else { return };
        self.answers.truncate(WAITING_MAX - 1);
        self.answers.push((self.questions[at].1, timeline, lsn));
        self.questions.drain(..=at);
    }

    fn follow_replay<E: Effects>(&mut self, cx: &mut Context<E>) {
        let (replayed_lsn, replayed_timeline) = cx.fx.replayed();
        let is_reached = |&(_, timeline, lsn): &(u64, u32, u64)| {
            (timeline == replayed_timeline || bugs::on(Bug::FreshOnOtherTimeline))
                && lsn <= replayed_lsn
        };
        if let Some(at) = self.answers.iter().rposition(is_reached) {
            cx.fx.publish_fresh(self.answers[at].0);
            self.answers.drain(..=at);
        }
    }

    /// When to look at the replay again, of which PostgreSQL reports no progress. `None`: no
    /// backend waits for it.
    pub(super) fn poll_after<E: Effects>(&self, cx: &Context<E>) -> Option<Duration> {
        let age_ns = |(asked_ns, ..): &(u64, u32, u64)| cx.fx.now_ns().saturating_sub(*asked_ns);
        let (oldest, newest) = self.answers.first().zip(self.answers.last())?;
        let is_imminent = age_ns(oldest) < IMMINENT_NS;
        (age_ns(newest) < POLL_NS).then_some(if is_imminent { POLL / 4 } else { POLL })
    }
}

/// The side of the primary. Only a server that `may_commit` knows that no other has later commits.
pub(super) fn answer<E: Effects>(cx: &mut Context<E>, from: NodeId, id: u64, may_commit: bool) {
    if (may_commit && cx.is_leading_primary() || bugs::on(Bug::FreshWithoutLease))
        && cx.report.pg_role == Some(PgRole::Primary)
        && let Some(lsn) = cx.fx.last_commit()
    {
        cx.send(from, Packet::LastCommit { id, timeline: cx.report.timeline, lsn });
    }
}
