//! `ramd.conf`. It has the syntax of `pgraft.conf`; conf/ramd.conf describes every key.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use log::LevelFilter;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use pgraft::cluster::Address;
use pgraft::config::{Config, ConfigError, Fault, Keys, required};
use pgraft::conninfo::{Conninfo, SECRETS as PASSWORDS};
use pgraft::tls::ServerFiles;

use super::copy_settings::CopySettings;

/// Declares a constant for each key, and `KEYS` with all of them.
macro_rules! keys {
    ($($name:ident = $key:literal;)*) => {
        $(pub const $name: &str = $key;)*
        pub const KEYS: [&str; [$($key),*].len()] = [$($key),*];
    };
}

keys! {
    DATA_DIRECTORY = "postgresql_data_directory";
    BIN_DIRECTORY = "postgresql_bin_directory";
    CONFIG_FILE = "postgresql_config_file";
    LOG_FILE = "postgresql_log_file";
    HOST = "postgresql_host";
    USER = "postgresql_user";
    DATABASE = "postgresql_database";
    CONNINFO = "postgresql_conninfo";
    PASSFILE = "postgresql_passfile";
    REPLICATION_USER = "postgresql_replication_user";
    SHMEM_KEY = "postgresql_shmem_key";
    START_TIMEOUT = "postgresql_start_timeout_seconds";
    STOP_TIMEOUT = "postgresql_stop_timeout_seconds";
    PGRAFT_CONFIG = "pgraft_config_file";
    STATE_DIRECTORY = "ramd_state_directory";
    LOG_LEVEL = "ramd_log_level";
    RAMD_LOG_FILE = "ramd_log_file";
    MONITOR_INTERVAL = "monitor_interval_ms";
    PROBE_TIMEOUT = "probe_timeout_ms";
    HUNG_TIMEOUT = "hung_timeout_seconds";
    AUTO_START = "auto_start_enabled";
    AUTO_REJOIN = "auto_rejoin_enabled";
    AUTO_CLONE = "auto_clone_enabled";
    COPY_METHOD = "create_replica_method";
    PGBACKREST_COMMAND = "pgbackrest_command";
    BARMAN_COMMAND = "barman_command";
    COPY_FROM = "copy_from";
    COPY_MAX_RATE = "copy_max_rate";
    STAND_IN = "stand_in_enabled";
    SAVED_WAL_SIZE = "saved_wal_size_mb";
    SAVED_WAL_COUNT = "saved_wal_count";
    RETRY_INTERVAL = "retry_interval_ms";
    RETRY_INTERVAL_MAX = "retry_interval_max_ms";
    JOIN = "join";
    FOLLOW = "follow";
    ON_PROMOTE = "on_promote";
    ON_DEMOTE = "on_demote";
    HOOK_TIMEOUT = "hook_timeout_seconds";
    HOOK_ARGUMENTS = "hook_arguments";
    HTTP_ENABLED = "http_enabled";
    HTTP_BIND_ADDRESS = "http_bind_address";
    HTTP_PORT = "http_port";
    HTTP_TOKEN_FILE = "http_token_file";
    HTTP_HOST_NAMES = "http_host_names";
    HTTP_CLUSTER_URLS = "http_cluster_urls";
    HTTP_SSL_CERT_FILE = "http_ssl_cert_file";
    HTTP_SSL_KEY_FILE = "http_ssl_key_file";
    HTTP_SSL_CA_FILE = "http_ssl_ca_file";
}

/// Keys whose values are not shown in messages.
const SECRETS: [&str; 1] = [CONNINFO];

const PATH_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 63;

/// The checked content of `ramd.conf`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub path: PathBuf,
    /// The data directory of the server.
    pub data: PathBuf,
    /// The directory of PostgreSQL's programs. `None`: see `Server::with_settings`.
    pub bin: Option<PathBuf>,
    /// `postgresql.conf`, if it is outside the data directory.
    pub config_file: Option<PathBuf>,
    /// What the server writes before its own logging starts.
    pub server_log: PathBuf,
    /// The host of the local server. `None`: its Unix socket, or its first listen address.
    pub host: Option<String>,
    /// The role of ramd on all servers.
    pub user: String,
    /// A database with the extension pgraft.
    pub database: String,
    pub passfile: Option<PathBuf>,
    /// Further parameters of ramd's connections, without secrets.
    pub conninfo: Conninfo,
    /// The role of this standby on its primary, if pgraft.conf has none.
    pub replication_user: String,
    /// `None`: the key in pgraft.conf.
    pub shmem_key: Option<i32>,
    /// How long `pg_ctl start` waits for the server.
    pub start_timeout: Duration,
    /// After this time a fast shutdown becomes an immediate one.
    pub stop_timeout: Duration,
    /// The node's `pgraft.conf`.
    pub pgraft_config: PathBuf,
    /// The directory for ramd's persistent state.
    pub state: PathBuf,
    pub log_level: LevelFilter,
    /// `None`: standard error.
    pub log_file: Option<PathBuf>,
    /// The interval of probes.
    pub monitor_interval: Duration,
    pub probe_timeout: Duration,
    /// A server that has not responded for this time is restarted; zero: never.
    pub hung_timeout: Duration,
    pub auto_start: bool,
    /// Whether a server that cannot follow the primary is made a standby again.
    pub auto_rejoin: bool,
    /// Whether ramd may make a new copy of the primary for that.
    pub auto_clone: bool,
    pub copy: CopySettings,
    /// Whether ramd votes for the node while its server is down.
    pub stand_in: bool,
    /// The limit for all saved WAL; 0: none is saved.
    pub saved_wal_bytes: u64,
    pub saved_wal_count: usize,
    /// The pause after a failure. It doubles with each further one.
    pub retry_interval: Duration,
    pub retry_interval_max: Duration,
    /// The PostgreSQL address of a member whose cluster this node joins.
    pub join: Option<Address>,
    /// That of a member of another cluster, for which this node founds a standby site.
    pub follow: Option<Address>,
    /// The programs to run when this server becomes the primary, and when it is not any more.
    pub on_promote: Option<PathBuf>,
    pub on_demote: Option<PathBuf>,
    pub hook_timeout: Duration,
    /// Whether their first argument is one of Patroni's actions.
    pub hooks_as_patroni: bool,
    /// Where the API listens; `None`: it is disabled.
    pub http: Option<SocketAddr>,
    /// The file with the token for changes through the API.
    pub http_token: Option<PathBuf>,
    /// Further host names of this node in URLs of the API.
    pub http_host_names: Vec<String>,
    /// The URLs of all nodes' APIs. Empty: the port of this one, on the hosts of the members.
    pub http_cluster_urls: Vec<String>,
    /// `None`: the API uses HTTP without TLS.
    pub http_tls: Option<ServerFiles>,
}

impl Settings {
    /// Reads and checks the file.
    pub fn load(path: &Path) -> Result<Settings, ConfigError> {
        Keys::load(path, &KEYS, &SECRETS, |keys| parse(path, keys))
    }

    /// The parameters of ramd's connections to any server of the cluster: those of the standbys,
    /// with ramd's role and the changes in `postgresql_conninfo`.
    pub fn connection(&self, pgraft: &Config) -> Conninfo {
        // pgraft reports a value that cannot be parsed.
        let standby = Conninfo::parse(&pgraft.replication_conninfo).unwrap_or_default();
        self.own(standby)
    }

    /// The same for the given parameters of a standby.
    pub fn own(&self, standby: Conninfo) -> Conninfo {
        let info = standby.base().without(&PASSWORDS).and(&self.conninfo);
        let info = info.with("user", &self.user).with("dbname", &self.database);
        match &self.passfile {
            Some(passfile) => info.with("passfile", &passfile.display().to_string()),
            None => info,
        }
    }

    /// Errors in both files that must not keep ramd from starting the server.
    pub fn mistakes(&self, pgraft: &Config) -> Vec<String> {
        let check = |(key, program): (&str, Option<&PathBuf>)| {
            let program = program?;
            let error = if program.is_dir() {
                Errno::EISDIR
            } else {
                access(program, AccessFlags::X_OK).err()?
            };
            Some(format!("{key} \"{}\" cannot be executed ({})", program.display(), error.desc()))
        };
        let hooks = [(ON_PROMOTE, self.on_promote.as_ref()), (ON_DEMOTE, self.on_demote.as_ref())];
        let methods = self.copy.programs().map(|program| (COPY_METHOD, Some(program)));
        hooks
            .into_iter()
            .chain(methods)
            .filter_map(check)
            .chain(pgraft.conninfo_error.clone())
            .collect()
    }

    /// The log of a ramd in the background, which has no terminal for its messages.
    pub fn daemon_log(&self) -> PathBuf {
        self.log_file.clone().unwrap_or_else(|| self.state.join("ramd.log"))
    }

    fn api_scheme(&self) -> &'static str {
        if self.http_tls.is_some() { "https" } else { "http" }
    }

    /// The URL of this node's API for programs on this machine; `None`: it is disabled.
    pub fn own_url(&self) -> Option<String> {
        let mut address = self.http?;
        match address.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
        Some(format!("{}://{address}", self.api_scheme()))
    }

    /// The APIs of all nodes: `http_cluster_urls`, or this node's port on the host of each member.
    pub fn cluster_urls<'a>(&self, hosts: impl Iterator<Item = &'a str>) -> Vec<String> {
        let Some(own) = self.http.filter(|_| self.http_cluster_urls.is_empty()) else {
            return self.http_cluster_urls.clone();
        };
        let address = |host: &str| Address::new(host, own.port()).ok();
        let url = |address: Address| format!("{}://{address}", self.api_scheme());
        let mut urls: Vec<String> = hosts.filter_map(address).map(url).collect();
        urls.sort_unstable();
        urls.dedup();
        urls
    }
}

fn parse(path: &Path, keys: &Keys) -> Result<Settings, Fault> {
    let file = |key| keys.path(key, PATH_BYTES_MAX);
    let millis = |key, min, max, default: u64| {
        let number = keys.number(key, min, max)?;
        Ok(Duration::from_millis(number.map_or(default, i64::unsigned_abs)))
    };
    let seconds = |key, min, max, default: u64| {
        let number = keys.number(key, min, max)?;
        Ok(Duration::from_secs(number.map_or(default, i64::unsigned_abs)))
    };
    let data = file(DATA_DIRECTORY)?.ok_or_else(|| required(DATA_DIRECTORY))?;
    if data.file_name().is_none() {
        return Err(keys.bad(DATA_DIRECTORY, "the path of a directory that is not the root"));
    }
    let state = file(STATE_DIRECTORY)?.unwrap_or_else(|| beside(&data, "ramd"));
    if state.starts_with(&data) {
        return Err(keys.bad(STATE_DIRECTORY, "a directory outside the data directory"));
    }
    let conninfo = conninfo(keys)?;
    let named = |keyword| conninfo.get(keyword).unwrap_or("postgres").to_owned();
    let user = name(keys, USER)?.unwrap_or_else(|| named("user"));
    let retry_interval = millis(RETRY_INTERVAL, 100, 600_000, 1000)?;
    let retry_interval_max = millis(RETRY_INTERVAL_MAX, 100, 3_600_000, 60_000)?;
    if retry_interval_max < retry_interval {
        let allowed = format!("at least {RETRY_INTERVAL}, {} ms", retry_interval.as_millis());
        return Err(keys.bad(RETRY_INTERVAL_MAX, &allowed));
    }
    Ok(Settings {
        path: path.to_owned(),
        bin: file(BIN_DIRECTORY)?,
        config_file: file(CONFIG_FILE)?,
        server_log: file(LOG_FILE)?.unwrap_or_else(|| state.join("postgres.log")),
        host: host(keys)?,
        database: name(keys, DATABASE)?.unwrap_or_else(|| named("dbname")),
        passfile: file(PASSFILE)?,
        replication_user: name(keys, REPLICATION_USER)?.unwrap_or_else(|| user.clone()),
        user,
        conninfo,
        shmem_key: keys.number(SHMEM_KEY, 1, i64::from(i32::MAX))?.map(|key| key as i32),
        start_timeout: seconds(START_TIMEOUT, 1, 86_400, 60)?,
        stop_timeout: seconds(STOP_TIMEOUT, 1, 86_400, 60)?,
        pgraft_config: file(PGRAFT_CONFIG)?.unwrap_or_else(|| data.join("pgraft.conf")),
        log_level: keys.level(LOG_LEVEL)?.unwrap_or(LevelFilter::Info),
        log_file: file(RAMD_LOG_FILE)?,
        monitor_interval: millis(MONITOR_INTERVAL, 100, 60_000, 1000)?,
        probe_timeout: millis(PROBE_TIMEOUT, 100, 60_000, 2000)?,
        hung_timeout: seconds(HUNG_TIMEOUT, 0, 86_400, 60)?,
        auto_start: keys.truth(AUTO_START)?.unwrap_or(true),
        auto_rejoin: keys.truth(AUTO_REJOIN)?.unwrap_or(true),
        auto_clone: keys.truth(AUTO_CLONE)?.unwrap_or(true),
        copy: CopySettings::parse(keys)?,
        stand_in: keys.truth(STAND_IN)?.unwrap_or(true),
        saved_wal_bytes: keys.number(SAVED_WAL_SIZE, 0, 1 << 30)?.map_or(1024, i64::unsigned_abs)
            << 20,
        saved_wal_count: keys.number(SAVED_WAL_COUNT, 1, 1000)?.map_or(10, |count| count as usize),
        retry_interval,
        retry_interval_max,
        join: member(keys, JOIN)?,
        follow: member(keys, FOLLOW)?,
        on_promote: file(ON_PROMOTE)?,
        on_demote: file(ON_DEMOTE)?,
        hook_timeout: seconds(HOOK_TIMEOUT, 1, 3600, 10)?,
        hooks_as_patroni: match keys.word(HOOK_ARGUMENTS, "pgraft or patroni")? {
            None | Some("pgraft") => false,
            Some("patroni") => true,
            Some(_) => return Err(keys.bad(HOOK_ARGUMENTS, "pgraft or patroni")),
        },
        http: http(keys)?,
        http_token: file(HTTP_TOKEN_FILE)?,
        http_host_names: host_names(keys)?,
        http_cluster_urls: cluster_urls(keys)?,
        http_tls: http_tls(keys)?,
        data,
        state,
    })
}

/// `/a/data.suffix` for `/a/data`, which is on the same file system unless one of them is a mount
/// point.
pub fn beside(data: &Path, suffix: &str) -> PathBuf {
    let mut path = data.as_os_str().to_owned();
    path.push(".");
    path.push(suffix);
    path.into()
}

fn name(keys: &Keys, key: &'static str) -> Result<Option<String>, Fault> {
    let allowed = format!("1 to {NAME_BYTES_MAX} bytes without control characters");
    match keys.word(key, &allowed)? {
        None | Some("") => Ok(None),
        Some(text) if text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control) => {
            Ok(Some(text.to_owned()))
        }
        Some(_) => Err(keys.bad(key, &allowed)),
    }
}

fn conninfo(keys: &Keys) -> Result<Conninfo, Fault> {
    const ALLOWED: &str = "libpq connection parameters without passwords, such as \
                           sslmode=verify-full sslrootcert=/etc/pgraft/ca.crt";
    let text = keys.word(CONNINFO, ALLOWED)?.unwrap_or("");
    match Conninfo::parse(text) {
        Ok(info) if PASSWORDS.iter().all(|secret| info.get(secret).is_none()) => Ok(info.base()),
        _ => Err(keys.bad(CONNINFO, ALLOWED)),
    }
}

fn host(keys: &Keys) -> Result<Option<String>, Fault> {
    const ALLOWED: &str = "a host name, an IP address, or the absolute path of a socket directory";
    match keys.word(HOST, ALLOWED)? {
        None | Some("") => Ok(None),
        Some(text) if text.starts_with('/') && !text.contains(char::is_control) => {
            Ok(Some(text.to_owned()))
        }
        Some(text) if Address::new(text, 1).is_ok() => Ok(Some(text.to_owned())),
        Some(_) => Err(keys.bad(HOST, ALLOWED)),
    }
}

fn http(keys: &Keys) -> Result<Option<SocketAddr>, Fault> {
    const ALLOWED: &str =
        "an IP address of this host, 0.0.0.0 for all IPv4 addresses, or :: for all addresses";
    let address = match keys.word(HTTP_BIND_ADDRESS, ALLOWED)? {
        None | Some("") => IpAddr::from([127, 0, 0, 1]),
        Some(text) => text.parse().map_err(|_| keys.bad(HTTP_BIND_ADDRESS, ALLOWED))?,
    };
    let port = keys.number(HTTP_PORT, 1, 65_535)?.map_or(8008, |port| port as u16);
    let enabled = keys.truth(HTTP_ENABLED)?.unwrap_or(true);
    Ok(enabled.then_some(SocketAddr::new(address, port)))
}

fn http_tls(keys: &Keys) -> Result<Option<ServerFiles>, Fault> {
    let file = |key| keys.path(key, PATH_BYTES_MAX);
    let ca = file(HTTP_SSL_CA_FILE)?;
    match (file(HTTP_SSL_CERT_FILE)?, file(HTTP_SSL_KEY_FILE)?) {
        (Some(cert), Some(key)) => Ok(Some(ServerFiles { cert, key, ca })),
        (None, None) if ca.is_none() => Ok(None),
        (None, _) => Err(required(HTTP_SSL_CERT_FILE)),
        (_, None) => Err(required(HTTP_SSL_KEY_FILE)),
    }
}

fn host_names(keys: &Keys) -> Result<Vec<String>, Fault> {
    const ALLOWED: &str = "host names, separated by commas, without ports";
    let names = keys.word(HTTP_HOST_NAMES, ALLOWED)?.unwrap_or_default();
    let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
    let name = |name: &str| match Address::new(name, 1) {
        Ok(_) if !name.contains(':') => Ok(name.to_owned()),
        _ => Err(keys.bad(HTTP_HOST_NAMES, ALLOWED)),
    };
    names.map(name).collect()
}

fn cluster_urls(keys: &Keys) -> Result<Vec<String>, Fault> {
    const ALLOWED: &str = "URLs such as http://db1:8008, separated by commas";
    let urls = keys.word(HTTP_CLUSTER_URLS, ALLOWED)?.unwrap_or_default();
    let urls = urls.split(',').map(|url| url.trim().trim_end_matches('/'));
    let url = |url: &str| {
        let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
        match address.map(Address::parse) {
            Some(Ok(_)) => Ok(url.to_owned()),
            _ => Err(keys.bad(HTTP_CLUSTER_URLS, ALLOWED)),
        }
    };
    urls.filter(|url| !url.is_empty()).map(url).collect()
}

fn member(keys: &Keys, key: &'static str) -> Result<Option<Address>, Fault> {
    const ALLOWED: &str = "the host:port of a member's PostgreSQL server";
    match keys.word(key, ALLOWED)? {
        None | Some("") => Ok(None),
        Some(text) => Address::parse(text).map(Some).map_err(|_| keys.bad(key, ALLOWED)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const SAMPLE: &str = include_str!("../../../../conf/ramd.conf");

    fn load(text: &str) -> Result<Settings, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        let settings = Settings::load(file.path()).map_err(|error| error.to_string())?;
        Ok(Settings { path: PathBuf::new(), ..settings })
    }

    impl Settings {
        pub fn for_tests(text: &str) -> Settings {
            load(text).unwrap()
        }
    }

    #[test]
    fn the_sample_file_shows_every_key_with_its_default() {
        let defaults = load(SAMPLE).unwrap();
        for key in KEYS {
            let has_key = |line: &str| {
                line.trim_start_matches('#').split_once('=').is_some_and(|(k, _)| k.trim() == key)
            };
            assert!(SAMPLE.lines().any(has_key), "{key} is not in conf/ramd.conf");
        }
        let shown = SAMPLE.lines().map(|line| match line.strip_prefix('#') {
            // "#key = value" shows a default, which may be empty. "# text" is a comment.
            Some(rest) if rest.contains('=') && !rest.starts_with(' ') => match rest.trim_end() {
                rest if rest.ends_with('=') || rest.starts_with(SHMEM_KEY) => "",
                rest => rest,
            },
            _ => line,
        });
        let shown: Vec<&str> = shown.collect();
        assert_eq!(load(&shown.join("\n")).unwrap(), defaults);
    }

    #[test]
    fn errors_name_the_line_and_the_allowed_values() {
        let with = |line: &str| load(&format!("postgresql_data_directory = /data\n{line}\n"));
        assert!(with("").is_ok());
        for (line, message) in [
            ("monitor_interval_ms = 99", "from 100 to 60000"),
            ("hung_timeout_seconds = -1", "of seconds from 0 to 86400"),
            (
                "retry_interval_ms = 5000\nretry_interval_max_ms = 4999",
                "at least retry_interval_ms",
            ),
            ("ramd_state_directory = /data/state", "outside the data directory"),
            ("auto_clone_enabled = maybe", "true or false"),
            ("ramd_log_level = loud", "one of error"),
            ("postgresql_host = a b", "socket directory"),
            ("join = db1", "host:port"),
            ("follow = db1", "host:port"),
            ("create_replica_method = rsync", "absolute paths"),
            ("copy_from = db2", "primary or standby"),
            ("copy_max_rate = 1", "32kB to 1GB"),
            ("http_host_names = db1:8008", "without ports"),
            ("http_cluster_urls = http://db1:8008, db2:8008", "separated by commas"),
            ("postgresql_conninfo = sslmode", "connection parameters"),
            ("postgresql_conninfo = password=x", "without passwords"),
            ("postgresql_user = ''", ""),
            ("auto_clone = on", "unknown key"),
        ] {
            match with(line) {
                Err(error) => assert!(error.contains(message) && error.contains("line"), "{error}"),
                // An empty name means the default.
                Ok(settings) => assert_eq!((settings.user.as_str(), message), ("postgres", "")),
            }
        }
        assert!(load("").unwrap_err().contains("\"postgresql_data_directory\" is not set"));
        assert!(load("postgresql_data_directory = /\n").unwrap_err().contains("not the root"));
    }

    #[test]
    fn the_other_nodes_use_the_same_port_by_default() {
        let settings = |more: &str| {
            Settings::for_tests(&format!("postgresql_data_directory = /data\n{more}\n"))
        };
        let urls = settings("").cluster_urls(["db2", "::1", "db2"].into_iter());
        assert_eq!(urls, ["http://[::1]:8008", "http://db2:8008"]);
        let all = settings("http_bind_address = 0.0.0.0\nhttp_port = 8009");
        assert_eq!(all.own_url().unwrap(), "http://127.0.0.1:8009");
        assert_eq!(settings("http_enabled = false").own_url(), None);
    }
}
