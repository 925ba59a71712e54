//! The settings in a configuration file: each key is known and set once. Also the types of values
//! that pgraft.conf and ramd.conf have in common.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use log::LevelFilter;

use super::CONFIG_BYTES_MAX;
use super::error::{ConfigError, Problem};
use super::lines::{self, Setting, Value};
use crate::size::UNITS as BYTES;

/// An error and its line.
pub type Fault = (Option<u32>, Problem);

/// The settings of a file by key, each known and set once.
#[derive(Debug)]
pub struct Keys {
    pub(super) set: BTreeMap<&'static str, Setting>,
    /// Keys whose values no message shows.
    secrets: &'static [&'static str],
}

impl Keys {
    /// Reads a file and passes its settings to `values`. `known` are all keys; no message shows the
    /// values of the keys in `secrets`.
    pub fn load<T>(
        path: &Path,
        known: &'static [&'static str],
        secrets: &'static [&'static str],
        values: impl FnOnce(&Keys) -> Result<T, Fault>,
    ) -> Result<T, ConfigError> {
        let error = |(line, problem)| ConfigError { path: path.to_owned(), line, problem };
        let text = read(path).map_err(|problem| error((None, problem)))?;
        match String::from_utf8(text) {
            Ok(text) => Keys::parse(&text, known, secrets).and_then(|keys| values(&keys)),
            Err(bad) => {
                let good = &bad.as_bytes()[..bad.utf8_error().valid_up_to()];
                let line = good.iter().filter(|byte| **byte == b'\n').count() as u32 + 1;
                Err((Some(line), Problem::NotText))
            }
        }
        .map_err(error)
    }

    /// Reads the settings in a text.
    pub fn parse(
        text: &str,
        known: &'static [&'static str],
        secrets: &'static [&'static str],
    ) -> Result<Keys, Fault> {
        if text.len() > CONFIG_BYTES_MAX {
            return Err((None, Problem::TooLarge));
        }
        let settings = lines::settings(text).map_err(|(line, what)| (Some(line), what))?;
        let mut set = BTreeMap::new();
        for setting in settings {
            let line = setting.line;
            let Some(key) = known.iter().find(|key| **key == setting.key) else {
                let nearest = nearest(&setting.key, known);
                return Err((Some(line), Problem::UnknownKey { key: setting.key, nearest }));
            };
            if let Some(first) = set.insert(*key, setting) {
                let first_line = first.line;
                return Err((Some(line), Problem::DuplicateKey { key, first_line }));
            }
        }
        Ok(Keys { set, secrets })
    }

    /// The known keys among values that come from no file.
    pub(super) fn of(values: &BTreeMap<String, String>, known: &[&'static str]) -> Keys {
        let setting = |key: &&'static str| {
            let value = Value::One { text: values.get(*key)?.clone(), number: None };
            Some((*key, Setting { line: 0, key: (*key).to_owned(), value }))
        };
        Keys { set: known.iter().filter_map(setting).collect(), secrets: &[] }
    }

    /// Whether the file sets the key.
    pub fn is_set(&self, key: &str) -> bool {
        self.set.contains_key(key)
    }

    /// Returns the text that `key` is set to. `allowed` describes valid values.
    pub fn word(&self, key: &'static str, allowed: &str) -> Result<Option<&str>, Fault> {
        match self.set.get(key) {
            None => Ok(None),
            Some(Setting { value: Value::One { text, .. }, .. }) => Ok(Some(text)),
            Some(_) => Err(self.bad(key, allowed)),
        }
    }

    /// Returns the number that `key` is set to. The end of the key determines the unit.
    pub fn number(&self, key: &'static str, min: i64, max: i64) -> Result<Option<i64>, Fault> {
        let ends = |ends: &[&str]| ends.iter().any(|end| key.ends_with(end));
        let (unit, units, one) = match key {
            _ if ends(&["_ms"]) => (" of milliseconds", MILLISECONDS, 1),
            _ if ends(&["_bytes", "_size"]) => (" of bytes", BYTES, 1),
            _ if ends(&["_seconds"]) => (" of seconds", MILLISECONDS, 1000),
            _ if ends(&["_mb"]) => ("", BYTES, 1 << 20),
            _ => ("", &[][..], 1),
        };
        let allowed = format!("a whole number{unit} from {min} to {max}");
        let number = match self.set.get(key).map(|setting| &setting.value) {
            None => return Ok(None),
            Some(Value::One { number: Some(number), .. }) => Some(*number),
            // A number in quotes or with a unit, or too long for TOML.
            Some(Value::One { text, .. }) => with_unit(text, units, one),
            Some(Value::Many(_)) => None,
        };
        match number.filter(|number| (min..=max).contains(number)) {
            Some(number) => Ok(Some(number)),
            None => Err(self.bad(key, &allowed)),
        }
    }

    /// Returns the size in bytes that `key` is set to, with or without one of PostgreSQL's units.
    /// -1 means no limit.
    pub fn size(&self, key: &'static str) -> Result<Option<i64>, Fault> {
        const ALLOWED: &str = "a whole number of bytes, or one with the unit kB, MB, GB or TB, or \
                               -1 for no limit";
        let (text, number) = match self.set.get(key).map(|setting| &setting.value) {
            None => return Ok(None),
            Some(Value::One { text, number }) => (text.trim(), *number),
            Some(Value::Many(_)) => return Err(self.bad(key, ALLOWED)),
        };
        let size = number.or_else(|| with_unit(text, BYTES, 1));
        match size.filter(|size| *size >= -1) {
            Some(size) => Ok(Some(size)),
            None => Err(self.bad(key, ALLOWED)),
        }
    }

    /// Returns the limit in milliseconds that `key` is set to; 0 for `off`.
    pub fn time_limit(&self, key: &'static str) -> Result<Option<u32>, Fault> {
        const ALLOWED: &str = "off, or a time from 500ms to 1h, as a whole number with its unit";
        let Some(text) = self.word(key, ALLOWED)?.map(str::trim) else { return Ok(None) };
        // A limit of 0 would look like the strictest one.
        match with_unit(text, MILLISECONDS, 1) {
            _ if text.eq_ignore_ascii_case("off") => Ok(Some(0)),
            Some(ms @ 500..=3_600_000) => Ok(Some(ms as u32)),
            _ => Err(self.bad(key, ALLOWED)),
        }
    }

    /// Returns the Boolean value that `key` is set to.
    pub fn truth(&self, key: &'static str) -> Result<Option<bool>, Fault> {
        const ALLOWED: &str = "true or false";
        match self.word(key, ALLOWED)?.map(str::to_ascii_lowercase).as_deref() {
            None => Ok(None),
            Some("true" | "on" | "yes" | "1") => Ok(Some(true)),
            Some("false" | "off" | "no" | "0") => Ok(Some(false)),
            Some(_) => Err(self.bad(key, ALLOWED)),
        }
    }

    /// Returns the log level that `key` is set to.
    pub fn level(&self, key: &'static str) -> Result<Option<LevelFilter>, Fault> {
        const ALLOWED: &str = "one of error, warn, info, debug, trace, off";
        match self.word(key, ALLOWED)?.map(str::to_ascii_lowercase).as_deref() {
            None => Ok(None),
            Some("warning") => Ok(Some(LevelFilter::Warn)),
            Some(name) => name.parse().map(Some).map_err(|_| self.bad(key, ALLOWED)),
        }
    }

    /// Returns the absolute path that `key` is set to.
    pub fn path(&self, key: &'static str, bytes_max: usize) -> Result<Option<PathBuf>, Fault> {
        let allowed = format!("an absolute path of at most {bytes_max} bytes");
        let Some(text) = self.word(key, &allowed)? else { return Ok(None) };
        let fits = text.len() <= bytes_max && !text.contains(char::is_control);
        let path = PathBuf::from(text);
        if fits && path.is_absolute() { Ok(Some(path)) } else { Err(self.bad(key, &allowed)) }
    }

    /// The error for an invalid value of `key`. `allowed` describes valid values.
    pub fn bad(&self, key: &'static str, allowed: &str) -> Fault {
        let setting = self.set.get(key);
        let value = setting
            .filter(|_| !self.secrets.contains(&key))
            .map(|setting| setting.value.as_written());
        let allowed = allowed.to_owned();
        (setting.map(|setting| setting.line), Problem::BadValue { key, value, allowed })
    }
}

/// PostgreSQL's units.
type Units = &'static [(&'static str, i64)];
const MILLISECONDS: Units =
    &[("ms", 1), ("s", 1000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Parses a whole number of the unit `one`. The text may have another unit.
fn with_unit(text: &str, units: Units, one: i64) -> Option<i64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let factor = match &text[digits.len()..] {
        "" => one,
        unit => units.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?.1,
    };
    let number = digits.trim().parse::<i64>().ok()?.checked_mul(factor)?;
    (number % one == 0).then_some(number / one)
}

/// The error for a required key that is not set.
pub fn required(key: &'static str) -> Fault {
    (None, Problem::RequiredKey { key })
}

fn read(path: &Path) -> Result<Vec<u8>, Problem> {
    let problem = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => Problem::Missing,
        _ => Problem::Unreadable { error: error.to_string() },
    };
    // Checked before the file is opened, because opening a named pipe waits for a writer.
    if !path.metadata().map_err(problem)?.is_file() {
        return Err(Problem::NotAFile);
    }
    let mut text = Vec::new();
    let file = File::open(path).map_err(problem)?;
    file.take(CONFIG_BYTES_MAX as u64 + 1).read_to_end(&mut text).map_err(problem)?;
    if text.len() > CONFIG_BYTES_MAX { Err(Problem::TooLarge) } else { Ok(text) }
}

/// Returns the most similar key if at most a third of its characters differ.
fn nearest(typed: &str, known: &[&'static str]) -> Option<&'static str> {
    if typed.len() > 64 {
        return None;
    }
    let typed = typed.to_ascii_lowercase();
    let distances = known.iter().map(|key| (edit_distance(&typed, key), *key));
    distances.min().filter(|(distance, key)| *distance <= key.len() / 3).map(|(_, key)| key)
}

/// The number of characters to add, remove or replace to change one text into the other.
fn edit_distance(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, a) in from.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, b) in to.iter().enumerate() {
            let replaced = diagonal + usize::from(a != *b);
            diagonal = row[j + 1];
            row[j + 1] = replaced.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[to.len()]
}
