//! The format of states in builds before pgraft 1.0. Snapshots of that time have it.

use super::DecodeError;
use super::codec::{Reader, Wire};
use crate::cluster::{ClusterState, Member, Version};

/// The first byte.
pub(super) const STATE_FORMAT: u8 = 2;

/// Decodes a state without its first byte.
pub(super) fn decode_state(bytes: &[u8]) -> Result<ClusterState, DecodeError> {
    let from = &mut Reader::new(bytes);
    from.version = Version::V1_0;
    // The fields are in the order in which they were written.
    let state = ClusterState {
        applied: Wire::take(from)?,
        uuid: Wire::take(from)?,
        members: Vec::<Member>::take(from)?.into_iter().map(|m| (m.id, m)).collect(),
        removed: Wire::take(from)?,
        primary: Wire::take(from)?,
        timelines: Wire::take(from)?,
        paused: Wire::take(from)?,
        synchronous: Wire::take(from)?,
        store: Wire::take(from)?,
        sessions: Wire::take(from)?,
        ..ClusterState::default()
    };
    from.end()?;
    Ok(state)
}
