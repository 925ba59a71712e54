//! Requests a change, after the user has confirmed it, and shows its progress.

use std::io::{IsTerminal, stderr, stdin};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::client::{Answer, Client};
use super::{Connection, Exit, Failure, Mode, pretty, print};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// For the election of a leader, for a former primary that becomes a standby, and for a restarted
/// standby that the leader has not reached yet.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long ramd may be silent during a change, which has time limits of its own.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The interval of lines about the progress in a file.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// A change, by its path below `/api/v1`.
pub struct Request {
    path: String,
    body: Value,
    interrupts: bool,
}

impl Request {
    pub fn new(path: &str, body: Value) -> Request {
        Request { path: path.to_owned(), body, interrupts: false }
    }

    /// The change interrupts clients or removes data, so the user has to confirm it.
    pub fn interrupts(self) -> Request {
        Request { interrupts: true, ..self }
    }

    /// Requests the change from any node that can execute it.
    pub fn run(&self, connection: &Connection, mode: Mode) -> Result<Exit, Failure> {
        self.run_on(&Client::new(connection)?.with_members()?, connection.json, mode)
    }

    /// Waits for the end of the change. Prints its progress to standard error, and the outcome to
    /// standard output.
    pub fn run_on(&self, client: &Client, as_json: bool, mode: Mode) -> Result<Exit, Failure> {
        if mode.dry_run {
            let answer = self.dry_run(client)?;
            print_answer(as_json, &answer);
            return Ok(Exit::Success);
        }
        if self.interrupts && !mode.yes {
            self.confirm(client)?;
        }
        let answer = self.send(client, "wait=false")?.expect(202)?;
        follow(&client.only(&answer.url), as_json, &answer)
    }

    pub fn dry_run(&self, client: &Client) -> Result<Answer, Failure> {
        self.send(client, "dry_run=true")?.expect(200)
    }

    fn send(&self, client: &Client, option: &str) -> Result<Answer, Failure> {
        let path = format!("/api/v1/{}?{option}", self.path);
        let primary = || client.cluster().ok().map(|cluster| json!(cluster.primary_id));
        repeat_while_refused(|| client.post(&path, &self.body), primary)
    }

    fn confirm(&self, client: &Client) -> Result<(), Failure> {
        let answer = self.dry_run(client)?;
        confirm(answer.body["data"]["would"].as_str().unwrap_or_default())
    }
}

/// Asks whether to do `what`, such as "stop the server".
pub fn confirm(what: &str) -> Result<(), Failure> {
    if !stdin().is_terminal() {
        let message = format!(
            "this would {what}\nhint: Add --yes, because there is no terminal to ask for \
             confirmation."
        );
        return Err(Failure::new(Exit::Usage, message));
    }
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
    mut primary: impl FnMut() -> Option<Value>,
) -> Result<Answer, Failure> {
    let (started, before) = (Instant::now(), primary());
    loop {
        let answer = send()?;
        let is_final = !answer.is_temporary_refusal() || started.elapsed() >= REFUSAL_TIMEOUT;
        if is_final || primary() != before {
            return Ok(answer);
        }
        sleep(POLL_INTERVAL);
    }
}

fn print_answer(as_json: bool, answer: &Answer) {
    print(&if as_json { pretty(&answer.body) } else { answer.message() + "\n" });
}

fn follow(client: &Client, as_json: bool, started: &Answer) -> Result<Exit, Failure> {
    let id = started.body["data"]["operation"]["id"].as_u64().unwrap_or(0);
    let mut deadline = Instant::now() + TIMEOUT;
    let mut printed = 0;
    let mut progress = ProgressLine::default();
    let mut last_error = String::new();
    while Instant::now() < deadline {
        let operation = match client.get(&format!("/api/v1/operations/{id}")) {
            Ok(answer) if answer.status == 200 => answer.body["data"]["operation"].clone(),
            // A restarted ramd does not know the operation.
            Ok(answer) => return Err(Failure::new(Exit::NoAnswer, answer.message())),
            Err(failure) => {
                last_error = failure.message;
                sleep(POLL_INTERVAL);
                continue;
            }
        };
        let steps = operation["steps"].as_array().map(Vec::as_slice).unwrap_or_default();
        if steps.len() > printed {
            progress.show("");
        }
        for step in steps.iter().skip(printed).filter(|_| !as_json) {
            let seconds = step["after_ms"].as_f64().unwrap_or(0.0) / 1000.0;
            eprintln!("{seconds:>8.3} s  {}", step["text"].as_str().unwrap_or_default());
        }
        printed = steps.len();
        progress.show(operation["progress"].as_str().filter(|_| !as_json).unwrap_or_default());
        if operation["state"] != "running" {
            return finish(as_json, &operation);
        }
        deadline = Instant::now() + TIMEOUT;
        sleep(POLL_INTERVAL);
    }
    Err(Failure::new(Exit::NoAnswer, format!("the outcome is unknown: {last_error}")))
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
            eprintln!("{text}");
            self.logged = Some(Instant::now());
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.show("");
    }
}

fn finish(as_json: bool, operation: &Value) -> Result<Exit, Failure> {
    let exit = match operation["state"].as_str() {
        Some("done") => Exit::Success,
        Some("refused") => Exit::Refused,
        _ => Exit::NoAnswer,
    };
    if as_json {
        print(&pretty(operation));
        return Ok(exit);
    }
    let body = json!({ "message": operation["message"], "data": { "hint": operation["hint"] } });
    let message = Answer { url: String::new(), status: 0, body }.message();
    if exit == Exit::Success {
        print(&(message + "\n"));
        return Ok(exit);
    }
    Err(Failure::new(exit, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, reason: &str) -> Result<Answer, Failure> {
        Ok(Answer { url: String::new(), status, body: json!({ "data": { "reason": reason } }) })
    }

    #[test]
    fn a_request_is_repeated_while_the_next_leader_is_elected() {
        let mut answers =
            vec![answer(202, ""), answer(503, "no_quorum"), answer(409, "no_primary")];
        let last = repeat_while_refused(|| answers.pop().expect("an answer"), || Some(json!(1)));
        assert_eq!((last.ok().map(|answer| answer.status), answers.len()), (Some(202), 0));
    }

    /// `restart --all` moves the primary right after it has restarted the standbys.
    #[test]
    fn a_switchover_is_repeated_until_the_leader_reaches_a_restarted_standby() {
        let mut answers = vec![answer(202, ""), answer(409, "no_candidate")];
        let last = repeat_while_refused(|| answers.pop().expect("an answer"), || Some(json!(1)));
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
            Some(json!(primary))
        };
        let last = repeat_while_refused(send, next_primary);
        assert_eq!((last.ok().map(|answer| answer.status), sent), (Some(409), 1));
    }
}
