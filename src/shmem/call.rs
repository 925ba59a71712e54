//! The backend's side of the command slots: sends a request and receives the answer. Both may be
//! longer than a slot; they are transferred part by part.

use super::slots::{Look, SlotHandle};

/// The longest request: a change of all settings of the cluster.
pub const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The state of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Poll {
    /// No change. Wait for the latch.
    Waiting,
    /// A part was sent or received. Wake the worker, which continues.
    Moved,
    /// The complete answer.
    Answered(Vec<u8>),
    /// The worker ended after it received the request: the outcome is unknown.
    Abandoned,
}

/// Why a request was not submitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubmitError {
    /// Longer than `REQUEST_BYTES_MAX`.
    TooLong,
    /// A request was submitted before, or the slot was reclaimed.
    NotClaimed,
}

impl std::fmt::Display for SubmitError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SubmitError::TooLong => {
                write!(f, "the request is longer than {REQUEST_BYTES_MAX} bytes")
            }
            SubmitError::NotClaimed => f.write_str("the command slot is not claimed"),
        }
    }
}

impl std::error::Error for SubmitError {}

/// A request in progress. Dropping it frees the slot. If a part of the answer is missing, the
/// worker should be woken then, to free the rest.
#[derive(Debug)]
pub struct Call<'a> {
    slot: SlotHandle<'a>,
    request: Vec<u8>,
    /// The number of bytes of the request that were sent.
    sent: usize,
    /// The part of the answer that was received.
    answer: Vec<u8>,
}

impl<'a> Call<'a> {
    /// Submits a request through a slot that was just claimed. The worker must be woken then.
    pub fn submit(slot: SlotHandle<'a>, request: Vec<u8>) -> Result<Call<'a>, SubmitError> {
        if request.len() > REQUEST_BYTES_MAX {
            return Err(SubmitError::TooLong);
        }
        let sent = slot.submit(&request, 0).ok_or(SubmitError::NotClaimed)?;
        Ok(Call { slot, request, sent, answer: Vec::new() })
    }

    /// Sends or receives the next part, if possible. Call it after each wake-up of the latch.
    pub fn poll(&mut self) -> Poll {
        match self.slot.look() {
            Look::Waiting => Poll::Waiting,
            Look::Abandoned => Poll::Abandoned,
            Look::SendOn => match self.slot.submit(&self.request, self.sent) {
                Some(sent) => {
                    self.sent = sent;
                    Poll::Moved
                }
                None => Poll::Abandoned,
            },
            Look::Answered(part) => {
                // The worker sends a part only when this side has asked for it.
                debug_assert_eq!(part.offset, self.answer.len());
                if self.answer.is_empty() {
                    self.answer.reserve(part.total);
                }
                self.answer.extend_from_slice(&part.bytes);
                match self.answer.len() >= part.total {
                    true => Poll::Answered(std::mem::take(&mut self.answer)),
                    false if self.slot.ask_for_more() => Poll::Moved,
                    false => Poll::Abandoned,
                }
            }
        }
    }

    /// The slot of the call.
    pub fn slot(&self) -> &SlotHandle<'a> {
        &self.slot
    }
}
