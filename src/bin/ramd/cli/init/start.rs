//! Starts ramd, and waits until this server is a member of the cluster. Each step can be repeated.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use pgraft::cluster::Address;
use pgraft::config::Config;
use pgraft::server::release::names_members;

use super::cluster::Cluster;
use super::join_string::{JoinCode, JoinString};
use super::secrets::{Secrets, read_password};
use super::server::{Facts, Server};
use super::service::{self, Ramd, init_command};
use super::{Options, access, cluster, files, refused, sql_failure, systemd};
use crate::base::clock::unix_ms;
use crate::base::history::History;
use crate::base::join_codes::JoinCodes;
use crate::base::lock::LockFile;
use crate::base::secrets::read_secret;
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;
use crate::cli::change::ProgressLine;
use crate::cli::client::Client;
use crate::cli::{Connection, Failure, print};
use crate::model::event::Kind;
use crate::model::named_standbys::NamedStandbys;
use crate::observe::sql::{first_value, literal};

/// Creates the role of ramd and the standbys, and the extension.
const ROLE: &str = include_str!("../../../../../conf/role.sql");
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// So often may an action of ramd fail before the command gives up.
const FAILURES_MAX: u32 = 5;
/// So often the server may answer that it is not ready: for a minute.
const ANSWERS_MAX: u32 = 120;
/// The same if the server knows that it was removed: another member may just have added it again.
const REMOVED_ANSWERS_MAX: u32 = 10;
/// pgraft needs a moment to select another slot for the standby.
const SLOT_ATTEMPTS_MAX: u32 = 60;
/// Whether this node votes and, as the primary, accepts writes. A standby that streams may remain a
/// learner for long, so the command waits only for a while for its vote.
const IS_MEMBER: &str = "\
    SELECT node_id FROM pgraft_status() s JOIN pgraft_get_nodes() n USING (node_id) \
    WHERE s.state = 'member' AND (pg_is_in_recovery() OR NOT s.fenced) AND (n.voter \
      OR EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') \
        AND pg_postmaster_start_time() < now() - interval '20 s')";
/// Whether a standby has the extension. Returns no row while it may still arrive soon.
const HAS_EXTENSION: &str = "\
    SELECT count(*) > 0 FROM pg_extension WHERE extname = 'pgraft' HAVING count(*) > 0 \
      OR current_setting('recovery_min_apply_delay')::interval > '1 min' \
      AND EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay')";
const API_HINT: &str = "Set http_bind_address in ramd.conf, or run the command on another member.";
const REMOVED_ID: &str = "SELECT node_id FROM pgraft_status() WHERE state = 'removed'";

fn load() -> Result<(Settings, Config), Failure> {
    let settings = Settings::load(Path::new(files::RAMD_CONF)).map_err(|e| refused(e, ""))?;
    let config = Config::load(Path::new(files::PGRAFT_CONF)).map_err(|e| refused(e, ""))?;
    Ok((settings, config))
}

/// Fails unless this server is configured for the cluster that has printed this code. The names of
/// clusters are often equal, but their secrets are not. Two sites have one secret, so `site` is the
/// name that the second one must have.
pub fn check_cluster(code: &JoinCode, site: Option<&str>) -> Result<(), Failure> {
    let (settings, config) = load()?;
    if site.is_some_and(|site| site != config.cluster_id) {
        let message = format!("this server belongs to the cluster \"{}\"", config.cluster_id);
        return Err(refused(message, "A second site needs servers of its own."));
    }
    // The server has the secrets already, so the code may have expired.
    let join =
        &JoinString { member: code.member.clone(), secrets: Secrets::read(&settings, &config)? };
    if !code.belongs_to(&join.secrets.secret) {
        return Err(refused(
            format!("this server belongs to another cluster than {}", join.member),
            "If that cluster was created by mistake, docs/operations/install.md says how to undo \
             it.",
        ));
    }
    let has_joined = settings.data.join("pgraft.member").exists();
    // A node that a recovery has given up still counts as a member of its former cluster.
    if has_joined
        && site.is_none()
        && let Ok(named) = cluster::connect(join).and_then(|mut it| Cluster::read(&mut it))
        && let Some(own) = &config.advertise_address
        && named.member_at(&own.to_string()).is_none()
    {
        let id = config.node_id;
        return Err(refused(
            format!("node {id} was removed from the cluster of {}, or never added", join.member),
            format!(
                "To add it, run `pgraftctl join {id} {own}` there. If it knows none of the \
                 present members, run `pgraftctl leave` here instead, and begin with an empty \
                 database."
            ),
        ));
    }
    if let Some(former) = settings.join.filter(|it| *it != join.member && !has_joined) {
        notice!(
            "ramd joins through {former}. If that server is lost, set join = {} in {}, and restart \
             ramd.",
            join.member,
            files::RAMD_CONF
        );
    }
    Ok(())
}

/// The options whose values this configured server does not have.
pub fn not_applied(options: &Options) -> Result<Vec<&'static str>, Failure> {
    let (settings, config) = load()?;
    let differs = |given: &Option<String>, own: &str| given.as_ref().is_some_and(|it| it != own);
    let host = config.advertise_address.as_ref().map_or("", Address::host);
    let is_own = |data: &PathBuf| data.canonicalize().ok() == settings.data.canonicalize().ok();
    // Joining servers get the rules of the cluster, so only the file knows the networks.
    let lacks = |network: &String| {
        let path = query(&settings.data, "SHOW hba_file").ok().flatten();
        let rules = path.and_then(|path| std::fs::read(path).ok());
        rules.is_some_and(|rules| {
            let has = |rule: &str, word: &str| rule.split_whitespace().any(|it| it == word);
            let is_ours = |rule: &str| has(rule, files::ROLE) && has(rule, network);
            !String::from_utf8_lossy(&rules).lines().any(is_ours)
        })
    };
    let all = [
        ("--cluster", differs(&options.cluster, &config.cluster_id)),
        ("--name", differs(&options.name, &config.node_name)),
        ("--address", differs(&options.address, host)),
        ("--network", options.network.as_ref().is_some_and(lacks)),
        ("--data-directory", options.data_directory.as_ref().is_some_and(|it| !is_own(it))),
    ];
    Ok(all.into_iter().filter(|(_, differs)| *differs).map(|(option, _)| option).collect())
}

/// Whether [`run`] has nothing to do but to wait: ramd runs, and its server has been a member.
pub fn is_complete() -> Result<bool, Failure> {
    let (settings, _) = load()?;
    Ok(LockFile::is_locked(&settings.state) && settings.data.join("pgraft.member").exists())
}

pub fn is_stopped_by_user() -> Result<bool, Failure> {
    Ok(StateFile::open(&load()?.0.state).is_ok_and(|file| file.get().stopped_by_user))
}

/// Starts ramd, unless it runs. ramd then starts the server.
pub fn ramd() -> Result<(), Failure> {
    Ramd::start(&load()?.0).map(drop)
}

/// `is_new`: this server has just joined a cluster.
pub fn run(former_slot: Option<FormerSlot>, is_new: bool) -> Result<(), Failure> {
    let (settings, config) = load()?;
    let data = settings.data.as_path();
    let mut progress = Progress::new(&settings, Ramd::start(&settings)?);
    // If the command is run again, it cannot find the former slot, so the user must drop it.
    let with_slot = |failure: Failure| match &former_slot {
        Some(slot) => failure.and(&format!("When it has joined, drop its slot \"{}\".", slot.name)),
        None => failure,
    };
    if settings.follow.is_some() {
        progress.wait(data, "SELECT role FROM pgraft_get_site() WHERE serial > 1")?;
    } else if settings.join.is_none() {
        create_or_adopt(&mut progress, &settings, &config).map_err(with_slot)?;
    } else if is_new {
        notice!("ramd copies the primary. This continues if you interrupt the command.");
    }
    progress.wait(data, IS_MEMBER).map_err(with_slot)?;
    if let Some(slot) = former_slot {
        slot.remove(config.node_id.get());
    }
    check_listening(&own_address(&settings, &config)?)?;
    let (name, cluster) = (&config.node_name, &config.cluster_id);
    print(&format!("{name} is a member of the cluster \"{cluster}\".\n"));
    if !systemd::is_running() {
        print(&format!("\n{}", service::instructions()?));
    }
    Ok(())
}

/// Starts pgraft on a server that keeps its data.
fn create_or_adopt(
    progress: &mut Progress,
    settings: &Settings,
    config: &Config,
) -> Result<(), Failure> {
    let data = settings.data.as_path();
    if progress.wait(data, "SELECT pg_is_in_recovery()")? == "t" {
        // The extension comes from the primary.
        if progress.wait(data, HAS_EXTENSION)? == "f" {
            return Err(refused(
                "this delayed standby has not replayed the creation of the cluster yet",
                format!(
                    "Run `{}` here when recovery_min_apply_delay has passed. Until then, the \
                     cluster reports this node as unreachable.",
                    init_command()
                ),
            ));
        }
    } else if query(data, REMOVED_ID).ok().flatten().is_none() {
        let verifier = verifier(data, &read_password(settings, config)?)?;
        // The standbys of a synchronous server may be down until they join.
        let role = ROLE.replace("'{password}'", &literal(Some(&verifier)));
        query(data, &format!("SET synchronous_commit = local; {role}"))?;
    }
    // If the first node has lost its Raft state, it must not form a second cluster.
    let is_founder = config.peer_addresses.is_empty();
    let was_member = data.join("pgraft.member").exists();
    let init = if is_founder && was_member { "" } else { "SELECT pgraft_init();" };
    query(data, &format!("{init} SELECT pgraft_start()"))?;
    if is_founder && !was_member { keep_synchronous(progress, data) } else { Ok(()) }
}

/// Lets the commits of a synchronous server go on waiting for as many standbys. These get new names
/// when they join.
fn keep_synchronous(progress: &mut Progress, data: &Path) -> Result<(), Failure> {
    let names = query(data, "SHOW synchronous_standby_names")?.unwrap_or_default();
    let Some(count) = awaited_standbys(&names) else { return Ok(()) };
    progress.wait(data, IS_MEMBER)?;
    let (names, values) = ("synchronous_mode,synchronous_node_count", format!("quorum,{count}"));
    query(data, &format!("SELECT pgraft_set_config('{{{names}}}'::text[], '{{{values}}}')"))
        .map(drop)
}

/// For how many standbys commits wait by a `synchronous_standby_names` that pgraft has not set.
pub fn awaited_standbys(names: &str) -> Option<usize> {
    (!names.is_empty() && !names_members(names)).then(|| NamedStandbys::parse(names, &[]).count)
}

/// The replication slot that an adopted standby has used until now.
pub struct FormerSlot {
    pub name: String,
    join: JoinString,
}

impl FormerSlot {
    pub fn new(facts: &Facts, join: Option<JoinString>) -> Option<FormerSlot> {
        Some(FormerSlot { name: facts.former_slot()?.to_owned(), join: join? })
    }

    /// Removes it from the primary, where it would keep WAL until the disk is full, as soon as the
    /// standby uses the slot of node `own`.
    fn remove(&self, own: u32) {
        let slot = format!("FROM pg_replication_slots WHERE slot_name = '{}'", self.name);
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) {slot} AND NOT active AND EXISTS \
             (SELECT FROM pg_replication_slots WHERE slot_name = 'pgraft_{own}' AND active)"
        );
        for _ in 0..SLOT_ATTEMPTS_MAX {
            let Ok(mut member) = cluster::connect(&self.join) else { break };
            if member.query(&sql).is_ok_and(|dropped| !dropped.is_empty()) {
                return;
            }
            // The standby has streamed from another server.
            if member.query(&format!("SELECT {slot}")).is_ok_and(|rows| rows.is_empty()) {
                break;
            }
            sleep(POLL_INTERVAL);
        }
        notice!("Remove the replication slot \"{}\" from the server that has it.", self.name);
    }
}

/// Executes SQL on the server in this data directory.
fn query(data: &Path, sql: &str) -> Result<Option<String>, Failure> {
    let rows = Server::find(Some(data))?.connect().and_then(|mut local| local.query(sql));
    rows.map(first_value).map_err(|error| sql_failure("PostgreSQL reports", error))
}

/// What the server gets instead of a password, because it may log the statement.
fn verifier(data: &Path, password: &str) -> Result<String, Failure> {
    let made = Server::find(Some(data))?.connect().and_then(|mut local| local.verifier(password));
    made.map_err(|error| sql_failure("could not encrypt the password", error))
}

/// Shows what ramd does while the command waits.
struct Progress {
    state: PathBuf,
    /// The time of the last event that was shown.
    shown_unix_ms: u64,
    /// How often each action has failed in a row. The history counts only equal messages.
    failures: BTreeMap<String, u32>,
    ramd: Ramd,
    /// For the local ramd.
    client: Option<Client>,
    copy: ProgressLine,
}

impl Progress {
    fn new(settings: &Settings, ramd: Ramd) -> Progress {
        let client = Client::new(&Connection::to(settings.own_url()));
        Progress {
            state: settings.state.clone(),
            shown_unix_ms: unix_ms(),
            failures: BTreeMap::new(),
            ramd,
            client: client.ok(),
            copy: ProgressLine::default(),
        }
    }

    /// Repeats a query until it returns a value.
    fn wait(&mut self, data: &Path, sql: &str) -> Result<String, Failure> {
        let mut answers = 0;
        loop {
            // If the socket refuses at the end of a start, libpq goes on to the address, which may
            // ask for a password. So only a second failure counts.
            match query(data, sql).or_else(|_| query(data, sql)) {
                Ok(Some(value)) => {
                    self.copy.show("");
                    return Ok(value);
                }
                Ok(None) => answers += 1,
                Err(failure) if failure.to_string().contains("password") => {
                    return Err(failure.and(&format!(
                        "Set PGPASSWORD to the password of the superuser, which a copy has from \
                         the primary, and run `{}` again.",
                        init_command()
                    )));
                }
                // The server does not run yet. A copy of the primary may take hours.
                Err(_) => self.show_copy(),
            }
            if answers >= REMOVED_ANSWERS_MAX
                && let Ok(Some(id)) = query(data, REMOVED_ID)
            {
                return Err(refused(
                    format!("node {id} was removed from the cluster"),
                    format!("To add it again, run `pgraftctl join {id} HOST:PORT` on a member."),
                ));
            }
            if answers >= ANSWERS_MAX {
                let reason = query(data, "SELECT last_error FROM pgraft_status()");
                let failure = refused(
                    "PostgreSQL runs, but is not a member of the cluster yet",
                    format!(
                        "Check that the servers reach each other on port 7400. `{}` continues.",
                        init_command()
                    ),
                );
                return Err(failure.and(&reason.ok().flatten().unwrap_or_default()));
            }
            self.show()?;
            sleep(POLL_INTERVAL);
        }
    }

    fn show_copy(&mut self) {
        let view = self.client.as_ref().and_then(|client| client.cluster().ok());
        self.copy.show(&view.unwrap_or_default().reported_by.activity.progress);
    }

    /// Fails if ramd or one of its actions does so again and again.
    fn show(&mut self) -> Result<(), Failure> {
        self.ramd.check()?;
        let events = History::open(&self.state).map(|history| history.latest(10));
        for event in events.unwrap_or_default() {
            if event.kind != Kind::Action || event.unix_ms <= self.shown_unix_ms {
                continue;
            }
            self.shown_unix_ms = event.unix_ms;
            let text = format!("{}: {}", event.name, event.outcome);
            let failures = self.failures.entry(event.name.clone()).or_default();
            *failures = if event.has_succeeded() { 0 } else { *failures + 1 };
            if *failures >= FAILURES_MAX || event.count >= u64::from(FAILURES_MAX) {
                return Err(refused(text, self.ramd.hint()));
            }
            self.copy.show("");
            notice!("{text}");
        }
        Ok(())
    }
}

/// The address at which the other servers reach this one.
fn own_address(settings: &Settings, config: &Config) -> Result<Address, Failure> {
    let port = Server::find(Some(&settings.data))?.postmaster.port.unwrap_or_default();
    let host = config.advertise_address.as_ref().map_or("", Address::host);
    Address::new(host, port).map_err(|error| refused(error, "Set raft_advertise_address."))
}

/// Fails if the server refuses connections to its address: as the primary, it would have neither
/// clients nor standbys. Other errors prove nothing, for example behind address translation.
fn check_listening(own: &Address) -> Result<(), Failure> {
    let addresses = (own.host(), own.port()).to_socket_addrs().into_iter().flatten();
    let is_refused = |address| {
        let connection = TcpStream::connect_timeout(&address, POLL_INTERVAL);
        connection.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    if addresses.map(is_refused).min() != Some(true) {
        return Ok(());
    }
    Err(refused(
        format!("this server is a member, but PostgreSQL does not listen on {own}"),
        "Correct listen_addresses, and restart the server with `pgraftctl restart`.",
    ))
}

/// Issues a code with which another machine joins through this one.
pub fn join_code(is_for_witness: bool) -> Result<String, Failure> {
    let (settings, config) = load()?;
    let api = public_api(&settings)
        .ok_or_else(|| refused("other machines cannot join through this one", API_HINT))?;
    let (member, secret) = (own_address(&settings, &config)?, read_secret(&config)?);
    let issue = || Ok(JoinCodes::of(&settings.state).issue(is_for_witness));
    let key = access::as_owner_of(&settings.state, issue).map_err(|it| refused(it, ""))??;
    Ok(JoinCode::new(member, api.port(), key, &secret).to_string())
}

fn public_api(settings: &Settings) -> Option<SocketAddr> {
    settings.http().filter(|api| !api.ip().is_loopback())
}

/// The commands that add two servers, or a server and a witness, each with a new join code.
pub fn invitation() -> Result<String, Failure> {
    if public_api(&load()?.0).is_none() {
        return Ok(format!("\nOther machines cannot join through this one. {API_HINT}\n"));
    }
    let (init, [first, second, witness]) =
        (init_command(), [join_code(false)?, join_code(false)?, join_code(true)?]);
    Ok(format!(
        "\nTo add servers, install pgraft there, and run one of these commands on each:\n\n  \
         {init} --join '{first}'\n  {init} --join '{second}'\n\n\
         A cluster of only two servers needs a witness on a third machine:\n\n  \
         sudo pgraft-witness init --join '{witness}'\n\n\
         Each code works for one machine, within an hour. Keep it secret until then.\n\
         `{init}` prints new codes.\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_gives_up_although_each_failure_has_another_message() {
        let (settings, _dir) = Settings::temporary();
        let state = settings.state.clone();
        let (_lock, history) = (LockFile::lock(&state).unwrap(), History::open(&state).unwrap());
        let ramd = Ramd::Background { state, log: settings.daemon_log() };
        let mut progress = Progress::new(&settings, ramd);
        for attempt in 1..=FAILURES_MAX {
            // Events of the same millisecond are not shown.
            sleep(Duration::from_millis(2));
            history.finished("join", "", Err(format!("process {attempt} failed")), Duration::ZERO);
            assert_eq!(progress.show().is_err(), attempt == FAILURES_MAX);
        }
    }
}
