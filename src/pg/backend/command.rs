//! Sends requests from a backend to the worker through a command slot and waits for the answer. The
//! slot is freed however the wait ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pgrx::pg_sys;

use crate::cluster::{Answer, Done, Failure, FailureKind, NodeRequest, Request};
use crate::shmem::{Call, Poll, SLOTS, Shared, SubmitError};
use crate::{sys, wire};

use super::snapshots;
use crate::pg::wait::{self, Check, Event};
use crate::pg::{fence, guc, report, shared};

static EVENT: Event = Event::named(c"PgraftCommand");

/// The backend waits this much longer than the worker, because the worker's answer at the end of
/// the timeout explains the problem better.
const GRACE: Duration = Duration::from_millis(250);

/// The detail of errors about changes without an answer.
const MAY_TAKE_EFFECT: &str = "It may or may not take effect.";

/// Executes `request` in the worker or on the leader. Returns the result of the SQL function, or
/// raises an error.
pub(in crate::pg) fn run(request: impl Into<Request>) -> bool {
    report::success(carry_out(request))
}

/// The same, but returns the complete answer and does not raise its notices.
pub(in crate::pg) fn carry_out(request: impl Into<Request>) -> Done {
    let request = request.into();
    let shared = shared::get_or_raise();
    if !matches!(request, Request::Node(NodeRequest::Read(_) | NodeRequest::Change(_))) {
        // This session may be the one that waits for a switchover.
        fence::exempt_session();
        snapshots::release_for_call();
    }
    ask(shared, &request).unwrap_or_else(|failure| report::raise(of_store(&request, failure)))
}

/// The same, but returns a failure. Any process of the server can call it.
pub(in crate::pg) fn ask(shared: &'static Shared, request: &Request) -> Answer {
    free_slots_at_exit();
    let timeout_ns = guc::command_timeout().as_nanos() as u64;
    let deadline_ns = sys::now_boottime_ns() + timeout_ns;
    // SAFETY: PostgreSQL sets both before the process runs a query.
    let (pid, procno) = unsafe { (pg_sys::MyProcPid, pg_sys::MyProcNumber) };
    // Declared before the call and therefore dropped after it: the worker finds the slot free.
    let mut unfinished = WakeWorker(true);
    // The handle frees the slot, also when an interrupt raises an error.
    let slot = shared.slots().claim(pid, procno).ok_or_else(all_slots_in_use)?;
    let mut call = Call::submit(slot, encode(deadline_ns, request)).map_err(not_submitted)?;
    shared::worker_area().wake_worker();
    let until_ns = deadline_ns + GRACE.as_nanos() as u64;
    let answer = await_answer(&mut call, until_ns, timeout_ns).unwrap_or_else(|lost| {
        Err(match lost {
            Lost::Abandoned => worker_restarted(),
            Lost::OutOfTime => out_of_time(call.slot().was_taken(), shared),
        })
    });
    unfinished.0 = answer.is_err();
    answer
}

/// Wakes the worker if the wait ends with an error, so that it frees its data for this backend.
struct WakeWorker(bool);

impl Drop for WakeWorker {
    fn drop(&mut self) {
        if self.0 {
            shared::worker_area().wake_worker();
        }
    }
}

/// The bytes in the slot: the deadline, CLOCK_BOOTTIME, and the request.
pub(in crate::pg) fn encode(deadline_ns: u64, request: &Request) -> Vec<u8> {
    let mut bytes = deadline_ns.to_be_bytes().to_vec();
    wire::encode(request, &mut bytes);
    bytes
}

/// The reverse of `encode`; `None` if the bytes are invalid.
pub(in crate::pg) fn decode(bytes: &[u8]) -> Option<(u64, Request)> {
    let (deadline_ns, request) = bytes.split_first_chunk()?;
    Some((u64::from_be_bytes(*deadline_ns), wire::decode::<Request>(request).ok()?))
}

/// Why there is no answer.
enum Lost {
    /// The worker ended.
    Abandoned,
    /// The timeout expired.
    OutOfTime,
}

fn await_answer(call: &mut Call<'_>, mut until_ns: u64, timeout_ns: u64) -> Result<Answer, Lost> {
    wait::until(EVENT.number(), || {
        match call.poll() {
            Poll::Answered(bytes) => {
                let answer = wire::decode::<Answer>(&bytes);
                return Check::Done(Ok(answer.unwrap_or_else(|_| Err(unreadable_answer()))));
            }
            Poll::Abandoned => return Check::Done(Err(Lost::Abandoned)),
            Poll::Moved => {
                if call.slot().was_taken() {
                    // The answer has arrived: the timeout now applies to each of its parts.
                    until_ns = sys::now_boottime_ns() + timeout_ns;
                }
                shared::worker_area().wake_worker();
            }
            Poll::Waiting => {}
        }
        match until_ns.saturating_sub(sys::now_boottime_ns()) {
            0 => Check::Done(Err(Lost::OutOfTime)),
            ns => Check::AgainAfterNs(ns),
        }
    })
}

/// Frees the slots when the backend exits, because a terminated backend does not unwind.
fn free_slots_at_exit() {
    static REGISTERED: AtomicBool = AtomicBool::new(false);
    if !REGISTERED.swap(true, Ordering::Relaxed) {
        // SAFETY: the function is guarded and stays loaded. It is registered once in each process,
        // because PostgreSQL has room for only a few.
        unsafe { pg_sys::before_shmem_exit(Some(free_slots), pg_sys::Datum::from(0)) };
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn free_slots(_code: i32, _arg: pg_sys::Datum) {
    // SAFETY: PostgreSQL sets it when the process starts.
    let own = unsafe { pg_sys::MyProcPid };
    if let Some(shared) = shared::get()
        && shared.slots().reclaim(|pid| pid != own) > 0
    {
        // The worker may hold data for this backend.
        shared::worker_area().wake_worker();
    }
}

fn failure(kind: FailureKind, message: &str, detail: String, hint: &str) -> Failure {
    Failure { kind, message: message.to_owned(), detail, hint: hint.to_owned() }
}

/// Adapts a failure with an unknown outcome to requests of the key/value store: reads change
/// nothing, and the outcome of a write can be read.
fn of_store(request: &Request, failure: Failure) -> Failure {
    if failure.kind != FailureKind::OutcomeUnknown {
        return failure;
    }
    match request {
        Request::Node(NodeRequest::Change(_)) => {
            let hint = "Read the key before trying again.".to_owned();
            Failure { hint, ..failure }
        }
        Request::Node(NodeRequest::Read(_)) => Failure {
            kind: FailureKind::Unavailable,
            detail: failure.detail.replacen(MAY_TAKE_EFFECT, "Nothing was changed.", 1),
            hint: "Try again.".to_owned(),
            ..failure
        },
        _ => failure,
    }
}

fn not_submitted(error: SubmitError) -> Failure {
    let message = format!("cannot pass the request to the pgraft worker: {error}");
    failure(FailureKind::InvalidValue, &message, String::new(), "")
}

fn all_slots_in_use() -> Failure {
    let detail = format!("All {SLOTS} command slots are in use.");
    failure(
        FailureKind::Busy,
        "too many pgraft requests at the same time",
        detail,
        "Try again later.",
    )
}

fn unreadable_answer() -> Failure {
    let message = "could not read the answer of the pgraft worker";
    let hint =
        "If the pgraft library was replaced while the server was running, restart the server.";
    failure(FailureKind::OutcomeUnknown, message, String::new(), hint)
}

fn worker_restarted() -> Failure {
    let message = "the pgraft worker ended while it was processing the request";
    let detail = MAY_TAKE_EFFECT.to_owned();
    let hint = "Check pgraft_get_nodes() before trying again. Repeating the request is safe.";
    failure(FailureKind::OutcomeUnknown, message, detail, hint)
}

fn out_of_time(taken: bool, shared: &Shared) -> Failure {
    let seconds = guc::command_timeout().as_secs_f64();
    if !taken {
        let message = format!("the pgraft worker did not accept the request within {seconds} s");
        let detail = "Nothing was changed.".to_owned();
        let hint = "Check the server log for the reason why the worker is not running.";
        return failure(FailureKind::Unavailable, &message, detail, hint);
    }
    let message = format!("the request was not confirmed within {seconds} s");
    let detail = format!("{MAY_TAKE_EFFECT}{}", unreached(shared));
    let hint = "Check pgraft_get_nodes() before trying again. Repeating the request is safe.";
    failure(FailureKind::OutcomeUnknown, &message, detail, hint)
}

/// A sentence about unreachable members, which follows another sentence; empty if there are none.
fn unreached(shared: &Shared) -> String {
    let members = shared.page().view().map(|view| view.members).unwrap_or_default();
    let unreachable: Vec<String> = members
        .iter()
        .filter(|member| member.reachable == Some(false))
        .map(|member| format!("{} ({}:{})", member.id, member.host, member.port))
        .collect();
    match unreachable.is_empty() {
        true => String::new(),
        false => format!(" Not reached: node {}.", unreachable.join(", node ")),
    }
}
