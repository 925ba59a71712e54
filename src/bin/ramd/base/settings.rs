//! `ramd.conf`. It has the syntax of `pgraft.conf`; conf/ramd.conf describes every key.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use log::LevelFilter;
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};
use pgraft::cluster::Address;
use pgraft::config::{Config, ConfigError, Fault, Keys};
use pgraft::conninfo::{Conninfo, SECRETS as PASSWORDS};
use pgraft::repair::CopyMethod::{self, Barman, PgBackRest};
use pgraft::tls::ServerFiles;
use serde_json::{Value, json};

use super::key::Key;

/// Declares `Settings`. Each key has a field, a name, and an expression that reads it and may use
/// the fields before it. An expression after `=>` is its value in reports, if that is not the
/// field.
macro_rules! settings {
    (|$key:ident| $($(#[$doc:meta])* $field:ident: $type:ty = $name:literal, $read:expr
        $(=> $shown:expr)?;)*) => {
        pub const KEYS: &[&str] = &[$($name),*];

        /// The checked content of `ramd.conf`.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct Settings {
            pub path: PathBuf,
            $($(#[$doc])* pub $field: $type,)*
        }

        fn parse(path: &Path, keys: &Keys) -> Result<Settings, Fault> {
            $(let $key = Key { keys, name: $name }; let $field: $type = $read;)*
            Ok(Settings { path: path.to_owned(), $($field),* })
        }

        impl Settings {
            /// The value of each key; null if there is none. Secrets are in separate files.
            pub fn values(&self) -> Value {
                let Settings { $($field,)* .. } = self;
                Value::from_iter([$(($name, settings!(@show $field $(, $shown)?))),*])
            }
        }
    };
    (@show $field:ident) => { json!($field) };
    (@show $field:ident, $shown:expr) => { json!($shown) };
}

settings! { |key|
    data: PathBuf = "postgresql_data_directory", key.data_directory()?;
    /// The directory for ramd's persistent state.
    state: PathBuf = "ramd_state_directory", key.outside(&data)?.unwrap_or(beside(&data, "ramd"));
    /// The directory of PostgreSQL's programs. `None`: see `Server::with_settings`.
    bin: Option<PathBuf> = "postgresql_bin_directory", key.path()?;
    /// `postgresql.conf`, if it is outside the data directory.
    config_file: Option<PathBuf> = "postgresql_config_file", key.path()?;
    /// What the server writes before its own logging starts.
    server_log: PathBuf = "postgresql_log_file", key.path()?.unwrap_or(state.join("postgres.log"));
    /// The host of the local server. `None`: its Unix socket, or its first listen address.
    host: Option<String> = "postgresql_host", key.host()?;
    /// Further parameters of ramd's connections, without secrets.
    conninfo: Conninfo = "postgresql_conninfo", key.conninfo()? => conninfo.to_string();
    /// The role of ramd on all servers.
    user: String = "postgresql_user", key.name(conninfo.get("user"))?;
    /// A database with the extension pgraft.
    database: String = "postgresql_database", key.name(conninfo.get("dbname"))?;
    passfile: Option<PathBuf> = "postgresql_passfile", key.path()?;
    /// The role of this standby on its primary, if pgraft.conf has none.
    replication_user: String = "postgresql_replication_user", key.name(Some(&user))?;
    /// `None`: the key in pgraft.conf.
    shmem_key: Option<i32> = "postgresql_shmem_key", key.number(1, i32::MAX.into())?;
    /// How long `pg_ctl start` waits for the server.
    start_timeout: Duration = "postgresql_start_timeout_seconds", key.seconds(1, 86_400, 60)?
        => start_timeout.as_secs();
    /// After this time a fast shutdown becomes an immediate one.
    stop_timeout: Duration = "postgresql_stop_timeout_seconds", key.seconds(1, 86_400, 60)?
        => stop_timeout.as_secs();
    pgraft_config: PathBuf = "pgraft_config_file", key.path()?.unwrap_or(data.join("pgraft.conf"));
    log_level: LevelFilter = "ramd_log_level", key.level()? => log_level.as_str().to_lowercase();
    /// `None`: standard error.
    log_file: Option<PathBuf> = "ramd_log_file", key.path()?;
    /// The interval of probes.
    monitor_interval: Duration = "monitor_interval_ms", key.ms(100, 60_000, 1000)?
        => monitor_interval.as_millis();
    probe_timeout: Duration = "probe_timeout_ms", key.ms(100, 60_000, 2000)?
        => probe_timeout.as_millis();
    /// A server that has not responded for this time is restarted; zero: never.
    hung_timeout: Duration = "hung_timeout_seconds", key.seconds(0, 86_400, 60)?
        => hung_timeout.as_secs();
    /// A program that has made no progress for this time is killed.
    stall_timeout: Duration = "stall_timeout_seconds", key.seconds(1, 604_800, 1800)?
        => stall_timeout.as_secs();
    auto_start: bool = "auto_start_enabled", key.is_enabled()?;
    /// Whether a server that cannot follow the primary is made a standby again.
    auto_rejoin: bool = "auto_rejoin_enabled", key.is_enabled()?;
    /// Whether ramd may make a new copy of the primary for that.
    auto_clone: bool = "auto_clone_enabled", key.is_enabled()?;
    /// In the order of the attempts. `Basebackup` is always among them.
    copy_methods: Vec<CopyMethod> = "create_replica_method", key.copy_methods()?
        => Vec::from_iter(copy_methods.iter().map(ToString::to_string));
    /// Shell commands, to which ramd appends arguments.
    pgbackrest: String = "pgbackrest_command", key.command(copy_methods.contains(&PgBackRest))?
        => without_arguments(pgbackrest);
    barman: String = "barman_command", key.command(copy_methods.contains(&Barman))?
        => without_arguments(barman);
    /// Whether `pg_basebackup` reads from another standby if it can.
    copy_from_standby: bool = "copy_from", key.either("primary", "standby")?
        => if *copy_from_standby { "standby" } else { "primary" };
    /// In kB per second.
    copy_max_rate: Option<u64> = "copy_max_rate", key.rate()? => copy_max_rate.unwrap_or(0) << 10;
    /// Whether ramd votes for the node while its server is down.
    stand_in: bool = "stand_in_enabled", key.is_enabled()?;
    /// The limit for all saved WAL; 0: none is saved.
    saved_wal_bytes: u64 = "saved_wal_size_mb", key.number(0, 1 << 30)?.unwrap_or(1024_u64) << 20
        => saved_wal_bytes >> 20;
    saved_wal_count: usize = "saved_wal_count", key.number(1, 1000)?.unwrap_or(10);
    /// The pause after a failure. It doubles with each further one.
    retry_interval: Duration = "retry_interval_ms", key.ms(100, 600_000, 1000)?
        => retry_interval.as_millis();
    retry_interval_max: Duration = "retry_interval_max_ms", key.longest_pause(retry_interval)?
        => retry_interval_max.as_millis();
    /// The PostgreSQL address of a member whose cluster this node joins.
    join: Option<Address> = "join", key.member()? => join.as_ref().map(Address::to_string);
    /// That of a member of another cluster, for which this node founds a standby site.
    follow: Option<Address> = "follow", key.member()? => follow.as_ref().map(Address::to_string);
    /// The programs to run when this server becomes the primary, and when it is not any more.
    on_promote: Option<PathBuf> = "on_promote", key.path()?;
    on_demote: Option<PathBuf> = "on_demote", key.path()?;
    hook_timeout: Duration = "hook_timeout_seconds", key.seconds(1, 3600, 10)?
        => hook_timeout.as_secs();
    /// Whether their first argument is one of Patroni's actions.
    hooks_as_patroni: bool = "hook_arguments", key.either("pgraft", "patroni")?
        => if *hooks_as_patroni { "patroni" } else { "pgraft" };
    http_enabled: bool = "http_enabled", key.is_enabled()?;
    http_ip: IpAddr = "http_bind_address", key.bind_address()? => http_enabled.then_some(http_ip);
    http_port: u16 = "http_port", key.number(1, 65_535)?.unwrap_or(8008)
        => http_enabled.then_some(http_port);
    /// The file with the token for changes through the API.
    http_token: Option<PathBuf> = "http_token_file", key.path()?;
    /// Further host names of this node in URLs of the API.
    http_host_names: Vec<String> = "http_host_names", key.host_names()?;
    /// The URLs of all nodes' APIs. Empty: the port of this one, on the hosts of the members.
    http_cluster_urls: Vec<String> = "http_cluster_urls", key.urls()?;
    http_ca: Option<PathBuf> = "http_ssl_ca_file", key.path()?;
    http_cert: Option<PathBuf> = "http_ssl_cert_file",
        key.path_if(http_ca.is_some() || key.keys.is_set("http_ssl_key_file"))?;
    http_key: Option<PathBuf> = "http_ssl_key_file", key.path_if(http_cert.is_some())?;
}

/// Keys whose values are not shown in messages.
const SECRETS: &[&str] = &["postgresql_conninfo"];

impl Settings {
    /// Reads and checks the file.
    pub fn load(path: &Path) -> Result<Settings, ConfigError> {
        Keys::load(path, KEYS, SECRETS, |keys| parse(path, keys))
    }

    /// Where the API listens; `None`: it is disabled.
    pub fn http(&self) -> Option<SocketAddr> {
        self.http_enabled.then_some(SocketAddr::new(self.http_ip, self.http_port))
    }

    /// `None`: the API uses HTTP without TLS.
    pub fn http_tls(&self) -> Option<ServerFiles> {
        let (cert, key) = self.http_cert.clone().zip(self.http_key.clone())?;
        Some(ServerFiles { cert, key, ca: self.http_ca.clone() })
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
        let hooks = [("on_promote", &self.on_promote), ("on_demote", &self.on_demote)];
        let hooks = hooks.map(|(key, program)| (key, program.as_ref()));
        let methods = self.copy_methods.iter().filter_map(|method| match method {
            CopyMethod::Program(path) => Some(("create_replica_method", Some(path))),
            _ => None,
        });
        let programs = hooks.into_iter().chain(methods).filter_map(check);
        programs.chain(pgraft.conninfo_error.clone()).collect()
    }

    /// The log of a ramd in the background, which has no terminal for its messages.
    pub fn daemon_log(&self) -> PathBuf {
        self.log_file.clone().unwrap_or_else(|| self.state.join("ramd.log"))
    }

    fn api_scheme(&self) -> &'static str {
        if self.http_tls().is_some() { "https" } else { "http" }
    }

    /// The URL of this node's API for programs on this machine; `None`: it is disabled.
    pub fn own_url(&self) -> Option<String> {
        let mut address = self.http()?;
        match address.ip() {
            IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
        Some(format!("{}://{address}", self.api_scheme()))
    }

    /// The APIs of all nodes: `http_cluster_urls`, or this node's port on the host of each member.
    pub fn cluster_urls<'a>(&self, hosts: impl Iterator<Item = &'a str>) -> Vec<String> {
        let Some(own) = self.http().filter(|_| self.http_cluster_urls.is_empty()) else {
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

/// A command may have a password among its arguments.
fn without_arguments(command: &str) -> Option<String> {
    command.split_whitespace().next().map(|program| format!("{program} ..."))
}

/// `/a/data.suffix` for `/a/data`, which is on the same file system unless one of them is a mount
/// point.
pub fn beside(data: &Path, suffix: &str) -> PathBuf {
    let mut path = data.as_os_str().to_owned();
    path.push(".");
    path.push(suffix);
    path.into()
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

        /// Those of a node with the directories `data` and `state`, of which only the second
        /// exists.
        pub fn temporary() -> (Settings, tempfile::TempDir) {
            let dir = tempfile::tempdir().unwrap();
            let (data, state) = (dir.path().join("data"), dir.path().join("state"));
            fs::create_dir(&state).unwrap();
            let text =
                format!("postgresql_data_directory = {data:?}\nramd_state_directory = {state:?}");
            (Settings::for_tests(&text), dir)
        }
    }

    #[test]
    fn the_sample_file_shows_every_key_with_its_default() {
        let defaults = load(SAMPLE).unwrap();
        for key in KEYS {
            let has_key = |line: &str| {
                line.trim_start_matches('#').split_once('=').is_some_and(|(k, _)| k.trim() == *key)
            };
            assert!(SAMPLE.lines().any(has_key), "{key} is not in conf/ramd.conf");
        }
        let shown = SAMPLE.lines().map(|line| match line.strip_prefix('#') {
            // "#key = value" shows a default, which may be empty. "# text" is a comment.
            Some(rest) if rest.contains('=') && !rest.starts_with(' ') => match rest.trim_end() {
                rest if rest.ends_with('=') || rest.contains("shmem_key") => "",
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

    #[test]
    fn values_are_shown_as_the_file_would_have_them() {
        let shown = Settings::for_tests(
            "postgresql_data_directory = /data\njoin = db1:5432\nbarman_command = b --secret\n",
        );
        for (key, value) in [
            ("pgraft_config_file", json!("/data/pgraft.conf")),
            ("join", json!("db1:5432")),
            ("barman_command", json!("b ...")),
            ("probe_timeout_ms", json!(2000)),
            ("postgresql_shmem_key", json!(null)),
        ] {
            assert_eq!(shown.values()[key], value, "{key}");
        }
    }
}
