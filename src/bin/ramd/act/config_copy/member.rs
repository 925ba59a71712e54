//! `pgraftctl config copy` on one member: edits the files, and reloads the server. If the server
//! does not work with the new files, it gets the former ones back.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::cluster::Address;
use pgraft::config_files::{File, Syntax, Tree};
use pgraft::server::auto_conf;
use pgraft::storage::replace_file;

use super::{COPY_FILES, Edit, FOR_CLIENTS, NEEDS_UPDATE, Source, rules, settings};
use crate::act::{control, start};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError, UNDEFINED_FUNCTION};
use crate::base::files::{self, link_target};
use crate::observe::configuration;
use crate::observe::server::Server;
use crate::observe::sql::{Target, query};

const TIMEOUT: Duration = Duration::from_secs(3);
/// Ends the text of a plan without edits.
pub const NO_EDITS: &str = "its files need no change";

/// What would change, as the end of the text of a plan.
pub fn plan(daemon: &Daemon, from: &Address) -> Result<String> {
    let show = |edit: &Edit| {
        let lines = edit.summary.lines().map(|line| format!("\n    {line}"));
        format!("\n  {}:{}", edit.path.display(), String::from_iter(lines))
    };
    Ok(match &edits(daemon, from)?[..] {
        [] => format!("; {NO_EDITS}"),
        edits => format!(":{}", String::from_iter(edits.iter().map(show))),
    })
}

/// Must run in the reconciler.
pub fn execute(daemon: &Daemon, from: &Address) -> Result<()> {
    let server = Server::new(daemon);
    let logins = working_logins(daemon);
    let edits = edits(daemon, from)?;
    let before = Vec::from_iter(edits.iter().map(|edit| (&edit.path, File::read(&edit.path))));
    let make = || {
        edits.iter().try_for_each(|edit| write(&edit.path, &edit.file))?;
        check_files(daemon, &server)?;
        // The postmaster handles the signal before it accepts the next connection.
        control::reload(&server)?;
        let log_in = |target| query(target, "SELECT 1", TIMEOUT).map(drop);
        logins.iter().try_for_each(log_in).map_err(Error::query("a login to this server"))
    };
    let Err(error) = make() else { return Ok(()) };
    for (path, file) in before.into_iter().filter(|(path, file)| File::read(path) != *file) {
        file.map_or_else(|| files::remove(path), |file| write(path, &file))?;
    }
    control::reload(&server)?;
    let why = format!("the copy was taken back: {error}");
    Err(Error::Refused((why.as_str(), "Remove the cause, and repeat the command.").into()))
}

fn edits(daemon: &Daemon, from: &Address) -> Result<Vec<Edit>> {
    let rows = query(&Target::member(daemon, from), Source::SQL, TIMEOUT);
    let source = Source::from_rows(rows.map_err(|error| match error {
        SqlError::Server { sqlstate, message, .. } if sqlstate == UNDEFINED_FUNCTION => {
            Error::Refused((message.as_str(), NEEDS_UPDATE).into())
        }
        error => Error::query(from)(error),
    })?)?;
    let names = ["config_file", "hba_file", "ident_file"];
    let server = Server::new(daemon);
    let value = |name: &str| configuration::value(&daemon.settings, &server, name);
    if let [name, ..] = source.lacked_by(|name| value(name).is_ok_and(|it| !it.is_empty()))[..] {
        let why = format!("node {} lacks {name}, {FOR_CLIENTS}", daemon.pgraft.node_id);
        return Err(Error::Refused((why.as_str(), COPY_FILES).into()));
    }
    let paths = configuration::values(&daemon.settings, &server, names);
    let [main, hba, ident] = paths.map(|path| path.map(PathBuf::from));
    let mut edits = rules::edits(&source, &hba?, &ident?)?;
    let files = [main?, daemon.settings.data.join(auto_conf::FILE)];
    let [own, altered] = files.map(|main| Tree::read(main, Syntax::Settings));
    edits.extend(settings::edits(&source, &own, &altered, &[]));
    Ok(edits)
}

/// The logins that work now: through the socket, and at the address that the other members know.
fn working_logins(daemon: &Daemon) -> Vec<Target> {
    let members = daemon.state.get().members;
    let own = members.iter().filter(|member| member.id == daemon.pgraft.node_id.get());
    let addresses = own.filter_map(|member| Address::parse(&member.pg_address).ok());
    let remote = addresses.map(|address| Target::member(daemon, &address));
    let all = Target::local(daemon).into_iter().chain(remote);
    all.filter(|target| query(target, "SELECT 1", TIMEOUT).is_ok()).collect()
}

/// Fails if the server would not start as a member with its files.
fn check_files(daemon: &Daemon, server: &Server) -> Result<()> {
    // To show any setting, PostgreSQL reads and checks all of them.
    if configuration::value(&daemon.settings, server, "hot_standby")? == "off" {
        return Err(Error::BrokenFile("hot_standby = off".to_owned()));
    }
    start::predict(daemon, server)
}

fn write(path: &Path, file: &File) -> Result<()> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).map_err(Error::file("create", directory))?;
    Ok(replace_file(&link_target(path), &file.contents, file.mode)?)
}
