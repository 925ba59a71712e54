//! Gives this server the configuration of another one, by editing its files as an administrator
//! would (docs/decisions/equal-servers.md). `pgraftctl init` and `pgraftctl config copy` use it.
//!
//! - `settings` — the edits of `postgresql.conf` and `postgresql.auto.conf`
//! - `rules` — those of `pg_hba.conf` and `pg_ident.conf`
//! - `member` — makes the edits on a running member, or none

pub mod member;
pub mod rules;
pub mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use base64::prelude::{BASE64_STANDARD as BASE64, Engine};
use pgraft::config_files::{File, KINDS, Tree};

use crate::base::error::{Error, Result};
use crate::observe::in_force::REVOCATIONS;
use crate::observe::sql::Row;

/// The hint for a cluster that lacks `pgraft_get_config_files()`.
pub const NEEDS_UPDATE: &str =
    "Upgrade all nodes to pgraft 1.4, and run ALTER EXTENSION pgraft UPDATE on the primary.";

/// Why a server needs the settings of [`Source::lacked_by`].
pub const FOR_CLIENTS: &str = "for the certificates of clients that pg_hba.conf asks for";
/// The hint for a server that lacks one of these settings.
pub const COPY_FILES: &str =
    "Copy the file of that setting from the other server, set it, reload, and repeat the command.";

/// The configuration of the server that is copied.
#[derive(Clone, Debug, Default)]
pub struct Source {
    pub settings: Tree,
    /// `postgresql.auto.conf`
    pub altered: Tree,
    pub hba: Tree,
    pub ident: Tree,
    /// The settings that the Raft log has for any node.
    pub in_log: BTreeSet<String>,
}

impl Source {
    pub const SQL: &str = "\
        SELECT kind, path, included, mode, translate(encode(contents, 'base64'), chr(10), '') \
        FROM pgraft_get_config_files(); \
        SELECT name FROM pgraft_get_config() WHERE value IS NOT NULL";

    /// Reads the result of [`Self::SQL`].
    pub fn from_rows(rows: Vec<Row>) -> Result<Source> {
        let (mut trees, mut in_log) = (<[Tree; 4]>::default(), BTreeSet::new());
        let mut add = |row: Row| {
            let columns = Vec::from_iter(row.into_iter().flatten());
            let [kind, path, included, mode, contents] = &columns[..] else {
                in_log.extend(columns);
                return Some(());
            };
            let tree = &mut trees[KINDS.iter().position(|(known, _)| known == kind)?];
            let mode = mode.parse::<u32>().ok()? & 0o644 | 0o600;
            tree.files.insert(path.into(), File { contents: BASE64.decode(contents).ok()?, mode });
            if included == "f" {
                tree.main = path.into();
            }
            Some(())
        };
        let is_valid = rows.into_iter().all(|row| add(row).is_some());
        let [settings, altered, hba, ident] = trees;
        if !is_valid || settings.files.is_empty() || hba.files.is_empty() {
            let why = "the other server cannot read its postgresql.conf or its pg_hba.conf";
            return Err(Error::Refused((why, "Run `pgraftctl doctor`.").into()));
        }
        Ok(Source { settings, altered, hba, ident, in_log })
    }

    /// The value that the server has after its next start, unless that is the default.
    pub fn value(&self, name: &str) -> Option<String> {
        self.altered.value(name).or_else(|| self.settings.value(name))
    }

    /// The settings that another server must get before it can check the certificates of clients
    /// as this one does. They name files of its machine, so a copy cannot set them.
    pub fn lacked_by(&self, is_set: impl Fn(&str) -> bool) -> Vec<&'static str> {
        let asks = |word: &str| word == "cert" || word.starts_with("clientcert=");
        let mut all = self.hba.files.values().flat_map(rules::rules);
        if !all.any(|rule| rule.split(' ').skip(4).any(asks)) {
            return Vec::new();
        }
        let is_used = |name: &&str| self.value(name).is_some_and(|it| !it.is_empty());
        let needed = REVOCATIONS.into_iter().filter(is_used).chain(["ssl_ca_file"]);
        needed.filter(|name| !is_set(name)).collect()
    }
}

/// A new file, or a new version of one.
#[derive(Clone, Debug)]
pub struct Edit {
    pub path: PathBuf,
    pub file: File,
    /// What changes, without secrets: each line begins with `+` or `-`.
    pub summary: String,
}

/// The place on this server of a file of `source`. `None` if the file is not below the directory
/// of the main file: the other server must not choose where this one writes.
fn own_path(path: &Path, source: &Tree, own_main: &Path) -> Option<PathBuf> {
    if path == source.main {
        return Some(own_main.to_owned());
    }
    let below = path.strip_prefix(source.main.parent()?).ok()?;
    let is_plain = below.components().all(|part| matches!(part, Component::Normal(_)));
    Some(own_main.parent()?.join(below)).filter(|_| is_plain)
}
