//! What ramd does with its server and its site, step by step. Like [`crate::primary`], this uses
//! neither files nor clocks nor connections.
//!
//! - [`turn`]: one turn of the loop that changes the server; it uses the next four
//! - [`policy`]: whether to start, stop, check or repair the server
//! - [`start`]: a start, and its prediction
//! - [`diagnosis`]: whether a server that does not work needs a repair
//! - [`next`]: the repair, by a rewind or a copy
//! - [`archive`]: the WAL that a former primary has not archived
//! - [`rolling`]: the part of one node in a restart of several servers
//! - [`upgrade`]: the upgrade of all servers to another major version
//! - [`recovery`]: which survivor goes on after the loss of a majority
//! - [`site`]: the changes between the roles of two sites, and their upkeep
//!
//! A decision is written as a sequence of steps, and does none of them. It takes the answer to each
//! step from its facts, in order. At the first step that has no answer yet, it returns that step.
//! The caller executes the step, adds the answer, and calls the decision again ([`run`]). So a
//! question is asked only where it is needed, and again wherever the decision repeats it.

pub mod archive;
pub mod diagnosis;
mod facts;
pub mod policy;
pub mod recovery;
mod rejoin;
pub mod rolling;
pub mod site;
pub mod start;
mod step;
pub mod turn;
pub mod upgrade;

use std::collections::VecDeque;

pub use facts::{Control, Facts, Primary, Progress, Stage, has_diverged, trusts_leader};
pub use rejoin::{Goal, Outcome, Request, UNKNOWN_END, check_backup, next};
pub use step::{CopyMethod, Method, Question, Search, Shutdown, Step};

/// Why a step has failed, a fact is unknown, or a change is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// In the style of PostgreSQL's messages.
    pub message: String,
    /// What the user can do; may be empty.
    pub hint: String,
    /// What a decision may conclude from it.
    pub cause: Cause,
}

/// The kinds of faults that decisions tell apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    /// None of the others.
    #[default]
    Other,
    /// The step would remove commits whose WAL could not be saved. Only a user may give them up.
    Unsaved,
    /// The same for commits from after the promotion of the other site.
    AfterPromotion,
    /// The step would leave a standby site without a server that can start.
    LastOfSite,
    /// No further attempt of the rewind can succeed.
    Lasting,
    /// A former primary has written WAL after the fork just before it was stopped.
    LateWal,
    /// The data directory is empty.
    NoData,
    /// `pg_wal` is empty.
    NoWalDisk,
    /// The server has ended during its start.
    FailedStart,
    /// The same, because of data that only a copy can replace.
    LostData,
    /// The server runs again, but not with its new settings.
    SettingsTakenBack,
    /// The step needs a running server.
    ServerDown,
    /// The step may succeed in a moment.
    Busy,
    /// The requested state holds already.
    Holds,
    /// ramd is about to exit.
    Exiting,
}

impl Fault {
    /// A fault without a hint.
    pub fn of(cause: Cause, message: impl Into<String>) -> Fault {
        Fault { message: message.into(), hint: String::new(), cause }
    }
}

impl<S: Into<String>> From<(S, &str)> for Fault {
    fn from((message, hint): (S, &str)) -> Fault {
        Fault { hint: hint.to_owned(), ..Fault::of(Cause::Other, message) }
    }
}

/// An answer, or why there is none.
pub type Known<T> = Result<T, Fault>;

/// Why a decision has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Halt<S> {
    /// It needs the answer to this step.
    Do(S),
    /// It has failed.
    Fail(Fault),
}

impl<S> From<Fault> for Halt<S> {
    fn from(fault: Fault) -> Halt<S> {
        Halt::Fail(fault)
    }
}

/// What a decision returns. Within one, `ask()?` gives an answer that may be unknown, and `ask()??`
/// fails if it is.
pub type Next<T, S = Step> = Result<T, Halt<S>>;

fn refuse<T, S>(message: impl Into<String>, hint: &str) -> Next<T, S> {
    Err(Halt::Fail((message, hint).into()))
}

/// Lets a decision go on after a part of it has failed.
fn caught<T, S>(part: Next<T, S>) -> Next<Known<T>, S> {
    match part {
        Err(Halt::Fail(fault)) => Ok(Err(fault)),
        part => part.map(Ok),
    }
}

/// The answers of one type, in the order of their steps.
#[derive(Clone, Debug)]
pub struct Answers<T>(VecDeque<Known<T>>);

impl<T> Default for Answers<T> {
    fn default() -> Answers<T> {
        Answers(VecDeque::new())
    }
}

impl<T> Answers<T> {
    /// Adds the answer to the step that a decision has returned.
    pub fn add(&mut self, answer: Result<T, impl Into<Fault>>) {
        self.0.push_back(answer.map_err(Into::into));
    }

    fn to<S>(&mut self, step: S) -> Next<Known<T>, S> {
        self.0.pop_front().ok_or(Halt::Do(step))
    }
}

/// Executes the steps of a decision until it has a result. `execute` adds one answer to the facts.
pub fn run<F, S, T>(
    mut facts: F,
    decide: impl Fn(&F) -> Next<T, S>,
    mut execute: impl FnMut(S, &mut F),
) -> Known<T> {
    loop {
        match decide(&facts) {
            Ok(result) => return Ok(result),
            Err(Halt::Fail(fault)) => return Err(fault),
            Err(Halt::Do(step)) => execute(step, &mut facts),
        }
    }
}
