//! The members: which nodes are connected and may connect, how new ones form a cluster, and their
//! records in the log.

pub(super) mod connection_policy;
pub(super) mod formation;
pub(super) mod peers;
pub(super) mod records;
pub(super) mod recovery;
