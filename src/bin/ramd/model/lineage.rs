//! The identity of a cluster beyond its name.

use serde::{Deserialize, Serialize};

/// Tells clusters of the same name apart. A recovery keeps it. It is 0 while the node is no member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Lineage(pub u64);

impl Lineage {
    pub fn contradicts(self, other: Lineage) -> bool {
        self != other && self.0 != 0 && other.0 != 0
    }
}
