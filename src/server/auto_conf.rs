//! The text of `postgresql.auto.conf`. Like `ALTER SYSTEM`, it has one `name = 'value'` a line, of
//! which the last one counts.

use crate::cluster::{SettingChanges, SettingValues};
use crate::postgresql_conf::{line, parse_line};

/// The name of the file.
pub const FILE: &str = "postgresql.auto.conf";

/// The name in a line, in lower case, and its value.
fn split(line: &str) -> Option<(String, String)> {
    // A line with an error has a name, too, so that it can be removed.
    let as_written = || line.split_once('=').map(|(name, rest)| (name.trim(), rest.trim().into()));
    let (name, value) = parse_line(line).or_else(as_written)?;
    (!name.starts_with('#')).then(|| (name.to_ascii_lowercase(), value))
}

/// All values.
pub fn values(text: &str) -> SettingValues {
    text.lines().filter_map(split).collect()
}

/// The value of a setting.
pub fn get(text: &str, name: &str) -> Option<String> {
    values(text).remove(name)
}

/// Returns the contents after the changes. All other lines keep their bytes, in any encoding.
pub fn changed(contents: &[u8], changes: &SettingChanges) -> Vec<u8> {
    let stays = |line: &&[u8]| {
        split(&String::from_utf8_lossy(line)).is_none_or(|(name, _)| !changes.contains_key(&name))
    };
    let mut new =
        contents.split_inclusive(|byte| *byte == b'\n').filter(stays).collect::<Vec<_>>().concat();
    if new.last().is_some_and(|byte| *byte != b'\n') {
        new.push(b'\n');
    }
    for (name, value) in changes {
        new.extend(value.iter().flat_map(|value| line(name, value).into_bytes()));
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_replaced_and_its_quotes_survive() {
        let text = "# Do not edit\na = 'x'\nprimary_conninfo = 'old'\nprimary_conninfo = 'it''s'\n";
        assert_eq!(get(text, "primary_conninfo").as_deref(), Some("it's"));
        assert_eq!(get(text, "b"), None);
        for value in ["host=a passfile='/x y'", "", "back\\slash", "'"] {
            let change = [("primary_conninfo".to_owned(), Some(value.to_owned()))].into();
            let new = String::from_utf8(changed(text.as_bytes(), &change)).unwrap();
            assert_eq!(get(&new, "primary_conninfo").as_deref(), Some(value));
            assert_eq!(new.matches("primary_conninfo").count(), 1);
            assert!(new.starts_with("# Do not edit\na = 'x'\n") && new.ends_with("'\n"));
        }
    }

    #[test]
    fn a_change_keeps_the_bytes_of_all_other_lines() {
        let changes = [("timezone", Some("UTC")), ("b", None)];
        let changes = changes.map(|(name, value)| (name.to_owned(), value.map(str::to_owned)));
        let old = b"# b = 1\r\nTimeZone = 'CET'\nb=2\nc = 'caf\xe9'";
        assert_eq!(changed(old, &changes.into()), b"# b = 1\r\nc = 'caf\xe9'\ntimezone = 'UTC'\n");
    }
}
