//! A configuration as text.

use std::fmt::Display;

use super::*;
use crate::cluster::SettingValues;

impl Config {
    /// The value of each key, without secrets.
    pub fn values(&self) -> SettingValues {
        fn or(value: Option<impl Display>, none: &str) -> String {
            value.map_or(none.to_owned(), |value| value.to_string())
        }
        let file = |path: &Option<PathBuf>| or(path.as_deref().map(Path::display), "");
        let peers: Vec<String> = self.peer_addresses.iter().map(Address::to_string).collect();
        let conninfo = Conninfo::parse(&self.replication_conninfo).unwrap_or_default();
        let limit = |ms: u32| or((ms > 0).then(|| format!("{ms}ms")), "off");
        let secured = &self.security;
        let values: [(&str, &dyn Display); KEYS.len()] = [
            (NODE_ID, &self.node_id),
            (CLUSTER_ID, &self.cluster_id),
            (DATA_DIR, &self.data_dir.display()),
            (PORT, &self.port),
            (BIND_ADDRESS, &self.bind_address),
            (HEARTBEAT_INTERVAL, &self.heartbeat_interval_ms),
            (ELECTION_TIMEOUT, &self.election_timeout_ms),
            (SNAPSHOT_ENTRIES, &self.snapshot_entries),
            (LOG_KEEP_ENTRIES, &self.log_keep_entries),
            (NODE_NAME, &self.node_name),
            (KV_MAX_KEY_BYTES, &self.kv_key_bytes_max),
            (KV_MAX_VALUE_BYTES, &self.kv_value_bytes_max),
            (KV_MAX_STORE_BYTES, &self.kv_store_bytes_max),
            (INTEGRATION_ENABLED, &self.integration_enabled),
            (AUTO_FAILOVER, &self.auto_failover),
            (SYNCHRONOUS_COUNT, &self.synchronous_count),
            (FAILOVER_GRACE, &self.failover_grace_ms),
            (CRASH_RECOVERY_TIMEOUT, &self.crash_recovery_timeout_ms),
            (STALL_TIMEOUT, &self.stall_timeout_ms),
            (DRAIN_TIMEOUT, &self.drain_timeout_ms),
            (MAX_LOSS, &limit(self.max_loss_ms)),
            (MAX_REPLAY_LAG, &limit(self.max_replay_lag_ms)),
            (SHMEM_KEY, &self.shmem_key),
            (SHMEM_SIZE, &self.shmem_size),
            (METRICS_ENABLED, &self.metrics_enabled),
            (METRICS_PORT, &self.metrics_port),
            (METRICS_BIND_ADDRESS, &self.metrics_bind_address),
            (LOG_LEVEL, &self.log_level.as_str().to_lowercase()),
            (PEER_ADDRESSES, &peers.join(",")),
            (ADVERTISE_ADDRESS, &or(self.advertise_address.as_ref(), "")),
            (SYNCHRONOUS_MODE, &self.synchronous_mode.name()),
            (SYNCHRONOUS_STRICT, &or(self.synchronous_strict, "auto")),
            (SYNCHRONOUS_ZONES, &(1 + u8::from(self.spans_zones))),
            (FAILOVER_MAX_LAG, &or(self.failover_max_lag, "-1")),
            (REPLICATION_CONNINFO, &conninfo.without(&crate::conninfo::SECRETS)),
            (security::METRICS_SSL, &self.metrics_tls.is_some()),
            (security::AUTHENTICATION, &format!("{:?}", secured.authentication).to_lowercase()),
            (security::TOKEN, &or(secured.token.as_ref().map(|_| "(hidden)"), "")),
            (security::TOKEN_FILE, &file(&secured.token_file)),
            (security::CERT_FILE, &file(&secured.cert_file)),
            (security::KEY_FILE, &file(&secured.key_file)),
            (security::CA_FILE, &file(&secured.ca_file)),
            (security::CRL_FILE, &file(&secured.crl_file)),
        ];
        values.map(|(key, value)| (key.to_owned(), value.to_string())).into()
    }
}
