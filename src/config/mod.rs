//! Reads and checks `pgraft.conf`, which docs/configuration.md describes. Any thread may do so.
#![forbid(unsafe_code)]

mod error;
mod keys;
mod lines;
mod security;
mod shared;
#[cfg(test)]
mod tests;
mod values;

pub use error::{ConfigError, Problem};
pub use keys::{Fault, Keys, required};
pub use security::{SecuritySettings, create_token_file};

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use log::LevelFilter;

use crate::cluster::Address;
use crate::cluster::{Demand, KEY_BYTES_MAX, Member, Members, VALUE_BYTES_MAX};
use crate::conninfo::Conninfo;
use crate::raft::{NodeId, SNAPSHOT_BYTES_MAX};
use crate::security::Authentication;
use crate::shmem::{MEMBERS_MAX, SHMEM_BYTES_DEFAULT, SHMEM_BYTES_MAX, SHMEM_BYTES_MIN};
use crate::tls::ServerFiles;
use lines::Value;

/// The file in `raft_data_dir` with the parameters by which ramd logs in, so that the worker can
/// check that no setting locks it out.
pub const LOGINS_FILE: &str = "login";

/// The longest configuration file, ten times as long as the sample file.
pub const CONFIG_BYTES_MAX: usize = 64 << 10;
/// The longest `raft_cluster_id`.
pub const CLUSTER_ID_BYTES_MAX: usize = 64;
/// The longest `node_name`, the same as for names in PostgreSQL.
pub const NODE_NAME_BYTES_MAX: usize = 63;
/// The longest `raft_data_dir`. Paths of files in it must be shorter than 4096 bytes on Linux.
pub const DATA_DIR_BYTES_MAX: usize = 1024;
/// The largest `raft_snapshot_entries` and `raft_log_keep_entries`. These entries are in memory.
pub const ENTRIES_MAX: i64 = 1_000_000;
/// The longest `replication_conninfo`.
pub const CONNINFO_BYTES_MAX: usize = 1024;

/// The smallest `kv_max_store_bytes`: enough for a few settings and locks.
pub const STORE_BYTES_MIN: u64 = 64 << 10;
/// The default of `kv_max_store_bytes`.
pub const STORE_BYTES_DEFAULT: u64 = 16 << 20;
/// The largest `kv_max_store_bytes`: half of the largest snapshot, which contains the store.
pub const STORE_BYTES_MAX: u64 = SNAPSHOT_BYTES_MAX / 2;

/// The default of `failover_max_lag`.
pub const FAILOVER_MAX_LAG_DEFAULT: u64 = 1 << 20;

/// All keys.
pub const KEYS: [&str; 43] = [
    NODE_ID,
    CLUSTER_ID,
    DATA_DIR,
    LOG_LEVEL,
    PORT,
    BIND_ADDRESS,
    PEER_ADDRESSES,
    ADVERTISE_ADDRESS,
    HEARTBEAT_INTERVAL,
    ELECTION_TIMEOUT,
    SNAPSHOT_ENTRIES,
    LOG_KEEP_ENTRIES,
    NODE_NAME,
    KV_MAX_KEY_BYTES,
    KV_MAX_VALUE_BYTES,
    KV_MAX_STORE_BYTES,
    INTEGRATION_ENABLED,
    AUTO_FAILOVER,
    SYNCHRONOUS_MODE,
    SYNCHRONOUS_COUNT,
    SYNCHRONOUS_STRICT,
    SYNCHRONOUS_ZONES,
    FAILOVER_MAX_LAG,
    FAILOVER_GRACE,
    CRASH_RECOVERY_TIMEOUT,
    STALL_TIMEOUT,
    DRAIN_TIMEOUT,
    MAX_LOSS,
    MAX_REPLAY_LAG,
    REPLICATION_CONNINFO,
    SHMEM_KEY,
    SHMEM_SIZE,
    METRICS_ENABLED,
    METRICS_PORT,
    METRICS_BIND_ADDRESS,
    security::METRICS_SSL,
    security::AUTHENTICATION,
    security::TOKEN,
    security::TOKEN_FILE,
    security::CERT_FILE,
    security::KEY_FILE,
    security::CA_FILE,
    security::CRL_FILE,
];

const NODE_ID: &str = "raft_node_id";
const CLUSTER_ID: &str = "raft_cluster_id";
const DATA_DIR: &str = "raft_data_dir";
const LOG_LEVEL: &str = "raft_log_level";
const PORT: &str = "raft_port";
const BIND_ADDRESS: &str = "raft_bind_address";
const PEER_ADDRESSES: &str = "raft_peer_addresses";
const ADVERTISE_ADDRESS: &str = "raft_advertise_address";
const HEARTBEAT_INTERVAL: &str = "raft_heartbeat_interval_ms";
const ELECTION_TIMEOUT: &str = "raft_election_timeout_ms";
const SNAPSHOT_ENTRIES: &str = "raft_snapshot_entries";
const LOG_KEEP_ENTRIES: &str = "raft_log_keep_entries";
const NODE_NAME: &str = "node_name";
const KV_MAX_KEY_BYTES: &str = "kv_max_key_bytes";
const KV_MAX_VALUE_BYTES: &str = "kv_max_value_bytes";
const KV_MAX_STORE_BYTES: &str = "kv_max_store_bytes";
const INTEGRATION_ENABLED: &str = "postgresql_integration_enabled";
const AUTO_FAILOVER: &str = "auto_failover_enabled";
const SYNCHRONOUS_MODE: &str = "synchronous_mode";
const SYNCHRONOUS_COUNT: &str = "synchronous_node_count";
const SYNCHRONOUS_STRICT: &str = "synchronous_mode_strict";
const SYNCHRONOUS_ZONES: &str = "synchronous_zones";
const FAILOVER_MAX_LAG: &str = "failover_max_lag";
const FAILOVER_GRACE: &str = "failover_grace_ms";
const CRASH_RECOVERY_TIMEOUT: &str = "crash_recovery_timeout_ms";
const STALL_TIMEOUT: &str = "stall_timeout_ms";
const DRAIN_TIMEOUT: &str = "drain_timeout_ms";
const MAX_LOSS: &str = "max_loss";
const MAX_REPLAY_LAG: &str = "max_replay_lag";
const REPLICATION_CONNINFO: &str = "replication_conninfo";
const SHMEM_KEY: &str = "postgresql_shmem_key";
const SHMEM_SIZE: &str = "postgresql_shmem_size";
const METRICS_ENABLED: &str = "metrics_enabled";
const METRICS_PORT: &str = "metrics_port";
const METRICS_BIND_ADDRESS: &str = "metrics_bind_address";

/// Keys whose values no message shows.
const SECRETS: [&str; 1] = [security::TOKEN];

/// `synchronous_mode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SynchronousMode {
    /// Commits wait for standbys while these keep up.
    Auto,
    /// Commits wait for no standby, unless `max_loss` is set.
    Off,
    /// Commits wait for standbys, by default also for lost ones.
    Quorum,
}

impl SynchronousMode {
    const ALL: [SynchronousMode; 3] = [Self::Auto, Self::Off, Self::Quorum];

    /// The name of the mode in `pgraft.conf`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Off => "off",
            Self::Quorum => "quorum",
        }
    }
}

/// A checked configuration.
///
/// Invariant: `election_timeout_ms >= 3 * heartbeat_interval_ms`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// The configuration file.
    pub path: PathBuf,
    /// `raft_node_id`, required.
    pub node_id: NodeId,
    /// `raft_cluster_id`, required: 1 to 64 printable ASCII characters.
    pub cluster_id: String,
    /// `raft_data_dir`, required: an absolute path.
    pub data_dir: PathBuf,
    /// `raft_log_level`.
    pub log_level: LevelFilter,
    /// `raft_port`.
    pub port: u16,
    /// `raft_bind_address`: an IP address or a host name.
    pub bind_address: String,
    /// `raft_peer_addresses` without duplicates. This node's own address may be among them.
    pub peer_addresses: Vec<Address>,
    /// `raft_advertise_address`.
    pub advertise_address: Option<Address>,
    /// `raft_heartbeat_interval_ms`.
    pub heartbeat_interval_ms: u32,
    /// `raft_election_timeout_ms`. Without a leader, the timeout is random, up to twice this.
    pub election_timeout_ms: u32,
    /// `raft_snapshot_entries`: the number of log entries after which a snapshot is taken.
    pub snapshot_entries: u64,
    /// `raft_log_keep_entries`: the number of entries before the snapshot that stay in the log.
    pub log_keep_entries: u64,
    /// `node_name`, or "node" and the id.
    pub node_name: String,
    /// `kv_max_key_bytes`: the longest key that this node accepts as leader.
    pub kv_key_bytes_max: usize,
    /// `kv_max_value_bytes`: the longest value.
    pub kv_value_bytes_max: usize,
    /// `kv_max_store_bytes`: the largest store (`cluster::store::item_bytes`).
    pub kv_store_bytes_max: u64,
    /// `postgresql_integration_enabled`.
    pub integration_enabled: bool,
    /// `auto_failover_enabled`: whether this node, as leader, promotes a standby automatically.
    pub auto_failover: bool,
    /// `synchronous_mode`.
    pub synchronous_mode: SynchronousMode,
    /// `synchronous_node_count`; 0 for the default.
    pub synchronous_count: u32,
    /// `synchronous_mode_strict`; `None` for `auto`.
    pub synchronous_strict: Option<bool>,
    /// Whether `synchronous_zones` is 2.
    pub spans_zones: bool,
    /// `failover_max_lag`: with `synchronous_mode` off, a standby that lacks more bytes than this
    /// of the lost primary's WAL is not promoted automatically. `None`: no limit.
    pub failover_max_lag: Option<u64>,
    /// `failover_grace_ms`: how long the leader waits for a primary whose worker has ended, but
    /// whose PostgreSQL server still responds.
    pub failover_grace_ms: u32,
    /// `crash_recovery_timeout_ms`: how long this node, as leader, waits for a primary that
    /// recovers from a crash.
    pub crash_recovery_timeout_ms: u32,
    /// `stall_timeout_ms`: how long this node's server may make no progress as the primary, or in
    /// its promotion.
    pub stall_timeout_ms: u32,
    /// `drain_timeout_ms`: how long a primary that is about to leave waits for its followers, and
    /// then for its transactions; 0: it leaves its clients alone.
    pub drain_timeout_ms: u32,
    /// `max_loss`: the time of the commits that a failover may lose; 0: off.
    pub max_loss_ms: u32,
    /// `max_replay_lag`: the time for which a failover may have to replay WAL; 0: off.
    pub max_replay_lag_ms: u32,
    /// `replication_conninfo`: parameters of a standby's connection to its primary, without host
    /// and port. Empty: those in `primary_conninfo`.
    pub replication_conninfo: String,
    /// What is wrong with that key. It then counts as empty, so that replication goes on.
    pub conninfo_error: Option<String>,
    /// `postgresql_shmem_key`, by default derived from `raft_data_dir`; 0: no SysV segment.
    pub shmem_key: i32,
    /// `postgresql_shmem_size`, in bytes.
    pub shmem_size: usize,
    /// `metrics_enabled`: whether this node serves its metrics over HTTP.
    pub metrics_enabled: bool,
    /// `metrics_port`.
    pub metrics_port: u16,
    /// `metrics_bind_address`.
    pub metrics_bind_address: IpAddr,
    /// `metrics_ssl`: the files for HTTPS.
    pub metrics_tls: Option<ServerFiles>,
    /// The security settings. The files that they name are not read yet.
    pub security: SecuritySettings,
}

impl Config {
    /// Reads and checks the file.
    pub fn load(path: &Path) -> Result<Config, ConfigError> {
        Keys::load(path, &KEYS, &SECRETS, |keys| keys.config(path))
    }

    /// Reads and checks a text. `path` is only shown in messages.
    pub fn parse(path: &Path, text: &str) -> Result<Config, ConfigError> {
        Keys::parse(text, &KEYS, &SECRETS)
            .and_then(|keys| keys.config(path))
            .map_err(|(line, problem)| ConfigError { path: path.to_owned(), line, problem })
    }

    /// A warning if `failover_max_lag` seems to lack its unit.
    pub fn lag_warning(&self) -> Option<String> {
        let lag = self
            .failover_max_lag
            .filter(|bytes| (1..8192).contains(bytes) && !self.needs_standbys());
        lag.map(|bytes| {
            format!("{FAILOVER_MAX_LAG} is {bytes} bytes, so a failover under load is unlikely")
        })
    }

    /// Returns warnings about wrong and insecure settings.
    pub fn warnings(&self) -> Vec<String> {
        let path = self.path.display();
        let mut warnings: Vec<String> =
            self.conninfo_error.iter().cloned().chain(self.lag_warning()).collect();
        if self.security.authentication == Authentication::None {
            warnings.push(format!(
                "\"authentication\" is none in file \"{path}\": everyone who can connect to \
                 port {} can control this cluster",
                self.port
            ));
        }
        let is_open = || fs::metadata(&self.path).is_ok_and(|meta| meta.mode() & 0o004 != 0);
        if self.security.token.is_some() && is_open() {
            warnings.push(format!(
                "file \"{path}\" contains a secret, \"{}\", and every user of this machine can \
                 read it",
                security::TOKEN
            ));
        }
        warnings
    }

    /// `synchronous_mode_strict` in such a cluster. The purpose of a witness beside two servers is
    /// that either of them goes on alone. A single server does not wait for its witness.
    pub fn is_strict(&self, servers: usize, has_witness: bool) -> bool {
        match (servers, has_witness) {
            _ if self.is_auto() => false,
            (0 | 1, true) => false,
            (2, true) => self.synchronous_strict.unwrap_or(false),
            _ => self.synchronous_strict.unwrap_or(true),
        }
    }

    /// Whether `synchronous_mode` is `quorum`.
    pub fn is_quorum(&self) -> bool {
        self.synchronous_mode == SynchronousMode::Quorum
    }

    /// Whether `synchronous_mode` is `auto`, and `max_loss` does not replace it.
    pub fn is_auto(&self) -> bool {
        self.synchronous_mode == SynchronousMode::Auto && self.max_loss_ms == 0
    }

    /// Whether an administrator demands that the log promises on which standbys commits are.
    pub fn needs_standbys(&self) -> bool {
        self.is_quorum() || self.max_loss_ms > 0
    }

    /// What that demands in a cluster of these members.
    pub fn demand(&self, members: &Members) -> Demand {
        let is_strict = self
            .is_strict(members.voting_servers().count(), members.values().any(Member::is_witness));
        Demand {
            count: self.synchronous_count,
            is_strict,
            spans_zones: self.spans_zones,
            loss_ms: if self.is_quorum() { 0 } else { self.max_loss_ms },
            is_auto: self.is_auto(),
        }
    }

    /// The address on which to serve metrics; `None` if `metrics_enabled` is off.
    pub fn metrics_socket(&self) -> Option<SocketAddr> {
        let socket = SocketAddr::new(self.metrics_bind_address, self.metrics_port);
        self.metrics_enabled.then_some(socket)
    }

    /// The age at which readers ignore the status page: within an election timeout, no other node
    /// becomes leader.
    pub fn stale_after_ns(&self) -> u64 {
        u64::from(self.election_timeout_ms) * 1_000_000
    }

    /// Like [`Config::reloaded`], and logs what has to wait.
    pub fn reloaded_with_warning(&self, new: Config) -> Config {
        let (new, kept) = self.reloaded(new);
        if !kept.is_empty() {
            log::warn!("{} will change only after a restart", kept.join(", "));
        }
        new
    }

    /// Returns `new`, but with the present values of the settings that only a restart changes. Also
    /// returns the keys of those that differ.
    pub fn reloaded(&self, mut new: Config) -> (Config, Vec<&'static str>) {
        fn keep<T: Clone + PartialEq>(old: &T, new: &mut T) -> bool {
            std::mem::replace(new, old.clone()) != *old
        }
        let kept = [
            (NODE_ID, keep(&self.node_id, &mut new.node_id)),
            (CLUSTER_ID, keep(&self.cluster_id, &mut new.cluster_id)),
            (DATA_DIR, keep(&self.data_dir, &mut new.data_dir)),
            (PORT, keep(&self.port, &mut new.port)),
            (BIND_ADDRESS, keep(&self.bind_address, &mut new.bind_address)),
            (ADVERTISE_ADDRESS, keep(&self.advertise_address, &mut new.advertise_address)),
            (NODE_NAME, keep(&self.node_name, &mut new.node_name)),
            (INTEGRATION_ENABLED, keep(&self.integration_enabled, &mut new.integration_enabled)),
            (SHMEM_KEY, keep(&self.shmem_key, &mut new.shmem_key)),
            (SHMEM_SIZE, keep(&self.shmem_size, &mut new.shmem_size)),
        ];
        (new, kept.into_iter().filter_map(|(key, differs)| differs.then_some(key)).collect())
    }
}

impl Keys {
    fn config(&self, path: &Path) -> Result<Config, Fault> {
        let security = self.security(path)?;
        let node_id = self.number(NODE_ID, 1, i64::from(i32::MAX))?;
        let node_id = node_id.and_then(NodeId::new).ok_or_else(|| required(NODE_ID))?;
        let data_dir =
            self.path(DATA_DIR, DATA_DIR_BYTES_MAX)?.ok_or_else(|| required(DATA_DIR))?;
        let conninfo = self.replication_conninfo()?;
        let conninfo_error = Conninfo::check(&conninfo)
            .err()
            .map(|why| format!("{REPLICATION_CONNINFO} in pgraft.conf cannot be used: {why}"));
        let mut config = Config {
            path: path.to_owned(),
            node_id,
            cluster_id: self.cluster_id()?,
            log_level: self.level(LOG_LEVEL)?.unwrap_or(LevelFilter::Info),
            port: self.number(PORT, 1, 65535)?.unwrap_or(7400) as u16,
            bind_address: self.bind_address()?,
            peer_addresses: self.peer_addresses()?,
            advertise_address: self.advertise_address()?,
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1000,
            snapshot_entries: self.number(SNAPSHOT_ENTRIES, 10, ENTRIES_MAX)?.unwrap_or(10_000)
                as u64,
            log_keep_entries: self.number(LOG_KEEP_ENTRIES, 0, ENTRIES_MAX)?.unwrap_or(1000) as u64,
            node_name: self.node_name()?.unwrap_or_else(|| format!("node{node_id}")),
            kv_key_bytes_max: KEY_BYTES_MAX,
            kv_value_bytes_max: VALUE_BYTES_MAX,
            kv_store_bytes_max: STORE_BYTES_DEFAULT,
            integration_enabled: self.truth(INTEGRATION_ENABLED)?.unwrap_or(true),
            auto_failover: true,
            synchronous_mode: SynchronousMode::Auto,
            synchronous_count: 0,
            synchronous_strict: None,
            spans_zones: false,
            failover_max_lag: Some(FAILOVER_MAX_LAG_DEFAULT),
            failover_grace_ms: 5000,
            crash_recovery_timeout_ms: 60_000,
            stall_timeout_ms: 5000,
            drain_timeout_ms: 1000,
            max_loss_ms: 0,
            max_replay_lag_ms: 0,
            replication_conninfo: if conninfo_error.is_none() { conninfo } else { String::new() },
            conninfo_error,
            shmem_key: self
                .number(SHMEM_KEY, 0, i64::from(i32::MAX))?
                .map_or_else(|| default_shmem_key(&data_dir), |key| key as i32),
            data_dir,
            shmem_size: self
                .number(SHMEM_SIZE, SHMEM_BYTES_MIN as i64, SHMEM_BYTES_MAX as i64)?
                .map_or(SHMEM_BYTES_DEFAULT, |size| size as usize),
            metrics_enabled: self.truth(METRICS_ENABLED)?.unwrap_or(false),
            metrics_port: self.number(METRICS_PORT, 1, 65535)?.unwrap_or(9091) as u16,
            metrics_bind_address: self.metrics_bind_address()?,
            metrics_tls: self.metrics_tls(&security)?,
            security,
        };
        self.set_shared(&mut config)?;
        Ok(config)
    }

    fn replication_conninfo(&self) -> Result<String, Fault> {
        let allowed = format!(
            "connection parameters such as user and passfile, at most {CONNINFO_BYTES_MAX} bytes"
        );
        let text = self.word(REPLICATION_CONNINFO, &allowed)?.unwrap_or("");
        let fits = text.len() <= CONNINFO_BYTES_MAX && !text.contains(char::is_control);
        if fits { Ok(text.to_owned()) } else { Err(self.bad(REPLICATION_CONNINFO, &allowed)) }
    }

    fn cluster_id(&self) -> Result<String, Fault> {
        let allowed =
            format!("1 to {CLUSTER_ID_BYTES_MAX} printable ASCII characters without spaces");
        let text = self.word(CLUSTER_ID, &allowed)?.ok_or_else(|| required(CLUSTER_ID))?;
        let fits = (1..=CLUSTER_ID_BYTES_MAX).contains(&text.len());
        if fits && text.bytes().all(|byte| byte.is_ascii_graphic()) {
            Ok(text.to_owned())
        } else {
            Err(self.bad(CLUSTER_ID, &allowed))
        }
    }

    fn bind_address(&self) -> Result<String, Fault> {
        const ALLOWED: &str = "an IP address or host name of this machine, or 0.0.0.0 for all";
        let text = self.word(BIND_ADDRESS, ALLOWED)?.unwrap_or("0.0.0.0");
        // IPv6 addresses may have brackets, as in addresses with a port.
        let host = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        match Address::new(host, 1) {
            Ok(_) => Ok(host.to_owned()),
            Err(_) => Err(self.bad(BIND_ADDRESS, ALLOWED)),
        }
    }

    /// Host names are not allowed, because resolving one could block the worker.
    fn metrics_bind_address(&self) -> Result<IpAddr, Fault> {
        const ALLOWED: &str = "an IP address of this machine, or 0.0.0.0 for all";
        let text = self.word(METRICS_BIND_ADDRESS, ALLOWED)?.unwrap_or("127.0.0.1");
        let host = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        match host {
            "localhost" => Ok(Ipv4Addr::LOCALHOST.into()),
            _ => host.parse().map_err(|_| self.bad(METRICS_BIND_ADDRESS, ALLOWED)),
        }
    }

    fn peer_addresses(&self) -> Result<Vec<Address>, Fault> {
        let texts: Vec<&str> = match self.set.get(PEER_ADDRESSES).map(|setting| &setting.value) {
            None => Vec::new(),
            Some(Value::One { text, .. }) if text.is_empty() => Vec::new(),
            Some(Value::One { text, .. }) => text.split(',').collect(),
            Some(Value::Many(texts)) => texts.iter().map(String::as_str).collect(),
        };
        let mut addresses = Vec::new();
        for text in texts {
            let address = Address::parse(text).map_err(|error| {
                let allowed = format!("a list of host:port: in \"{}\" {error}", text.trim());
                self.bad(PEER_ADDRESSES, &allowed)
            })?;
            if !addresses.contains(&address) {
                addresses.push(address);
            }
            if addresses.len() > MEMBERS_MAX {
                let allowed = format!("a list of at most {MEMBERS_MAX} addresses");
                return Err(self.bad(PEER_ADDRESSES, &allowed));
            }
        }
        Ok(addresses)
    }

    fn advertise_address(&self) -> Result<Option<Address>, Fault> {
        const ALLOWED: &str = "the host:port at which other nodes reach this one";
        match self.word(ADVERTISE_ADDRESS, ALLOWED)? {
            None | Some("") => Ok(None),
            Some(text) => match Address::parse(text) {
                Ok(address) => Ok(Some(address)),
                Err(error) => Err(self.bad(ADVERTISE_ADDRESS, &format!("{ALLOWED} ({error})"))),
            },
        }
    }

    fn node_name(&self) -> Result<Option<String>, Fault> {
        let allowed = format!("1 to {NODE_NAME_BYTES_MAX} bytes without control characters");
        match self.word(NODE_NAME, &allowed)? {
            None | Some("") => Ok(None),
            Some(name) if name.len() <= NODE_NAME_BYTES_MAX && !name.contains(char::is_control) => {
                Ok(Some(name.to_owned()))
            }
            Some(_) => Err(self.bad(NODE_NAME, &allowed)),
        }
    }
}

/// Each node on a machine has a Raft directory of its own, and so a key of its own.
fn default_shmem_key(data_dir: &Path) -> i32 {
    let hash = crc32c::crc32c(data_dir.as_os_str().as_encoded_bytes());
    (hash & i32::MAX as u32).max(1) as i32
}
