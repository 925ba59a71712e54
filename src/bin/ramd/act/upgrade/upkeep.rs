//! The work on the primary after it has changed its major version. A failure is a note for the
//! user, because the server works nevertheless.

use std::path::{Path, PathBuf};

use pgraft::wal_files::timeline_of;

use super::{TIMEOUT, refusal};
use crate::act::copy::LABEL;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{entries, read_text};
use crate::base::program::Program;
use crate::observe::configuration;
use crate::observe::server::Server;
use crate::observe::sql::{Target, texts};

const OUTDATED: &str = "SELECT format('ALTER EXTENSION %I UPDATE', name) \
    FROM pg_available_extensions WHERE installed_version <> default_version";

/// The role that owns the catalogs, on the running server. ramd's own role can neither read the
/// whole schema nor update an extension.
pub struct Superuser {
    pub name: String,
    target: Target,
    host: String,
    port: u16,
}

impl Superuser {
    pub fn log_in(daemon: &Daemon) -> Result<Superuser> {
        let postmaster = Server::new(daemon).postmaster().ok_or(Error::ServerDown)?;
        let own = Target::of(daemon, &postmaster).ok_or(Error::NotListening)?;
        let name = texts::<1>(&own, "SELECT rolname FROM pg_roles WHERE oid = 10", TIMEOUT);
        let name = name.map_err(Error::query("the server"))?.concat().concat();
        let host = postmaster.hosts(&daemon.settings.data).into_iter().next().unwrap_or_default();
        let port = postmaster.port.unwrap_or_default();
        let target = Target::private(Path::new(&host), port, &name);
        texts::<1>(&target, "SELECT", TIMEOUT).map_err(|error| {
            let hint =
                format!("Add `local all {name} peer` to pg_hba.conf, or a line to ~/.pgpass.");
            refusal(format!("ramd cannot log in as superuser \"{name}\": {error}"), &hint)
        })?;
        Ok(Superuser { name, target, host, port })
    }

    /// A query in a database, or in any if its name is empty.
    pub fn texts<const N: usize>(&self, database: &str, sql: &str) -> Result<Vec<[String; N]>> {
        let target = match database {
            "" => self.target.clone(),
            name => self.target.clone().with_database(name),
        };
        texts(&target, sql, TIMEOUT).map_err(Error::query("the server"))
    }

    pub fn databases(&self) -> Result<Vec<String>> {
        let sql = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";
        Ok(self.texts::<1>("", sql)?.concat())
    }

    /// The options with which a program logs in.
    pub fn login(&self) -> [String; 4] {
        let Superuser { name, host, port, .. } = self;
        [
            format!("--host={host}"),
            format!("--port={port}"),
            format!("--username={name}"),
            "-w".into(),
        ]
    }
}

/// Returns what has failed. Unless the version `is_new`, only the archive needs attention.
pub fn run(daemon: &Daemon, server: &Server, is_new: bool) -> Result<Vec<String>> {
    let mut failures = Vec::new();
    let mut attempt = |what: &str, outcome: Result<()>| match outcome {
        Err(error) if daemon.is_exiting() || server.postmaster().is_none() => Err(error),
        Err(error) => {
            failures.push(format!("{what} has failed: {error}"));
            Ok(())
        }
        Ok(()) => Ok(()),
    };
    let command = configuration::value(&daemon.settings, server, "archive_command")?;
    if let Some(pgbackrest) = pgbackrest_in(&command) {
        let program = Program::shell(&pgbackrest.join(" ")).arg("stanza-upgrade");
        attempt("pgbackrest stanza-upgrade", program.run(daemon).map(drop))?;
    }
    if !is_new {
        return Ok(failures);
    }
    let superuser = match Superuser::log_in(daemon) {
        Ok(superuser) => superuser,
        Err(error) => {
            return attempt("the update of the extensions", Err(error)).map(|()| failures);
        }
    };
    for database in superuser.databases()? {
        for [sql] in superuser.texts(&database, OUTDATED)? {
            let updated = superuser.texts::<1>(&database, &sql).map(drop);
            attempt(&format!("{sql} in database \"{database}\""), updated)?;
        }
    }
    // `pg_upgrade` keeps most statistics.
    let vacuumdb = Program::client(&server.program("vacuumdb"), None).args(superuser.login());
    let options = ["--all", "--analyze-in-stages", "--missing-stats-only", "--quiet"];
    attempt("vacuumdb", vacuumdb.args(options).run(daemon).map(drop))?;
    Ok(failures)
}

/// The program and those options in an `archive_command` that all commands of pgBackRest take.
fn pgbackrest_in(command: &str) -> Option<Vec<&str>> {
    let words = command.split_whitespace().skip_while(|it| !it.ends_with("pgbackrest"));
    let words = Vec::from_iter(words.take_while(|it| !["&&", "||", ";", "|"].contains(it)));
    let is_common = |word: &str| {
        ["--stanza", "--config", "--repo", "--pg"].iter().any(|it| word.starts_with(it))
    };
    let is_value =
        |pair: &[&str]| is_common(pair[0]) && !pair[0].contains('=') && !pair[1].starts_with('-');
    let options = words.windows(2).filter(|it| is_common(it[1]) || is_value(it)).map(|it| it[1]);
    words.contains(&"archive-push").then(|| [words[0]].into_iter().chain(options).collect())
}

/// The configuration files of pgBackRest, if the command runs that.
pub fn files_of_pgbackrest(command: &str) -> Vec<PathBuf> {
    let Some(words) = pgbackrest_in(command) else { return Vec::new() };
    if let Some((_, rest)) = words.join("=").split_once("=--config=") {
        return Vec::from_iter(rest.split('=').next().map(PathBuf::from));
    }
    let more = entries("/etc/pgbackrest/conf.d".as_ref()).unwrap_or_default();
    let usual = ["/etc/pgbackrest/pgbackrest.conf", "/etc/pgbackrest.conf"].map(PathBuf::from);
    more.iter().map(|it| it.path()).chain(usual).collect()
}

/// Whether this primary has the history file of a backup since its change of the version. The
/// copies for standbys do not count.
pub fn has_backup(daemon: &Daemon) -> Result<bool> {
    let first = daemon.upgrade().1.as_ref().and_then(|it| it.converted).map(|it| it.timeline);
    for file in entries(&daemon.settings.data.join("pg_wal"))? {
        let name = file.file_name().to_string_lossy().into_owned();
        if name.ends_with(".backup")
            && name.get(..24).and_then(timeline_of) >= first
            && read_text(&file.path())?.is_some_and(|text| !text.contains(LABEL))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stanza_and_the_files_of_pgbackrest_are_taken_from_its_command() {
        for (command, expected, file) in [
            ("cp %p /archive/%f", None, None),
            ("pgbackrest --stanza=a archive-push %p", Some("pgbackrest --stanza=a"), None),
            (
                "nice /bin/pgbackrest --archive-async --config /c --stanza a archive-push %p && :",
                Some("/bin/pgbackrest --config /c --stanza a"),
                Some("/c"),
            ),
            ("pgbackrest archive-push %p --config=/c", Some("pgbackrest --config=/c"), Some("/c")),
        ] {
            assert_eq!(pgbackrest_in(command).map(|it| it.join(" ")).as_deref(), expected);
            assert!(file.is_none_or(|it| files_of_pgbackrest(command) == [Path::new(it)]));
        }
    }
}
