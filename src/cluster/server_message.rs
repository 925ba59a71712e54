//! What the workers of two members tell each other about their servers.

use super::Version;

/// A message from one reconciler to another. Any message may be lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServerMessage {
    /// A WAL sender has the slot of the member that gets this message. Does it serve that member?
    Question {
        /// The number that the WAL sender puts into its messages, and no other sender does.
        mark: u64,
    },
    /// The answer.
    Answer {
        /// The number in the question.
        mark: u64,
        /// What the member knows.
        claim: Claim,
    },
    /// The logical failover slots of a primary, or their copies on a standby.
    FailoverSlots {
        /// The timeline that the server writes or replays.
        timeline: u32,
        /// The slots.
        slots: Vec<SlotPosition>,
    },
    /// The physical slots that users have on the primary.
    PhysicalSlots {
        /// The timeline of the primary.
        timeline: u32,
        /// The slots.
        slots: Vec<PhysicalSlot>,
    },
    /// The copy of a logical slot is not ready. Where does the original begin?
    SlotStartRequest {
        /// The name of the slot.
        name: String,
    },
    /// The answer.
    SlotStart(Box<SlotStart>),
}

impl ServerMessage {
    /// The first version that knows this message.
    pub fn since(&self) -> Version {
        use ServerMessage::*;
        match self {
            Question { .. } | Answer { .. } | FailoverSlots { .. } => Version::V1_3,
            PhysicalSlots { .. } | SlotStartRequest { .. } | SlotStart(_) => Version::V1_4,
        }
    }
}

/// What a member says about the WAL sender that has its slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Claim {
    /// Its WAL receiver has got the mark of that sender.
    Own,
    /// Its server has no connection, and needs the slot for one.
    Needed,
    /// Its server is down, or is not meant to stream from there now.
    Unused,
}

/// How far the consumer of a logical failover slot has come.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlotPosition {
    /// The name of the slot.
    pub name: String,
    /// `confirmed_flush_lsn`.
    pub confirmed_lsn: u64,
    /// The number that a primary has given the slot, which its copies share; 0 if it has none yet.
    /// It tells the slot from an earlier one of the same name.
    pub id: u64,
}

/// A physical slot of a primary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PhysicalSlot {
    /// The name.
    pub name: String,
    /// The oldest WAL that it keeps; 0: none.
    pub restart_lsn: u64,
    /// Whether the standbys are to copy it.
    pub is_shared: bool,
}

/// Where a logical slot of a primary begins to decode, and what it needs for that.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlotStart {
    /// The name of the slot.
    pub name: String,
    /// The timeline of the primary.
    pub timeline: u32,
    /// The oldest WAL that the slot needs.
    pub restart_lsn: u64,
    /// The oldest transaction whose catalog rows it needs.
    pub catalog_xmin: u32,
    /// PostgreSQL's file with the snapshot at `restart_lsn`; empty if there is none.
    pub snapshot: Vec<u8>,
    /// The end of the primary's WAL.
    pub end_lsn: u64,
    /// The number of files in `pg_logical/mappings` for the WAL between the two positions.
    pub mappings: u32,
}

impl SlotStart {
    /// A snapshot takes four bytes for each recent transaction that has changed a catalog.
    pub const SNAPSHOT_BYTES_MAX: usize = 4 << 20;
}
