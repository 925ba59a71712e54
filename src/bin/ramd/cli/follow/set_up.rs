//! `--set-up` moves databases from `pgbouncer.ini` to a file that the follower may replace.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use super::Files;
use pgraft::storage::replace_file;

use super::console::Console;
use super::ini::{self, Entry, OF_STANDBYS};
use crate::base::clock::{iso8601, unix_ms};
use crate::base::error::Error;
use crate::base::files;
use crate::cli::client::Client;
use crate::cli::init::systemd;
use crate::cli::show::text;
use crate::cli::{Connection, Exit, Failure, context, output, print};
use crate::model::cluster::Cluster;
use crate::model::watch::Watch;

const HEAD: &str = "\
; pgraftctl follow pgbouncer sets host and port of these databases. You may change all else.
; A name that ends in _ro leads to the standbys, and any other one to the primary.
";

pub fn run(
    files: &Files,
    names: &[String],
    connection: &Connection,
    dry_run: bool,
) -> Result<Exit, Failure> {
    let is_plain = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c));
    let is_valid = |name: &&String| !name.is_empty() && *name != "pgbouncer" && is_plain(name);
    if let Some(name) = names.iter().find(|name| !is_valid(name) || name.ends_with(OF_STANDBYS)) {
        return Err(Failure::new(Exit::Usage, format!("invalid name of a database \"{name}\""))
            .hint("Use letters, digits, - and _, and no _ro at the end."));
    }
    let socket = Console::of(&files.ini)?.socket();
    let owner = fs::metadata(&socket).map_err(|error| {
        Failure::from(Error::file("find", &socket)(error)).hint("Start PgBouncer first.")
    })?;
    let given = match connection.url.is_empty() && files.context.exists() {
        true => context::load(&files.context, connection).map_err(Failure::refused)?.0,
        false => context::complete(connection)?,
    };
    let given = Connection { token_file: None, ..given };
    let client = Client::without_context(&given)?;
    let members = client.with_members()?;
    let watch: Watch = members.read("/api/v1/watch")?;
    // The nodes may belong to two sites, and each knows only the members of its own.
    let (mut urls, answers) = (client.urls().to_vec(), client.answers()?);
    for url in answers.iter().flat_map(|(_, it)| &it.members).filter_map(|it| it.api_url.clone()) {
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    // A member that is down must not be forgotten.
    let known = context::load(&files.context, &Connection::to(None)).map(|it| it.0.url);
    if let Some(known) = known.ok().filter(|known| urls.iter().all(|it| known.contains(it))) {
        urls = if warnings_of_silent(&client.cluster()?).is_empty() { urls } else { known };
    }

    if watch.primary.is_none() {
        return Err(Failure::refused("this node knows no primary")
            .hint("Give --url of a member of the cluster. See `pgraftctl status`."));
    }
    let followed = ini::entries(&files.databases).unwrap_or_default();
    let followed = Vec::from_iter(followed.into_iter().map(|entry| entry.key));
    let mut warnings = warnings(&client.cluster()?, &ini::entries(&files.ini)?, names, &followed);
    let other = &watch.other_site;
    let names_other = |it: &Cluster| it.site.as_ref().is_some_and(|site| site.other == *other);
    if !other.is_empty() && answers.iter().all(|(_, it)| names_other(it)) {
        warnings.push(format!(
            "PgBouncer cannot follow a move to site {}; give a node of it by --url",
            text(other)
        ));
    }

    let former = fs::read(&files.ini).map_err(Error::file("read", &files.ini))?;
    let before = [&files.databases, &files.context].map(|path| (path, fs::read(path).ok()));
    let databases = databases(files, names, &watch)?;
    let (ini, context) = (with_include(&former, files, names), context_text(&urls, &given)?);
    let [(_, old_databases), (_, old_context)] = &before;
    let after_time = |text: &[u8]| text.splitn(2, |it| *it == b'\n').last().map(<[u8]>::to_vec);
    let is_same = (ini == former && old_databases.as_ref() == Some(&databases))
        && old_context.as_deref().and_then(after_time) == after_time(context.as_bytes());
    if dry_run {
        output::changed(!is_same);
        let what = if is_same { "change nothing" } else { "change PgBouncer's files" };
        print(&format!("this would {what}\n"));
        return Ok(Exit::Success);
    }
    let (databases, _) = ini::redirect(&databases, &watch)
        .ok_or_else(|| Failure::refused("the primary has no valid address"))?;
    let created = fs::DirBuilder::new().recursive(true).mode(0o750).create(&files.directory);
    created.map_err(Error::file("create", &files.directory))?;
    let own = |path: &Path| {
        chown(path, Some(owner.uid()), Some(owner.gid()))
            .map_err(Error::file("change the owner of", path))
    };
    let write = |path: &Path, text: &[u8]| {
        replace_file(path, text, 0o600).map_err(Error::from).and_then(|()| own(path))
    };
    // In place, because the file keeps its owner and its mode.
    let write_ini =
        |text: &[u8]| fs::write(&files.ini, text).map_err(Error::file("write", &files.ini));
    let outcome = own(&files.directory)
        .and_then(|()| write(&files.databases, &databases))
        .and_then(|()| write(&files.context, context.as_bytes()))
        .and_then(|()| write_ini(&ini))
        .map_err(Failure::from)
        .and_then(|()| try_once(files));
    if let Err(failure) = outcome {
        // The first error says more.
        let _ = write_ini(&former);
        for (path, text) in before {
            let _ = text.map_or_else(|| files::remove(path), |text| write(path, &text));
        }
        let _ = fs::remove_dir(&files.directory);
        return Err(failure.and("PgBouncer's files are as they were."));
    }
    output::changed(!is_same);
    for name in names {
        print(&format!(
            "Database {name} leads to the primary, and {name}{OF_STANDBYS} to the standbys.\n"
        ));
    }
    print(&format!("Their other settings are in {}.\n", files.databases.display()));
    print(&String::from_iter(warnings.iter().map(|warning| format!("WARNING: {warning}.\n"))));
    start_service(&files.ini, is_same)
}

fn warnings_of_silent(cluster: &Cluster) -> Vec<String> {
    let silent = cluster.members.iter().filter(|member| member.api_url.is_none());
    Vec::from_iter(silent.map(|member| {
        format!("the address of the ramd of {} is unknown; give it by --url", text(&member.name))
    }))
}

fn warnings(
    cluster: &Cluster,
    entries: &[Entry],
    names: &[String],
    followed: &[String],
) -> Vec<String> {
    let mut all = warnings_of_silent(cluster);
    for name in names {
        let value = [name, "*"].into_iter().find_map(|key| ini::value(entries, "databases", key));
        if value.is_none() {
            all.push(format!("PgBouncer did not have database {name} before"));
        }
        let parameters = ini::parameters(value.unwrap_or_default());
        let own = parameters.iter().find(|(key, _)| *key == "pool_mode").map(|(_, text)| *text);
        let mode = own.or(ini::value(entries, "pgbouncer", "pool_mode"));
        if mode.is_none_or(|mode| mode.contains("session")) {
            all.push(format!(
                "with pool_mode = session, a switchover disconnects the clients of {name}"
            ));
        }
    }
    let host = |name: &str| {
        let parameters = ini::parameters(ini::value(entries, "databases", name)?);
        let of = |key| parameters.iter().find(|it| it.0 == key).map(|it| it.1);
        Some((of("host")?, of("port")))
    };
    for other in entries.iter().filter(|it| it.section == "databases").map(|it| &it.key) {
        let is_moved = |name: &String| name == other.strip_suffix(OF_STANDBYS).unwrap_or(other);
        let is_beside = |name: &String| host(name).is_some() && host(name) == host(other);
        if !followed.contains(other) && !names.iter().any(is_moved) && names.iter().any(is_beside) {
            all.push(format!(
                "database {} has the same server, but stays there without --set-up",
                text(other)
            ));
        }
    }
    all
}

/// The file with the databases. They keep the settings that they have had.
fn databases(files: &Files, names: &[String], watch: &Watch) -> Result<Vec<u8>, Failure> {
    let entries = ini::entries(&files.ini)?;
    let mut text =
        files::read(&files.databases)?.unwrap_or_else(|| format!("{HEAD}[databases]\n").into());
    if ini::cluster(&text).is_none() {
        text.splice(..0, ini::cluster_line(watch).into_bytes());
    }
    for name in names {
        for own in [name.clone(), format!("{name}{OF_STANDBYS}")] {
            if ini::lines(&text)
                .any(|(_, entry)| entry.as_ref().and_then(ini::database) == Some(&own))
            {
                continue;
            }
            let value = [&own, name, "*"]
                .into_iter()
                .find_map(|key| ini::value(&entries, "databases", key));
            let value = value.unwrap_or_default();
            let has_name = ini::parameters(value).iter().any(|(key, _)| *key == "dbname");
            let is_own = ini::value(&entries, "databases", &own).is_some();
            let dbname = if has_name || is_own { String::new() } else { format!(" dbname={name}") };
            text.extend((!text.ends_with(b"\n")).then_some(b'\n'));
            text.extend(format!("{own} = {value}{dbname}\n").bytes());
        }
    }
    Ok(text)
}

/// `pgbouncer.ini` with the databases as comments, and with the new file at both ends: PgBouncer
/// stops reading at a mistake, and the last line for a database wins.
fn with_include(former: &[u8], files: &Files, names: &[String]) -> Vec<u8> {
    let (mut text, mut includes) = (Vec::new(), false);
    for (line, entry) in ini::lines(former) {
        let name = entry.as_ref().and_then(ini::database).unwrap_or_default();
        if names.iter().any(|own| own == name.strip_suffix(OF_STANDBYS).unwrap_or(name)) {
            text.extend(b";; moved by pgraftctl follow: ");
        }
        includes |= entry.is_some_and(|Entry { value, .. }| Path::new(&value) == files.databases);
        text.extend(line);
    }
    if !includes {
        let include = format!("%include {}\n", files.databases.display());
        let head = format!("; Included twice, because PgBouncer stops at an error.\n{include}");
        text = [head.as_bytes(), &text, b"\n", include.as_bytes()].concat();
    }
    text
}

fn context_text(urls: &[String], given: &Connection) -> Result<String, Error> {
    // A change of this file makes a running follower read again which cluster it follows.
    let mut text = format!("# Set up at {}.\n", iso8601(unix_ms()));
    text += &format!("url = {}\n", serde_json::json!(urls.join(", ")));
    for (key, file) in [
        ("ca_file", &given.ca_file),
        ("cert_file", &given.cert_file),
        ("key_file", &given.key_file),
    ] {
        if let Some(file) = file {
            let file = std::path::absolute(file).map_err(Error::file("find", file))?;
            text += &format!("{key} = {}\n", serde_json::json!(file.to_string_lossy()));
        }
    }
    Ok(text)
}

/// Runs the follower as the user of PgBouncer, as the service will.
fn try_once(files: &Files) -> Result<(), Failure> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("pgraftctl").args(["follow", "pgbouncer", "--once", "--ini"]).arg(&files.ini);
    let output = command.env_clear().output().map_err(Error::system("run the follower"))?;
    let said = String::from_utf8_lossy(&output.stderr).replace("pgraftctl: ", "");
    output.status.success().then_some(()).ok_or_else(|| Failure::refused(said.trim()))
}

/// A follower that runs with the same files is not interrupted.
fn start_service(ini: &Path, is_same: bool) -> Result<Exit, Failure> {
    let escape = ["--path", "--template=pgraft-pgbouncer@.service"];
    let unit = systemd::is_running()
        .then(|| systemd::run(Command::new("systemd-escape").args(escape).arg(ini)));
    let start = |unit: String| {
        let mut verbs = ["enable", if is_same { "start" } else { "restart" }].into_iter();
        verbs.try_for_each(|verb| {
            systemd::run(Command::new("systemctl").args([verb, unit.trim()])).map(drop)
        })?;
        Ok(unit)
    };
    let by_hand =
        format!("Keep this command running: pgraftctl follow pgbouncer --ini {}", ini.display());
    match unit
        .map(|unit| unit.and_then(start))
        .transpose()
        .map_err(|failure: Failure| failure.hint(&by_hand))?
    {
        Some(unit) => print(&format!("The service {} follows the primary.\n", unit.trim())),
        None => print(&format!("{by_hand}\n")),
    };
    Ok(Exit::Success)
}
