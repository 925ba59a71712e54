//! The settings of the cluster in requests and answers, and those in force on this node.

use std::time::{Duration, UNIX_EPOCH};

use pgraft::cluster::{Address, AdminRequest, Failure, SettingChanges};
use pgraft::raft::NodeId;
use pgraft::server::settings::STANDBY_LIMITS;
use serde_json::{Value, json};

use super::Api;
use super::changes::{SQL_TIMEOUT, api_error, local_server};
use super::operations::Outcome;
use crate::act::settings::ledger;
use crate::base::clock::unix_ms;
use crate::base::error::SqlError;
use crate::base::settings::Settings;
use crate::model::answer::ApiError;
use crate::model::settings::{NodeSettings, Setting};
use crate::observe::settings::{ask, in_log};
use crate::observe::sql::{Target, first_value, query};
use crate::report::plan::settings_statement;

const TIMEOUT: Duration = Duration::from_secs(4);
const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);
/// `primary_conninfo` and the like may contain passwords.
const SQL: &str = "SELECT json_build_object( \
    'cluster', ARRAY(SELECT c FROM pgraft_get_config() c), \
    'pending_restart', ARRAY(SELECT lower(name) FROM pg_settings WHERE pending_restart), \
    'overridden', ARRAY(SELECT name FROM pg_settings WHERE source = 'command line'), \
    'loaded_unix_ms', (extract(epoch FROM pg_conf_load_time()) * 1000)::bigint, \
    'postgresql', (SELECT json_object_agg(name, current_setting(name)) FROM pg_settings \
        WHERE source IN ('configuration file', 'command line') AND name !~ 'conninfo'))";

pub(super) fn read(api: &Api) -> Result<NodeSettings, ApiError> {
    let changed_at = api.monitor.read_page().map_or(0, |page| page.settings_changed_at);
    let answer = local_server(api).and_then(|target| {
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
    if of_server.pending_restart.iter().any(|name| STANDBY_LIMITS.contains(&name.as_str())) {
        // A standby starts with the value of its primary if its own is lower.
        let limits = super::doctor::limits(api);
        let is_standby = api.daemon.settings.data.join("standby.signal").exists();
        let stays = |name: &String| {
            let [configured, primary] =
                ["configured", "primary"].map(|of| limits[name][of].as_u64());
            configured < primary
                && of_server.overridden.contains(name)
                && of_server.postgresql.get(name).and_then(|now| now.parse().ok()) == primary
        };
        let (kept, pending): (Vec<String>, _) =
            of_server.pending_restart.iter().cloned().partition(|name| is_standby && stays(name));
        let note = |name| format!("{name} keeps the higher value of the primary");
        (of_server.notes, of_server.pending_restart) = (kept.iter().map(note).collect(), pending);
    }
    let ledger = ledger(&api.daemon);
    let failed = of_server.cluster.iter_mut().filter(|row| ledger.failed.contains_key(&row.name));
    failed.for_each(|row| row.state = None);
    of_server.notes.extend(ledger.problems());
    let file = api.daemon.settings.data.join("postgresql.auto.conf").metadata();
    let written = file.ok().and_then(|file| file.modified().ok()?.duration_since(UNIX_EPOCH).ok());
    Ok(NodeSettings {
        changed_at,
        written_unix_ms: written.unwrap_or_default().as_millis() as u64,
        pgraft: api.daemon.pgraft_in_force().values(),
        ramd: of_ramd(&api.daemon.settings),
        ..of_server
    })
}

/// Executes a statement on the first server of the cluster that lets ramd do so, the local one if
/// it does. `None`: there is none. A setting may refuse the login, or end the session after it.
pub(super) fn on_any_server(api: &Api, sql: &str) -> Option<Result<(), ApiError>> {
    // The errors of pgraft_set_config().
    const ANSWERS: [&str; 6] = ["22023", "40003", "42501", "42883", "55000", "57P03"];
    let members = api.daemon.state.get().members;
    let addresses = members.iter().filter_map(|member| Address::parse(&member.pg_address).ok());
    let others = addresses.map(|address| Target::member(&api.daemon, &address));
    local_server(api).into_iter().chain(others).find_map(|target| {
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
    let before = in_log(&api.daemon).map(|(all, _)| all.of(of).cloned().unwrap_or_default());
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

/// The value of each key in `ramd.conf`; null if there is none. No value is a secret: secrets are
/// in separate files.
pub fn of_ramd(settings: &Settings) -> Value {
    let ms = |duration: Duration| duration.as_millis() as u64;
    let copy = &settings.copy;
    // A command may have a password among its arguments.
    let program =
        |command: &str| command.split_whitespace().next().map(|first| format!("{first} ..."));
    json!({
        "postgresql_data_directory": settings.data,
        "postgresql_bin_directory": settings.bin,
        "postgresql_config_file": settings.config_file,
        "postgresql_log_file": settings.server_log,
        "postgresql_host": settings.host,
        "postgresql_user": settings.user,
        "postgresql_database": settings.database,
        "postgresql_conninfo": settings.conninfo.to_string(),
        "postgresql_passfile": settings.passfile,
        "postgresql_replication_user": settings.replication_user,
        "postgresql_shmem_key": settings.shmem_key,
        "postgresql_start_timeout_seconds": settings.start_timeout.as_secs(),
        "postgresql_stop_timeout_seconds": settings.stop_timeout.as_secs(),
        "pgraft_config_file": settings.pgraft_config,
        "ramd_state_directory": settings.state,
        "ramd_log_level": settings.log_level.as_str().to_ascii_lowercase(),
        "ramd_log_file": settings.log_file,
        "monitor_interval_ms": ms(settings.monitor_interval),
        "probe_timeout_ms": ms(settings.probe_timeout),
        "hung_timeout_seconds": settings.hung_timeout.as_secs(),
        "auto_start_enabled": settings.auto_start,
        "auto_rejoin_enabled": settings.auto_rejoin,
        "auto_clone_enabled": settings.auto_clone,
        "create_replica_method": Vec::from_iter(copy.methods.iter().map(ToString::to_string)),
        "pgbackrest_command": program(&copy.pgbackrest),
        "barman_command": program(&copy.barman),
        "copy_from": if copy.from_standby { "standby" } else { "primary" },
        "copy_max_rate": copy.max_rate.unwrap_or(0) << 10,
        "stand_in_enabled": settings.stand_in,
        "saved_wal_size_mb": settings.saved_wal_bytes >> 20,
        "saved_wal_count": settings.saved_wal_count,
        "retry_interval_ms": ms(settings.retry_interval),
        "retry_interval_max_ms": ms(settings.retry_interval_max),
        "join": settings.join.as_ref().map(ToString::to_string),
        "follow": settings.follow.as_ref().map(ToString::to_string),
        "on_promote": settings.on_promote,
        "on_demote": settings.on_demote,
        "hook_timeout_seconds": settings.hook_timeout.as_secs(),
        "hook_arguments": if settings.hooks_as_patroni { "patroni" } else { "pgraft" },
        "http_enabled": settings.http.is_some(),
        "http_bind_address": settings.http.map(|address| address.ip().to_string()),
        "http_port": settings.http.map(|address| address.port()),
        "http_token_file": settings.http_token,
        "http_host_names": settings.http_host_names,
        "http_cluster_urls": settings.http_cluster_urls,
        "http_ssl_cert_file": settings.http_tls.as_ref().map(|tls| &tls.cert),
        "http_ssl_key_file": settings.http_tls.as_ref().map(|tls| &tls.key),
        "http_ssl_ca_file": settings.http_tls.as_ref().map(|tls| &tls.ca),
    })
}
