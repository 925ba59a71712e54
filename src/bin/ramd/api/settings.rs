//! The settings of the cluster in requests and answers, and those in force on this node.

use std::time::{Duration, UNIX_EPOCH};

use pgraft::cluster::{Address, AdminRequest, Failure, SettingChanges};
use pgraft::raft::NodeId;
use pgraft::server::settings::STANDBY_LIMITS;

use super::Api;
use super::changes::{SQL_TIMEOUT, api_error};
use super::operations::Outcome;
use crate::act::settings::ledger;
use crate::base::clock::unix_ms;
use crate::base::error::SqlError;
use crate::model::answer::ApiError;
use crate::model::settings::{KEEPS_LIMIT, Limits, NodeSettings, Setting};
use crate::observe::hidden_edits;
use crate::observe::settings::{ask, in_log};
use crate::observe::sql::{Target, first_value, query};
use crate::report::plan::settings_statement;

const TIMEOUT: Duration = Duration::from_secs(4);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);
/// `primary_conninfo` and the like may contain passwords.
const SQL: &str = "SELECT json_build_object( \
    'cluster', ARRAY(SELECT c FROM pgraft_get_config() c), \
    'pending_restart', ARRAY(SELECT lower(name) FROM pg_settings WHERE pending_restart), \
    'overridden', ARRAY(SELECT lower(name) FROM pg_settings WHERE source = 'command line'), \
    'loaded_unix_ms', (extract(epoch FROM pg_conf_load_time()) * 1000)::bigint, \
    'postgresql', (SELECT json_object_agg(name, current_setting(name)) FROM pg_settings \
        WHERE source IN ('configuration file', 'command line') AND name !~ 'conninfo'))";

pub(super) fn read(api: &Api) -> Result<NodeSettings, ApiError> {
    let changed_at = api.monitor.read_page().map_or(0, |page| page.settings_changed_at);
    let answer = Target::local(&api.daemon).map_err(ApiError::from).and_then(|target| {
        query(&target, SQL, TIMEOUT).map_err(|error| ApiError { status: 503, ..api_error(&error) })
    });
    let mut of_server: NodeSettings = match (answer, in_log(&api.daemon)) {
        (Ok(rows), _) => serde_json::from_str(&first_value(rows).unwrap_or_default())
            .map_err(|error| ApiError::new(503, "unknown", error.to_string()))?,
        // Without a login, show the values in the Raft log: one of them may be the cause.
        (Err(_), Some((settings, _))) => {
            let setting = |(name, value, node): (&String, &String, Option<NodeId>)| Setting {
                name: name.clone(),
                value: Some(value.clone()),
                node_id: node.map(NodeId::get),
                state: None,
                local_value: None,
            };
            let cluster = settings.all().map(setting).collect();
            NodeSettings {
                cluster,
                lacks_server: true,
                loaded_unix_ms: unix_ms(),
                ..NodeSettings::default()
            }
        }
        (Err(error), None) => return Err(error),
    };
    if of_server.overridden.iter().any(|name| STANDBY_LIMITS.contains(&name.as_str())) {
        let is_standby = api.daemon.settings.data.join("standby.signal").exists();
        judge_limits(&mut of_server, &super::doctor::limits(api).unwrap_or_default(), is_standby);
    }
    // ramd itself passes the limits.
    let is_hidden = |name: &&String| {
        !STANDBY_LIMITS.contains(&name.as_str())
            && of_server.cluster.iter().any(|row| row.name == **name && row.state.is_some())
    };
    let hidden = of_server.overridden.iter().filter(is_hidden);
    of_server.notes.extend(hidden.map(|name| format!("the command line overrides {name}")));
    let ledger = ledger(&api.daemon);
    let failed = of_server.cluster.iter_mut().filter(|row| ledger.failed.contains_key(&row.name));
    failed.for_each(|row| row.state = None);
    of_server.notes.extend(ledger.problems());
    of_server
        .notes
        .extend(hidden_edits::find(&api.daemon.settings).into_iter().map(|it| it.problem));
    let file = api.daemon.settings.data.join("postgresql.auto.conf").metadata();
    let written = file.ok().and_then(|file| file.modified().ok()?.duration_since(UNIX_EPOCH).ok());
    Ok(NodeSettings {
        changed_at,
        written_unix_ms: written.unwrap_or_default().as_millis() as u64,
        pgraft: api.daemon.pgraft_in_force().values(),
        ramd: api.daemon.settings.values(),
        ..of_server
    })
}

/// A standby starts with the limits of its primary on its command line if its own are lower.
/// PostgreSQL reports a pending restart for those only if a file has them.
fn judge_limits(server: &mut NodeSettings, limits: &Limits, is_standby: bool) {
    for (name, limit) in limits.iter().filter(|(name, _)| server.overridden.contains(name)) {
        let now = server.postgresql.get(name).and_then(|now| now.parse().ok());
        server.pending_restart.retain(|other| other != name);
        if is_standby && limit.configured < limit.primary && now == Some(limit.primary) {
            server.notes.push(format!("{name} {KEEPS_LIMIT}"));
        } else if now != Some(limit.configured) {
            server.pending_restart.push(name.clone());
        }
    }
}

/// Executes a statement on the first server of the cluster that lets ramd do so, the local one if
/// it does. `None`: there is none. A setting may refuse the login, or end the session after it.
pub(super) fn on_any_server(api: &Api, sql: &str) -> Option<Result<(), ApiError>> {
    // The errors of pgraft_set_config().
    const ANSWERS: [&str; 6] = ["22023", "40003", "42501", "42883", "55000", "57P03"];
    let members = api.daemon.state.get().members;
    let addresses = members.iter().filter_map(|member| Address::parse(&member.pg_address).ok());
    let others = addresses.map(|address| Target::member(&api.daemon, &address));
    Target::local(&api.daemon).into_iter().chain(others).find_map(|target| {
        query(&target, "SELECT 1", LOGIN_TIMEOUT).ok()?;
        match query(&target, sql, SQL_TIMEOUT) {
            Ok(_) => Some(Ok(())),
            Err(ref error @ SqlError::Server { ref sqlstate, .. })
                if ANSWERS.contains(&&**sqlstate) =>
            {
                Some(Err(api_error(error)))
            }
            Err(_) => None,
        }
    })
}

/// Removes settings. If no server can be used, a setting may be the reason, so this does without
/// one. It then cannot check the privileges of ramd's role.
pub(super) fn remove(api: &Api, node: Option<u32>, changes: &SettingChanges) -> Outcome {
    let changes: SettingChanges = changes.keys().map(|name| (name.to_lowercase(), None)).collect();
    let of = node.and_then(|id| NodeId::new(id.into()));
    let known = in_log(&api.daemon).filter(|(all, is_applied)| *is_applied && all.trial.is_none());
    let before = known.map(|(all, _)| all.of(of).cloned().unwrap_or_default());
    let was_unset = |name: &&String| before.as_ref().is_some_and(|set| !set.contains_key(*name));
    let notes: String =
        changes.keys().filter(was_unset).map(|name| format!("; {name} was not set")).collect();
    on_any_server(api, &settings_statement(node, &changes, false)?).unwrap_or_else(|| {
        let request = AdminRequest::SetSettings { node: of, changes, dry_run: false };
        let refusal = |why: Failure| ApiError::new(409, "refused", why.message).hint(&why.hint);
        ask(&api.daemon, request)?.map(drop).map_err(refusal)
    })?;
    Ok(format!("done{notes}"))
}
