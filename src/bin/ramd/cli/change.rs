//! Requests a change, after the user has confirmed it, and shows its progress.

use std::io::{IsTerminal, stderr, stdin};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::client::{Answer, Client, find};
use super::{Exit, Failure, How, output, print, roles};
use crate::model::answer::{DryRun, OneOperation};
use crate::model::change::{Change, NodeName};
use crate::model::cluster::Cluster;
use crate::model::operation::{Operation, State};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For the election of a leader, for a former primary that becomes a standby, and for a restarted
/// standby that the leader has not reached yet.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time for which a refused request is repeated while a server is started or repaired.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long ramd may be silent during a change, which has time limits of its own.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The interval of lines about the progress in a file.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

impl How {
    /// Requests a change from any node that can execute it.
    pub(super) fn request(&self, change: Change) -> Result<Exit, Failure> {
        self.request_at(&Client::new(&self.connection)?.with_members()?, change)
    }

    /// Waits for the end of a change. Prints its progress to standard error, and the outcome to
    /// standard output.
    pub(super) fn request_at(&self, client: &Client, change: Change) -> Result<Exit, Failure> {
        let is_effective = !is_without_effect(&change, client);
        self.request_known(client, change, is_effective)
    }

    /// The same if the caller knows whether it would change anything. It is requested in any case,
    /// because that knowledge may be outdated.
    pub(super) fn request_known(
        &self,
        client: &Client,
        change: Change,
        is_effective: bool,
    ) -> Result<Exit, Failure> {
        match self.attempt(client, change.clone(), is_effective) {
            Err(refusal) if change.holds_by(&refusal.reason) => output::unchanged(&refusal.message),
            outcome => outcome,
        }
    }

    fn attempt(
        &self,
        client: &Client,
        mut change: Change,
        is_effective: bool,
    ) -> Result<Exit, Failure> {
        let check = |change: &Change, plan: &DryRun| {
            let checked = change.check_losses(&plan.destroys, self.may_destroy);
            checked.map_err(|error| Failure::refused(error.message).hint(error.hint))
        };
        let remark = if is_effective { "" } else { "; this was so already" };
        if self.mode.dry_run {
            let answer = dry_run(client, &change)?;
            output::report(&answer.body);
            print(&format!("{}{remark}\n", answer.message()));
            check(&change, &answer.data()?)?;
            output::changed(is_effective);
            return Ok(Exit::Success);
        }
        let mut query = "wait=false".to_owned();
        let may_ask = (change.interrupts() || self.may_destroy) && !self.mode.yes;
        let planned = may_ask.then(|| dry_run(client, &change)?.data::<DryRun>()).transpose()?;
        let planned = planned.filter(|it| change.interrupts() || !it.destroys.is_empty());
        // Without --yes, only a loss that the user has confirmed is allowed.
        if self.may_destroy && (self.mode.yes || planned.is_some()) {
            query += "&force=true";
        }
        if let Some(planned) = planned {
            check(&change, &planned)?;
            let DryRun { would, plan, candidate: shown, .. } = planned;
            confirm(&would)?;
            // Another standby may be ahead by now.
            if let Change::Switchover { candidate: candidate @ None, .. } = &mut change {
                *candidate = shown.map(|id| NodeName(id.to_string()));
            }
            query += &format!("&plan={plan}");
        }
        let operation = follow(client, send(client, &change, &query)?, self.connection.json)?;
        output::report(&operation);
        output::changed(is_effective && operation.state != State::Refused);
        print(&format!("{}{remark}\n", message_of(operation)?));
        Ok(Exit::Success)
    }
}

/// Whether ramd would execute a change although its result holds.
fn is_without_effect(change: &Change, client: &Client) -> bool {
    let holds = |rule: &dyn Fn(&Cluster) -> bool| client.cluster().is_ok_and(|it| rule(&it));
    let is_planned = |it: &Cluster, name: &str| it.scheduled.iter().any(|it| it.name == name);
    match change {
        Change::Pause { duration_ms: None } => holds(&|it| it.pause && !is_planned(it, "resume")),
        Change::Resume {} => holds(&|it| !it.pause),
        Change::Cancel {} => holds(&|it| !is_planned(it, "switchover")),
        Change::AddNode { id, .. } => {
            holds(&|it| it.members.iter().chain(&it.witnesses).any(|it| u64::from(it.id) == id.0))
        }
        Change::SetRoles { node, roles } => {
            holds(&|it| find(it, &node.0).is_ok_and(|member| roles::has(member, roles, it)))
        }
        Change::CancelCopy {} => holds(&|it| it.reported_by.activity.repair().is_none()),
        _ => false,
    }
}

/// Executes a part of a command that the user has confirmed as a whole.
pub fn execute(client: &Client, change: &Change) -> Result<String, Failure> {
    message_of(follow(client, send(client, change, "wait=false")?, false)?)
}

/// The same without showing its steps.
pub fn execute_quietly(client: &Client, change: &Change) -> Result<String, Failure> {
    message_of(follow(client, send(client, change, "wait=false")?, true)?)
}

/// The same for a plan that the user has confirmed.
pub fn execute_plan(
    client: &Client,
    change: &Change,
    plan: &DryRun,
    force: bool,
) -> Result<String, Failure> {
    let query = format!("wait=false&force={force}&plan={}", plan.plan);
    message_of(follow(client, send(client, change, &query)?, true)?)
}

fn message_of(operation: Operation) -> Result<String, Failure> {
    let exit = match operation.state {
        State::Done => return Ok(operation.message),
        State::Refused => Exit::Refused,
        State::Running | State::Unknown => Exit::NoAnswer,
    };
    Err(Failure::new(exit, operation.message).hint(operation.hint))
}

pub fn dry_run(client: &Client, change: &Change) -> Result<Answer, Failure> {
    send(client, change, "dry_run=true")?.expect(200)
}

fn send(client: &Client, change: &Change, query: &str) -> Result<Answer, Failure> {
    let (_, path, body) = change.request();
    repeat_while_refused(
        || client.post(&format!("{path}?{query}"), &body),
        || client.cluster().ok(),
    )
}

/// Fails if nobody could confirm `what`.
pub fn check_terminal(what: &str) -> Result<(), Failure> {
    let hint = "Add --yes, because there is no terminal to ask for confirmation.";
    let failure = || Failure::new(Exit::Usage, format!("this would {what}")).hint(hint);
    stdin().is_terminal().then_some(()).ok_or_else(failure)
}

/// Asks whether to do `what`, such as "stop the server".
pub fn confirm(what: &str) -> Result<(), Failure> {
    check_terminal(what)?;
    eprint!("This will {what}. Continue? [y/N] ");
    let mut line = String::new();
    // An unreadable answer is no confirmation.
    let _ = stdin().read_line(&mut line);
    match line.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(Exit::Refused, "nothing was changed")),
    }
}

/// Right after a failover or a switchover, a request may be refused for a moment. It is repeated as
/// long as the primary is the same.
fn repeat_while_refused(
    mut send: impl FnMut() -> Result<Answer, Failure>,
    mut cluster: impl FnMut() -> Option<Cluster>,
) -> Result<Answer, Failure> {
    let primary = |cluster: &Option<Cluster>| cluster.as_ref().map(|cluster| cluster.primary_id);
    let (started, before) = (Instant::now(), primary(&cluster()));
    let mut deadline = started + REFUSAL_TIMEOUT;
    loop {
        let answer = send()?;
        if !answer.is_temporary_refusal() || Instant::now() >= deadline {
            return Ok(answer);
        }
        let now = cluster();
        if primary(&now) != before {
            return Ok(answer);
        }
        if now.is_some_and(|now| now.members.iter().any(|member| member.repair.is_some())) {
            deadline = (Instant::now() + REFUSAL_TIMEOUT).min(started + START_TIMEOUT);
        }
        sleep(POLL_INTERVAL);
    }
}

/// Shows the progress of the operation that an answer has begun, until it has ended.
fn follow(client: &Client, begun: Answer, as_json: bool) -> Result<Operation, Failure> {
    let begun = begun.expect(202)?;
    let id = begun.data::<OneOperation>()?.operation.map_or(0, |operation| operation.id);
    let client = client.only(&begun.url);
    let (mut deadline, mut printed) = (Instant::now() + TIMEOUT, 0);
    let mut progress = ProgressLine::default();
    loop {
        let answer = match client.get(&format!("/api/v1/operations/{id}")) {
            Ok(answer) => answer,
            Err(failure) if Instant::now() >= deadline => {
                let message = format!("the outcome is unknown: {failure}");
                return Err(Failure::new(Exit::NoAnswer, message));
            }
            Err(_) => {
                sleep(POLL_INTERVAL);
                continue;
            }
        };
        // A restarted ramd does not know the operation.
        let operation = answer.data::<OneOperation>()?.operation;
        let lost = || {
            Failure::new(Exit::NoAnswer, "the outcome is unknown, because ramd was restarted")
                .hint("See `pgraftctl status`.")
        };
        let operation = operation.ok_or_else(lost)?;
        for step in operation.steps.iter().skip(printed).filter(|_| !as_json) {
            progress.show("");
            notice!("{:>8.3} s  {}", step.after_ms as f64 / 1000.0, step.text);
        }
        progress.show(if as_json { "" } else { &operation.progress });
        if operation.state != State::Running {
            return Ok(operation);
        }
        (deadline, printed) = (Instant::now() + TIMEOUT, operation.steps.len());
        sleep(POLL_INTERVAL);
    }
}

/// Shows how far a long step is.
#[derive(Default)]
pub struct ProgressLine {
    text: String,
    logged: Option<Instant>,
}

impl ProgressLine {
    /// Replaces the previous text on a terminal. A file gets a line now and then.
    pub fn show(&mut self, text: &str) {
        if text == self.text {
            return;
        }
        text.clone_into(&mut self.text);
        let is_due = || self.logged.is_none_or(|last| last.elapsed() >= PROGRESS_INTERVAL);
        if stderr().is_terminal() {
            eprint!("\r{text}\x1b[K");
        } else if !text.is_empty() && is_due() {
            notice!("{text}");
            self.logged = Some(Instant::now());
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.show("");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn answer(status: u16, reason: &str) -> Result<Answer, Failure> {
        Ok(Answer { url: String::new(), status, body: json!({ "data": { "reason": reason } }) })
    }

    /// `restart --all` moves the primary right after it has restarted the standbys.
    #[test]
    fn a_request_is_repeated_until_there_is_a_leader_that_reaches_the_standbys() {
        let refusals = ["", "no_candidate", "no_quorum", "no_primary"];
        let mut answers =
            Vec::from(refusals.map(|why| answer(if why.is_empty() { 202 } else { 409 }, why)));
        let last =
            repeat_while_refused(|| answers.pop().expect("an answer"), || Some(Cluster::default()));
        assert_eq!((last.ok().map(|answer| answer.status), answers.len()), (Some(202), 0));
    }

    /// The user has confirmed the change for the former primary.
    #[test]
    fn a_request_is_not_repeated_for_another_primary() {
        let (mut sent, mut primary) = (0, 0);
        let send = || {
            sent += 1;
            answer(409, "not_a_standby")
        };
        let next_primary = || {
            primary += 1;
            Some(Cluster { primary_id: Some(primary), ..Cluster::default() })
        };
        let last = repeat_while_refused(send, next_primary);
        assert_eq!((last.ok().map(|answer| answer.status), sent), (Some(409), 1));
    }
}
