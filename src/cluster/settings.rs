//! The settings that the log holds for the whole cluster (docs/operations/settings.md).

use std::collections::{BTreeMap, BTreeSet};

use super::Version;
use super::trial::{Rejection, Trial};
use crate::raft::{LogIndex, NodeId};

/// The most settings, with the exceptions of all nodes.
pub const SETTINGS_MAX: usize = 500;
/// The longest value.
pub const SETTING_BYTES_MAX: usize = 1000;
/// The longest authentication file.
pub const AUTH_FILE_BYTES_MAX: usize = 256_000;
/// The same for nodes of pgraft 1.3.
const AUTH_FILE_BYTES_MAX_1_3: usize = 16_000;
/// All values together.
pub const SETTINGS_BYTES_MAX: usize = 900_000;

/// The authentication files: settings whose value is the whole `pg_hba.conf` or `pg_ident.conf`,
/// each with the setting of PostgreSQL that names the file.
pub const AUTH_FILES: [(&str, &str); 2] = [("pg_hba", "hba_file"), ("pg_ident", "ident_file")];

/// The keys of `pgraft.conf` that should be the same on all nodes.
pub const SHARED_KEYS: [&str; 17] = [
    "auto_failover_enabled",
    "crash_recovery_timeout_ms",
    "drain_timeout_ms",
    "failover_grace_ms",
    "failover_max_lag",
    "kv_max_key_bytes",
    "kv_max_store_bytes",
    "kv_max_value_bytes",
    "max_loss",
    "max_replay_lag",
    "raft_election_timeout_ms",
    "raft_heartbeat_interval_ms",
    "stall_timeout_ms",
    "synchronous_mode",
    "synchronous_mode_strict",
    "synchronous_node_count",
    "synchronous_zones",
];

/// The physical replication slots that all servers keep. Only the log has this setting. The value
/// for one node adds slots, which end with that member.
pub const PERMANENT_SLOTS: &str = "permanent_slots";

/// Values by their names, as a configuration file has them between its quotes.
pub type SettingValues = BTreeMap<String, String>;
/// New values; `None` removes a setting.
pub type SettingChanges = BTreeMap<String, Option<String>>;

/// All settings in the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SharedSettings {
    /// The values for all nodes.
    pub common: SettingValues,
    /// The values that single nodes have instead.
    pub exceptions: BTreeMap<NodeId, SettingValues>,
    /// The entry with the last change, also of a trial.
    pub changed_at: LogIndex,
    /// The change that is on trial, and the entry that began it.
    pub trial: Option<(LogIndex, Trial)>,
    /// The last trial that has failed.
    pub rejection: Option<Rejection>,
}

impl SharedSettings {
    /// The settings after a change for one node, or for all. `None`: they would be too many.
    pub fn changed(
        &self,
        node: Option<NodeId>,
        changes: &SettingChanges,
    ) -> Option<SharedSettings> {
        let mut new = self.clone();
        let values = node.map_or(&mut new.common, |node| new.exceptions.entry(node).or_default());
        for (name, value) in changes {
            match value {
                Some(value) => values.insert(name.clone(), value.clone()),
                None => values.remove(name),
            };
        }
        (new.all().count() <= SETTINGS_MAX).then_some(new)
    }

    /// The values for one node, or for all.
    pub fn of(&self, node: Option<NodeId>) -> Option<&SettingValues> {
        node.map_or(Some(&self.common), |node| self.exceptions.get(&node))
    }

    /// Whether the settings already have these values.
    pub fn has(&self, node: Option<NodeId>, changes: &SettingChanges) -> bool {
        let value = |name| self.of(node).and_then(|values| values.get(name));
        changes.iter().all(|(name, new)| value(name) == new.as_ref())
    }

    /// Each name and value, with its node if it is an exception. The exceptions come last.
    pub fn all(&self) -> impl Iterator<Item = (&String, &String, Option<NodeId>)> {
        let exceptions = self.exceptions.iter().map(|(node, values)| (Some(*node), values));
        [(None, &self.common)]
            .into_iter()
            .chain(exceptions)
            .flat_map(|(node, values)| values.iter().map(move |(name, value)| (name, value, node)))
    }

    /// The length of all values.
    pub fn bytes(&self) -> usize {
        self.all().map(|(_, value, _)| value.len()).sum()
    }

    /// The keys of `pgraft.conf`.
    pub fn pgraft(&self) -> SettingValues {
        self.those(|name, of| SHARED_KEYS.contains(&name) && of.is_none())
    }

    /// The settings for the server of a node, with those that it has on trial. pgraft 1.2 has also
    /// stored names that no server can read.
    pub fn postgresql(&self, node: NodeId) -> SettingValues {
        let tried = self.trial_for(node).and_then(|(_, on)| self.changed(on.node, &on.changes));
        tried.as_ref().unwrap_or(self).those(|name, of| {
            !is_of_pgraft(name) && is_valid_in_file(name) && of.is_none_or(|of| of == node)
        })
    }

    /// The names in all values of [`PERMANENT_SLOTS`].
    pub fn permanent_slots(&self) -> BTreeSet<String> {
        let lists = self.all().filter(|(name, ..)| *name == PERMANENT_SLOTS);
        lists.flat_map(|(_, list, _)| slot_names(list)).map(str::to_owned).collect()
    }

    fn those(&self, counts: impl Fn(&str, Option<NodeId>) -> bool) -> SettingValues {
        self.all()
            .filter(|(name, _, node)| counts(name, *node))
            .map(|(name, value, _)| (name.clone(), value.clone()))
            .collect()
    }
}

/// Whether a setting is one of pgraft. All others are those of PostgreSQL.
pub fn is_of_pgraft(name: &str) -> bool {
    SHARED_KEYS.contains(&name) || name == PERMANENT_SLOTS
}

/// Fails if a cluster of this version has nodes that do not know the setting, or its value.
pub fn check_version(name: &str, value: Option<&str>, version: Version) -> Result<(), String> {
    let is_auto = value.is_some_and(|value| value.eq_ignore_ascii_case("auto"));
    if name == "synchronous_mode" && is_auto && version < Version::V1_4 {
        return Err(format!("{name} = auto needs all nodes to run pgraft 1.4"));
    }
    if value.is_some_and(|it| it.len() > AUTH_FILE_BYTES_MAX_1_3) && version < Version::V1_4 {
        let max = AUTH_FILE_BYTES_MAX_1_3;
        return Err(format!("a {name} of more than {max} bytes needs all nodes to run pgraft 1.4"));
    }
    let is_new =
        is_auth_file(name) || ["drain_timeout_ms", "max_loss", "max_replay_lag"].contains(&name);
    match is_new && version < Version::V1_3 {
        true => Err(format!("{name} needs all nodes to run pgraft 1.3")),
        false => Ok(()),
    }
}

/// Whether a setting is one of the [`AUTH_FILES`].
pub fn is_auth_file(name: &str) -> bool {
    AUTH_FILES.iter().any(|(known, _)| *known == name)
}

/// Whether a configuration file may have this name. `ALTER SYSTEM` also accepts more than one dot.
pub fn is_valid_in_file(name: &str) -> bool {
    let is_word = |word: &str| word.starts_with(|c: char| c.is_ascii_lowercase() || c == '_');
    name.split('.').count() <= 2 && name.split('.').all(is_word)
}

/// The names in a list of replication slots.
pub fn slot_names(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ' ', '"']).filter(|name| !name.is_empty())
}

/// Whether a user's slot may have this name.
pub fn is_slot_name(name: &str) -> bool {
    is_setting(name, "") && !name.contains('.') && !name.starts_with("pgraft_")
}

/// Whether the log can hold a setting with this name and value.
pub fn is_setting(name: &str, value: &str) -> bool {
    check_form(name, value).is_ok()
}

/// Says why the log cannot hold a setting.
pub fn check_form(name: &str, value: &str) -> Result<(), String> {
    let is_plain = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '_' | '.');
    let (bytes_max, allowed) =
        if is_auth_file(name) { (AUTH_FILE_BYTES_MAX, "\t\r\n") } else { (SETTING_BYTES_MAX, "") };
    if !(1..=63).contains(&name.len()) || !name.chars().all(is_plain) {
        Err("a name has up to 63 letters, digits, dots and underscores".to_owned())
    } else if value.len() > bytes_max {
        Err(format!(
            "the value is too long: it has {} bytes, and the limit is {bytes_max}",
            value.len()
        ))
    } else if value.contains(|c: char| c.is_control() && !allowed.contains(c)) {
        Err("the value has a line break or another control character".to_owned())
    } else {
        Ok(())
    }
}
