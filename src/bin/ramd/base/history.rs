//! The actions that ramd took and the changes that it saw: `history.jsonl` in the state directory,
//! one JSON object a line.

use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use pgraft::storage::replace_file;

use super::clock::unix_ms;
use super::error::{Error, Result};
use super::{files, threads};
use crate::model::event::{Event, Kind, NO_LOSS, Occurrence, UNACKNOWLEDGED};
use crate::model::former;

/// How many events are kept.
pub const EVENTS_MAX: usize = 1000;
/// The file is rewritten when it has this many lines.
const LINES_MAX: usize = 2 * EVENTS_MAX;
/// A failed action is merged with an equal one among this many latest events, so that a failure
/// that repeats does not displace all others.
const MERGED_MAX: usize = 12;
const TEXT_BYTES_MAX: usize = 1000;

/// The events, for any thread.
#[derive(Debug)]
pub struct History {
    path: PathBuf,
    log: Mutex<EventLog>,
}

#[derive(Debug, Default)]
struct EventLog {
    events: VecDeque<Event>,
    /// Lines in the file.
    lines: usize,
    /// The file differs from `events` and must be rewritten.
    must_rewrite: bool,
}

impl History {
    /// Reads the file, without lines that are damaged, for example by a full disk.
    pub fn open(state_dir: &Path) -> Result<History> {
        let path = state_dir.join("history.jsonl");
        let text = String::from_utf8_lossy(&files::read(&path)?.unwrap_or_default()).into_owned();
        let lines = text.lines().count();
        let mut events: VecDeque<Event> = text.lines().filter_map(read_line).collect();
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        // The next line would be appended to an incomplete last line.
        let must_rewrite = !text.is_empty() && !text.ends_with('\n');
        Ok(History { path, log: Mutex::new(EventLog { events, lines, must_rewrite }) })
    }

    /// Records and logs an action and its outcome.
    pub fn action(&self, name: &str, reason: &str, result: &Result<String>, took: Duration) {
        let result = result.as_ref().map(|done| (done.as_str(), false)).map_err(Error::to_string);
        self.finished(name, reason, result, took);
    }

    /// The same with the message of a failure, or with `loses_nothing` of [`Occurrence::Done`].
    pub fn finished(
        &self,
        name: &str,
        reason: &str,
        result: std::result::Result<(&str, bool), String>,
        took: Duration,
    ) {
        let (outcome, value) = match result {
            Ok((done, loses_nothing)) => {
                let comma = if done.is_empty() { "" } else { ", " };
                let loss = if loses_nothing { NO_LOSS } else { "" };
                (
                    format!("ok{comma}{done}{loss}"),
                    Occurrence::Done { result: short(done), loses_nothing, transactions: 0 },
                )
            }
            Err(message) => (message, Occurrence::Failed),
        };
        let duration_ms = took.as_millis() as u64;
        log::info!("{name} ({reason}): {outcome} ({duration_ms} ms)");
        self.add(Kind::Action, [name, reason, &outcome], value, duration_ms);
    }

    /// Records and logs that the WAL of so many `transactions` was saved. `were_waiting`: see
    /// [`Occurrence::Unacknowledged`].
    pub fn saved_wal(
        &self,
        reason: &str,
        (done, transactions): (&str, u64),
        were_waiting: bool,
        took: Duration,
    ) {
        let (result, duration_ms) = (short(done), took.as_millis() as u64);
        let (outcome, value) = match were_waiting {
            true => (
                format!("ok, {done}; {UNACKNOWLEDGED}"),
                Occurrence::Unacknowledged { result, transactions },
            ),
            false => (
                format!("ok, {done}"),
                Occurrence::Done { result, loses_nothing: false, transactions },
            ),
        };
        log::info!("save_wal ({reason}): {outcome} ({duration_ms} ms)");
        self.add(Kind::Action, ["save_wal", reason, &outcome], value, duration_ms);
    }

    /// Records and logs a change that ramd saw.
    pub fn change(&self, mut value: Occurrence) {
        if let Occurrence::Postgres { reason: text, .. }
        | Occurrence::Settings { text }
        | Occurrence::Site { text } = &mut value
        {
            *text = short(text);
        }
        let (name, detail) = value.describe();
        log::info!("{name}: {detail}");
        self.add(Kind::Change, [name, &detail, ""], value, 0);
    }

    fn add(&self, kind: Kind, texts: [&str; 3], value: Occurrence, duration_ms: u64) {
        let [name, detail, outcome] = texts.map(short);
        let mut event =
            Event { unix_ms: unix_ms(), kind, name, detail, outcome, duration_ms, count: 1, value };
        let mut log = self.lock();
        let is_same_failure = |other: &Event| {
            other.value == Occurrence::Failed
                && (&other.name, &other.detail, &other.outcome)
                    == (&event.name, &event.detail, &event.outcome)
        };
        let start = log.events.len().saturating_sub(MERGED_MAX);
        let same = log.events.iter().skip(start).position(is_same_failure);
        if let Some(same) = same.and_then(|at| log.events.remove(start + at)) {
            event.count += same.count;
            log.must_rewrite = true;
        }
        log.events.push_back(event.clone());
        if log.events.len() > EVENTS_MAX {
            log.events.pop_front();
        }
        if let Err(error) = self.write(&mut log, &event) {
            log.must_rewrite = true;
            log::warn!("{error}");
        }
    }

    fn write(&self, log: &mut EventLog, event: &Event) -> Result<()> {
        if log.must_rewrite || log.lines >= LINES_MAX {
            let text: String = log.events.iter().map(line).collect();
            replace_file(&self.path, &text, 0o640)?;
            (log.lines, log.must_rewrite) = (log.events.len(), false);
            return Ok(());
        }
        let mut options = OpenOptions::new();
        let file = options.create(true).append(true).mode(0o640).open(&self.path);
        let written = file.and_then(|mut file| file.write_all(line(event).as_bytes()));
        log.lines += 1;
        written.map_err(Error::file("write", &self.path))
    }

    /// The latest events, oldest first.
    pub fn latest(&self, count_max: usize) -> Vec<Event> {
        let log = self.lock();
        log.events.iter().skip(log.events.len().saturating_sub(count_max)).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, EventLog> {
        threads::lock(&self.log)
    }
}

/// The event in a line of the file; `None` if the line is damaged.
fn read_line(line: &str) -> Option<Event> {
    let mut json = serde_json::from_str(line).ok()?;
    former::replace_names(&mut json);
    serde_json::from_value(json).ok().map(Event::with_value)
}

fn short(text: &str) -> String {
    pgraft::text::one_line(text, TEXT_BYTES_MAX)
}

fn line(event: &Event) -> String {
    serde_json::to_string(event).expect("strings and numbers are always valid JSON") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_history_of_released_versions_is_read() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
        let nodes = |release| [1, 2, 3].map(|node| format!("{release}/node{node}"));
        let dirs = ["3fbd204", "d7f967c"].into_iter().flat_map(nodes);
        let dirs = dirs.chain(nodes("0fbad0d4").map(|node| node + "/ramd"));
        for dir in dirs.chain(["ab96afc/ramd-state", "1.3"].map(str::to_owned)) {
            let history = History::open(&samples.join(&dir)).unwrap();
            let text = fs::read_to_string(&history.path).unwrap();
            assert_eq!(history.latest(usize::MAX).len(), text.lines().count(), "{dir}");
            for event in history.latest(usize::MAX) {
                match event.value {
                    Occurrence::Unknown => {
                        // Before 1.0, the states had other names.
                        let is_unused = ["role", "leader"].contains(&event.name.as_str());
                        assert!(is_unused || dir.starts_with("ab96afc"), "{event:?}")
                    }
                    Occurrence::Done { .. } | Occurrence::Failed => {
                        assert_eq!(event.kind, Kind::Action)
                    }
                    _ => assert_eq!(event.value.describe().1, event.detail.replace('?', "unknown")),
                }
            }
        }
    }

    #[test]
    fn events_survive_a_restart_and_an_incomplete_line_and_are_limited() {
        let dir = tempfile::tempdir().unwrap();
        let open = || History::open(dir.path()).unwrap();
        let ms = Duration::from_millis;
        let history = open();
        for n in 0..LINES_MAX + 5 {
            history.change(Occurrence::Site { text: format!("{n}\n") });
        }
        history.finished("start", "it was down", Err("no space".into()), ms(12));
        history.finished("start", "it was down", Err("no space".into()), ms(13));
        let last = history.latest(1)[0].clone();
        assert_eq!((last.count, last.duration_ms), (2, 13));
        history.finished("start", "it was down", Ok(("", false)), ms(12));
        history.finished("start", "it was down", Ok(("", false)), ms(12));
        assert_eq!(history.latest(1)[0].count, 1);
        assert_eq!(history.latest(usize::MAX).len(), EVENTS_MAX);
        let text = fs::read_to_string(&history.path).unwrap();
        assert!(text.lines().count() <= LINES_MAX);
        fs::write(&history.path, text + "{\"unix_ms\": 1, ").unwrap();
        let second = open();
        assert_eq!(second.latest(3), history.latest(3));
        second.finished("stop", "requested", Ok(("", false)), ms(1));
        let third = open();
        assert_eq!(third.latest(2), second.latest(2));
        assert_eq!(third.latest(1)[0].name, "stop");
    }
}
