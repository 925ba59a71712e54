//! The identity of a cluster beyond its name.

use serde::{Deserialize, Serialize};

/// Tells clusters of the same name apart ([`pgraft::cluster::Uuid::lineage`]). 0 is unknown: the
/// node is no member yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(pub u64);

impl Lineage {
    pub fn contradicts(self, other: Lineage) -> bool {
        self != other && self.0 != 0 && other.0 != 0
    }
}
