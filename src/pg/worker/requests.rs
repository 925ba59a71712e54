//! Requests from the command slots. Those that concern only this node are served here, the others
//! by the consensus thread. Every request gets an answer, even if consensus ends.

use std::time::Duration;

use crate::cluster::{
    Answer, Done, Failure, FailureKind, Found, NodeRequest, Query, Read, Request,
};
use crate::node::failures::failure;
use crate::pg::backend::command;
use crate::pg::shared;
use crate::shmem::{Counter, PART_BYTES_MAX, SlotId};
use crate::{sys, wire};

use super::{HAND_OFF, Stopping, Worker};

/// The number of lists that are prepared or sent at the same time. Each may need as much memory as
/// the whole store. A list of a full store takes a tenth of a second, so the others wait.
pub(super) const LISTS_MAX: usize = 4;
/// The pause between two searches for slots of processes that ended without freeing them. That
/// should not happen: processes free their slots, and after a crash PostgreSQL creates new shared
/// memory.
const RECLAIM_NS: u64 = 1_000_000_000;

/// A request that waits for its turn.
#[derive(Debug)]
pub(super) struct List {
    read: Read,
    deadline_ns: u64,
}

/// How long the threads of consensus may take to end while the worker continues: one may be waiting
/// for an fsync.
const THREADS_END_AT_MOST: Duration = Duration::from_secs(5);

impl Worker {
    /// Serves the requests in the slots.
    pub(super) fn take_requests(&mut self) {
        let now_ns = sys::now_boottime_ns();
        for request in self.request_server.serve(now_ns, shared::set_latch) {
            self.shared.page().add(Counter::Requests, 1);
            let token = request.id.token();
            match command::decode(&request.bytes) {
                Some((deadline_ns, request)) => self.serve(token, request, deadline_ns),
                None => self.answer(token, Err(unreadable())),
            }
        }
        self.begin_lists();
        if now_ns.saturating_sub(self.reclaimed_ns) >= RECLAIM_NS {
            self.reclaimed_ns = now_ns;
            self.shared.slots().reclaim(sys::pid_in_use);
        }
    }

    fn serve(&mut self, token: u64, request: Request, deadline_ns: u64) {
        let answer = match request {
            Request::Init => self.init(),
            Request::Start => self.start(),
            Request::Stop => return self.begin_stop(token, deadline_ns),
            Request::SetDebug { enabled } => self.set_debug(enabled),
            Request::Node(NodeRequest::Read(read)) if !matches!(read.query, Query::Get { .. }) => {
                let list = List { read, deadline_ns };
                return self.lists.push(SlotId::from_token(token), list);
            }
            Request::Node(request) => return self.pass_on(token, request, deadline_ns),
        };
        self.answer(token, answer);
    }

    /// Passes the next lists to the consensus thread.
    fn begin_lists(&mut self) {
        loop {
            let (slots, server, passed_on) =
                (self.shared.slots(), &self.request_server, &self.passed_on);
            let runs = |id: SlotId| {
                passed_on.contains(&id.token()) && slots.is_taken(id) || server.is_sending(id)
            };
            let Some((id, list)) = self.lists.next(|id| slots.is_held(id), runs) else { return };
            self.pass_on(id.token(), list.read.into(), list.deadline_ns);
        }
    }

    fn set_debug(&mut self, enabled: bool) -> Answer {
        self.shared.page().set_debug(enabled);
        self.logger.set_debug(enabled);
        Ok(Done { value: true, ..Done::default() })
    }

    fn pass_on(&mut self, token: u64, request: NodeRequest, deadline_ns: u64) {
        let refusal = match &self.runtime {
            Some(runtime) if runtime.request(token, request, ms_until(deadline_ns)) => {
                let slots = self.shared.slots();
                self.passed_on.retain(|token| slots.is_taken(SlotId::from_token(*token)));
                self.passed_on.insert(token);
                return;
            }
            Some(_) => too_busy(),
            None => self.not_running(),
        };
        self.answer(token, Err(refusal));
    }

    /// Begins `pgraft_stop()`: the consensus thread hands off leadership first. `take_answer`
    /// continues.
    fn begin_stop(&mut self, token: u64, deadline_ns: u64) {
        let Some(runtime) = &self.runtime else {
            let answer = self.stay_stopped();
            return self.answer(token, answer);
        };
        match &mut self.stopping {
            Some(stopping) => stopping.tokens.push(token),
            None => {
                // If the queue is full, consensus stops when the request expires.
                let _ = runtime.hand_off(HAND_OFF, ms_until(deadline_ns));
                self.stopping = Some(Stopping { tokens: vec![token], by_ns: deadline_ns });
            }
        }
    }

    /// Takes an answer of the consensus thread that `answer_at_once` left.
    pub(super) fn take_answer(&mut self, token: u64, answer: Answer) {
        if token != HAND_OFF {
            self.answer(token, answer);
        } else if self.stopping.is_some() {
            self.finish_stop(answer.unwrap_or_default().warning);
        }
    }

    /// Stops consensus if it has not answered a `pgraft_stop()` in time.
    pub(super) fn stop_if_overdue(&mut self) {
        let now_ns = sys::now_boottime_ns();
        if self.stopping.as_ref().is_some_and(|stopping| now_ns >= stopping.by_ns) {
            self.finish_stop("consensus ended without handing leadership over".to_owned());
        }
    }

    /// Completes `pgraft_stop()`.
    pub(super) fn finish_stop(&mut self, warning: String) {
        self.stop_runtime("consensus was stopped on this node meanwhile");
        let stayed = self.stay_stopped();
        let answer = stayed.map(|_| Done { value: true, warning, ..Done::default() });
        for token in self.stopping.take().map_or(Vec::new(), |stopping| stopping.tokens) {
            self.answer(token, answer.clone());
        }
    }

    /// Stops consensus and answers the requests that it had.
    pub(super) fn stop_runtime(&mut self, why: &str) {
        if let Some(runtime) = self.runtime.take()
            && !runtime.stop(THREADS_END_AT_MOST)
        {
            // Consensus must not start again while some of its threads run.
            log::error!("the pgraft worker restarts to end the remaining threads");
            self.broken = true;
        }
        // These may be answers that came in time.
        self.take_messages();
        for token in std::mem::take(&mut self.passed_on) {
            if self.shared.slots().is_taken(SlotId::from_token(token)) {
                self.answer(token, Err(cut_short(why)));
            }
        }
    }

    fn answer(&mut self, token: u64, answer: Answer) {
        let mut bytes = Vec::new();
        wire::encode(&answer, &mut bytes);
        match self.request_server.answer(SlotId::from_token(token), bytes, sys::now_boottime_ns()) {
            Some(procno) => shared::set_latch(procno),
            None => self.shared.page().add(Counter::LateAnswers, 1),
        }
    }
}

/// On the consensus thread: gives a short answer to the backend without waking the main thread.
/// Returns false if the main thread has to do it.
pub(super) fn answer_at_once(token: u64, answer: &Answer) -> bool {
    // After a list or a failure, the main thread may have to begin the next list.
    let is_single = matches!(answer, Ok(Done { found: Found::Nothing | Found::Value(_), .. }));
    if !is_single || token == HAND_OFF {
        return false;
    }
    let mut bytes = Vec::new();
    wire::encode(answer, &mut bytes);
    if bytes.len() > PART_BYTES_MAX {
        return false;
    }
    let shared = shared::get_or_raise();
    match shared.slots().answer(SlotId::from_token(token), &bytes, 0) {
        Some((_, procno)) => shared::set_latch(procno),
        None => shared.page().add(Counter::LateAnswers, 1),
    }
    true
}

fn ms_until(deadline_ns: u64) -> u32 {
    let ms = deadline_ns.saturating_sub(sys::now_boottime_ns()) / 1_000_000;
    ms.try_into().unwrap_or(u32::MAX)
}

fn unreadable() -> Failure {
    failure(
        FailureKind::WrongState,
        "the pgraft worker could not read the request",
        "",
        "Restart the server if pgraft's library was replaced while it ran.",
    )
}

fn too_busy() -> Failure {
    let detail = "The consensus thread is overloaded. Nothing was changed.";
    failure(
        FailureKind::Busy,
        "too many pgraft requests at the same time",
        detail,
        "Try again later.",
    )
}

fn cut_short(why: &str) -> Failure {
    failure(
        FailureKind::OutcomeUnknown,
        why,
        "The request may or may not take effect.",
        "Check pgraft_get_nodes() before trying again. Repeating the request is safe.",
    )
}
