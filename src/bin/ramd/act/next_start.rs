//! What would make the next start of the server fail, although it does not disturb one that runs.
//! PostgreSQL checks most of that itself, in a rehearsal.

use std::fmt::Display;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::unistd::{AccessFlags, access};
use pgraft::config::Config;
use pgraft::storage;

use super::debian;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{check_writable, create_dir, entries, remove_tree};
use crate::base::program::{Program, last_part};
use crate::observe::configuration::{main_files, values, values_with};
use crate::observe::server::Server;
use crate::observe::server_log::{fatal_line, without_prefix};
use crate::observe::sql::{Target, first_value, query};

/// A rehearsal that takes longer says nothing.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The directories that a start or a checkpoint needs, and that are often empty. Some programs for
/// cleaning up or copying leave empty directories out.
pub const DIRECTORIES: [&str; 7] = [
    "pg_commit_ts",
    "pg_logical/mappings",
    "pg_logical/snapshots",
    "pg_notify",
    "pg_replslot",
    "pg_tblspc",
    "pg_twophase",
];

pub fn check(daemon: &Daemon, server: &Server) -> Result<()> {
    let (settings, log) = (&daemon.settings, &daemon.settings.server_log);
    check_writable(log).map_err(|error| obstacle(log, error))?;
    // pgraft creates a missing directory.
    let raft = Config::load(&settings.pgraft_config).map(|config| config.data_dir);
    if let Some(raft) = raft.ok().filter(|raft| raft.exists()) {
        check_raft_directory(&raft)?;
    }
    // A start creates them, but the checkpoint of the shutdown would fail.
    let is_missing =
        |name: &&&str| server.postmaster().is_some() && !server.data().join(name).is_dir();
    if let Some(name) = DIRECTORIES.iter().find(is_missing) {
        return Err(obstacle(&server.data().join(name), "the directory is missing"));
    }
    // Other checks report an error in the configuration.
    let [Ok(rules), Ok(sockets)] =
        values(settings, server, ["hba_file", "unix_socket_directories"])
    else {
        return Ok(());
    };
    // PostgreSQL needs these only after the end of the rehearsal.
    File::open(&rules).map_err(|error| obstacle(Path::new(&rules), error))?;
    for directory in socket_directories(server, &sockets) {
        // A start creates a missing one.
        let existing = directory.parent().filter(|_| !directory.exists()).unwrap_or(&directory);
        access(existing, AccessFlags::W_OK).map_err(|errno| obstacle(&directory, errno.desc()))?;
    }
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let stage = settings.state.join(format!("rehearsal.{}", COUNT.fetch_add(1, Ordering::Relaxed)));
    // A full disk for ramd's state must not prevent a restart.
    let result =
        set_stage(server.data(), &stage).map_or(Ok(()), |()| rehearse(daemon, server, &stage));
    remove_tree(&stage).unwrap_or_else(|error| log::warn!("{error}"));
    result
}

/// The directories in this value of `unix_socket_directories`. A name that begins with @ is in the
/// abstract namespace.
pub fn socket_directories(server: &Server, list: &str) -> Vec<PathBuf> {
    let names = items(list).into_iter().filter(|name| !name.starts_with('@'));
    names.map(|name| server.data().join(name)).collect()
}

/// Makes a directory that looks like the data directory, without the files that a start writes.
fn set_stage(data: &Path, stage: &Path) -> Result<()> {
    const WRITTEN: [&str; 4] = ["postmaster.", "pgsql_tmp", "pg_stat_tmp", "pg_wal"];
    remove_tree(stage).and_then(|()| create_dir(stage))?;
    for entry in entries(data)? {
        if !WRITTEN.iter().any(|it| entry.file_name().to_string_lossy().starts_with(it)) {
            let link = stage.join(entry.file_name());
            symlink(entry.path(), &link).map_err(Error::file("create", &link))?;
        }
    }
    Ok(())
}

/// To compute the size of its shared memory, PostgreSQL does all of a start until it would allocate
/// that: it checks its settings against each other, and loads its libraries and its certificate.
fn rehearse(daemon: &Daemon, server: &Server, stage: &Path) -> Result<()> {
    const FILES: [&str; 6] = [
        "ssl_cert_file",
        "ssl_key_file",
        "ssl_ca_file",
        "ssl_crl_file",
        "ssl_crl_dir",
        "ssl_dh_params_file",
    ];
    let settings = &daemon.settings;
    let [config_file, _] = main_files(settings);
    let mut paths = vec![("config_file", config_file), ("data_directory", stage.to_owned())];
    let outside = values_with(settings, server, &FILES, "..");
    paths.extend(outside.into_iter().map(|(name, path)| (name, server.data().join(path))));
    // That command may ask a person.
    let passphrase = values_with(settings, server, &["ssl_passphrase_command"], "");
    let program = Program::new(&server.program("postgres"))
        .args(["-C", "shared_memory_size", "-clog_destination=stderr", "-clc_messages=C", "-D"])
        .arg(stage)
        .args(paths.iter().map(|(name, path)| format!("-c{name}={}", path.display())))
        .args(passphrase.iter().any(|(_, it)| !it.is_empty()).then_some("-cssl=off"));
    let program =
        settings.config_file.iter().fold(program, |it, file| debian::environment(it, file));
    match program.run_with(daemon, TIMEOUT, last_part) {
        Ok(ended) if !ended.status.success() && !ended.timed_out => {
            let why = without_prefix(fatal_line(&ended.stderr).unwrap_or_default());
            let why = why.replace(&*stage.to_string_lossy(), &server.data().to_string_lossy());
            Err(Error::RehearsalFailed(why))
        }
        _ => Ok(()),
    }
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
