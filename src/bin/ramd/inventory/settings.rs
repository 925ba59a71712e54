//! The settings of the cluster in requests and answers, and those in force on this node.

use std::time::{Duration, UNIX_EPOCH};

use pgraft::raft::NodeId;
use pgraft::server::settings::STANDBY_LIMITS;

use super::Collector;
use crate::act::settings::ledger;
use crate::base::api_error::api_error;
use crate::base::clock::unix_ms;
use crate::model::answer::ApiError;
use crate::model::settings::{KEEPS_LIMIT, Limits, NodeSettings, Setting};
use crate::observe::server::Server;
use crate::observe::settings::in_log;
use crate::observe::sql::{Target, first_value, query};
use crate::observe::{configuration, hidden_edits};

const TIMEOUT: Duration = Duration::from_secs(4);
/// `primary_conninfo` and the like may contain passwords.
const SQL: &str = "SELECT json_build_object( \
    'cluster', ARRAY(SELECT c FROM pgraft_get_config() c), \
    'pending_restart', ARRAY(SELECT lower(name) FROM pg_settings WHERE pending_restart), \
    'overridden', ARRAY(SELECT lower(name) FROM pg_settings WHERE source = 'command line'), \
    'loaded_unix_ms', (extract(epoch FROM pg_conf_load_time()) * 1000)::bigint, \
    'postgresql', (SELECT json_object_agg(name, current_setting(name)) FROM pg_settings \
        WHERE source IN ('configuration file', 'command line') AND name !~ 'conninfo'))";

pub fn read(facts: &Collector) -> Result<NodeSettings, ApiError> {
    let changed_at = facts.monitor.read_page().map_or(0, |page| page.settings_changed_at);
    let answer = Target::local(&facts.daemon).map_err(ApiError::from).and_then(|target| {
        query(&target, SQL, TIMEOUT).map_err(|error| ApiError { status: 503, ..api_error(&error) })
    });
    let mut of_server: NodeSettings = match (answer, in_log(&facts.daemon)) {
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
        let is_standby = facts.daemon.settings.data.join("standby.signal").exists();
        judge_limits(&mut of_server, &limits(facts).unwrap_or_default(), is_standby);
    }
    // ramd itself passes the limits.
    let is_hidden = |name: &&String| {
        !STANDBY_LIMITS.contains(&name.as_str())
            && of_server.cluster.iter().any(|row| row.name == **name && row.state.is_some())
    };
    let hidden = of_server.overridden.iter().filter(is_hidden);
    of_server.notes.extend(hidden.map(|name| format!("the command line overrides {name}")));
    let ledger = ledger(&facts.daemon);
    let failed = of_server.cluster.iter_mut().filter(|row| ledger.failed.contains_key(&row.name));
    failed.for_each(|row| row.state = None);
    of_server.notes.extend(ledger.problems());
    of_server
        .notes
        .extend(hidden_edits::find(&facts.daemon.settings).into_iter().map(|it| it.problem));
    let file = facts.daemon.settings.data.join("postgresql.auto.conf").metadata();
    let written = file.ok().and_then(|file| file.modified().ok()?.duration_since(UNIX_EPOCH).ok());
    Ok(NodeSettings {
        changed_at,
        written_unix_ms: written.unwrap_or_default().as_millis() as u64,
        pgraft: facts.daemon.pgraft_in_force().values(),
        ramd: facts.daemon.settings.values(),
        ..of_server
    })
}

pub fn limits(facts: &Collector) -> Option<Limits> {
    configuration::limits(&facts.daemon.settings, &Server::new(&facts.daemon)).ok()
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
