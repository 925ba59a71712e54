//! The standard output of a command. With `--json`, it is exactly one document, which is written
//! when the command has ended. Only [`stream`] writes earlier, for commands that never end.

use std::io::Write;
use std::process::ExitCode;
use std::sync::{LazyLock, Mutex, MutexGuard};

use clap::Parser;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{Exit, Failure};
use crate::base::threads;

/// Also known if the other arguments are invalid.
static IS_JSON: LazyLock<bool> = LazyLock::new(|| std::env::args_os().any(|it| it == "--json"));
static OUTPUT: LazyLock<Mutex<Output>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Output {
    /// What a user would have read.
    text: String,
    /// The answer of a command that only reads.
    answer: Option<Value>,
    /// An object for each part of a change.
    parts: Vec<Value>,
    changed: bool,
    has_streamed: bool,
}

fn output() -> MutexGuard<'static, Output> {
    threads::lock(&OUTPUT)
}

pub fn is_json() -> bool {
    *IS_JSON
}

/// Prints text, which is the `message` in JSON.
pub fn print(text: &str) {
    if is_json() { output().text += text } else { _ = write(text) }
}

/// Prints what a command has read.
pub fn show(value: impl Serialize, text: &str) {
    output().answer = Some(json!(value));
    print(text);
}

/// Adds the fields of an object to the JSON of a change.
pub fn report(part: impl Serialize) {
    output().parts.push(json!(part));
}

/// Records whether a part of the command has changed anything, or would in a dry run.
pub fn changed(is_so: bool) {
    output().changed |= is_so;
}

/// Ends a command whose wanted state holds already.
pub fn unchanged(why: &str) -> Result<Exit, Failure> {
    print(&format!("{why}; nothing was changed\n"));
    Ok(Exit::Success)
}

/// Prints one of several answers. Returns false if their reader has ended, such as `head`.
pub fn stream(text: &str) -> bool {
    output().has_streamed = true;
    write(text)
}

fn write(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).is_ok()
}

/// Reads the command line, or exits.
pub fn parse<T: Parser>() -> T {
    T::try_parse().unwrap_or_else(|error| {
        if error.use_stderr() && is_json() {
            let failure = Failure::new(Exit::Usage, error.to_string().trim());
            write(&format!("{:#}\n", Output::default().document(&Err(failure))));
        }
        error.exit()
    })
}

/// Ends the output of the `program`.
pub(super) fn end(program: &str, outcome: Result<Exit, Failure>) -> ExitCode {
    let output = std::mem::take(&mut *output());
    if is_json() && !(output.has_streamed && outcome.is_ok()) {
        write(&format!("{:#}\n", output.document(&outcome)));
    }
    let exit = outcome.unwrap_or_else(|failure| {
        notice!("{program}: {failure}");
        failure.exit
    });
    ExitCode::from(exit as u8)
}

impl Output {
    fn document(mut self, outcome: &Result<Exit, Failure>) -> Value {
        if let Some(answer) = self.answer.filter(|_| outcome.is_ok()) {
            return answer;
        }
        let mut all = match &mut self.parts[..] {
            [] => Map::new(),
            [Value::Object(only)] => std::mem::take(only),
            parts => Map::from_iter([("parts".to_owned(), json!(parts))]),
        };
        let mut set = |name: &str, value: Value| all.insert(name.to_owned(), value);
        set("changed", json!(self.changed));
        let state = match outcome.as_ref().unwrap_or_else(|failure| &failure.exit) {
            Exit::Success => "done",
            Exit::NoAnswer => "unknown",
            Exit::Refused | Exit::Usage | Exit::Unhealthy => "refused",
        };
        set("state", json!(state));
        set(
            "message",
            json!(outcome.as_ref().map_or_else(|it| &*it.message, |_| self.text.trim())),
        );
        set("hint", json!(outcome.as_ref().map_or_else(|it| &*it.hint, |_| "")));
        Value::Object(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outcome_is_one_object_unless_a_command_has_read_something() {
        let (done, refusal) = (Ok(Exit::Success), Err(Failure::refused("no").hint("Wait.")));
        let read = || Output { answer: Some(json!([1])), ..Output::default() };
        assert_eq!(read().document(&done), json!([1]));
        let refused =
            json!({ "changed": false, "state": "refused", "message": "no", "hint": "Wait." });
        assert_eq!(read().document(&refusal), refused);

        let change = |parts: &[Value]| Output {
            text: "a\nb\n".to_owned(),
            parts: parts.to_vec(),
            changed: true,
            ..Output::default()
        };
        let one = change(&[json!({ "id": 7 })]).document(&done);
        let expected =
            json!({ "id": 7, "changed": true, "state": "done", "message": "a\nb", "hint": "" });
        assert_eq!(one, expected);
        let two = change(&[json!({ "id": 7 }), json!({ "id": 8 })]).document(&refusal);
        assert_eq!((&two["parts"][1]["id"], &two["changed"]), (&json!(8), &json!(true)));
    }
}
