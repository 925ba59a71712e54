//! The key/value store: reads, changes, and the quota.

pub(super) mod quota;
pub(super) mod reads;
pub(super) mod writes;
