//! The actions that ramd took and the changes that it saw: `history.jsonl` in the state directory,
//! one JSON object a line.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgraft::storage::replace_file;

use super::clock::unix_ms;
use super::error::{Error, Result};
use crate::model::event::{Event, Kind, OK};
use crate::model::former_names;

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
        let text = match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            Err(error) => return Err(Error::file("read", &path)(error)),
        };
        let lines = text.lines().count();
        let mut events: VecDeque<Event> = text.lines().filter_map(read_line).collect();
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
        // The next line would be appended to an incomplete last line.
        let must_rewrite = !text.is_empty() && !text.ends_with('\n');
        Ok(History { path, log: Mutex::new(EventLog { events, lines, must_rewrite }) })
    }

    /// Records and logs an action and its outcome.
    pub fn action(&self, name: &str, reason: &str, result: &Result<String>, took: Duration) {
        let outcome = match result {
            Ok(done) if done.is_empty() => OK.to_owned(),
            Ok(done) => format!("{OK}, {done}"),
            Err(error) => error.to_string(),
        };
        self.finished(name, reason, &outcome, took);
    }

    /// Records and logs an action with the outcome as text.
    pub fn finished(&self, name: &str, reason: &str, outcome: &str, took: Duration) {
        let duration_ms = took.as_millis() as u64;
        log::info!("{name} ({reason}): {outcome} ({duration_ms} ms)");
        self.add(Kind::Action, name, reason, outcome, duration_ms);
    }

    /// Records and logs a change that ramd saw.
    pub fn change(&self, name: &str, change: &str) {
        log::info!("{name}: {change}");
        self.add(Kind::Change, name, change, "", 0);
    }

    fn add(&self, kind: Kind, name: &str, detail: &str, outcome: &str, duration_ms: u64) {
        let short = |text: &str| pgraft::text::one_line(text, TEXT_BYTES_MAX);
        let (name, detail, outcome) = (short(name), short(detail), short(outcome));
        let mut event =
            Event { unix_ms: unix_ms(), kind, name, detail, outcome, duration_ms, count: 1 };
        let mut log = self.lock();
        let is_same_failure = |other: &Event| {
            other.kind == Kind::Action
                && !other.has_succeeded()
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
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The event in a line of the file; `None` if the line is damaged.
fn read_line(line: &str) -> Option<Event> {
    let mut json = serde_json::from_str(line).ok()?;
    former_names::replace(&mut json);
    serde_json::from_value(json).ok()
}

fn line(event: &Event) -> String {
    serde_json::to_string(event).expect("strings and numbers are always valid JSON") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_of_released_versions_is_read() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
        let nodes = |release| [1, 2, 3].map(|node| format!("{release}/node{node}"));
        let dirs = ["3fbd204", "d7f967c"].into_iter().flat_map(nodes);
        for dir in dirs.chain(["ab96afc/ramd-state".to_owned()]) {
            let history = History::open(&samples.join(&dir)).unwrap();
            let text = fs::read_to_string(&history.path).unwrap();
            assert_eq!(history.latest(usize::MAX).len(), text.lines().count(), "{dir}");
        }
    }

    #[test]
    fn events_survive_a_restart_and_an_incomplete_line_and_are_limited() {
        let dir = tempfile::tempdir().unwrap();
        let open = || History::open(dir.path()).unwrap();
        let ms = Duration::from_millis;
        let history = open();
        for n in 0..LINES_MAX + 5 {
            history.change("leader", &format!("{n}\n"));
        }
        history.finished("start", "it was down", "no space", ms(12));
        history.finished("start", "it was down", "no space", ms(13));
        let last = history.latest(1)[0].clone();
        assert_eq!((last.count, last.duration_ms), (2, 13));
        history.finished("start", "it was down", "ok", ms(12));
        history.finished("start", "it was down", "ok", ms(12));
        assert_eq!(history.latest(1)[0].count, 1);
        assert_eq!(history.latest(usize::MAX).len(), EVENTS_MAX);
        let text = fs::read_to_string(&history.path).unwrap();
        assert!(text.lines().count() <= LINES_MAX);
        fs::write(&history.path, text + "{\"unix_ms\": 1, ").unwrap();
        let second = open();
        assert_eq!(second.latest(3), history.latest(3));
        second.finished("stop", "requested", "ok", ms(1));
        let third = open();
        assert_eq!(third.latest(2), second.latest(2));
        assert_eq!(third.latest(1)[0].name, "stop");
    }
}
