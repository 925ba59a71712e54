//! The part of this node in `pgraftctl recover`: what it knows, and its steps.

use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::{
    FailureKind, Found, NodeRequest, SiteRole, StateCopy, Survivor, Uuid, Version, WalPosition,
};
use pgraft::lsn::Lsn;
use pgraft::node::host::directory::state_in;
use pgraft::node::host::local;
use pgraft::repair::policy::ServerState;
use pgraft::repair::site::SiteView;
use pgraft::storage::Identity;
use pgraft::wal_files::{history_of, last_segment};

use super::operations::{Outcome, Running};
use super::{Operator, SQL_TIMEOUT};
use crate::base::api_client::Access;
use crate::base::api_error::api_error;
use crate::base::threads;
use crate::inventory::{VIEW_PATH, peers};
use crate::model::answer::{ApiError, OUTCOME_UNKNOWN};
use crate::model::change::Command;
use crate::model::cluster::{Cluster, Lineage};
use crate::model::named_standbys::NamedStandbys;
use crate::model::state::KnownSite;
use crate::observe::probe::OWN_NAMES;
use crate::observe::recovery::{Startup, local_value, waits_for_wal};
use crate::observe::server::Server;
use crate::observe::site::ask_other;
use crate::observe::sql::{Target, query};
use crate::observe::{archive, unheard, waldump};
use crate::report::plan::RecoveryPart;

const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
/// For the replay of a restarted server, and for the end of all leases.
const TIMEOUT: Duration = Duration::from_secs(120);
/// A replay that makes no progress for this time is reported.
const STALLED_AFTER: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn refused(message: impl ToString) -> ApiError {
    ApiError::new(409, "refused", message.to_string())
}

/// `None`: consensus does not run.
fn ask_pgraft(operator: &Operator) -> Option<Survivor> {
    let answer = local::ask(
        &operator.daemon.current_pgraft_conf().data_dir,
        &NodeRequest::Survey,
        SURVEY_TIMEOUT,
    );
    let Found::Survivor(survivor) = answer.ok()?.ok()?.found else { return None };
    Some(*survivor)
}

/// Changes nothing, so a node without its log may have to do without pgraft.
pub fn survey(operator: &Operator) -> Result<Survivor, ApiError> {
    let mut survivor = ask_pgraft(operator).map_or_else(|| without_pgraft(operator), Ok)?;
    if !survivor.has_log {
        survivor.heard.extend(answering_members(operator));
    }
    if !survivor.has_quorum {
        survivor.heard.extend(unheard::alive(&operator.daemon, &survivor.heard)?);
    }
    if let Some(other) = other_site(operator, &survivor) {
        // Any server of that site except its leader may have missed its promotion.
        survivor.other_site_follows = other.leads && other.site.role == SiteRole::Standby;
        let own = &operator.daemon.pgraft.cluster_id;
        let later = other.supersedes(own, survivor.follows_site, survivor.generation);
        survivor.other_generation = later.unwrap_or(0);
    }
    let (daemon, server) = (&operator.daemon, Server::new(&operator.daemon));
    let timeline = survivor.position.timeline;
    if timeline == 0 {
        return Ok(survivor);
    }
    survivor.position.history = history_of(server.data(), timeline);
    // Skip the other queries after one fails. Several blocked logins would make pgraftctl time out.
    let mut answers = operator.monitor.latest().server.state != ServerState::Hung;
    let mut value = |sql| {
        let value = answers.then(|| local_value(daemon, sql).ok()).flatten();
        answers = value.is_some();
        value
    };
    // The last report of a primary may be older than the positions of its standbys.
    if let Some(end) = value("SELECT pg_current_wal_flush_lsn() WHERE NOT pg_is_in_recovery()") {
        survivor.position.lsn = Lsn::parse(&end).map_or(survivor.position.lsn, |Lsn(end)| end);
    }
    let delay = value("SHOW recovery_min_apply_delay");
    survivor.is_delayed |= survivor.is_standby && delay.is_some_and(|value| value != "0");
    // After a restart, it would read the rest of its WAL only when the delay has passed.
    if survivor.is_delayed
        && survivor.is_replaying
        && let Some(end) = waldump::last_commit(daemon, &server, timeline)
    {
        (survivor.position.lsn, survivor.is_replaying) = (survivor.position.lsn.max(end), false);
    }
    // Not by `SHOW`, because pgraft turns the setting on in the sessions of a former primary.
    survivor.is_read_only =
        operator.monitor.latest().server.info.as_ref().is_some_and(|it| it.is_read_only);
    let names = value(OWN_NAMES).filter(|names| !names.is_empty());
    survivor.own_standbys =
        names.map_or(0, |names| NamedStandbys::parse(&names, &[]).count.try_into().unwrap_or(0));
    archive::survey(daemon, &server, &mut survivor);
    Ok(survivor)
}

/// Returns the other members whose ramd answers. Their addresses are read from `pgraft.state`,
/// because a restored server has neither a Raft log nor ramd's state file.
fn answering_members(operator: &Operator) -> Vec<u32> {
    let config = &operator.daemon.pgraft;
    let state = state_in(&operator.daemon.settings.data, config).state;
    let lineage = Lineage(state.uuid.map_or(0, |uuid| uuid.lineage()));
    let own = Cluster { scope: config.cluster_id.clone(), lineage, ..Cluster::default() };
    let hosts = state.members.values().filter_map(|it| Some(it.pg_address.as_ref()?.host()));
    let urls = operator.daemon.settings.cluster_urls(hosts);
    let answers = operator.ask::<Cluster>(urls, (VIEW_PATH, Access::Open), peers::WAIT_MAX);
    let views = answers.into_iter().map(|(_, view)| view);
    let nodes = views.filter(|view| view.is_same(&own)).map(|view| view.reported_by.node_id);
    nodes.filter(|node| *node != config.node_id.get()).collect()
}

/// The state file of ramd may be lost with the log, so the `survivor` tells where the site is.
fn other_site(operator: &Operator, survivor: &Survivor) -> Option<SiteView> {
    let (other, servers) = (survivor.other_site.clone(), survivor.other_servers.clone());
    let (daemon, known) =
        (operator.daemon.clone(), KnownSite { other, servers, ..KnownSite::default() });
    let answer = threads::ask("ramd query", move || ask_other(&daemon, &known).ok());
    answer.ok()?.recv_timeout(SURVEY_TIMEOUT).ok()?
}

/// Restarts the server so that it follows the latest timeline of the archive, up to its end.
fn replay_archive(
    operator: &Operator,
    requester: &str,
    operation: &Running,
) -> Result<(), ApiError> {
    let archived = survey(operator)?.archived;
    let (timeline, begins) = (archived.timeline, archived.fork().map_or(0, |fork| fork.ends));
    if timeline == 0 {
        let error = refused("could not read the later timeline from the WAL archive");
        return Err(error.hint("Check restore_command."));
    }
    operation.add_step(format!("replaying timeline {timeline} from the WAL archive"));
    // The server restarts again if the WAL needs a higher `max_connections` or the like.
    operator.daemon.follows_archive.store(true, Relaxed);
    let replayed = operator
        .command(Command::Demote, requester, operation)
        .and_then(|_| await_end_of_archive(operator, timeline, begins, operation));
    operator.daemon.follows_archive.store(false, Relaxed);
    replayed
}

/// `begins` is the first LSN of `timeline`.
fn await_end_of_archive(
    operator: &Operator,
    timeline: u32,
    begins: u64,
    operation: &Running,
) -> Result<(), ApiError> {
    let (server, mut last) = (Server::new(&operator.daemon), ((0, None), Instant::now()));
    loop {
        let now =
            ask_pgraft(operator).or_else(|| without_pgraft(operator).ok()).unwrap_or_default();
        let replayed = Startup::timeline(&server);
        // PostgreSQL may fetch many segments before it replays the first one.
        let progress = (now.position.lsn, last_segment(&server.data().join("pg_wal")));
        if replayed.max(now.position.timeline) >= timeline
            && waits_for_wal(&operator.daemon).is_ok_and(|it| it)
            // The server also waits if the archive has failed before its end.
            && let Ok(end) = local_value(&operator.daemon, "SELECT pg_last_wal_replay_lsn()")
            && let Some(Lsn(end)) = Lsn::parse(&end)
            && end >= begins
            && archive::ends_with(&operator.daemon, &server, timeline, begins..end)
        {
            return Ok(());
        } else if progress != last.0 {
            last = (progress, Instant::now());
            operation.set_progress(String::new());
        } else if last.1.elapsed() >= TIMEOUT {
            let message = format!("the replay of timeline {timeline} stops at {}", Lsn(progress.0));
            return Err(refused(message).hint(
                "Check restore_command and the archive; see `pgraftctl logs`. To give up the \
                 later commits, leave out --from-archive.",
            ));
        } else if last.1.elapsed() >= STALLED_AFTER {
            operation.set_progress(format!("waiting for the WAL after {}", Lsn(progress.0)));
        }
        sleep(POLL_INTERVAL);
    }
}

fn without_pgraft(operator: &Operator) -> Result<Survivor, ApiError> {
    let (daemon, status) = (&operator.daemon, operator.status());
    let data = &daemon.settings.data;
    let identity = Identity::load(&daemon.current_pgraft_conf().data_dir);
    if !identity.is_ok_and(|identity| identity.is_none_or(|known| known.cluster.is_none())) {
        let why = status.page.as_ref().map_or_else(ToString::to_string, |it| it.last_error.clone());
        return Err(refused(format!("consensus does not run on this node: {why}")).hint(
            "Start its server, and run SELECT pgraft_start(). Empty a damaged raft_data_dir.",
        ));
    }
    let reason = &status.snapshot.server.reason;
    if status.snapshot.server.failure.is_some_and(|it| it.is_refusal()) {
        return Err(refused(format!("ramd cannot log in: {reason}")).hint(
            "A restored server has the password from that time. To change it, run SET \
             pgraft.fence = off, SET synchronous_commit = local, and ALTER ROLE.",
        ));
    }
    let mut survivor = Survivor::of(daemon.pgraft.node_id, &state_in(data, &daemon.pgraft));
    // A restored standby can have both signal files. `standby.signal` then takes precedence.
    let restores = data.join("recovery.signal").exists() && !data.join("standby.signal").exists();
    if let Some(server) = status.server().ok().filter(|_| !restores) {
        // The control file has the timeline of the last restartpoint, which may be older.
        let replayed = Startup::timeline(&Server::new(daemon));
        let (timeline, lsn) = (server.timeline.max(replayed), server.lsn.max(server.received_lsn));
        survivor.position = WalPosition { timeline, lsn, history: Vec::new() };
        survivor.is_standby = server.in_recovery;
        survivor.is_replaying = server.in_recovery && !waits_for_wal(daemon).unwrap_or(false);
    }
    Ok(survivor)
}

pub fn execute(
    operator: &Operator,
    RecoveryPart { founder, recovery, from_archive }: &RecoveryPart,
    requester: &str,
    operation: &Running,
) -> Outcome {
    let own = operator.daemon.pgraft.node_id;
    let is_standby = Server::new(&operator.daemon).is_standby().map_err(refused)?;
    if ask_pgraft(operator).is_none() {
        start_consensus(operator)?;
    }
    if recovery.primary == Some(own) && *from_archive {
        replay_archive(operator, requester, operation)?;
    } else if recovery.primary == Some(own) && !is_standby {
        operation.add_step("restarting the server as a standby, for a new timeline".to_owned());
        operator.command(Command::Demote, requester, operation)?;
    }
    let deadline = Instant::now() + TIMEOUT;
    let is_ready = |now: Survivor| recovery.primary != Some(own) || now.position.timeline != 0;
    while !ask_pgraft(operator).is_some_and(is_ready) {
        if Instant::now() >= deadline {
            return Err(refused("the server does not become ready").hint("See `pgraftctl logs`."));
        }
        sleep(POLL_INTERVAL);
    }
    if *founder != own.get() {
        return Ok(format!("{} is ready", operator.daemon.pgraft.node_name));
    }
    let request = NodeRequest::Recover(recovery.clone());
    loop {
        match local::ask(&operator.daemon.current_pgraft_conf().data_dir, &request, SQL_TIMEOUT) {
            Ok(Ok(done)) => return Ok(done.notice),
            Ok(Err(why)) if why.kind == FailureKind::Unavailable && Instant::now() < deadline => {
                sleep(POLL_INTERVAL);
            }
            Ok(Err(why)) => return Err(refused(why.message).hint(&why.hint)),
            Err(error) => {
                let error = ApiError::new(504, OUTCOME_UNKNOWN, error.to_string());
                return Err(error.hint("Repeat the command."));
            }
        }
    }
}

/// A copy of the state keeps the node from forming a cluster by itself. pgraft 1.2 has left none.
fn start_consensus(operator: &Operator) -> Result<(), ApiError> {
    let (data, config) = (&operator.daemon.settings.data, &operator.daemon.pgraft);
    if StateCopy::load(data, &config.cluster_id).is_none() {
        let mut copy = state_in(data, config);
        (copy.state.uuid, copy.state.version) = (Some(Uuid::NIL), Version::LATEST);
        let (data, cluster) = (data.clone(), config.cluster_id.clone());
        operator.edit(move || Ok(copy.store(&data, &cluster)?))?;
    }
    let started = query(
        &Target::local(&operator.daemon)?,
        "SELECT pgraft_init(), pgraft_start()",
        SQL_TIMEOUT,
    );
    started.map(drop).map_err(|error| api_error(&error))
}
