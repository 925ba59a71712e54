//! A [`Problem`] that was found, with its sentence and what helps. Programs go by `kind` and
//! `severity`, and never read the texts.

use serde::{Deserialize, Serialize};

use super::problem::Problem;

/// From the least serious one on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// A plan mentions it.
    Note,
    /// The settings ask for it, so only plans warn of it.
    Accepted,
    /// It does no harm now. The doctor reports it, and so do the plans that it concerns.
    #[default]
    Risk,
    /// Something does not work now. `status` reports it, too.
    Fault,
    /// No client might be able to commit after the next change of the primary.
    Outage,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    pub kind: Problem,
    pub severity: Severity,
    /// The name of a node, or `cluster`, unless the answer or `problem` says that.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    pub problem: String,
    /// What to do, as a sentence or a command. Empty if the problem follows from another one.
    pub advice: String,
    /// The same, if it is a command.
    pub command: String,
}

impl Finding {
    pub fn on(self, node: &str) -> Finding {
        Finding { node: node.to_owned(), ..self }
    }

    /// The same problem as an [`Severity::Outage`], if that is what it means in this cluster.
    pub fn outage_if(self, is_so: bool) -> Finding {
        Finding { severity: if is_so { Severity::Outage } else { self.severity }, ..self }
    }

    /// The problem with its command.
    pub fn line(&self) -> String {
        let colon = if self.command.is_empty() { "" } else { ": " };
        format!("{}{colon}{}", self.problem, self.command)
    }

    /// The problem as the end of a plan.
    pub fn clause(&self) -> String {
        let warning = if self.severity == Severity::Note { "" } else { "WARNING: " };
        format!("; {warning}{}", self.problem)
    }
}
