//! Something that is wrong, and what helps.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    pub problem: String,
    /// Empty if the problem follows from another one.
    pub command: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let colon = if self.command.is_empty() { "" } else { ": " };
        write!(f, "{}{colon}{}", self.problem, self.command)
    }
}
