//! Command slots: a backend sends a request to the worker and receives the answer.
//!
//! Each step of a slot is a compare-and-swap of its state word, which holds the owner, the
//! generation and the state:
//!
//! ```text
//!   Free ──claim──► Claimed ──submit──► Requested ──take──► Taken ─► Answering ─► Answered ─┐
//!     ▲  backend     ▲ │  backend         │     worker         ▲         worker     │  backend
//!     │              │ └──────────────────┘                    └────── More ◄───────┘       │
//!     │              └─ the worker, after a part                the backend, after a part   │
//!     │                 of the request                          of the answer               │
//!     └────────── the backend drops its handle, in any state; or the worker reclaims ◄──────┘
//!                 the slot of a process that has ended
//! ```
//!
//! Requests and answers use the same buffer. The backend owns it in `Claimed`, `Answered` and
//! `More`, the worker in `Answering`; in `Requested` it is read-only. Longer requests and answers
//! are transferred in parts (`call`, `request_server`).
//!
//! Each claim increases the generation. A backend that gives up frees its slot at once. The
//! worker's answer then finds another generation and is dropped. Only while the worker writes into
//! the buffer (`Answering`), the backend leaves the slot to it (`Dropped`), because the next owner
//! would write there, too. Slots transfer bytes; `wire` defines their meaning.

use std::sync::atomic::{AtomicI32, AtomicU32, AtomicU64, Ordering, fence};

use super::seqlock::Words;

/// The number of requests at the same time. Each waits for a commit at most, so more slots would
/// only move the queue.
pub const SLOTS: usize = 64;
/// The size of a slot's buffer. The longest value of the store fits with its key, so only a
/// compare-and-swap of two long values, or long settings, need several parts.
pub const PART_BYTES_MAX: usize = 9 << 10;

/// The state of a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(super) enum State {
    Free = 0,
    /// The backend writes its request, or the next part.
    Claimed = 1,
    /// The request, or a part of it, is ready for the worker.
    Requested = 2,
    /// The worker has the complete request.
    Taken = 3,
    /// The answer, or a part of it, is ready for the backend.
    Answered = 4,
    /// The worker ended after it received the request: the outcome is unknown.
    Abandoned = 5,
    /// The worker writes the answer.
    Answering = 6,
    /// The backend has read a part of the answer and waits for the next.
    More = 7,
    /// The backend gave up while the worker wrote; the worker frees the slot.
    Dropped = 8,
}

/// owner pid (24 bits: Linux ends at 2^22) | generation (32) | state (8).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Word {
    pub(super) pid: i32,
    pub(super) generation: u32,
    pub(super) state: State,
}

impl Word {
    fn unpack(bits: u64) -> Word {
        let state = match bits as u8 {
            1 => State::Claimed,
            2 => State::Requested,
            3 => State::Taken,
            4 => State::Answered,
            5 => State::Abandoned,
            6 => State::Answering,
            7 => State::More,
            8 => State::Dropped,
            _ => State::Free,
        };
        Word { pid: (bits >> 40) as i32, generation: (bits >> 8) as u32, state }
    }

    fn pack(self) -> u64 {
        (self.pid as u64) << 40 | u64::from(self.generation) << 8 | self.state as u64
    }

    /// The same claim in another state.
    fn at(self, state: State) -> Word {
        Word { state, ..self }
    }
}

#[repr(C, align(64))]
#[derive(Debug, Default)]
struct Slot {
    word: AtomicU64,
    /// The owner's index in PostgreSQL's PGPROC array, for SetLatch. Written between claim and
    /// submit.
    procno: AtomicI32,
    /// The offset of the part in the request or answer.
    offset: AtomicU32,
    /// The length of the part.
    len: AtomicU32,
    /// The length of the complete request or answer.
    total: AtomicU32,
    bytes: Words<{ PART_BYTES_MAX / 8 }>,
}

/// A part of a request or an answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Part {
    /// Its offset.
    pub(super) offset: usize,
    /// The length of the complete request or answer.
    pub(super) total: usize,
    /// Its bytes.
    pub(super) bytes: Vec<u8>,
}

impl Slot {
    fn word(&self) -> Word {
        Word::unpack(self.word.load(Ordering::Acquire))
    }

    /// Changes the state word, unless another process has changed it.
    fn step(&self, from: Word, to: Word) -> bool {
        self.word
            .compare_exchange(from.pack(), to.pack(), Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
    }

    /// Stores the part of `whole` that begins at `offset`, and returns its length. Only for the
    /// owner of the buffer.
    fn store(&self, whole: &[u8], offset: usize) -> usize {
        let part = &whole[offset..whole.len().min(offset + PART_BYTES_MAX)];
        self.bytes.store(part);
        self.offset.store(offset as u32, Ordering::Relaxed);
        self.len.store(part.len() as u32, Ordering::Relaxed);
        self.total.store(whole.len() as u32, Ordering::Relaxed);
        part.len()
    }

    fn load(&self) -> Part {
        Part {
            offset: self.offset.load(Ordering::Relaxed) as usize,
            total: self.total.load(Ordering::Relaxed) as usize,
            bytes: self.bytes.load(self.len.load(Ordering::Relaxed) as usize),
        }
    }

    /// Whether the buffer holds the last part.
    fn is_last(&self) -> bool {
        let end = self.offset.load(Ordering::Relaxed) + self.len.load(Ordering::Relaxed);
        end >= self.total.load(Ordering::Relaxed)
    }

    /// Frees the slot, unless its state word is no longer `word`.
    fn release(&self, word: Word) -> bool {
        match word.state {
            // The worker is writing and frees the slot afterwards.
            State::Answering => self.step(word, word.at(State::Dropped)),
            _ => self.step(word, Word { pid: 0, ..word.at(State::Free) }),
        }
    }
}

/// All slots.
#[repr(C, align(64))]
#[derive(Debug)]
pub struct Slots {
    /// The slot that the next claim tries first, so that claims rarely collide.
    next: AtomicU32,
    slots: [Slot; SLOTS],
}

/// Identifies a claim of a slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SlotId {
    /// The slot.
    pub index: u32,
    /// The claim.
    pub generation: u32,
}

impl SlotId {
    /// As one number, for `NodeHandle::request`.
    pub fn token(self) -> u64 {
        u64::from(self.index) << 32 | u64::from(self.generation)
    }

    /// The id with this `token`.
    pub fn from_token(token: u64) -> SlotId {
        SlotId { index: (token >> 32) as u32, generation: token as u32 }
    }
}

/// The state of a slot from the backend's view.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Look {
    /// No change.
    Waiting,
    /// The worker waits for the next part of the request.
    SendOn,
    /// A part of the answer.
    Answered(Part),
    /// The worker ended after it received the request: the outcome is unknown.
    Abandoned,
}

/// A claimed slot. Dropping the handle frees the slot in any state.
#[derive(Debug)]
pub struct SlotHandle<'a> {
    slots: &'a Slots,
    id: SlotId,
    pid: i32,
}

impl Slots {
    /// Backend: claims a free slot for the process `pid`; `None` if all are in use.
    pub fn claim(&self, pid: i32, procno: i32) -> Option<SlotHandle<'_>> {
        let start = self.next.fetch_add(1, Ordering::Relaxed) as usize;
        for index in (start..start + SLOTS).map(|index| index % SLOTS) {
            let slot = &self.slots[index];
            let free = slot.word();
            let generation = free.generation.wrapping_add(1);
            let claimed = Word { pid, generation, state: State::Claimed };
            if free.state == State::Free && slot.step(free, claimed) {
                slot.procno.store(procno, Ordering::Relaxed);
                let id = SlotId { index: index as u32, generation };
                return Some(SlotHandle { slots: self, id, pid });
            }
        }
        None
    }

    /// Worker: the slots that wait for it.
    pub(super) fn calling(&self) -> impl Iterator<Item = (SlotId, Word)> + '_ {
        self.slots.iter().enumerate().filter_map(|(index, slot)| {
            let word = slot.word();
            let id = SlotId { index: index as u32, generation: word.generation };
            matches!(word.state, State::Requested | State::More).then_some((id, word))
        })
    }

    /// Worker: copies the request from a slot that was in the state `Requested`. The copy is valid
    /// only if `step_taken` succeeds afterwards: the owner may give up meanwhile, and the next
    /// owner write.
    pub(super) fn copy_request(&self, id: SlotId) -> Part {
        let part = self.slot(id).load();
        // Pairs with the release fence in `submit`: a copy with bytes of the next owner is followed
        // by a changed state word.
        fence(Ordering::Acquire);
        part
    }

    /// Worker: validates the copy and changes the state to `to`. Returns the PGPROC number of the
    /// backend.
    pub(super) fn step_taken(&self, id: SlotId, requested: Word, to: State) -> Option<i32> {
        let slot = self.slot(id);
        let procno = slot.procno.load(Ordering::Relaxed);
        slot.step(requested, requested.at(to)).then_some(procno)
    }

    /// Worker: writes the part of the answer that begins at `offset`. Returns the end of the part
    /// and the PGPROC number of the backend; `None` if the backend gave up or has an answer.
    pub fn answer(&self, id: SlotId, whole: &[u8], offset: usize) -> Option<(usize, i32)> {
        let slot = self.slots.get(id.index as usize)?;
        let word = slot.word();
        let waits = if offset == 0 { State::Taken } else { State::More };
        let writing = word.at(State::Answering);
        let stands = word.state == waits && word.generation == id.generation;
        if !stands || !slot.step(word, writing) {
            return None;
        }
        let end = offset + slot.store(whole, offset);
        let procno = slot.procno.load(Ordering::Relaxed);
        if slot.step(writing, word.at(State::Answered)) {
            return Some((end, procno));
        }
        slot.release(word.at(State::Dropped));
        None
    }

    /// Worker: abandons an answer because the backend did not ask for the next part. Returns the
    /// PGPROC number of the backend.
    pub(super) fn abandon_answered(&self, id: SlotId) -> Option<i32> {
        let slot = self.slots.get(id.index as usize)?;
        let word = slot.word();
        let stands = word.state == State::Answered && word.generation == id.generation;
        let procno = slot.procno.load(Ordering::Relaxed);
        (stands && slot.step(word, word.at(State::Abandoned))).then_some(procno)
    }

    /// Worker, at its start: abandons the requests that the former worker received and did not
    /// answer. Returns the PGPROC numbers of the backends.
    pub fn abandon_taken(&self) -> Vec<i32> {
        let left_waiting = self.slots.iter().filter_map(|slot| {
            let word = slot.word();
            let procno = slot.procno.load(Ordering::Relaxed);
            let abandoned = match word.state {
                State::Taken | State::Answering | State::More => true,
                State::Answered => !slot.is_last(),
                _ => false,
            };
            if word.state == State::Dropped {
                slot.release(word);
            }
            (abandoned && slot.step(word, word.at(State::Abandoned))).then_some(procno)
        });
        left_waiting.collect()
    }

    /// Frees the slots of processes that ended without freeing them, and returns their number.
    /// `lives` tells whether a pid is in use (`sys::pid_in_use`).
    pub fn reclaim(&self, lives: impl Fn(i32) -> bool) -> usize {
        let reclaimed = self.slots.iter().filter(|slot| {
            let word = slot.word();
            let in_use = !matches!(word.state, State::Free | State::Dropped);
            in_use && !lives(word.pid) && slot.release(word)
        });
        reclaimed.count()
    }

    /// Whether the backend still holds the slot.
    pub fn is_held(&self, id: SlotId) -> bool {
        let word = self.slots.get(id.index as usize).map(Slot::word);
        word.is_some_and(|word| {
            word.generation == id.generation
                && !matches!(word.state, State::Free | State::Dropped | State::Abandoned)
        })
    }

    /// Whether the request has no answer, and the backend still waits for one.
    pub fn is_taken(&self, id: SlotId) -> bool {
        let word = self.slots.get(id.index as usize).map(Slot::word);
        word.is_some_and(|word| word.generation == id.generation && word.state == State::Taken)
    }

    /// The number of slots in use.
    pub fn in_use(&self) -> usize {
        self.slots.iter().filter(|slot| slot.word().state != State::Free).count()
    }

    fn slot(&self, id: SlotId) -> &Slot {
        &self.slots[id.index as usize]
    }

    /// Simulates a worker that dies while it writes an answer.
    #[cfg(test)]
    pub(super) fn leave_answering(&self, id: SlotId) {
        let slot = self.slot(id);
        let word = slot.word();
        assert!(slot.step(word, word.at(State::Answering)));
    }
}

impl SlotHandle<'_> {
    /// The id of this claim.
    pub fn id(&self) -> SlotId {
        self.id
    }

    /// Sends the part of the request that begins at `offset`. The worker must be woken then.
    /// Returns the end of the part; `None` if the worker does not wait for a part.
    pub(super) fn submit(&self, whole: &[u8], offset: usize) -> Option<usize> {
        let slot = self.slot();
        let claimed = self.word(State::Claimed);
        if slot.word() != claimed {
            return None;
        }
        // A worker that still copies the request of a former owner must not accept these bytes: it
        // reads the state word after them (`copy_request`), and the claim changed it before.
        fence(Ordering::Release);
        let end = offset + slot.store(whole, offset);
        slot.step(claimed, claimed.at(State::Requested)).then_some(end)
    }

    /// Reads the state of the slot. Call it after each wake-up of the latch.
    pub(super) fn look(&self) -> Look {
        let slot = self.slot();
        let word = slot.word();
        if word.pid != self.pid || word.generation != self.id.generation {
            // The worker reclaimed the slot because it considered this process dead.
            return Look::Abandoned;
        }
        match word.state {
            State::Claimed => Look::SendOn,
            State::Answered => Look::Answered(slot.load()),
            State::Free | State::Dropped | State::Abandoned => Look::Abandoned,
            State::Requested | State::Taken | State::Answering | State::More => Look::Waiting,
        }
    }

    /// Asks for the next part of the answer. The worker must be woken then. `false` if the worker
    /// has ended.
    pub(super) fn ask_for_more(&self) -> bool {
        self.slot().step(self.word(State::Answered), self.word(State::More))
    }

    /// Whether the worker has the complete request. Before that, nothing was done.
    pub fn was_taken(&self) -> bool {
        let word = self.slot().word();
        word != self.word(State::Claimed) && word != self.word(State::Requested)
    }

    fn slot(&self) -> &Slot {
        self.slots.slot(self.id)
    }

    fn word(&self, state: State) -> Word {
        Word { pid: self.pid, generation: self.id.generation, state }
    }
}

impl Drop for SlotHandle<'_> {
    fn drop(&mut self) {
        // The worker may change the state at the same time, but only a few times: it continues only
        // when this side does.
        loop {
            let word = self.slot().word();
            let owned = word.pid == self.pid && word.generation == self.id.generation;
            let gone = matches!(word.state, State::Free | State::Dropped);
            if !owned || gone || self.slot().release(word) {
                return;
            }
        }
    }
}
