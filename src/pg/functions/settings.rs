//! `pgraft_set_config()` and `pgraft_get_config()`.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fs;
use std::path::PathBuf;

use pgrx::iter::SetOfIterator;
use pgrx::pg_sys::panic::ErrorReport;
use pgrx::spi::quote_identifier;
use pgrx::{PgLogLevel, PgSqlErrorCode, pg_extern, pg_sys};

use crate::cluster::settings::{
    self, AUTH_FILES, PERMANENT_SLOTS, check_version, is_auth_file, is_of_pgraft, is_slot_name,
    is_valid_in_file, slot_names,
};
use crate::cluster::{AdminRequest, Found, NodeRequest, SettingChanges};
use crate::config::{Config, KEYS};
use crate::pg::backend::command;
use crate::pg::{configuration, facts, guc, report, shared, slots};
use crate::raft::NodeId;
use crate::server::ledger::digest;
use crate::server::privileges::{GRANT, is_allowed};
use crate::server::reconciler::SavedSetting;
use crate::server::settings::{disables_pgraft, is_reserved};

use super::changes::checked_node;
use super::row::{Row, row};

#[pg_extern(sql = false)]
fn pgraft_set_config(
    names: Option<Vec<Option<String>>>,
    values: Option<Vec<Option<String>>>,
    node_id: Option<i32>,
    dry_run: Option<bool>,
) -> bool {
    shared::get_or_raise();
    let (names, values) = (names.unwrap_or_default(), values.unwrap_or_default());
    if names.len() != values.len() {
        report::raise_invalid(
            "each name needs one value".to_owned(),
            "",
            "NULL removes a setting.",
        );
    }
    let names = names.into_iter().map(|name| name.unwrap_or_default().to_lowercase());
    let changes: SettingChanges = names.zip(values).collect();
    changes.iter().for_each(|(name, value)| check_form(name, value.as_deref()));
    check_privileges(&changes);
    changes.iter().for_each(|(name, value)| check_value(name, value.as_deref()));
    command::run(AdminRequest::SetSettings {
        node: node_id.map(|id| checked_node(Some(id))),
        changes,
        dry_run: dry_run.unwrap_or_else(|| report::raise_null("dry_run")),
    })
}

fn refuse_setting(name: &str, why: &str) {
    report::raise_invalid(format!("cannot set \"{name}\" for the cluster"), "", why)
}

/// Raises an error unless the log can hold this setting. The leader checks the keys of pgraft.
fn check_form(name: &str, value: Option<&str>) {
    let refuse = |why: &str| refuse_setting(name, why);
    if let Err(why) = settings::check_form(name, value.unwrap_or_default()) {
        report::raise_invalid(format!("cannot set \"{name}\" for the cluster: {why}"), "", "");
    }
    // A leader of an earlier version would store any value.
    let version = shared::get_or_raise().page().consensus().and_then(|it| it.cluster_version);
    if let Some(Err(why)) = value.and(version).map(|version| check_version(name, value, version)) {
        report::raise_invalid(why, "", "");
    }
    if name == PERMANENT_SLOTS && !slot_names(value.unwrap_or_default()).all(is_slot_name) {
        refuse(
            "Use names of lower case letters, digits and underscores, without the prefix pgraft_.",
        );
    }
    // A physical slot of that name on a standby would prevent the copy of the logical one.
    let is_listed = |slot: &String| slot_names(value.unwrap_or_default()).any(|it| it == slot);
    if name == PERMANENT_SLOTS
        && let Some(slot) = slots::logical_names().find(is_listed)
    {
        refuse(&format!("\"{slot}\" is a logical slot. Its option \"failover\" keeps it."));
    }
    if name == PERMANENT_SLOTS
        && let Some(needed) = lacking_slots(value.unwrap_or_default())
    {
        refuse(&format!("First raise max_replication_slots to at least {needed}."));
    }
    if value.is_some() && !is_valid_in_file(name) {
        refuse(
            "A configuration file cannot have such a name. Use ALTER DATABASE or ALTER ROLE to \
             set it.",
        );
    }
}

/// Raises an error unless all servers can have this value of a setting of PostgreSQL.
fn check_value(name: &str, value: Option<&str>) {
    let refuse = |why: &str| refuse_setting(name, why);
    let [c_name, c_value] =
        [name, value.unwrap_or_default()].map(|text| CString::new(text).unwrap_or_default());
    // A name that this version of PostgreSQL does not know any more can be removed.
    let Some(value) = value.filter(|_| !is_of_pgraft(name) && !is_auth_file(name)) else { return };
    // SAFETY: a backend in a transaction; the string outlives the call.
    let (flags, is_known) = unsafe {
        (
            pg_sys::GetConfigOptionFlags(c_name.as_ptr(), true) as u32,
            !pg_sys::find_option(c_name.as_ptr(), false, true, 0).is_null(),
        )
    };
    if is_reserved(name)
        || (KEYS.contains(&name) && !is_known)
        || flags & (pg_sys::GUC_DISALLOW_IN_FILE | pg_sys::GUC_DISALLOW_IN_AUTO_FILE) != 0
    {
        refuse("It belongs to each node, or pgraft sets it.");
    }
    if disables_pgraft(name, value) {
        refuse("pgraft cannot run with this value.");
    }
    let (context, source) = (pg_sys::GucContext::PGC_POSTMASTER, pg_sys::GucSource::PGC_S_FILE);
    let (action, level) = (pg_sys::GucAction::GUC_ACTION_SET, PgLogLevel::ERROR as i32);
    // SAFETY: as above. It changes nothing, and raises the error that a start would report.
    unsafe {
        pg_sys::set_config_option(
            c_name.as_ptr(),
            c_value.as_ptr(),
            context,
            source,
            action,
            false,
            level,
            false,
        )
    };
}

/// The number of slots that these permanent ones and all others need, if the server has fewer.
fn lacking_slots(list: &str) -> Option<usize> {
    let former = configuration::saved(SavedSetting::Slots).unwrap_or_default();
    let physical = slots::physical().into_iter().map(|slot| slot.name);
    let others = physical.filter(|name| slot_names(&former).all(|it| it != name));
    let all = others.chain(slots::logical_names()).chain(slot_names(list).map(str::to_owned));
    // SAFETY: set when the postmaster started.
    let limit = usize::try_from(unsafe { pg_sys::max_replication_slots }).unwrap_or(0);
    Some(BTreeSet::from_iter(all).len()).filter(|needed| *needed > limit)
}

/// Raises an error if the changes need grants that the user lacks. It names them in one statement.
fn check_privileges(changes: &SettingChanges) {
    let quoted = |name: &str| Vec::from_iter(name.split('.').map(quote_identifier)).join(".");
    let lacking = changes.iter().filter_map(|(name, value)| lacking_grant(name, value.as_deref()));
    let names = Vec::from_iter(lacking.map(quoted)).join(", ");
    if names.is_empty() {
        return;
    }
    // SAFETY: a backend in a transaction; the name is a string in its memory context.
    let role = unsafe { facts::setting(pg_sys::GetUserNameFromId(pg_sys::GetUserId(), false)) };
    let role = quote_identifier(role);
    let message = format!("permission denied, because this needs: {GRANT} {names} TO {role};");
    ErrorReport::new(PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE, message, "pgraft_set_config")
        .set_hint("Run that statement as a superuser on the primary.")
        .report(PgLogLevel::ERROR);
}

/// The parameter for which the user needs a grant to make this change, if the user lacks it.
fn lacking_grant<'a>(name: &'a str, value: Option<&str>) -> Option<&'a str> {
    let value = CString::new(value.unwrap_or_default()).unwrap_or_default();
    let file = AUTH_FILES.iter().find(|(known, _)| *known == name);
    let name = file.map_or(name, |(_, setting)| setting);
    let c_name = CString::new(name).unwrap_or_default();
    let mut switch = false;
    // SAFETY: a backend in a transaction; the strings outlive the calls, and the entry the process.
    let (right, setting, is_switch) = unsafe {
        let (user, mode) = (pg_sys::GetUserId(), pg_sys::ACL_ALTER_SYSTEM.into());
        (
            pg_sys::pg_parameter_aclcheck(c_name.as_ptr(), user, mode),
            pg_sys::find_option(c_name.as_ptr(), false, true, 0).as_ref(),
            pg_sys::parse_bool(value.as_ptr(), &mut switch),
        )
    };
    let defined = setting.filter(|known| known.flags as u32 & pg_sys::GUC_CUSTOM_PLACEHOLDER == 0);
    let is_for_users = match defined {
        Some(setting) => setting.context == pg_sys::GucContext::PGC_USERSET,
        // Who may set it is known only once its library is loaded.
        None => name.split_once('.').is_none_or(|(prefix, _)| !is_library(prefix)),
    };
    let is_granted = right == pg_sys::AclResult::ACLCHECK_OK;
    (!is_granted && !is_allowed(name, is_for_users, is_switch.then_some(switch))).then_some(name)
}

/// Whether a library is installed whose settings would begin with this prefix.
fn is_library(prefix: &str) -> bool {
    // SAFETY: set when the postmaster started.
    let directory =
        PathBuf::from(unsafe { facts::setting((&raw const pg_sys::pkglib_path).cast()) });
    let has_prefix = |file: fs::DirEntry| {
        let file = file.file_name().to_string_lossy().into_owned();
        // As in pg_cron.so and postgis-3.so.
        let name = file.split(['.', '-']).next().unwrap_or_default();
        name == prefix || name.strip_prefix("pg_") == Some(prefix)
    };
    fs::read_dir(directory).map_or(true, |files| files.flatten().any(has_prefix))
}

#[pg_extern(sql = false)]
fn pgraft_get_config() -> SetOfIterator<'static, Row> {
    let Found::Settings(settings) = command::carry_out(NodeRequest::Settings).found else {
        unreachable!("the answer to this request")
    };
    let own = NodeId::new(shared::get_or_raise().page().node_id().into());
    let files = configuration::files();
    let own_files = configuration::setting_files();
    let (ledger, present) =
        (own_files.ledger().unwrap_or_default(), own_files.present().unwrap_or_default());
    let in_pgraft_conf =
        Config::contradictions(&guc::config_file(), &settings.pgraft()).unwrap_or_default();
    let state = |name: &str, value: Option<&String>| match files.auto_conf.get(name) {
        _ if is_of_pgraft(name) => ("written", in_pgraft_conf.get(name)),
        _ if let Some(text) = value.filter(|_| is_auth_file(name)) => {
            match digest(text.as_bytes()) {
                wanted if present.get(name) == Some(&wanted) => ("written", None),
                wanted if ledger.settled.get(name) == Some(&wanted) => ("altered", None),
                _ => ("unwritten", None),
            }
        }
        present if present == value => {
            ("written", files.others.get(name).filter(|other| Some(*other) != value))
        }
        Some(present) if !ledger.has_written(name, present) => ("altered", Some(present)),
        _ => ("unwritten", None),
    };
    let exceptions = own.and_then(|own| settings.exceptions.get(&own)).cloned().unwrap_or_default();
    let is_local = |name: &&String| {
        !is_reserved(name)
            && !settings.common.contains_key(*name)
            && !exceptions.contains_key(*name)
    };
    let local = files.auto_conf.keys().filter(is_local).map(|name| (name, None, own));
    let rows =
        settings.all().map(|(name, value, node)| (name, Some(value), node)).chain(local).map(
            |(name, value, node)| {
                let applies = node == own || (node.is_none() && !exceptions.contains_key(name));
                let (state, local) = applies.then(|| state(name, value)).unzip();
                row! {
                    name: name.clone(),
                    value: value.cloned(),
                    node_id: node.map(|node| node.get() as i32),
                    state: state,
                    local_value: local.flatten().cloned(),
                }
            },
        );
    SetOfIterator::new(rows.collect::<Vec<Row>>())
}
