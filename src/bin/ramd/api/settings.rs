//! The settings of the cluster in requests and answers, and those in force on this node.

use std::time::{Duration, UNIX_EPOCH};

use pgraft::cluster::settings::{SHARED_KEYS, is_setting};
use pgraft::cluster::{SettingChanges, SettingValues};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Api;
use super::changes::{api_error, local_server};
use super::envelope::ApiError;
use crate::observe::sql::{first_value, literal, query};
use crate::settings::Settings;

const TIMEOUT: Duration = Duration::from_secs(4);
/// `primary_conninfo` and the like may contain passwords.
const SQL: &str = "SELECT json_build_object( \
    'cluster', ARRAY(SELECT c FROM pgraft_get_config() c), \
    'pending_restart', ARRAY(SELECT lower(name) FROM pg_settings WHERE pending_restart), \
    'loaded_unix_ms', (extract(epoch FROM pg_conf_load_time()) * 1000)::bigint, \
    'postgresql', (SELECT json_object_agg(name, current_setting(name)) FROM pg_settings \
        WHERE source IN ('configuration file', 'command line') AND name !~ 'conninfo'))";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSettings {
    pub cluster: Vec<Setting>,
    /// The log entry with the last change that this node knows.
    pub changed_at: u64,
    pub pending_restart: Vec<String>,
    /// When `postgresql.auto.conf` was written, and when the server read its files.
    pub written_unix_ms: u64,
    pub loaded_unix_ms: u64,
    /// The values in force, for PostgreSQL without its defaults.
    pub postgresql: SettingValues,
    pub pgraft: SettingValues,
    pub ramd: Value,
}

/// A row of `pgraft_get_config()`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Setting {
    pub name: String,
    pub value: Option<String>,
    pub node_id: Option<u32>,
    pub state: Option<Progress>,
    pub local_value: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Progress {
    Written,
    Altered,
    Unwritten,
}

impl Setting {
    /// How the node differs from the cluster, and what ends that.
    pub fn difference(&self) -> Option<(String, String)> {
        let name = &self.name;
        Some(match (self.state?, &self.local_value) {
            (Progress::Written, None) => return None,
            (Progress::Written, Some(local)) => {
                let file = if self.is_of_pgraft() { "pgraft.conf" } else { "a configuration file" };
                (
                    format!("{file} has {name} = {local}, but the cluster's value counts"),
                    "Remove that line.".to_owned(),
                )
            }
            (Progress::Altered, Some(local)) => (
                format!("ALTER SYSTEM has set {name} = {local}, which counts"),
                format!("Run ALTER SYSTEM RESET {name} on that server, and reload it."),
            ),
            _ => (format!("{name} is not written yet"), "See the log of the server.".to_owned()),
        })
    }

    /// Whether the node contradicts the cluster. It is usual to override `postgresql.conf`.
    pub fn is_conflict(&self) -> bool {
        self.value.is_some() && (self.state != Some(Progress::Written) || self.is_of_pgraft())
    }

    fn is_of_pgraft(&self) -> bool {
        SHARED_KEYS.contains(&self.name.as_str())
    }
}

pub(super) fn read(api: &Api) -> Result<NodeSettings, ApiError> {
    let changed_at = api.monitor.read_page().map_or(0, |page| page.settings_changed_at);
    let rows = query(&local_server(api)?, SQL, TIMEOUT)
        .map_err(|error| ApiError { status: 503, ..api_error(&error) })?;
    let of_server = serde_json::from_str(&first_value(rows).unwrap_or_default())
        .map_err(|error| ApiError::new(503, "unknown", error.to_string()))?;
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

/// The statement that makes these changes for one node or for all, or only checks them.
pub(super) fn statement(
    node: Option<u32>,
    changes: &SettingChanges,
    dry_run: bool,
) -> Result<String, ApiError> {
    let is_valid = |(name, value): (&String, &Option<String>)| {
        is_setting(&name.to_lowercase(), value.as_deref().unwrap_or_default())
    };
    if changes.is_empty() || !changes.iter().all(is_valid) {
        return Err(ApiError::new(
            412,
            "refused",
            "settings need plain names, and values of one line",
        ));
    }
    let names: Vec<String> = changes.keys().map(|name| literal(Some(name))).collect();
    let values: Vec<String> = changes.values().map(|value| literal(value.as_deref())).collect();
    let (names, values) = (names.join(", "), values.join(", "));
    let node = node.map_or("NULL".to_owned(), |node| node.to_string());
    Ok(format!(
        "SELECT pgraft_set_config(ARRAY[{names}], ARRAY[{values}]::text[], {node}, {dry_run})"
    ))
}

/// The lines `name = value` of an object, below a heading.
pub fn lines(heading: &str, values: &Value) -> String {
    let plain = |value: &Value| match value {
        Value::String(text) => text.replace(char::is_control, " "),
        Value::Null => String::new(),
        other => other.to_string(),
    };
    let line = |(name, value): (&String, &Value)| {
        let items = value.as_array().map(|items| items.iter().map(plain).collect::<Vec<_>>());
        format!("{name} = {}\n", items.map_or_else(|| plain(value), |items| items.join(", ")))
    };
    format!(
        "# {heading}\n{}",
        values.as_object().into_iter().flatten().map(line).collect::<String>()
    )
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
