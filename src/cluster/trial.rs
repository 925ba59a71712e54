//! A change of settings is on trial until the servers have worked with it
//! (docs/decisions/settings-on-trial.md). The log has the trial, so any leader can continue it.

use std::collections::BTreeSet;

use super::settings::{SettingChanges, SharedSettings};
use crate::bugs::{self, Bug};
use crate::raft::{LogIndex, NodeId};

/// A change that one server tries first, and then the others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Trial {
    /// The member for which the values are exceptions; `None` for all.
    pub node: Option<NodeId>,
    /// The new values.
    pub changes: SettingChanges,
    /// The server that tries them first.
    pub first: NodeId,
    /// The servers that have not passed yet.
    pub awaited: BTreeSet<NodeId>,
}

/// The end of a trial that a server has failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    /// The entry that began the trial.
    pub trial: LogIndex,
    /// The server.
    pub node: NodeId,
    /// What has not worked.
    pub why: String,
}

impl Trial {
    /// Whether the server of `node` is to have the new values now.
    pub fn includes(&self, node: NodeId) -> bool {
        node == self.first || !self.awaited.contains(&self.first) || bugs::on(Bug::TrialOnAll)
    }

    /// Whether it changes one of these settings, and has the same `node`.
    pub fn overlaps(&self, node: Option<NodeId>, changes: &SettingChanges) -> bool {
        self.node == node && changes.keys().any(|name| self.changes.contains_key(name))
    }
}

impl SharedSettings {
    /// The trial in which the server of `node` takes part now, and the entry that began it.
    pub fn trial_for(&self, node: NodeId) -> Option<&(LogIndex, Trial)> {
        self.trial.as_ref().filter(|(_, trial)| trial.includes(node))
    }

    /// Whether a trial waits for the verdict of `node`.
    pub fn awaits(&self, began_at: LogIndex, node: NodeId) -> bool {
        self.trial_for(node)
            .is_some_and(|(at, trial)| *at == began_at && trial.awaited.contains(&node))
    }

    /// Takes the verdict of a server for which the trial waits. Returns the trial if all have
    /// passed now.
    pub(super) fn judge(&mut self, node: NodeId, failure: Option<String>) -> Option<Trial> {
        let (at, trial) = self.trial.as_mut()?;
        trial.awaited.remove(&node);
        if let Some(why) = failure.filter(|_| !bugs::on(Bug::FailedTrialPasses)) {
            self.rejection = Some(Rejection { trial: *at, node, why });
            self.trial = None;
        }
        self.trial.take_if(|(_, trial)| trial.awaited.is_empty()).map(|(_, trial)| trial)
    }
}
