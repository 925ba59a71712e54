//! Edits the lines of this server's settings until they have the values of the source. A value
//! changes in the line that counts, so no line comes to hide another. A former line stays as a
//! comment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgraft::cluster::site::HOLD_SUBSCRIPTIONS;
use pgraft::config_files::{File, Line, Tree};
use pgraft::postgresql_conf;
use pgraft::server::privileges::may_be_secret;
use pgraft::server::settings::{belongs_to_machine, is_for_standbys, is_reserved};

use super::{Edit, Source, own_path};

/// pgraft changes these in `postgresql.auto.conf` with the role of a server.
const SET_BY_ROLE: [&str; 2] = ["hot_standby_feedback", HOLD_SUBSCRIPTIONS];
const READ_BY_OTHERS: u32 = 0o004;

/// The edits of `postgresql.conf` with its included files, and of `postgresql.auto.conf`. Each of
/// the two is made equal by itself, so that the servers stay equal after `ALTER SYSTEM RESET`.
/// This server keeps its values of the settings in `kept`, if it has any.
pub fn edits(source: &Source, own: &Tree, altered: &Tree, kept: &[&str]) -> Vec<Edit> {
    let is_own = |name: &str| {
        belongs_to_machine(name)
            || is_reserved(name)
            || (kept.contains(&name) && own.value(name).is_some())
    };
    // pgraft clears `restore_command` during a failover.
    let is_cleared = |name: &str| {
        name == "restore_command" && source.altered.value(name).is_some_and(|it| it.is_empty())
    };
    let is_of_pgraft = |name: &str| {
        source.in_log.contains(name) || SET_BY_ROLE.contains(&name) || is_cleared(name)
    };
    let mut edits = of_tree(&source.settings, own, &is_own);
    edits.extend(of_tree(&source.altered, altered, &|name| is_own(name) || is_of_pgraft(name)));
    edits
}

fn of_tree(source: &Tree, own: &Tree, is_skipped: &dyn Fn(&str) -> bool) -> Vec<Edit> {
    let (mut lines, mut present) = (source.settings(), own.settings());
    lines.retain(|line| !is_skipped(&line.name));
    present.retain(|line| !is_skipped(&line.name));
    let wanted = BTreeMap::from_iter(lines.iter().map(|line| (&line.name, line)));
    let mut drafts = Drafts { own, all: BTreeMap::new() };
    // A primary has no reason to set what a standby needs.
    let is_extra = |line: &&Line| !wanted.contains_key(&line.name) && !is_for_standbys(&line.name);
    present.iter().filter(is_extra).for_each(|line| drafts.remove(line));
    for line in wanted.into_values() {
        let mode = source.files[line.path].mode;
        match present.iter().rfind(|old| old.name == line.name) {
            Some(old) if old.value == line.value => {}
            Some(old) => {
                drafts.remove(old);
                drafts.of(old.path, mode).add(Some(old.index), line, mode);
            }
            None => {
                let same = own_path(line.path, source, &own.main).filter(|it| own.would_read(it));
                drafts.of(same.as_ref().unwrap_or(&own.main), mode).add(None, line, mode);
            }
        }
    }
    drafts.all.into_iter().map(|(path, draft)| draft.into_edit(path)).collect()
}

/// The files of `own` that change.
struct Drafts<'a> {
    own: &'a Tree,
    all: BTreeMap<PathBuf, Draft>,
}

struct Draft {
    /// Each line of the present file with the new lines after it, and then those at the end.
    parts: Vec<Vec<u8>>,
    mode: u32,
    summary: String,
}

impl Drafts<'_> {
    /// `mode` is for a file that does not exist yet.
    fn of(&mut self, path: &Path, mode: u32) -> &mut Draft {
        self.all.entry(path.to_owned()).or_insert_with(|| {
            let file = self.own.files.get(path);
            let mut parts = Vec::from_iter(file.into_iter().flat_map(File::lines).map(with_end));
            parts.push(Vec::new());
            Draft { parts, mode: file.map_or(mode, |file| file.mode), summary: String::new() }
        })
    }

    fn remove(&mut self, line: &Line) {
        let draft = self.of(line.path, 0);
        draft.parts[line.index].insert(0, b'#');
        draft.summary += &format!("- {}", shown(line));
    }
}

impl Draft {
    /// Adds a line from a file with this mode. Without an index, it follows the comment about its
    /// setting, which is where an administrator looks for it.
    fn add(&mut self, after: Option<usize>, line: &Line, mode: u32) {
        let is_about = |part: &Vec<u8>| {
            let text = String::from_utf8_lossy(part.strip_prefix(b"#").unwrap_or_default());
            text.split([' ', '=']).next().is_some_and(|it| it.eq_ignore_ascii_case(&line.name))
        };
        let at = after.or_else(|| self.parts.iter().position(is_about));
        let at = at.unwrap_or(self.parts.len() - 1);
        self.parts[at].extend(with_end(line.bytes));
        self.summary += &format!("+ {}", shown(line));
        if is_secret(&line.name) && mode & READ_BY_OTHERS == 0 {
            self.mode &= mode | 0o700;
        }
    }

    fn into_edit(self, path: PathBuf) -> Edit {
        let file = File { contents: self.parts.concat(), mode: self.mode };
        Edit { path, file, summary: self.summary }
    }
}

fn with_end(line: &[u8]) -> Vec<u8> {
    [line.strip_suffix(b"\n").unwrap_or(line), b"\n"].concat()
}

fn is_secret(name: &str) -> bool {
    may_be_secret(name) && !name.ends_with("_libraries") && name != "search_path"
}

fn shown(line: &Line) -> String {
    match is_secret(&line.name) {
        true => format!("{} = ...\n", line.name),
        false => postgresql_conf::line(&line.name, &line.value),
    }
}
