//! Finds edits of the configuration that have no effect, because a later line has the same setting.
//! `pgraftctl init` and `pgraftctl config set` write such lines.
//!
//! It is usual that a line is overridden. So ramd records the lines of a setting whenever the value
//! that counts changes, and reports only the overridden lines that have appeared since.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use pgraft::config_files::{Line, Tree};
use pgraft::server::auto_conf;
use pgraft::server::ledger::digest;

use super::unloaded::setting_trees;
use crate::base::files::{read_json, replace};
use crate::base::settings::Settings;
use crate::base::threads;
use crate::model::problem::{Finding, found};

/// The file in the state directory.
const FILE: &str = "settings.json";

/// For each setting, the digests of the values in its lines. The last one counts.
type Known = BTreeMap<String, Vec<String>>;

/// The files and their directories, each with the time of its last change.
type Times = Vec<(PathBuf, Option<(i64, i64)>)>;

/// The times at the last search. The lock also protects [`FILE`].
static SEARCHED: Mutex<Times> = Mutex::new(Vec::new());

/// Records the lines if a file has changed. Otherwise, this reads no file.
pub fn record(settings: &Settings) {
    let times = threads::lock(&SEARCHED).clone();
    if times.is_empty() || times.iter().any(|(path, time)| changed_at(path) != *time) {
        find(settings);
    }
}

/// Records the lines, and returns the edits without effect.
pub fn find(settings: &Settings) -> Vec<Finding> {
    let mut searched = threads::lock(&SEARCHED);
    let trees = setting_trees(settings);
    // A copy replaces the data directory.
    if trees[0].files.is_empty() || !settings.data.join("PG_VERSION").exists() {
        return Vec::new();
    }
    let paths = trees.iter().flat_map(|tree| tree.files.keys());
    let paths = paths.flat_map(|path| path.ancestors().take(2));
    *searched = paths.map(|path| (path.to_owned(), changed_at(path))).collect();
    let file = settings.state.join(FILE);
    let known: Known = read_json(&file).unwrap_or_default();
    let (now, found) = compare(&known, &Vec::from_iter(trees.iter().flat_map(Tree::settings)));
    if now != known {
        // Other checks report a state directory that is full or missing.
        let _ = replace(&file, serde_json::to_vec(&now).unwrap_or_default());
    }
    found
}

fn changed_at(path: &Path) -> Option<(i64, i64)> {
    path.metadata().ok().map(|it| (it.ctime(), it.ctime_nsec()))
}

/// Returns the next record, and the edits without effect.
fn compare(known: &Known, lines: &[Line]) -> (Known, Vec<Finding>) {
    let mut by_name = BTreeMap::<&String, Vec<&Line>>::new();
    lines.iter().for_each(|line| by_name.entry(&line.name).or_default().push(line));
    let (mut now, mut found) = (Known::new(), Vec::new());
    for (name, lines) in by_name {
        let digests = Vec::from_iter(lines.iter().map(|line| digest(line.value.as_bytes())));
        let recorded = known.get(name).filter(|old| old.last() == digests.last());
        let recorded = recorded.unwrap_or(&digests);
        let edits = lines.iter().zip(&digests).filter(|(_, digest)| !recorded.contains(digest));
        found.extend(edits.map(|(line, _)| finding(line, lines[lines.len() - 1])));
        now.insert(name.clone(), recorded.clone());
    }
    (now, found)
}

fn finding(edit: &Line, last: &Line) -> Finding {
    let place = |line: &Line| format!("line {} of {:?}", line.index + 1, line.path);
    let (name, edit) = (&edit.name, place(edit));
    let advice = match last.path.ends_with(auto_conf::FILE) {
        true => format!("Use pgraftctl config set {name}=..., or ALTER SYSTEM if that has set it"),
        false => "Put the value into the line that counts".to_owned(),
    };
    found::HiddenEdit(name, edit, place(last), advice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgraft::config_files::File;

    #[test]
    fn an_overridden_line_is_reported_if_it_is_newer_than_the_value_that_counts() {
        let mut known = Known::new();
        // The versions of a file, each with the line that is reported.
        for (text, reported) in [
            ("a = 1\na = 2\nb = 1", None),
            ("a = 1\na = 2\nb = 1\nb = 2", None),
            ("a = 3\na = 2\nb = 1\nb = 2", Some("a in line 1 ")),
            ("a = 3\na = 2\nb = 1\nb = 4", Some("a in line 1 ")),
            ("a = 3\na = 3\nc = 1", None),
            ("a = 3\nc = 2\nc = 1", Some("c in line 2 ")),
            ("a = 3\nc = 1", None),
        ] {
            let files = [("f".into(), File { contents: text.into(), mode: 0 })].into();
            let (now, found) = compare(&known, &Tree { main: "f".into(), files }.settings());
            assert_eq!(found.len(), usize::from(reported.is_some()), "{text}");
            assert!(
                found.iter().zip(reported).all(|(it, part)| it.problem.contains(part)),
                "{text}"
            );
            known = now;
        }
    }
}
