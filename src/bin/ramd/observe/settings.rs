//! The settings in the log of this cluster or another one, and their changes for the history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgraft::cluster::settings::is_auth_file;
use pgraft::cluster::{
    Address, AdminRequest, Answer, Found, NodeRequest, Roles, SettingValues, SharedSettings,
};
use pgraft::node::host::local;
use pgraft::server::privileges::may_be_secret;

use super::page::Page;
use super::sql::{Row, Target, query};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError, UNDEFINED_FUNCTION};

const READ_TIMEOUT: Duration = Duration::from_millis(300);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings in this node's log, and whether it has applied all of that. This needs no server.
pub fn in_log(daemon: &Daemon) -> Option<(SharedSettings, bool)> {
    let done =
        local::ask(&daemon.current_pgraft_conf().data_dir, &NodeRequest::Settings, READ_TIMEOUT)
            .ok()?
            .ok()?;
    let Found::Settings(settings) = done.found else { return None };
    Some((*settings, done.value))
}

/// Requests a change without a login, and so without a check of privileges.
pub fn ask(daemon: &Daemon, request: AdminRequest) -> Result<Answer> {
    local::ask(&daemon.current_pgraft_conf().data_dir, &request.into(), CHANGE_TIMEOUT)
        .map_err(|error| Error::Settings(format!("pgraft does not answer on this node: {error}")))
}

/// The values for all nodes of the cluster that has this server.
pub fn common(daemon: &Daemon, server: &Address) -> Result<SettingValues> {
    read(daemon, server, "SELECT name, value FROM pgraft_get_config() WHERE node_id IS NULL")
}

fn read(daemon: &Daemon, server: &Address, sql: &str) -> Result<SettingValues> {
    let pair = |mut row: Row| Some((row.first_mut()?.take()?, row.pop()??));
    match query(&Target::member(daemon, server), sql, daemon.settings.probe_timeout) {
        Ok(rows) => Ok(rows.into_iter().filter_map(pair).collect()),
        // Until `ALTER EXTENSION pgraft UPDATE`, the catalog may lack the function.
        Err(SqlError::Server { sqlstate, .. }) if sqlstate == UNDEFINED_FUNCTION => Ok([].into()),
        Err(error) => Err(Error::Query { server: server.to_string(), error }),
    }
}

/// The settings in which the sites with these servers differ, each as `name (here; there)`: those
/// of their logs, and those on which the safety of commits depends.
pub fn differences(daemon: &Daemon, [here, there]: [&Address; 2]) -> Result<Vec<String>> {
    const SQL: &str = "\
        SELECT name, value FROM pgraft_get_config() \
        WHERE node_id IS NULL AND name <> 'permanent_slots'; \
        SELECT name, setting FROM pg_settings \
        WHERE name IN ('archive_mode', 'fsync', 'synchronous_commit', 'wal_level')";
    let (here, there) = (read(daemon, here, SQL)?, read(daemon, there, SQL)?);
    let describe = |(name, values): (&String, Option<[&str; 2]>)| match values {
        Some([here, there]) => format!("{name} ({here} here, {there} there)"),
        None => name.clone(),
    };
    Ok(compare(&here, &there).map(describe).collect())
}

/// The names whose values differ, with both values unless they may be secrets.
fn compare<'a>(
    one: &'a SettingValues,
    other: &'a SettingValues,
) -> impl Iterator<Item = (&'a String, Option<[&'a str; 2]>)> {
    let names: BTreeSet<&String> = one.keys().chain(other.keys()).collect();
    names.into_iter().filter(|name| one.get(*name) != other.get(*name)).map(move |name| {
        let values = [one, other].map(|values| values.get(name).map_or("not set", String::as_str));
        (name, Some(values).filter(|_| !may_be_secret(name) && !is_auth_file(name)))
    })
}

/// The last settings and roles that this ramd has seen.
#[derive(Default)]
pub struct Seen {
    settings: Option<SharedSettings>,
    roles: BTreeMap<u32, SettingValues>,
}

impl Seen {
    /// A sentence for each change since the last call.
    pub fn changes(&mut self, daemon: &Daemon, page: &Page) -> Vec<String> {
        // A node that has just been added has no name yet.
        let named = |id: u32| page.member(id).filter(|member| !member.name.is_empty());
        let name = |id: u32| named(id).map_or(format!("node {id}"), |it| it.name.clone());
        let (mut sentences, mut rejection) = (Vec::new(), None);
        let mut say = |old: &SettingValues, new: &SettingValues, of: &str| {
            sentences.extend(compare(old, new).map(|(setting, values)| match values {
                Some([old, new]) => format!("{setting}{of} changed from {old} to {new}"),
                None if new.contains_key(setting) => format!("{setting}{of} got a new value"),
                None => format!("{setting}{of} was removed"),
            }));
        };
        let known_at = self.settings.as_ref().map(|known| known.changed_at.0);
        // A node that has just started shows an old part of the log.
        if known_at < Some(page.settings_changed_at)
            && let Some((new, is_applied)) = in_log(daemon)
            && (is_applied || known_at.is_some())
            && let Some(old) = self.settings.replace(new.clone())
        {
            rejection = new.rejection.clone().filter(|_| new.rejection != old.rejection);
            say(&old.common, &new.common, "");
            for node in BTreeSet::from_iter(old.exceptions.keys().chain(new.exceptions.keys())) {
                let [old, new] =
                    [&old, &new].map(|all| all.of(Some(*node)).cloned().unwrap_or_default());
                say(&old, &new, &format!(" on {}", name(node.get())));
            }
        }
        for standing in &page.standings {
            let new = role_values(&standing.roles);
            if let Some(old) = self.roles.insert(standing.id, new.clone()) {
                say(&old, &new, &format!(" of {}", name(standing.id)));
            }
        }
        // The reason is omitted, because it may quote a secret value.
        let failed_on = rejection.map(|rejection| name(rejection.node.get()));
        sentences.extend(failed_on.map(|on| format!("a change of settings has failed on {on}")));
        sentences
    }
}

fn role_values(roles: &Roles) -> SettingValues {
    let on = |is_on| if is_on { "on" } else { "off" }.to_owned();
    let values = [
        ("failover_priority", roles.priority.to_string()),
        ("synchronous", on(roles.synchronous)),
        ("load_balance", on(roles.load_balance)),
        ("zone", roles.zone.clone()),
        ("apply_delay", format!("{} ms", roles.delay_ms)),
        ("replicate_from", roles.source.to_string()),
    ];
    let set = values.into_iter().filter(|(_, value)| !value.is_empty());
    set.map(|(name, value)| (name.to_owned(), value)).collect()
}
