//! The text that `config show` writes and `config apply` reads: all that the Raft log holds of
//! settings, rules and roles (docs/operations/settings.md).

use std::collections::{BTreeMap, BTreeSet};

use pgraft::cluster::settings::{AUTH_FILES, is_auth_file};
use pgraft::cluster::{SettingChanges, SettingValues};
use pgraft::postgresql_conf;
use pgraft::server::privileges::may_be_secret;

use crate::act::config_copy::rules::without_secrets;

/// Each part begins with a line in brackets, except for the first one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// The settings of all nodes, including the texts of `pg_hba` and `pg_ident`.
    All,
    /// The exceptions of a node.
    Node(String),
    /// The roles of a node that do not have their defaults.
    Roles(String),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct File(pub BTreeMap<Part, SettingValues>);

impl Part {
    fn heading(&self) -> String {
        match self {
            Part::All => String::new(),
            Part::Node(name) => format!("[node {name}]\n"),
            Part::Roles(name) => format!("[roles {name}]\n"),
        }
    }
}

impl File {
    /// An error names the line, but does not quote it, because it may have a secret.
    pub fn parse(text: &str) -> Result<File, String> {
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        // Each heading with the number of its line, and the text below it.
        let mut sections = vec![("", 0, String::new())];
        for (line, number) in text.lines().zip(1..) {
            let code = line.split('#').next().unwrap_or_default().trim();
            match code.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                Some(heading) => sections.push((heading, number, String::new())),
                None => sections.last_mut().into_iter().for_each(|it| it.2.extend([line, "\n"])),
            }
        }
        let mut file = File::default();
        for (heading, number, body) in sections {
            let (part, values) = match heading.split_whitespace().collect::<Vec<_>>()[..] {
                [] if number == 0 => (Part::All, settings(&body, number)?),
                [name] if is_auth_file(name) => (Part::All, vec![(name.to_owned(), rules(&body))]),
                ["node", name] => (Part::Node(name.to_owned()), settings(&body, number)?),
                ["roles", name] => (Part::Roles(name.to_owned()), settings(&body, number)?),
                _ => {
                    let known = "[pg_hba], [pg_ident], [node NAME] or [roles NAME]";
                    return Err(format!("line {number}: expected {known}"));
                }
            };
            let own = file.0.entry(part).or_default();
            for (name, value) in values {
                if own.insert(name.clone(), value).is_some() {
                    return Err(format!("{name} is set twice"));
                }
            }
        }
        Ok(file)
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        for (part, values) in self.0.iter().filter(|(_, values)| !values.is_empty()) {
            let own = values.iter().filter(|(name, _)| *part != Part::All || !is_auth_file(name));
            text += &format!("{}{}", if text.is_empty() { "" } else { "\n" }, part.heading());
            text.extend(own.map(|(name, value)| postgresql_conf::line(name, value)));
        }
        for (name, _) in AUTH_FILES {
            let value = self.value(&Part::All, name);
            text.extend(value.map(|value| format!("\n[{name}]\n{}", rules(value))));
        }
        text
    }

    pub fn value(&self, part: &Part, name: &str) -> Option<&String> {
        self.0.get(part)?.get(name)
    }

    /// What makes this file the `wanted` one.
    pub fn changes(&self, wanted: &File) -> BTreeMap<Part, SettingChanges> {
        let all = self.0.iter().chain(&wanted.0);
        let names = all.flat_map(|(part, values)| values.keys().map(move |name| (part, name)));
        let mut changes = BTreeMap::<Part, SettingChanges>::new();
        for (part, name) in names {
            let [old, new] = [self, wanted].map(|file| file.value(part, name));
            let is_same_text =
                is_auth_file(name) && old.map(|it| rules(it)) == new.map(|it| rules(it));
            if old != new && !is_same_text {
                changes.entry(part.clone()).or_default().insert(name.clone(), new.cloned());
            }
        }
        changes
    }

    /// The lines that these changes remove and add, without secrets.
    pub fn diff(&self, changes: &BTreeMap<Part, SettingChanges>) -> String {
        let mut text = String::new();
        for (part, changes) in changes {
            text += &part.heading();
            for (name, new) in changes {
                let old = self.value(part, name);
                let line = |sign, value: Option<&String>| match value {
                    None => String::new(),
                    Some(_) if may_be_secret(name) => format!("{sign} {name} = ...\n"),
                    Some(value) => format!("{sign} {}", postgresql_conf::line(name, value)),
                };
                text += &match is_auth_file(name) {
                    true => diff_of_rules(name, old, new.as_ref()),
                    false => line('-', old) + &line('+', new.as_ref()),
                };
            }
        }
        text
    }
}

/// The settings in a text that begins after the line with this number.
fn settings(text: &str, before: usize) -> Result<Vec<(String, String)>, String> {
    let invalid = |line: &str| {
        let number = before + 1 + text.lines().take_while(|it| it.trim_start() != line).count();
        format!("line {number}: expected NAME = 'VALUE'")
    };
    let lower = |(name, value): (&str, String)| (name.to_lowercase(), value);
    postgresql_conf::settings(text).map(|it| it.map(lower).map_err(invalid)).collect()
}

fn rules(text: &str) -> String {
    text.trim().replace("\r\n", "\n") + "\n"
}

fn diff_of_rules(name: &str, old: Option<&String>, new: Option<&String>) -> String {
    if new.is_none() {
        return format!("- {name}; each server keeps its file\n");
    }
    let [old, new] = [old, new].map(|text| text.map_or("", String::as_str));
    let only = |sign: char, these: &str, others: &str| {
        let others = BTreeSet::from_iter(others.lines());
        let lines = these.lines().filter(|it| !others.contains(it) && !it.trim().is_empty());
        String::from_iter(lines.map(|line| format!("{sign} {name}: {}\n", without_secrets(line))))
    };
    match only('-', old, new) + &only('+', new, old) {
        lines if old.is_empty() => format!("- {name}: the file of each server\n{lines}"),
        lines if lines.is_empty() => format!("+ {name}: the same lines in another order\n"),
        lines => lines,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
        archive_command = 'push --key=SECRET'\nwork_mem = '64MB'\n\n\
        [node db2]\nshared_buffers = '1GB'\n\n\
        [roles db3]\nzone = 'it''s'\n\n\
        [pg_hba]\n# ours\nlocal all all peer\nhost all all all ldap ldapbindpasswd=SECRET\n";

    #[test]
    fn a_file_is_written_as_it_was_read_even_from_windows() {
        assert_eq!(File::parse(TEXT).unwrap().text(), TEXT);
        let saved = format!("\u{feff}{}\r\n\r\n", TEXT.replace('\n', "\r\n"));
        assert_eq!(File::parse(&saved), File::parse(TEXT));
    }

    #[test]
    fn the_diff_has_each_change_but_no_secret() {
        let old = File::parse(TEXT).unwrap();
        let new = TEXT.replace("SECRET", "SECRET2").replace("64MB", "8MB").replace("db2", "db1");
        let diff = old.diff(&old.changes(&File::parse(&new).unwrap()));
        let expected = "\
            - archive_command = ...\n+ archive_command = ...\n\
            - pg_hba: host all all all ldap ...\n+ pg_hba: host all all all ldap ...\n\
            - work_mem = '64MB'\n+ work_mem = '8MB'\n\
            [node db1]\n+ shared_buffers = '1GB'\n[node db2]\n- shared_buffers = '1GB'\n";
        assert_eq!(diff, expected);
        assert!(old.changes(&old).is_empty());
    }

    #[test]
    fn an_error_names_its_line() {
        for (text, error) in [
            ("a = 1\n[node db1]\n\n  b = 'SECRET\n", "line 4: expected NAME = 'VALUE'"),
            ("a = 1\n[db1]\n", "line 2: expected [pg_hba], "),
            ("a = 1\nA = 2\n", "a is set twice"),
            ("[pg_hba]\n[pg_hba]\n", "pg_hba is set twice"),
        ] {
            assert!(File::parse(text).unwrap_err().starts_with(error), "{text}");
        }
    }
}
