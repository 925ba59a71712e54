//! `pgraftctl leave`: makes a member's server, or a restored backup, a plain server. A file in its
//! data directory tells pgraft, which removes its settings and slots ([`pgraft::server::release`]).

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::archive::closed;
use pgraft::cluster::site::HOLD_SUBSCRIPTIONS;
use pgraft::cluster::{SettingChanges, StateCopy};
use pgraft::config::Config;
use pgraft::label_file;
use pgraft::repair::Stage;
use pgraft::server::auto_conf;
use pgraft::server::reconciler::SavedSettings;
use pgraft::server::release::{self, LEFT_FILE};
use pgraft::shmem::NodeState;
use pgraft::storage::Owner;

use super::change::{confirm, dry_run, execute};
use super::client::Client;
use super::context::{RAMD_CONF, with_ramd_conf};
use super::init::access::as_owner_of;
use super::init::systemd;
use super::servers::POLL_INTERVAL;
use super::{Exit, Failure, How, output, print};
use crate::act::slots;
use crate::act::standby::{alter, altered};
use crate::base::error::Error;
use crate::base::files::{read, read_json, remove, replace};
use crate::base::lock::{LockFile, lock_data_directory};
use crate::base::settings::Settings;
use crate::model::answer::DryRun;
use crate::model::change::{Change, NodeName};
use crate::model::cluster::Cluster;
use crate::model::member::Role;
use crate::model::problem::{Finding, Severity};
use crate::model::state::State;
use crate::observe::page::PageReader;
use crate::observe::server::Server;
use crate::observe::{configuration, unarchived};

/// For the end of ramd, and for the server to do its part.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The values in `postgresql.auto.conf` that [`NO_ARCHIVING`] has replaced.
const ARCHIVING_FILE: &str = "pgraft.archiving";
/// The first setting needs a restart, so a running server also gets the others.
const NO_ARCHIVING: [(&str, &str); 3] =
    [("archive_mode", "off"), ("archive_command", ""), ("archive_library", "")];
/// With an empty command, a server keeps all its WAL. That is right only while it may be a member.
const DISCARD: (&str, &str) = ("archive_command", "true");

#[derive(Args, Debug)]
pub struct Options {
    /// The data directory of a restored backup. Default: that of this machine's ramd.
    #[arg(short = 'D', long, value_name = "DIRECTORY")]
    pgdata: Option<PathBuf>,
    /// Also if the archive lacks WAL of this server, if no majority answers, or on a clone of a
    /// member's machine. In the last two cases, the node is not removed from its cluster.
    #[arg(long, conflicts_with = "pgdata")]
    force: bool,
    #[command(flatten)]
    how: How,
}

fn refused(message: impl ToString) -> Failure {
    Failure::new(Exit::Refused, message.to_string())
}

pub fn run(options: &Options) -> Result<Exit, Failure> {
    let ramd_conf = with_ramd_conf(&options.how.connection)?.1;
    let settings = options.pgdata.is_none().then(|| Settings::load(&ramd_conf)).transpose();
    let settings = settings.map_err(|error| refused(error).hint("For a backup, use --pgdata."))?;
    let data = settings.as_ref().map(|it| it.data.clone()).or(options.pgdata.clone());
    let data = data.unwrap_or_default();
    let server = Server::in_directory(&data);
    if !server.has_data() {
        return Err(refused(format!("{data:?} is not a data directory that you can read")));
    }
    let is_own = |own: Settings| own.data.canonicalize().ok() == data.canonicalize().ok();
    let removal = match &settings {
        Some(settings) => {
            options.await_repair(settings).and_then(|()| options.removal(settings))?
        }
        None if !Settings::load(&ramd_conf).is_ok_and(is_own)
            && lock_data_directory(&data).is_ok() =>
        {
            None
        }
        None => return Err(refused("a ramd controls this server").hint("Leave out --pgdata.")),
    };
    let mut what = format!(
        "{}{}let the server in {data:?} accept writes without a cluster",
        if removal.is_some() { "remove this node from its cluster, " } else { "" },
        if settings.is_some() { "stop ramd, and " } else { "" }
    );
    if let Some(gap) = settings.as_ref().and_then(|settings| gap_in_archive(settings, &server)) {
        if !options.force {
            return Err(refused(gap)
                .hint("Let ramd and the server run until they have archived it, or add --force."));
        }
        what += &format!("; WARNING: {gap}");
        if options.how.mode.yes && !options.how.mode.dry_run {
            notice!("{what}");
        }
    }
    let is_member = !data.join(LEFT_FILE).exists();
    // Even a server without subscriptions may get some from WAL that it has yet to replay.
    let holds = is_member
        && !settings.as_ref().is_some_and(|settings| options.is_writer(settings))
        && !is_last_member(&data, &ramd_conf);
    let archives = |settings: &Settings| {
        let server = Server::with_settings(settings, None);
        !configuration::value(settings, &server, "archive_mode").is_ok_and(|mode| mode == "off")
    };
    let stops_archiving = holds && settings.as_ref().is_none_or(archives);
    if holds {
        what += "; any subscriptions are held";
    }
    if stops_archiving {
        what += "; archiving is turned off";
    }
    if let Some((client, change)) = &removal {
        let warnings = dry_run(client, change)?.data::<DryRun>()?.warnings;
        what.extend(warnings.iter().filter(|it| it.severity > Severity::Note).map(Finding::clause));
    }
    if options.how.mode.dry_run {
        output::changed(is_member);
        print(&format!("this would {what}\n"));
        return Ok(Exit::Success);
    }
    if !options.how.mode.yes {
        confirm(&what)?;
    }
    output::changed(is_member);
    if let Some((client, change)) = &removal {
        execute(client, change)?;
    }
    if let Some(settings) = &settings {
        stop_ramd(settings, &ramd_conf)?;
        if is_incomplete(settings)? {
            return Err(refused("a repair has just begun, so the data directory is incomplete")
                .hint("Start ramd, add the node again, and repeat the command after the repair."));
        }
    }
    if holds {
        hold_subscriptions(&data, Some("on"))?;
    }
    let may_archive_now = stops_archiving && server.postmaster().is_some();
    if stops_archiving {
        stop_archiving(&data, &NO_ARCHIVING[..if may_archive_now { 3 } else { 1 }])?;
    }
    let released = release(&server);
    if holds && !data.join(LEFT_FILE).exists() {
        // pgraft has refused, and the server remains a member.
        hold_subscriptions(&data, None)?;
        resume_archiving(&data)?;
    } else if may_archive_now {
        stop_archiving(&data, &[DISCARD])?;
    }
    if let Some(postmaster) = server.postmaster().filter(|_| holds) {
        kill(Pid::from_raw(postmaster.pid), Signal::SIGHUP).map_err(refused)?;
    }
    released?;
    print("The server belongs to no cluster.\n");
    if stops_archiving {
        print(
            "Archiving is off. To use an archive that no other server writes to, set \
             archive_command and archive_mode by ALTER SYSTEM, and restart the server.\n",
        );
    }
    if holds {
        print(&format!(
            "Any subscriptions are held. If no other server runs them, run ALTER SYSTEM RESET \
             {HOLD_SUBSCRIPTIONS}, and reload the configuration.\n"
        ));
    }
    if settings.is_none() || (options.force && removal.is_none()) {
        print(
            "Its cluster is unchanged, and may accept writes, too. If this server is still a \
             member there, and not a copy of one, run `pgraftctl remove`.\n",
        );
    }
    if settings.is_some() && server.postmaster().is_none() {
        print("It is down, and ramd no longer starts it.\n");
    } else if server.is_standby().unwrap_or(false) {
        print("It is a standby. To let it accept writes, run SELECT pg_promote().\n");
    } else if settings.is_some() {
        print("It accepts writes.\n");
    }
    if settings.is_some() {
        print("Remove it from the hosts of the cluster's clients.\n");
    }
    Ok(Exit::Success)
}

/// Describes the WAL on this machine that would never be archived if the server left now.
fn gap_in_archive(settings: &Settings, server: &Server) -> Option<String> {
    // The archiver of a running server may be about to take its files.
    let own_wal = server.postmaster().is_none().then(|| settings.data.join("pg_wal"));
    [unarchived::directory(settings)].into_iter().chain(own_wal).find_map(|kept| {
        if let Err(error) = unarchived::waiting(&kept) {
            return Some(format!("the archive may lack WAL: {error}"));
        }
        let first = unarchived::first_needed(&kept)?;
        Some(format!("the archive lacks WAL from {first} on, which is in {kept:?}"))
    })
}

/// Two servers with the same subscription would each get a part of its changes.
pub fn hold_subscriptions(data: &Path, value: Option<&str>) -> Result<(), Failure> {
    as_owner(data, || alter(data, [(HOLD_SUBSCRIPTIONS, value.map(str::to_owned))]))
}

/// The timeline of this server would mislead every restore from the archive of its cluster.
fn stop_archiving(data: &Path, settings: &[(&str, &str)]) -> Result<(), Failure> {
    as_owner(data, || {
        let mut former: SettingChanges = read_json(&data.join(ARCHIVING_FILE))?;
        for (name, _) in settings {
            former.entry((*name).to_owned()).or_insert(altered(data, name)?);
        }
        replace(&data.join(ARCHIVING_FILE), serde_json::to_vec(&former).unwrap_or_default())?;
        alter(data, settings.iter().map(|(name, value)| (*name, Some((*value).to_owned()))))
    })
}

/// Undoes that for a member, except for the settings that the administrator has changed since.
pub fn resume_archiving(data: &Path) -> Result<(), Failure> {
    as_owner(data, || {
        let mut former: SettingChanges = read_json(&data.join(ARCHIVING_FILE))?;
        let mut changes = Vec::new();
        for (name, value) in NO_ARCHIVING.into_iter().chain([DISCARD]) {
            if altered(data, name)?.as_deref() == Some(value) {
                changes.extend(former.remove(name).map(|former| (name, former)));
            }
        }
        alter(data, changes)?;
        remove(&data.join(ARCHIVING_FILE))
    })
}

/// Whether the files show that this is the only member of its cluster, and not a copy of it. That
/// also works while the server or ramd is down, and without a ramd.
fn is_last_member(data: &Path, ramd_conf: &Path) -> bool {
    let of_ramd = Settings::load(ramd_conf).map(|settings| settings.pgraft_config);
    let files = of_ramd.into_iter().chain([data.join("pgraft.conf")]);
    files.filter_map(|file| Config::load(&file).ok()).any(|config| {
        let is_alone = |copy: StateCopy| {
            let own = copy.state.members.get(&config.node_id);
            copy.state.members.len() == 1
                && own.is_some_and(|own| UdpSocket::bind((own.raft_address.host(), 0)).is_ok())
        };
        config.data_dir.exists()
            && Owner::other_than(data, &config.data_dir).is_ok_and(|other| other.is_none())
            && StateCopy::load(data, &config.cluster_id).is_some_and(is_alone)
    })
}

fn as_owner(data: &Path, write: impl FnOnce() -> Result<(), Error>) -> Result<(), Failure> {
    Ok(as_owner_of(data, || Ok(write())).map_err(Error::file("write", data))??)
}

/// Whether a repair has begun to change the data directory.
fn is_incomplete(settings: &Settings) -> Result<bool, Failure> {
    let state: State = read_json(&settings.state.join("state.json"))?;
    Ok(state.progress.stage != Stage::None)
}

/// Whether this node knows that it was removed. Another one may have its id now.
fn is_removed(settings: &Settings) -> bool {
    let read = |config| PageReader::new(settings, &config).read().ok();
    let page = Config::load(&settings.pgraft_config).ok().and_then(read);
    page.is_some_and(|page| page.state == NodeState::Removed)
}

/// The address of the member with this node's id, if that member is on another machine or has
/// another Raft address.
fn runs_elsewhere<'a>(cluster: &'a Cluster, settings: &Settings, node: u32) -> Option<&'a str> {
    let member = cluster.member(node)?;
    let state: State = read_json(&settings.state.join("state.json")).unwrap_or_default();
    let own = state.members.into_iter().find(|it| it.id == node).and_then(|it| it.raft_address);
    let other = member.raft_address.as_deref().filter(|now| own.is_some_and(|own| own != *now));
    member.host.as_deref().filter(|host| UdpSocket::bind((*host, 0)).is_err()).or(other)
}

impl Options {
    /// Whether the server of this node accepts the writes of its cluster.
    fn is_writer(&self, settings: &Settings) -> bool {
        let cluster = Client::new(&self.how.connection).and_then(|client| client.cluster());
        let own = Config::load(&settings.pgraft_config).map(|own| own.node_id.get());
        cluster.ok().zip(own.ok()).is_some_and(|(cluster, own)| {
            cluster.verdict.node_id == Some(own)
                && (runs_elsewhere(&cluster, settings, own).is_none() && !is_removed(settings))
        })
    }

    /// Waits while ramd repairs the server, or is about to, as after a switchover.
    fn await_repair(&self, settings: &Settings) -> Result<(), Failure> {
        let own = Config::load(&settings.pgraft_config).map_err(refused)?.node_id.get();
        let is_due = |cluster: Cluster| {
            let may_rejoin = settings.auto_rejoin && !cluster.pause;
            let member = cluster.member(own);
            member.is_some_and(|it| it.repair.is_some() || (it.role == Role::Deposed && may_rejoin))
        };
        if !LockFile::is_locked(&settings.state) {
            let interrupted = refused("a repair of this server was interrupted")
                .hint("Start ramd, which completes it, and repeat the command.");
            return if is_incomplete(settings)? { Err(interrupted) } else { Ok(()) };
        }
        let cluster = || Client::new(&self.how.connection).and_then(|client| client.cluster());
        let is_idle =
            || Ok(!is_incomplete(settings)? && (self.force || !cluster().is_ok_and(is_due)));
        wait("ramd is repairing this server", is_idle)
    }

    /// The request that removes this node, if it is one of several members.
    fn removal(&self, settings: &Settings) -> Result<Option<(Client, Change)>, Failure> {
        let config = Config::load(&settings.pgraft_config).map_err(refused)?;
        let own = config.node_id.get();
        if settings.data.join(LEFT_FILE).exists() {
            return Ok(None);
        }
        let client = Client::new(&self.how.connection)?.with_members();
        let known = client.and_then(|client| Ok((client.cluster()?, client)));
        let (cluster, client) = match known {
            Ok((cluster, client)) if cluster.has_quorum => (cluster, client),
            _ if self.force => return Ok(None),
            _ => {
                return Err(refused("no majority of the nodes answers").hint(
                    "Check the network first, because the other nodes may have a primary. If they \
                     are lost, use `pgraftctl recover` to go on with the cluster, or add --force.",
                ));
            }
        };
        if is_removed(settings) {
            return Ok(None);
        }
        if let Some(host) = runs_elsewhere(&cluster, settings, own) {
            let refusal = refused(format!("node {own} runs at {host}, which is not this machine"));
            return self.force.then_some(None).ok_or(refusal.hint(
                "On a clone or a replaced machine, add --force, which does not change the cluster. \
                 Behind address translation, first run `pgraftctl remove`.",
            ));
        }
        if cluster.member(own).is_none() || cluster.members.len() + cluster.witnesses.len() == 1 {
            return Ok(None);
        }
        if cluster.primary_id == Some(own) {
            let hint = "First run `pgraftctl switchover`, or remove the other nodes.";
            return Err(refused("this server is the primary").hint(hint));
        }
        Ok(Some((client, Change::RemoveNode { node: NodeName(own.to_string()), force: false })))
    }
}

fn wait(what: &str, mut holds: impl FnMut() -> Result<bool, Failure>) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    while !holds()? {
        if Instant::now() >= deadline {
            return Err(refused(what).hint("See the log of the server, and repeat the command."));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn stop_ramd(settings: &Settings, ramd_conf: &Path) -> Result<(), Failure> {
    if systemd::is_running() && ramd_conf == Path::new(RAMD_CONF) {
        systemd::disable_ramd()?;
    }
    if let Some(pid) = LockFile::holder(&settings.state) {
        kill(Pid::from_raw(pid), Signal::SIGTERM).map_err(refused)?;
    }
    wait("ramd does not end", || Ok(!LockFile::is_locked(&settings.state)))
}

/// pgraft removes the file while its node is a member, and may not know of the removal yet.
fn release(server: &Server) -> Result<(), Failure> {
    let (data, path) = (server.data(), server.data().join(LEFT_FILE));
    wait("pgraft does not release the server, which may still be a member", || {
        as_owner(data, || replace(&path, ""))?;
        let Some(postmaster) = server.postmaster() else {
            return as_owner(data, || release_stopped(data)).map(|()| true);
        };
        kill(Pid::from_raw(postmaster.pid), Signal::SIGHUP).map_err(refused)?;
        sleep(POLL_INTERVAL);
        Ok(["pgraft.member", StateCopy::FILE].iter().all(|name| !data.join(name).exists()))
    })
}

/// Removes pgraft's settings, slots and label from a stopped server, which may next start without
/// pgraft.
fn release_stopped(data: &Path) -> Result<(), Error> {
    closed::convert(data).map_err(Error::file("write", data))?;
    let text = read(&data.join(auto_conf::FILE))?.unwrap_or_default();
    let present = auto_conf::values(&String::from_utf8_lossy(&text));
    let changes = release::settings(&present, &SavedSettings::default(), true);
    alter(data, changes.iter().map(|(name, value)| (name.as_str(), value.clone())))?;
    slots::drop_all(data)?;
    match label_file::is_original(data) {
        Some(true) => remove(&data.join(label_file::NAME)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_joins_again_archives_as_before_unless_the_administrator_has_changed_that() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let values = || NO_ARCHIVING.map(|(name, _)| altered(data, name).unwrap());
        for (changed, expected) in [(None, "cp %p /a"), (Some("cp %p /b"), "cp %p /b")] {
            alter(data, [("archive_command", Some("cp %p /a".to_owned()))]).unwrap();
            // The command may be repeated.
            assert!((0..2).all(|_| stop_archiving(data, &NO_ARCHIVING).is_ok()));
            assert_eq!(values(), NO_ARCHIVING.map(|(_, value)| Some(value.to_owned())));
            assert!(stop_archiving(data, &[DISCARD]).is_ok());
            alter(data, changed.map(|it| ("archive_command", Some(it.to_owned())))).unwrap();
            assert!(resume_archiving(data).is_ok());
            assert_eq!(values(), [None, Some(expected.to_owned()), None]);
        }
    }
}
