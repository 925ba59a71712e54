//! Where acknowledged commits are, and the steps by which that changes
//! (docs/decisions/durability-rule.md). What PostgreSQL enforces always implies what the log says.

use std::collections::BTreeSet;

use super::{ClusterState, Command, Members};
use crate::bugs::{self, Bug};
use crate::raft::NodeId;

/// What `synchronous_mode` or `max_loss` demands in the configuration of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Demand {
    /// `synchronous_node_count`; 0 for the default.
    pub count: u32,
    /// `synchronous_mode_strict`.
    pub is_strict: bool,
    /// Whether `synchronous_zones` is 2.
    pub spans_zones: bool,
    /// `max_loss`; 0 with `synchronous_mode = quorum`.
    pub loss_ms: u32,
    /// Whether `synchronous_mode = auto` applies. Any other demand takes precedence.
    pub is_auto: bool,
}

impl Default for Demand {
    fn default() -> Demand {
        Demand { count: 0, is_strict: true, spans_zones: false, loss_ms: 0, is_auto: false }
    }
}

/// Every acknowledged commit is on the primary and on at least `needed` of the `standbys`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Rule {
    /// The standbys that count.
    pub standbys: BTreeSet<NodeId>,
    /// With 0, only the primary is known to have all commits.
    pub needed: u32,
    /// This does not hold for the commits of so many milliseconds before the last one.
    pub loss_ms: u32,
}

/// What the primary does next to reach its goal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Propose the command.
    Log(Command),
    /// Let commits wait as the goal says.
    Enforce,
}

impl Rule {
    /// A rule that names no standbys if it needs none.
    pub fn new(standbys: BTreeSet<NodeId>, needed: u32) -> Rule {
        if needed == 0 { Rule::default() } else { Rule { standbys, needed, loss_ms: 0 } }
    }

    /// The same standbys, which may lack the commits of this time.
    pub fn with_loss(self, loss_ms: u32) -> Rule {
        if self.needed == 0 { self } else { Rule { loss_ms, ..self } }
    }

    /// The default: commits on `primary` wait for a majority of the voters.
    pub fn majority(members: &Members, primary: NodeId) -> Rule {
        let needed =
            (members.voters().count() as u32 / 2).saturating_sub(bugs::on(Bug::TooFewNames).into());
        Rule {
            standbys: members.voters().filter(|node| *node != primary).collect(),
            needed,
            loss_ms: 0,
        }
    }

    /// Whether each commit is on one of the servers that have answered.
    pub fn is_covered(&self, primary: NodeId, has_answered: impl Fn(NodeId) -> bool) -> bool {
        let missing = self.standbys.iter().chain([&primary]).filter(|node| !has_answered(**node));
        missing.count() as u32 <= self.needed + u32::from(bugs::on(Bug::RuleOffByOne))
    }

    /// What holds while PostgreSQL changes from one rule to the other. Each WAL sender applies the
    /// new setting by itself, so the number of one rule may meet the standbys of the other.
    fn or(&self, other: &Rule) -> Rule {
        Rule::new(&self.standbys | &other.standbys, self.needed.min(other.needed))
            .with_loss(self.loss_ms.max(other.loss_ms))
    }

    /// What still holds among the members: any other node may have been one with the commit.
    pub(super) fn among(mut self, members: &Members) -> Rule {
        let before = self.standbys.len();
        self.standbys.retain(|node| members.contains_key(node));
        let needed = self.needed.saturating_sub((before - self.standbys.len()) as u32);
        Rule::new(self.standbys, needed).with_loss(self.loss_ms)
    }

    /// What holds for the next primary, which has all commits.
    pub(super) fn after_move(mut self, from: NodeId, to: NodeId) -> Rule {
        self.standbys.insert(from);
        self.standbys.remove(&to);
        self
    }
}

impl ClusterState {
    /// [`Rule::loss_ms`] of the rule in force.
    pub fn loss_ms(&self) -> u32 {
        self.rule.as_ref().map_or(0, |rule| rule.loss_ms)
    }

    /// The next step of `primary` towards `goal`; `None` for asynchronous replication.
    /// `is_confirmed`: PostgreSQL enforces the goal, and it holds for all earlier commits, too.
    pub fn next_step(&self, primary: NodeId, goal: Option<&Rule>, is_confirmed: bool) -> Step {
        let mode = |synchronous| Step::Log(Command::SetSynchronous { synchronous });
        let set = |rule| Step::Log(Command::SetRule { rule });
        let Some(goal) = goal else {
            return if self.synchronous { mode(false) } else { Step::Enforce };
        };
        let majority = Rule::majority(&self.members, primary);
        let is_default = *goal == majority;
        match &self.rule {
            None if self.synchronous && is_default => Step::Enforce,
            // Just after a change of the voters, only half of them may have a commit.
            None if self.synchronous => {
                set(Rule { needed: majority.standbys.len() as u32 / 2, ..majority }.or(goal))
            }
            Some(rule) if rule.or(goal) != *rule && !bugs::on(Bug::RuleNotWeakened) => {
                set(rule.or(goal))
            }
            _ if !is_confirmed && !bugs::on(Bug::PromiseBeforeNames) => Step::Enforce,
            _ if is_default => mode(true),
            Some(rule) if rule == goal => Step::Enforce,
            _ => set(goal.clone()),
        }
    }
}
