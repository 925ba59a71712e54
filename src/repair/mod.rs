//! What ramd does with its server and its site, step by step. Like [`crate::primary`], this uses
//! neither files nor clocks nor connections.
//!
//! - [`policy`]: whether to start, stop, check or repair the server
//! - [`diagnosis`]: whether a server that does not work needs a repair
//! - [`next`]: the repair, by a rewind or a copy
//! - [`recovery`]: which survivor goes on after the loss of a majority
//! - [`site`]: the changes between the roles of two sites
//!
//! A decision is written as a sequence of steps, and does none of them. It takes the answer to each
//! step from its facts, in order. At the first step that has no answer yet, it returns that step.
//! The caller executes the step, adds the answer, and calls the decision again ([`run`]). So a
//! question is asked only where it is needed, and again wherever the decision repeats it.

pub mod diagnosis;
mod facts;
pub mod policy;
pub mod recovery;
mod rejoin;
pub mod site;
mod step;

use std::collections::VecDeque;

pub use facts::{Control, Facts, Primary, Progress, Stage, has_diverged, trusts_leader};
pub use rejoin::{
    Goal, INNER_LINK, LACKS_CHECKSUMS, Outcome, Request, SHARED_LOCATION, UNLOGGED_CHANGES,
    check_backup, demote, next,
};
pub use step::{CopyMethod, Method, Question, Shutdown, Step};

/// Why a step has failed, a fact is unknown, or a change is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// In the style of PostgreSQL's messages.
    pub message: String,
    /// What the user can do; may be empty.
    pub hint: String,
    /// The commits that the step would have removed, if that is why it has failed.
    pub keeps: Option<Kept>,
}

/// Commits that only a user may give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kept {
    /// Their WAL could not be saved.
    Unsaved,
    /// They are from after the promotion of the other site.
    AfterPromotion,
}

impl<S: Into<String>> From<(S, &str)> for Fault {
    fn from((message, hint): (S, &str)) -> Fault {
        Fault { message: message.into(), hint: hint.to_owned(), keeps: None }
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
