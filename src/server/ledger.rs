//! What a node knows about the settings of the cluster in its files: which values it has written,
//! which have worked before them, and which have failed. The worker keeps it while the server runs,
//! and ramd while it is down (docs/decisions/settings-on-trial.md).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::cluster::settings::{is_auth_file, is_setting, is_valid_in_file};
use crate::cluster::{SettingChanges, SettingValues};
use crate::text::one_line;

/// The file in the data directory.
pub const FILE: &str = "pgraft.settings";
/// The phrase by which ramd recognizes the sentences of [`Ledger::problems`].
pub const TAKEN_BACK: &str = "was taken back on this server";
const WHY_BYTES_MAX: usize = 400;

/// The contents of that file. An authentication file is represented by its [`digest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ledger {
    /// pgraft changes only these values. After a crash, the file may have the old or the new one.
    pub written: BTreeSet<(String, String)>,
    /// For each value that has not proven itself yet, the last one that has worked.
    pub proven: SettingChanges,
    /// For each authentication file, the digest of the last text from the log that has proven
    /// itself.
    pub settled: SettingValues,
    /// The changes that were taken back, and why. They are not repeated by themselves.
    pub failed: BTreeMap<String, (Option<String>, String)>,
    /// The checks that have failed before the last change; `None` if none were made.
    pub excused: Option<BTreeSet<String>>,
    /// The server runs with a value that was taken back.
    pub needs_restart: bool,
}

/// The checksum that represents the text of an authentication file.
pub fn digest(text: &[u8]) -> String {
    format!("{:08x}", crc32c::crc32c(text))
}

/// The values of the log as the ledger has them.
pub fn wanted(values: &SettingValues) -> SettingValues {
    let known = |(name, value): (&String, &String)| match is_auth_file(name) {
        true => (name.clone(), digest(value.as_bytes())),
        false => (name.clone(), value.clone()),
    };
    values.iter().map(known).collect()
}

impl Ledger {
    /// Reads the file, and ignores the lines that it does not know.
    pub fn parse(text: &str) -> Ledger {
        let mut ledger = Ledger::default();
        let change = |text: &str| match text.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (text.to_owned(), None),
        };
        for line in text.lines() {
            match line.split_once('\t') {
                Some(("proven", rest)) => ledger.proven.extend([change(rest)]),
                Some(("settled", rest)) => {
                    let (name, digest) = change(rest);
                    ledger.settled.extend(digest.map(|digest| (name, digest)));
                }
                Some(("failed", rest)) => {
                    let (changed, why) = rest.split_once('\t').unwrap_or((rest, ""));
                    let (name, value) = change(changed);
                    ledger.failed.insert(name, (value, why.to_owned()));
                }
                Some(("excused", rest)) => {
                    let checks = rest.split('\t').filter(|check| !check.is_empty());
                    ledger.excused = Some(checks.map(str::to_owned).collect());
                }
                Some(("restart", _)) => ledger.needs_restart = true,
                Some(_) => {}
                None => {
                    let (name, value) = change(line);
                    ledger.written.extend(value.map(|value| (name, value)));
                }
            }
        }
        // The file could be damaged, and these values are written to the configuration.
        ledger.proven.retain(|name, value| is_setting(name, value.as_deref().unwrap_or_default()));
        ledger
    }

    /// Whether pgraft has written this value.
    pub fn has_written(&self, name: &str, value: &str) -> bool {
        self.written.contains(&(name.to_owned(), value.to_owned()))
    }

    /// What has to change in files with the `present` values.
    pub fn changes(&self, wanted: &SettingValues, present: &SettingValues) -> SettingChanges {
        let listed = self.written.iter().map(|(name, _)| name).chain(self.proven.keys());
        let change = |name: &String| {
            let (now, value) = (present.get(name), wanted.get(name));
            let has_failed =
                self.failed.get(name).is_some_and(|(failed, _)| failed.as_ref() == value);
            let is_ours = now.is_none_or(|now| self.has_written(name, now));
            // An authentication file keeps its text, including manual edits, until the log has a
            // new one.
            let is_kept =
                is_auth_file(name) && value.is_none_or(|v| self.settled.get(name) == Some(v));
            let target = match has_failed || is_kept {
                true => self.proven.get(name).filter(|_| is_ours)?.as_ref(),
                false => (is_ours || is_auth_file(name)).then_some(value)?,
            };
            let is_due = target != now && is_setting(name, "");
            is_due.then(|| (name.clone(), target.cloned()))
        };
        wanted.keys().chain(listed).filter_map(change).collect()
    }

    /// Whether the change returns to a value that has worked.
    pub fn undoes(&self, name: &str, value: Option<&String>) -> bool {
        self.proven.get(name).is_some_and(|proven| proven.as_ref() == value)
    }

    /// Records the changes that are about to be made, and removes outdated entries. The ledger must
    /// be stored before they are made.
    pub fn begin(
        &mut self,
        changes: &SettingChanges,
        wanted: &SettingValues,
        present: &SettingValues,
    ) {
        // If the log no longer has one of several values that failed together, the others are tried
        // again.
        let outdated =
            self.failed.iter().filter(|(name, (value, _))| wanted.get(*name) != value.as_ref());
        let reasons: BTreeSet<String> = outdated.map(|(_, (_, why))| why.clone()).collect();
        self.failed.retain(|_, (_, why)| !reasons.contains(why));
        self.proven.retain(|name, value| {
            let now = present.get(name);
            let is_ours = now.is_none_or(|now| self.written.contains(&(name.clone(), now.clone())));
            changes.contains_key(name) || (now != value.as_ref() && is_ours)
        });
        let counts = |values: &SettingValues, name, value| values.get(name) == Some(value);
        let old = std::mem::take(&mut self.written);
        let kept = old.iter().filter(|(name, value)| {
            counts(present, name, value)
                || counts(&self.settled, name, value)
                || (is_auth_file(name) && !present.contains_key(name))
        });
        let adopted = wanted.iter().filter(|(name, value)| counts(present, name, value));
        let new = changes.iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
        let added = adopted.chain(new).map(|(name, value)| (name.clone(), value.clone()));
        self.written = kept.cloned().chain(added).collect();
        for name in changes.keys().filter(|name| is_valid_in_file(name)) {
            self.proven.entry(name.clone()).or_insert_with(|| present.get(name).cloned());
        }
        self.settled.retain(|name, _| wanted.contains_key(name));
        let is_settled = |(name, value): &(&String, &String)| {
            is_auth_file(name)
                && present.get(*name) == Some(value)
                && !self.proven.contains_key(*name)
        };
        let settled = wanted.iter().filter(is_settled).map(|(n, value)| (n.clone(), value.clone()));
        self.settled.extend(settled.collect::<Vec<_>>());
    }

    /// Records that the present values of these settings do not work.
    pub fn fail<'a>(
        &mut self,
        names: impl IntoIterator<Item = &'a String>,
        present: &SettingValues,
        why: &str,
    ) {
        for name in names {
            self.failed
                .insert(name.clone(), (present.get(name).cloned(), one_line(why, WHY_BYTES_MAX)));
        }
    }

    /// What everybody may know of the changes that were taken back. A reason may quote a value.
    pub fn warning(&self) -> Option<String> {
        let names = Vec::from_iter(self.failed.keys().map(String::as_str)).join(", ");
        (!names.is_empty()).then(|| {
            format!("the change of {names} {TAKEN_BACK}; `pgraftctl config show` says why")
        })
    }

    /// A sentence for each reason why changes were taken back.
    pub fn problems(&self) -> Vec<String> {
        let mut names = BTreeMap::<&str, Vec<&str>>::new();
        for (name, (_, why)) in &self.failed {
            names.entry(why).or_default().push(name);
        }
        let sentence = |(why, names): (&str, Vec<&str>)| {
            format!("the change of {} {TAKEN_BACK}: {why}", names.join(", "))
        };
        names.into_iter().map(sentence).collect()
    }
}

impl fmt::Display for Ledger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = |name: &str, value: &Option<String>| match value {
            Some(value) => format!("{name}={value}"),
            None => name.to_owned(),
        };
        for (name, value) in &self.written {
            writeln!(f, "{name}={value}")?;
        }
        for (name, value) in &self.proven {
            writeln!(f, "proven\t{}", change(name, value))?;
        }
        for (name, digest) in &self.settled {
            writeln!(f, "settled\t{name}={digest}")?;
        }
        for (name, (value, why)) in &self.failed {
            writeln!(f, "failed\t{}\t{why}", change(name, value))?;
        }
        if let Some(checks) = &self.excused {
            writeln!(
                f,
                "excused\t{}",
                Vec::from_iter(checks.iter().map(String::as_str)).join("\t")
            )?;
        }
        if self.needs_restart { writeln!(f, "restart\t") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> SettingValues {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn only_values_of_pgraft_change_and_failed_ones_return_to_those_that_have_worked() {
        // The ledger, the log, the files, and the changes.
        for (ledger, wanted, present, expected) in [
            ("", "a=1", "", "a=1"),
            ("", "a=1", "a=2", ""),
            ("a=2", "a=1", "a=2", "a=1"),
            ("a=2", "", "a=2", "a"),
            ("a.b.c=2", "", "a.b.c=2", "a.b.c"),
            ("a=1\nproven\ta=0\nfailed\ta=1\twhy", "a=1", "a=1", "a=0"),
            ("a=0\nfailed\ta=1\twhy", "a=1", "a=0", ""),
            ("a=0\nfailed\ta=1\twhy", "a=2", "a=0", "a=2"),
            ("proven\ta=0\nfailed\ta\twhy", "", "", "a=0"),
            ("", "pg_hba=1", "pg_hba=0", "pg_hba=1"),
            ("settled\tpg_hba=1", "pg_hba=1", "pg_hba=5", ""),
            ("pg_hba=2\nproven\tpg_hba=5\nsettled\tpg_hba=1", "pg_hba=1", "pg_hba=2", "pg_hba=5"),
            ("settled\tpg_hba=1", "pg_hba=2", "pg_hba=5", "pg_hba=2"),
            ("pg_hba=1", "", "pg_hba=1", ""),
            ("pg_hba=1\nproven\tpg_hba=0", "", "pg_hba=1", "pg_hba=0"),
            ("pg_hba=1\nproven\tpg_hba=0", "pg_hba=1", "pg_hba=0", "pg_hba=1"),
        ] {
            let changes = Ledger::parse(ledger).changes(&values(wanted), &values(present));
            let shown = Ledger { proven: changes, ..Ledger::default() }.to_string();
            assert_eq!(shown.replace("proven\t", "").trim(), expected, "{ledger:?}, {wanted}");
        }
    }

    #[test]
    fn values_that_have_failed_together_are_tried_again_when_one_of_them_is_removed() {
        let mut ledger = Ledger::parse("failed\ta=1\tx\nfailed\tb=1\tx\nfailed\tc=1\ty");
        ledger.begin(&[].into(), &values("b=1 c=1"), &values(""));
        assert_eq!(ledger.to_string(), "failed\tc=1\ty\n");
    }

    #[test]
    fn the_file_is_read_as_it_was_written_and_pgraft_1_2_finds_only_its_own_lines() {
        let text = "a=x = y\nb=\nproven\ta\nproven\tb=1\nfailed\tb=2\tno = way\nexcused\tc\td\n\
                    restart\t\n";
        assert_eq!(Ledger::parse(text).to_string(), text);
        let names = text.lines().filter_map(|line| line.split_once('=')).map(|(name, _)| name);
        assert_eq!(names.filter(|name| is_setting(name, "")).collect::<Vec<_>>(), ["a", "b"]);
    }
}
