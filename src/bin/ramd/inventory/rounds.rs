//! The checks that each node repeats all the time. In each round it logs in at one other server,
//! opens one database, and reads the state of the cluster. So the cost for a server does not grow
//! with the number of nodes or databases. A request may repeat the checks at once.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::{Address, Impairment, NodeRequest};
use pgraft::node::host::local;
use pgraft::shmem::MemberView;

use super::databases::Databases;
use super::{Collector, logins, moves, other_files};
use crate::act::commands::Commands;
use crate::act::settings::ledger;
use crate::act::site::restart_check::RestartCheck;
use crate::act::start::predict;
use crate::base::clock::unix_ms;
use crate::base::error::Result;
use crate::base::threads::{self, lock};
use crate::model::checks::{self, Attempt, Checks, LoginFailure, Readiness};
use crate::model::cluster::Cluster;
use crate::model::problem::{Finding, Problem, found};
use crate::observe::page::Page;
use crate::observe::server::Server;
use crate::observe::unloaded;
use crate::report::fitness;
use crate::report::status::Status;

const INTERVAL: Duration = Duration::from_secs(2);
/// How often the thread looks for a server that has started, or that no longer runs.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// For so long, a request waits for the check of the next start.
const START_TIMEOUT: Duration = Duration::from_millis(1200);
/// Until this age, an earlier result of that check stands in.
const START_AGE_MAX: Duration = Duration::from_secs(10);
const TELL_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct Rounds {
    attempts: Mutex<BTreeMap<u32, (Instant, Attempt)>>,
    findings: Mutex<Vec<Finding>>,
    /// The lock lets one thread at a time open databases.
    databases: Mutex<Databases>,
    /// The state of the cluster in the last round.
    cluster: Mutex<Arc<Cluster>>,
    readiness: Mutex<Option<(Instant, Readiness)>>,
    /// When the last check of the next start and copy began, and whether each would fail.
    next_start: Mutex<Option<(Instant, bool, bool)>>,
    /// Each such check starts several processes, which would slow one that still runs.
    checking_start: Mutex<()>,
}

impl Rounds {
    pub fn results(&self) -> Checks {
        let aged = |(at, attempt): &(Instant, Attempt)| Attempt {
            age_ms: at.elapsed().as_millis() as u64,
            ..attempt.clone()
        };
        let attempts = lock(&self.attempts).values().map(aged).collect();
        Checks { attempts, findings: lock(&self.findings).clone() }
    }

    pub fn cluster(&self) -> Arc<Cluster> {
        lock(&self.cluster).clone()
    }
}

pub fn start(facts: &Collector, commands: &Commands) -> Result<()> {
    let (facts, commands) = (facts.clone(), commands.clone());
    let mut for_other_site = RestartCheck::default();
    threads::spawn("ramd checks", move || {
        let (mut due, mut told, mut pid, mut reviewed) = (Instant::now(), None, None, 0);
        while !facts.daemon.is_exiting() {
            let status = facts.status();
            moves::review(&facts, &status, &mut reviewed);
            let own_pid = status.server().ok().and(status.snapshot.server.pid);
            let is_due = Instant::now() >= due || std::mem::replace(&mut pid, own_pid) != own_pid;
            try_logins(&facts, &status, |known| match known {
                None => true,
                Some((is_oldest, it)) => {
                    is_due && (is_oldest || it.as_standby.is_some() || it.as_ramd.is_some())
                }
            });
            if is_due {
                due = Instant::now() + INTERVAL;
                check_own_server(&facts, &status, Duration::ZERO);
                let cluster = Arc::new(facts.cluster());
                told = tell_impairment(&facts, &cluster, told);
                facts.chart.sample(&cluster);
                moves::amend(&facts, &status);
                *lock(&facts.rounds.cluster) = cluster;
            }
            for_other_site.run(&facts.daemon, &status.snapshot, &commands);
            sleep(POLL_INTERVAL);
        }
    })
}

/// The other members whose servers run. Others would only show what `status` says already. The
/// link to one that only this node does not reach is tried, too.
fn running<'a>(facts: &Collector, page: &'a Page) -> Vec<(&'a MemberView, Address)> {
    let cluster = facts.rounds.cluster();
    let runs = |it: &&MemberView| match it.reachable {
        _ if it.id == page.node_id || page.has_stand_in(it.id) => false,
        Some(false) => cluster.member(it.id).is_some_and(|it| it.is_up()),
        _ => it.pg_role.is_some(),
    };
    let members = page.members.iter().filter(runs);
    members.filter_map(|it| Some((it, Address::parse(&it.pg_address).ok()?))).collect()
}

/// Logs in at the servers that `is_due` selects by their last attempt, and whether that is the
/// oldest one.
fn try_logins(
    facts: &Collector,
    status: &Status,
    is_due: impl Fn(Option<(bool, &Attempt)>) -> bool,
) {
    let page = status.page.as_ref().ok().or(status.stand_in.as_ref());
    let servers = Vec::from_iter(page.into_iter().flat_map(|page| running(facts, page)));
    let mut known = lock(&facts.rounds.attempts);
    known.retain(|id, _| servers.iter().any(|(it, _)| it.id == *id));
    let oldest = known.values().map(|(at, _)| *at).min();
    let begin = |(member, address): (&MemberView, Address)| {
        let last = known.get(&member.id).map(|(at, it)| (Some(*at) == oldest, it));
        let first = Attempt { node_id: member.id, ..Attempt::default() };
        let (daemon, before) = (facts.daemon.clone(), last.map_or(first, |(_, it)| it.clone()));
        is_due(last)
            .then(|| threads::ask("ramd query", move || logins::attempt(&daemon, before, &address)))
    };
    let answers = Vec::from_iter(servers.into_iter().filter_map(begin).flatten());
    drop(known);
    for attempt in answers.into_iter().flatten() {
        lock(&facts.rounds.attempts).insert(attempt.node_id, (Instant::now(), attempt));
    }
}

/// Checks the address of the server, and opens databases for so long, but at least one that is due.
fn check_own_server(facts: &Collector, status: &Status, budget: Duration) {
    let (daemon, mut databases) = (&facts.daemon, lock(&facts.rounds.databases));
    let mut all = Vec::new();
    match status.page().ok().zip(status.server().ok()) {
        Some((page, _)) => {
            all.extend(logins::missing_address(daemon, page));
            databases.check(daemon, page, budget);
            all.extend(databases.findings());
            // The primary's worker reports these itself.
            let failed = (page.primary_id != page.node_id).then(|| ledger(daemon).problems());
            all.extend(failed.into_iter().flatten().map(|it| found::OfServer(&page.node_name, it)));
        }
        // What it has lacked still counts while it restarts.
        None => all.extend(databases.findings()),
    }
    let misses_address = all.iter().any(|it| it.kind == Problem::MissingAddress);
    daemon.misses_address.store(misses_address, Relaxed);
    *lock(&facts.rounds.findings) = all;
}

/// Tells pgraft whether clients could use this server. Returns what it has told.
fn tell_impairment(
    facts: &Collector,
    cluster: &Cluster,
    told: Option<Impairment>,
) -> Option<Impairment> {
    let (daemon, server) = (&facts.daemon, &facts.monitor.latest().server);
    let failed_ms = unix_ms().saturating_sub(server.since_unix_ms) * u64::from(server.is_ready);
    let logins = fitness::Logins {
        failed_for: Duration::from_millis(failed_ms),
        waits_for_lock: server.failure == Some(LoginFailure::Timeout)
            && Server::new(daemon).has_waiting_process(),
    };
    let own = cluster.member(daemon.pgraft.node_id.get());
    let now = own.and_then(|own| fitness::impairment(cluster, own, logins));
    if now.or(told).is_some() {
        // pgraft forgets an impairment that is not repeated.
        let directory = &daemon.current_pgraft_conf().data_dir;
        let _ = local::ask(directory, &NodeRequest::Impair(now), TELL_TIMEOUT);
    }
    now
}

/// Repeats all logins, and opens as many databases as a short time allows.
pub fn repeat(facts: &Collector) -> Checks {
    const BUDGET: Duration = Duration::from_millis(100);
    let (other, status) = (facts.clone(), facts.status());
    let own = threads::ask("ramd query", move || check_own_server(&other, &other.status(), BUDGET));
    try_logins(facts, &status, |_| true);
    // A database that hangs leaves the earlier findings.
    let _ = own.map(|end| end.recv_timeout(START_TIMEOUT));
    facts.rounds.results()
}

/// The same, with the checks that only a plan needs.
pub fn readiness(facts: &Collector) -> Readiness {
    let mut last = lock(&facts.rounds.readiness);
    last.take_if(|(at, _)| at.elapsed() >= checks::INTERVAL);
    let (ended, readiness) = last.get_or_insert_with(|| {
        let readiness = find_readiness(facts);
        (Instant::now(), readiness)
    });
    let age_ms = readiness.age_ms.map(|ms| ms + ended.elapsed().as_millis() as u64);
    Readiness { age_ms, ..readiness.clone() }
}

fn find_readiness(facts: &Collector) -> Readiness {
    let (began, status, daemon) = (Instant::now(), facts.status(), &facts.daemon);
    let page = status.page().ok();
    let other = facts.clone();
    // Only the primary is restarted by a switchover, and is the source of a copy.
    let is_primary = page.is_some_and(|page| page.primary_id == page.node_id);
    let start = is_primary.then(|| threads::ask("ramd query", move || check_next_start(&other)));
    let ports = Vec::from_iter(page.into_iter().flat_map(|page| running(facts, page)).filter_map(
        |(member, _)| {
            let member = member.clone();
            threads::ask("ramd query", move || {
                logins::is_raft_port_closed(&member, false).then_some(member.id)
            })
            .ok()
        },
    ));
    let checks = repeat(facts);
    let has_unloaded_files = !unloaded::files(daemon, logins::TIMEOUT).is_empty();
    let refused = checks.attempts.iter().filter(|it| it.as_standby.is_some()).map(|it| it.node_id);
    let refused_by = refused.chain(ports.into_iter().flatten().flatten()).collect();
    for end in start.into_iter().flatten() {
        // Without an answer, the result is incomplete.
        let _ = end.recv_timeout(START_TIMEOUT.saturating_sub(began.elapsed()));
    }
    let start = lock(&facts.rounds.next_start)
        .filter(|(at, ..)| is_primary && at.elapsed() < START_AGE_MAX);
    let is_missed =
        |page: &Page, it: &MemberView| page.is_witness(it.id) && it.reachable == Some(false);
    let missed = page.iter().flat_map(|page| page.members.iter().filter(|it| is_missed(page, it)));
    Readiness {
        node_id: status.snapshot.node_id,
        checks,
        refused_by,
        has_unloaded_files,
        is_incomplete: is_primary && start.is_none(),
        cannot_start: start.is_some_and(|(_, fails, _)| fails),
        cannot_be_copied: start.is_some_and(|(.., fails)| fails),
        custom_settings: unloaded::custom_settings(daemon),
        missed_witnesses: missed.map(|it| it.id).collect(),
        age_ms: Some(began.elapsed().as_millis() as u64),
    }
}

fn check_next_start(Collector { daemon, rounds, .. }: &Collector) {
    if let Ok(_alone) = rounds.checking_start.try_lock() {
        let began = Instant::now();
        let cannot_start = predict(daemon, &Server::new(daemon)).is_err();
        let cannot_be_copied = other_files::obstacle_to_copy(&daemon.settings.data).is_some();
        *lock(&rounds.next_start) = Some((began, cannot_start, cannot_be_copied));
    }
}
