//! Something that is wrong, and what helps.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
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
    pub fn new(problem: impl ToString, advice: impl ToString) -> Finding {
        Finding { problem: problem.to_string(), advice: advice.to_string(), ..Finding::default() }
    }

    pub fn with_command(problem: impl ToString, command: &str) -> Finding {
        Finding { command: command.to_owned(), ..Finding::new(problem, command) }
    }

    pub fn on(self, node: &str) -> Finding {
        Finding { node: node.to_owned(), ..self }
    }

    /// The problem with its command.
    pub fn line(&self) -> String {
        let colon = if self.command.is_empty() { "" } else { ": " };
        format!("{}{colon}{}", self.problem, self.command)
    }
}
