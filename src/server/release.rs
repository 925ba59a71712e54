//! What makes the server of a former member, or a restored copy of one, a plain server. The
//! settings of the cluster stay, because applications rely on them.

use super::reconciler::{
    AdminCommand, FEEDBACK, FEEDBACK_ON, STORED_NAMES, SYNCHRONOUS_STANDBY_NAMES, SavedSettings,
    Scope, Slot,
};
use crate::cluster::settings::slot_names;
use crate::cluster::{SettingChanges, SettingValues};

/// The file in a data directory whose server has left its cluster. pgraft does nothing there.
pub const LEFT_FILE: &str = "pgraft.left";

/// Whether this is the name of a member's slot or connection, or that of the other site.
pub fn is_ours(name: &str) -> bool {
    name.strip_prefix("pgraft_").is_some_and(|id| id == "site" || id.parse::<u32>().is_ok())
}

/// Whether a list such as `ANY 1 (pgraft_2, pgraft_3)` names only members or the other site.
pub fn names_members(value: &str) -> bool {
    let list = value.rsplit('(').next().unwrap_or(value).trim_end_matches(')');
    list.split(',').all(|name| is_ours(name.trim_matches([' ', '"'])))
}

/// The changes of `postgresql.auto.conf`, which has the `present` values. A standby that
/// `is_leaving` also stops following its cluster.
pub fn settings(
    present: &SettingValues,
    saved: &SavedSettings,
    is_leaving: bool,
) -> SettingChanges {
    let is_of_cluster = |name: &str, value: &str| match name {
        SYNCHRONOUS_STANDBY_NAMES | "synchronized_standby_slots" | "primary_slot_name" => {
            names_members(value)
        }
        STORED_NAMES => true,
        "recovery_min_apply_delay" => saved.apply_delay.is_some(),
        "sync_replication_slots" => is_leaving,
        FEEDBACK => value == FEEDBACK_ON,
        _ => false,
    };
    let own = present.iter().filter(|(name, value)| is_of_cluster(name, value));
    let mut changes: SettingChanges = own.map(|(name, _)| (name.clone(), None)).collect();
    // A reset would bring back the value of another configuration file.
    if is_leaving && present.get("primary_conninfo").is_some_and(|value| !value.is_empty()) {
        changes.insert("primary_conninfo".to_owned(), Some(String::new()));
    }
    changes
}

/// The commands that drop the slots of pgraft. Nothing would advance them. `has_copies`: the server
/// is a standby that leaves, so its shared slots are those of another server.
pub fn slots(slots: &[Slot], saved: &SavedSettings, has_copies: bool) -> Vec<AdminCommand> {
    let permanent = Vec::from_iter(slot_names(saved.slots.as_deref().unwrap_or_default()));
    let is_unused = |slot: &Slot| {
        let is_copy = has_copies && slot.scope == Scope::Shared;
        !slot.is_active && (is_copy || permanent.contains(&slot.name.as_str()))
    };
    let ours = slots.iter().filter(|slot| is_ours(&slot.name) || is_unused(slot));
    ours.map(|slot| AdminCommand::DropSlot { name: slot.name.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_that_name_members_are_reset() {
        for (value, is_reset) in [
            ("ANY 1 (pgraft_2, pgraft_3)", true),
            ("ANY 1 (\"pgraft_2\")", true),
            ("pgraft_2,pgraft_3", true),
            ("ANY 1 (pgraft_2, report)", false),
            ("pgraft_old", false),
            ("", false),
        ] {
            let present = [SYNCHRONOUS_STANDBY_NAMES, "work_mem", "primary_conninfo"];
            let present = present.map(|name| (name.to_owned(), value.to_owned())).into();
            let changes = settings(&present, &SavedSettings::default(), false);
            let expected = is_reset.then(|| (SYNCHRONOUS_STANDBY_NAMES.to_owned(), None));
            assert_eq!(changes, expected.into_iter().collect(), "{value}");
        }
    }
}
