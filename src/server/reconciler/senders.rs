//! Which WAL senders serve members (docs/decisions/vouching.md).
//!
//! The names of a slot and of a standby are copied with a machine, and a node id may be given out
//! again. So a sender counts only once the member has vouched for it, through the authenticated
//! connection between the nodes. A sender that the member disowns is ended.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::bugs::{self, Bug};
use crate::cluster::settings::slot_names;
use crate::cluster::{Claim, ServerMessage};
use crate::raft::NodeId;
use crate::server::{DesiredRole, DesiredState, standby_name};

use super::{Action, Changes, Server};

/// The pause between two questions is half the age of the sender, within these limits.
const ASK_NS_MIN: u64 = Duration::from_millis(2).as_nanos() as u64;
const ASK_NS_MAX: u64 = Duration::from_millis(500).as_nanos() as u64;
/// A sender whose standby has just disconnected ends by itself within this time.
const ENDS_WITHIN_NS: u64 = Duration::from_millis(200).as_nanos() as u64;
/// A member whose worker restarts can answer again within this time.
const ANSWERS_WITHIN_NS: u64 = Duration::from_secs(5).as_nanos() as u64;
/// How long the status shows that a stranger was disconnected.
const SHOWN_NS: u64 = Duration::from_secs(15).as_nanos() as u64;

/// The WAL sender that uses a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalSender {
    /// Its process id.
    pub pid: i32,
    /// The number that it puts into its messages until a member has vouched for it.
    pub mark: u64,
    /// Whether its client replays WAL, unlike `pg_basebackup` and `pg_receivewal`.
    pub serves_standby: bool,
}

/// What backends need to know about a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberSender {
    /// The process id of the WAL sender for which the member has vouched.
    pub pid: Option<i32>,
    /// Whether the consumers of failover slots wait for the member.
    pub is_awaited: bool,
}

/// The WAL senders that use the slots of members.
#[derive(Debug, Default)]
pub(super) struct Senders {
    watched: BTreeMap<NodeId, Watched>,
    /// The questions of other members that have no answer yet.
    questions: BTreeMap<NodeId, u64>,
    published: Vec<MemberSender>,
    /// The member whose slot a stranger had last, and when it was disconnected.
    expelled: Option<(NodeId, u64)>,
}

#[derive(Debug)]
struct Watched {
    mark: u64,
    since_ns: u64,
    ask_ns: u64,
    claim: Option<Claim>,
}

impl Senders {
    /// Forgets the senders of former members, whose ids may return before the next plan.
    pub(super) fn retain(&mut self, desired: &DesiredState) {
        let stays = bugs::on(Bug::SenderOutlivesMember);
        self.watched.retain(|node, _| desired.slots.contains(node) || stays);
    }

    pub(super) fn take_question(&mut self, from: NodeId, mark: u64) {
        self.questions.insert(from, mark);
    }

    pub(super) fn take_answer(&mut self, from: NodeId, mark: u64, claim: Claim) {
        let is_open = |known: &&mut Watched| known.mark == mark && known.claim != Some(Claim::Own);
        if let Some(watched) = self.watched.get_mut(&from).filter(is_open) {
            watched.claim = Some(claim);
        }
    }

    /// Each other member, with the sender for which it has vouched, by the last plan.
    pub(super) fn vouched(
        &self,
        desired: &DesiredState,
    ) -> impl Iterator<Item = (NodeId, Option<i32>)> {
        desired.slots.iter().copied().zip(self.published.iter().map(|member| member.pid))
    }

    /// When the next question is due.
    pub(super) fn due_ns(&self) -> Option<u64> {
        let open = self.watched.values().filter(|watched| watched.claim != Some(Claim::Own));
        open.map(|watched| watched.ask_ns).min()
    }

    pub(super) fn plan(&mut self, desired: &DesiredState, server: &Server, to_do: &mut Changes) {
        self.answer(desired, server, to_do);
        let awaited = || slot_names(&server.settings.synchronized_standby_slots);
        let members = desired.slots.iter().map(|&node| MemberSender {
            pid: self.watch(node, server, to_do),
            is_awaited: awaited().any(|name| name == standby_name(node)),
        });
        let members: Vec<MemberSender> = members.collect();
        if self.published != members {
            self.published.clone_from(&members);
            to_do.actions.push(Action::CountSenders(members));
        }
        for &node in desired.removed.iter().filter(|_| !bugs::on(Bug::SenderOutlivesMember)) {
            if let Some(sender) = sender_of(node, server) {
                let why = format!("node {node} was removed from the cluster");
                to_do.actions.push(Action::EndSender(sender.pid, why));
                // Its slot is dropped before it connects again.
                to_do.check_soon = true;
            }
        }
        if let Some((node, _)) = self.expelled.filter(|(_, at_ns)| server.now_ns < at_ns + SHOWN_NS)
        {
            to_do.warnings.push(format!(
                "another server than node {node} has used the slot of that node, and was \
                 disconnected"
            ));
        }
    }

    /// Finds out whom the sender with the slot of `node` serves. Returns its process id if that is
    /// the member.
    fn watch(&mut self, node: NodeId, server: &Server, to_do: &mut Changes) -> Option<i32> {
        let now_ns = server.now_ns;
        let known = self.watched.remove(&node);
        let WalSender { pid, mark, serves_standby } = sender_of(node, server)?;
        let new = Watched { mark, since_ns: now_ns, ask_ns: now_ns, claim: None };
        let mut watched = known.filter(|known| known.mark == mark).unwrap_or(new);
        if watched.claim == Some(Claim::Own) {
            self.watched.insert(node, watched);
            return Some(pid);
        }
        let age_ns = now_ns - watched.since_ns;
        let is_overdue = serves_standby && age_ns >= ANSWERS_WITHIN_NS;
        let is_stranger = match watched.claim.take() {
            Some(Claim::Needed) => age_ns >= ENDS_WITHIN_NS,
            claim => claim.is_some() && is_overdue,
        };
        if is_stranger && !bugs::on(Bug::StrangerKeepsSlot) {
            self.expelled = Some((node, now_ns));
            let why = format!("it has the slot of node {node}, but does not serve that node");
            to_do.actions.push(Action::EndSender(pid, why));
            to_do.check_soon = true;
            return None;
        }
        if is_overdue {
            to_do.warnings.push(not_vouched(node.get()));
        }
        if now_ns >= watched.ask_ns {
            watched.ask_ns = now_ns + (age_ns / 2).clamp(ASK_NS_MIN, ASK_NS_MAX);
            to_do.actions.push(Action::WakeSender(pid));
            to_do.actions.push(Action::Tell(node, ServerMessage::Question { mark }));
        }
        self.watched.insert(node, watched);
        bugs::on(Bug::StrangerConfirms).then_some(pid)
    }

    /// Answers the questions. A sender exists before the question about it is asked, so if it
    /// serves this server, the WAL receiver is connected by now.
    fn answer(&mut self, desired: &DesiredState, server: &Server, to_do: &mut Changes) {
        for (from, mark) in std::mem::take(&mut self.questions) {
            let follows =
                matches!(desired.role, DesiredRole::Standby { primary, .. } if primary == from);
            let claim = match server.receiver.connected_pid {
                // Such a standby must not confirm commits, because it can never replay them.
                Some(_) if server.recovery.has_diverged => continue,
                Some(_) if server.receiver.mark == mark => Claim::Own,
                // The mark may be on its way.
                Some(_) if follows || desired.role == DesiredRole::Unchanged => continue,
                None if follows && server.is_standby() && !server.is_being_replaced => {
                    Claim::Needed
                }
                _ => Claim::Unused,
            };
            to_do.actions.push(Action::Tell(from, ServerMessage::Answer { mark, claim }));
        }
    }
}

/// The problem of a server whose slot for `node` has a sender that does not count.
pub fn not_vouched(node: u32) -> String {
    format!(
        "the server that uses the slot of node {node} does not count, because that node has not \
         vouched for it"
    )
}

fn sender_of(node: NodeId, server: &Server) -> Option<WalSender> {
    let name = standby_name(node);
    server.slots.iter().find(|slot| slot.name == name)?.sender
}

#[cfg(test)]
mod tests {
    use super::super::Slot;
    use super::super::tests::{follow, node, primary, standby};
    use super::*;

    const MS: u64 = 1_000_000;

    /// The actions of a primary whose slot for node 3 has had a sender for `age_ms`, when the claim
    /// arrives.
    fn after_claim(claim: Claim, mark: u64, serves_standby: bool, age_ms: u64) -> Vec<Action> {
        let sender = Some(WalSender { pid: 7, mark: 70, serves_standby });
        let slots = vec![Slot { name: "pgraft_3".to_owned(), sender, ..Slot::default() }];
        let mut server = Server { slots, ..primary() };
        let desired = DesiredState { slots: [node(3)].into(), ..DesiredState::default() };
        let (mut senders, mut to_do) = (Senders::default(), Changes::default());
        senders.plan(&desired, &server, &mut Changes::default());
        server.now_ns += age_ms * MS;
        senders.take_answer(node(3), mark, claim);
        senders.plan(&desired, &server, &mut to_do);
        to_do.actions
    }

    #[test]
    fn a_sender_counts_if_its_member_has_got_its_mark() {
        let counted = Action::CountSenders(vec![MemberSender { pid: Some(7), is_awaited: false }]);
        assert_eq!(after_claim(Claim::Own, 70, true, 3), [counted]);
        let question = Action::Tell(node(3), ServerMessage::Question { mark: 70 });
        assert_eq!(after_claim(Claim::Own, 69, true, 3), [Action::WakeSender(7), question]);
    }

    #[test]
    fn the_sender_of_a_removed_node_is_ended_and_forgotten() {
        let sender = Some(WalSender { pid: 7, mark: 70, serves_standby: true });
        let slots = vec![Slot { name: "pgraft_3".to_owned(), sender, ..Slot::default() }];
        let server = Server { slots, ..primary() };
        let member = DesiredState { slots: [node(3)].into(), ..DesiredState::default() };
        let removed = DesiredState { removed: [node(3)].into(), ..DesiredState::default() };
        let (mut senders, mut to_do) = (Senders::default(), Changes::default());
        senders.plan(&member, &server, &mut Changes::default());
        assert_eq!(senders.watched.len(), 1);
        senders.retain(&removed);
        assert!(senders.watched.is_empty());
        senders.plan(&removed, &server, &mut to_do);
        assert!(matches!(to_do.actions.last(), Some(Action::EndSender(7, _))));
    }

    #[test]
    fn a_sender_is_ended_only_when_it_cannot_be_that_of_its_member() {
        for (claim, serves_standby, age_ms, is_ended) in [
            (Claim::Needed, true, 199, false),
            (Claim::Needed, true, 200, true),
            (Claim::Needed, false, 200, true),
            (Claim::Unused, true, 4999, false),
            (Claim::Unused, true, 5000, true),
            // A base backup for the member.
            (Claim::Unused, false, 60_000, false),
        ] {
            let actions = after_claim(claim, 70, serves_standby, age_ms);
            let found = matches!(actions[..], [Action::EndSender(7, _)]);
            assert_eq!(found, is_ended, "{claim:?} after {age_ms} ms: {actions:?}");
        }
    }

    #[test]
    fn a_member_vouches_only_for_the_mark_of_its_present_connection() {
        // The node that asks, whether the receiver is connected, its mark, and the answer.
        for (from, is_connected, mark, expected) in [
            (1, true, 70, Some(Claim::Own)),
            (1, true, 69, None),
            (1, false, 70, Some(Claim::Needed)),
            (3, true, 69, Some(Claim::Unused)),
            (3, false, 70, Some(Claim::Unused)),
        ] {
            let mut server = standby();
            (server.receiver.connected_pid, server.receiver.mark) =
                (is_connected.then_some(5), mark);
            let (mut senders, mut to_do) = (Senders::default(), Changes::default());
            senders.take_question(node(from), 70);
            senders.plan(&follow("db1", 3), &server, &mut to_do);
            let answer =
                |claim| Action::Tell(node(from), ServerMessage::Answer { mark: 70, claim });
            assert_eq!(to_do.actions, Vec::from_iter(expected.map(answer)), "{from}, {mark}");
        }
    }

    #[test]
    fn a_standby_that_has_replayed_past_the_fork_vouches_for_no_sender() {
        let mut server = standby();
        (server.receiver.connected_pid, server.receiver.mark) = (Some(5), 70);
        server.recovery.has_diverged = true;
        let (mut senders, mut to_do) = (Senders::default(), Changes::default());
        senders.take_question(node(1), 70);
        senders.plan(&follow("db1", 3), &server, &mut to_do);
        assert_eq!(to_do.actions, []);
    }
}
