//! What the workers of two members tell each other about their servers.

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
