//! What would make the next start of the server fail, although it does not disturb one that runs.

use std::fmt::Display;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::unistd::{AccessFlags, access};
use pgraft::config::Config;
use pgraft::storage;
use pgraft::tls::{Identity, Problem};

use super::configuration::values;
use super::server::Server;
use super::sql::{Target, first_value, query};
use crate::base::error::{Error, Result};
use crate::base::files::check_writable;
use crate::base::settings::Settings;

/// The directories that a start or a checkpoint needs, and that are often empty. Some programs for
/// cleaning up or copying leave empty directories out.
const DIRECTORIES: [&str; 7] = [
    "pg_commit_ts",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_notify",
    "pg_replslot",
    "pg_tblspc",
    "pg_twophase",
];

pub fn check(settings: &Settings, server: &Server) -> Result<()> {
    let log = &settings.server_log;
    check_writable(log).map_err(|error| obstacle(log, error))?;
    // pgraft creates a missing directory.
    let raft = Config::load(&settings.pgraft_config).map(|config| config.data_dir);
    if let Some(raft) = raft.ok().filter(|raft| raft.exists()) {
        check_raft_directory(&raft)?;
    }
    if let Some(name) =
        DIRECTORIES.iter().find(|it| server.has_data() && !server.data().join(it).is_dir())
    {
        return Err(obstacle(&server.data().join(name), "the directory is missing"));
    }
    // The rule of checkDataDir().
    if settings.data.metadata().is_ok_and(|it| it.mode() & 0o027 != 0) {
        return Err(obstacle(&settings.data, "its mode must be 0700 or 0750"));
    }
    let names = [
        "hba_file",
        "wal_level",
        "max_wal_senders",
        "shared_preload_libraries",
        "dynamic_library_path",
        "unix_socket_directories",
        "ssl",
    ];
    // Other checks report an error in the configuration.
    let [Ok(rules), Ok(level), Ok(senders), Ok(libraries), Ok(path), Ok(sockets), Ok(ssl)] =
        values(settings, server, names)
    else {
        return Ok(());
    };
    File::open(&rules).map_err(|error| obstacle(Path::new(&rules), error))?;
    if level == "minimal" && senders != "0" {
        return Err(Error::BrokenFile("wal_level = minimal".to_owned()));
    }
    if let Some(name) = missing_library(server, &libraries).filter(|_| path == "$libdir") {
        return Err(Error::BrokenFile(format!("library \"{name}\", which is missing")));
    }
    // A name that begins with @ is in the abstract namespace.
    for name in items(&sockets).iter().filter(|name| !name.starts_with('@')) {
        let directory = settings.data.join(name);
        access(&directory, AccessFlags::W_OK)
            .map_err(|errno| obstacle(&directory, errno.desc()))?;
    }
    if ssl == "on" { check_tls(settings, server) } else { Ok(()) }
}

/// The first error in `pg_hba.conf` of a running server. A line that has a type was accepted, and
/// its error is only a warning, as for `hostssl` while `ssl` is off.
pub fn error_in_rules(server: &Target, timeout: Duration) -> Option<String> {
    let sql = "SELECT format('line %s of %s: %s', line_number, file_name, error) \
               FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL";
    first_value(query(server, sql, timeout).ok()?)
}

/// Checks the owner and the mode of `raft_data_dir`, and the files that pgraft writes in place.
fn check_raft_directory(raft: &Path) -> Result<()> {
    storage::check_owner(raft)?;
    storage::Identity::load(raft)?;
    let segments = fs::read_dir(raft.join("log")).into_iter().flatten().flatten();
    let segments = segments.map(|it| it.path()).filter(|it| it.extension() == Some("log".as_ref()));
    let others = ["LOCK", "CLAIM", "log", "snapshot"].map(|name| raft.join(name));
    [raft.to_owned()]
        .into_iter()
        .chain(others)
        .chain(segments)
        .filter(|path| path.exists())
        .try_for_each(|path| check_writable(&path).map_err(|error| obstacle(&path, error)))
}

fn obstacle(file: &Path, why: impl Display) -> Error {
    Error::BrokenFile(format!("{file:?}: {why}"))
}

/// `$libdir` is where the running server has found pgraft, if PostgreSQL's libraries are there.
fn missing_library(server: &Server, libraries: &str) -> Option<String> {
    let maps = fs::read_to_string(format!("/proc/{}/maps", server.postmaster()?.pid)).ok()?;
    let line = maps.lines().find(|line| line.contains("/pgraft.so"))?;
    let libdir =
        Path::new(&line[line.find('/')?..]).parent().filter(|it| it.join("plpgsql.so").exists())?;
    let exists = |name: &str| match name.strip_prefix("$libdir/") {
        None if name.contains('/') => server.data().join(name).is_file(),
        inside => libdir.join(inside.unwrap_or(name)).is_file(),
    };
    items(libraries).into_iter().find(|name| !exists(name) && !exists(&format!("{name}.so")))
}

/// The items of a list. `ALTER SYSTEM` makes one item of a string that has commas.
pub fn items(list: &str) -> Vec<String> {
    let mut is_quoted = false;
    let items = list.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    items
        .map(|item| item.trim().trim_matches('"').to_owned())
        .filter(|_| !list.is_empty())
        .collect()
}

fn check_tls(settings: &Settings, server: &Server) -> Result<()> {
    let names = ["ssl_key_file", "ssl_cert_file", "ssl_ca_file", "ssl_crl_file"];
    let [Ok(key), Ok(cert), Ok(ca), Ok(crl)] = values(settings, server, names) else {
        return Ok(());
    };
    let open = |name: &str| {
        let path = settings.data.join(name);
        File::open(&path).and_then(|it| it.metadata()).map_err(|error| obstacle(&path, error))
    };
    [&ca, &crl].into_iter().filter(|it| !it.is_empty()).try_for_each(|it| open(it).map(drop))?;
    // pgraft creates a certificate for a server that has none.
    let is_absent = |name: &str, default| name == default && !settings.data.join(name).exists();
    if is_absent(&cert, "server.crt") && is_absent(&key, "server.key") {
        return Ok(());
    }
    open(&cert)?;
    let (file, key) = (open(&key)?, settings.data.join(key));
    // The rule of check_ssl_key_file_permissions().
    if file.mode() & if file.uid() == 0 { 0o037 } else { 0o077 } != 0 {
        return Err(obstacle(&key, "the key has group or world access"));
    }
    // PostgreSQL can use keys that ramd cannot, for example encrypted ones.
    match Identity::load(&settings.data.join(cert), &key).map_err(|error| error.problem) {
        Err(Problem::WrongKey { .. }) => {
            Err(obstacle(&key, "the key does not match the certificate"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_split_as_postgresql_does_it() {
        assert!(items("").is_empty());
        assert_eq!(items("pgraft, \"$libdir/a b\""), ["pgraft", "$libdir/a b"]);
        assert_eq!(items("\"pgraft,pg_cron\""), ["pgraft,pg_cron"]);
        assert_eq!(items("pgraft,"), ["pgraft", ""]);
    }
}
