//! Replaces `pg_hba.conf`, `pg_ident.conf` and the files that they include by those of the source.
//! The order of rules matters, so each file is replaced as a whole.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgraft::config_files::{File, Syntax, Tree, included};

use super::{Edit, Source, own_path};
use crate::base::error::{Error, Result};
use crate::base::files::is_within;

/// The end of the name under which a file is kept if it loses a rule.
const OLD: &str = "pgraft-old";

/// `hba` and `ident` are the paths of this server's files.
pub fn edits(source: &Source, hba: &Path, ident: &Path) -> Result<Vec<Edit>> {
    let mut wanted = files(&source.hba, hba)?;
    wanted.extend(files(&source.ident, ident)?);
    let mut edits = Vec::new();
    for (path, file) in wanted {
        let present = File::read(&path);
        let (old, new) = (present.as_ref().map(rules), rules(&file));
        if old.as_ref() == Some(&new) {
            continue;
        }
        let old = old.unwrap_or_default();
        let only = |sign: char, these: &[String], others: &[String]| {
            let rules = these.iter().filter(|rule| !others.contains(rule));
            String::from_iter(rules.map(|rule| format!("{sign} {}\n", without_secrets(rule))))
        };
        let (removed, added) = (only('-', &old, &new), only('+', &new, &old));
        let mode = present.as_ref().map_or(file.mode, |own| own.mode & (file.mode | 0o700));
        if let Some(file) = present.filter(|_| !removed.is_empty()) {
            let summary = format!("the present text of {}\n", path.display());
            edits.push(Edit { path: path.with_added_extension(OLD), file, summary });
        }
        let summary = match removed + &added {
            none if none.is_empty() && !new.is_empty() => "the rules in another order\n".to_owned(),
            summary => summary,
        };
        edits.push(Edit { path, file: File { mode, ..file }, summary });
    }
    Ok(edits)
}

/// The files that this server must have, by their paths here.
fn files(source: &Tree, own_main: &Path) -> Result<BTreeMap<PathBuf, File>> {
    let (mut wanted, mut extra) = (BTreeMap::new(), Vec::new());
    for (path, file) in &source.files {
        let own = match own_path(path, source, own_main) {
            Some(own) => own,
            None if File::read(path).as_ref().map(rules) == Some(rules(file)) => path.clone(),
            None => return Err(elsewhere(path)),
        };
        extra.extend(included(&own, file, Syntax::Rules));
        wanted.insert(own, file.clone());
    }
    // The same directives may find more files here, whose rules must not count.
    extra.retain(|path| !wanted.contains_key(path));
    for path in extra {
        let Some(file) = File::read(&path).filter(|file| !rules(file).is_empty()) else { continue };
        if !own_main.parent().is_some_and(|directory| is_within(directory, &path)) {
            return Err(elsewhere(&path));
        }
        wanted.insert(path, File { contents: Vec::new(), ..file });
    }
    Ok(wanted)
}

fn elsewhere(path: &Path) -> Error {
    let why = format!("the rules for logins include {path:?}, which differs between the servers");
    let hint = "Make that file equal. pgraft copies only files in the directory of pg_hba.conf.";
    Error::Refused((why.as_str(), hint).into())
}

/// The lines that are no comments, with one space between words.
pub fn rules(file: &File) -> Vec<String> {
    // Spaces between quotes matter.
    let plain = |line: &str| match line.contains('"') {
        true => line.trim().to_owned(),
        false => {
            let before_comment = line.split('#').next().unwrap_or_default();
            Vec::from_iter(before_comment.split_whitespace()).join(" ")
        }
    };
    file.text().lines().map(plain).filter(|it| !it.is_empty() && !it.starts_with('#')).collect()
}

/// Cuts the rule at the first option that may have a password.
pub fn without_secrets(rule: &str) -> String {
    let options = ["ldapbindpasswd=", "ldapurl=", "radiussecret"];
    match options.into_iter().filter_map(|option| rule.find(option)).min() {
        Some(at) => format!("{}...", &rule[..at]),
        None => rule.to_owned(),
    }
}
