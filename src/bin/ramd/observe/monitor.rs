//! Observes the server all the time and publishes snapshots. One thread queries the server and may
//! have to wait for it. The other reads what needs no cooperation (status page, processes, disk)
//! and publishes everything. So a server that hangs is reported on time.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::backoff::Backoff;
use pgraft::cluster::{Found, Impairment, NodeRequest};
use pgraft::node::host::local;
use pgraft::repair::policy::{Orders, ServerState};
use pgraft::storage::Identity;
use pgraft::sys::{is_stopped, now_boottime_ns};

use super::arrival::Arrival;
use super::page::{Page, PageError, PageReader, raft_address};
use super::primary_wal::PrimaryWal;
use super::probe::{Probe, consensus_error, probe};
use super::server::{Postmaster, Server};
use super::settings::Seen;
use super::snapshot::{INTERVAL_OF_CHANGES, SNAPSHOT_AGE_MAX, ServerInfo, ServerStatus, Snapshot};
use super::sql::{Client, Target};
use super::writes::Outage;
use super::{hidden_edits, tablespaces, unarchived};
use crate::base::clock::unix_ms;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError};
use crate::base::threads;
use crate::model::checks::LoginFailure;
use crate::model::cluster::Lineage;
use crate::model::event::Occurrence;
use crate::model::moves::Move;
use crate::model::reporter::Disk;
use crate::model::state::KnownMember;

/// A node is silent for a moment whenever its server starts or stops.
const SILENT_MS_MIN: u64 = 2000;

/// The latest probe, with the pid of the postmaster that it reached.
type LatestProbe = Arc<Mutex<Option<(i32, Probe)>>>;

/// Access to the latest snapshot and to the status page, for any thread. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Monitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    latest: Mutex<Arc<Snapshot>>,
    page: Mutex<PageReader>,
    failovers: AtomicU64,
}

impl Monitor {
    pub fn new(daemon: &Daemon) -> Monitor {
        Monitor(Arc::new(Shared {
            latest: Mutex::default(),
            page: Mutex::new(PageReader::new(&daemon.settings, &daemon.current_pgraft_conf())),
            failovers: AtomicU64::new(0),
        }))
    }

    /// Starts the two threads.
    pub fn start(&self, daemon: &Daemon) -> Result<()> {
        let latest = LatestProbe::default();
        let (prober, monitor, probes) = (daemon.clone(), self.clone(), latest.clone());
        threads::spawn("ramd probe", move || probe_regularly(&prober, &monitor, &probes))?;
        let (server, has_joined) = (Server::new(daemon), !daemon.state.get().members.is_empty());
        let outage = match has_joined && server.postmaster().is_none() {
            true => Outage::since_last_wal(&daemon.settings.data),
            false => Outage::default(),
        };
        let mut observer = Observer {
            daemon: daemon.clone(),
            monitor: self.clone(),
            server,
            is_standby: None,
            primary_id: None,
            leader_id: None,
            paused: false,
            guarantee: None,
            outage,
            arrival: Arrival::default(),
            primary_wal: PrimaryWal::default(),
            silent: BTreeSet::new(),
            seen: Seen::default(),
            history_serial: 0,
            tablespaces: tablespaces::Space::default(),
            state_error: String::new(),
        };
        threads::spawn("ramd monitor", move || observer.run(&latest))
    }

    pub fn latest(&self) -> Arc<Snapshot> {
        threads::lock(&self.0.latest).clone()
    }

    pub fn publish(&self, snapshot: Arc<Snapshot>) {
        *threads::lock(&self.0.latest) = snapshot;
    }

    /// Reads the status page now, for answers that must not be based on the latest snapshot.
    pub fn read_page(&self) -> std::result::Result<Page, PageError> {
        threads::lock(&self.0.page).read()
    }

    /// How many times the primary has changed since ramd started.
    pub fn failovers(&self) -> u64 {
        self.0.failovers.load(Ordering::Relaxed)
    }

    /// Waits until there is a snapshot that was taken after `now_ns`, `CLOCK_BOOTTIME`.
    pub fn wait_for_snapshot_after(&self, now_ns: u64) {
        let deadline = Instant::now() + SNAPSHOT_AGE_MAX;
        while self.latest().taken_ns <= now_ns && Instant::now() < deadline {
            sleep(Duration::from_millis(20));
        }
    }
}

fn sleep_until_next(started: Instant, interval: Duration) {
    sleep(interval.saturating_sub(started.elapsed()));
}

fn probe_regularly(daemon: &Daemon, monitor: &Monitor, latest: &LatestProbe) {
    let (server, client) = (Server::new(daemon), Client::default());
    let interval = daemon.settings.monitor_interval;
    let mut backoff = Backoff::new(INTERVAL_OF_CHANGES, interval);
    loop {
        let started = Instant::now();
        let lacks_page = matches!(monitor.latest().page, Err(PageError::Inaccessible(_)));
        let result = server.postmaster().map(|postmaster| {
            let result = match Target::of(daemon, &postmaster) {
                Some(target) => {
                    let timeout = daemon.settings.probe_timeout;
                    let mut probe = probe(&client, &target, timeout);
                    if let Ok(info) = &mut probe.result
                        && lacks_page
                        && !info.lacks_pgraft
                    {
                        info.consensus_error = consensus_error(&client, &target, timeout);
                    }
                    // A restore is meant to end at its target.
                    if let Ok(info) = &mut probe.result
                        && info.has_recovery_target
                    {
                        info.has_recovery_target = server.is_standby().unwrap_or(true);
                    }
                    probe
                }
                None => Probe {
                    took: Duration::ZERO,
                    ended_ns: now_boottime_ns(),
                    result: Err(SqlError::NoConnection(Error::NotListening.to_string())),
                },
            };
            (postmaster.pid, result)
        });
        hidden_edits::record(&daemon.settings);
        // A server that has just started is probed more often. The pauses grow, because each probe
        // that it rejects adds a line to its log.
        let interval = match &result {
            Some((_, probe)) if probe.result.is_err() => backoff.next_pause(),
            Some(_) => interval,
            None => {
                backoff.reset();
                interval.min(INTERVAL_OF_CHANGES)
            }
        };
        *threads::lock(latest) = result;
        sleep_until_next(started, interval);
    }
}

/// Takes the snapshots, and records changes between them.
struct Observer {
    daemon: Daemon,
    monitor: Monitor,
    server: Server,
    // The last known values, which outlast times when the current ones are unknown.
    is_standby: Option<bool>,
    primary_id: Option<u32>,
    leader_id: Option<u32>,
    paused: bool,
    /// On a primary with a rule for commits, whether that needs standbys.
    guarantee: Option<bool>,
    outage: Outage,
    arrival: Arrival,
    primary_wal: PrimaryWal,
    silent: BTreeSet<u32>,
    seen: Seen,
    history_serial: u64,
    tablespaces: tablespaces::Space,
    /// The last error of the state file, which is logged once.
    state_error: String,
}

impl Observer {
    fn run(&mut self, latest: &LatestProbe) {
        loop {
            let started = Instant::now();
            let (page, now_ns) = (self.monitor.read_page(), now_boottime_ns());
            if self.daemon.pgraft_conf.follow_move(page.is_ok()) {
                *threads::lock(&self.monitor.0.page) =
                    PageReader::new(&self.daemon.settings, &self.daemon.current_pgraft_conf());
            }
            let postmaster = self.server.postmaster();
            let probe = threads::lock(latest).clone();
            self.publish(page, server_status(postmaster.as_ref(), probe), now_ns);
            let interval = self.monitor.latest().interval();
            sleep_until_next(started, interval.min(self.daemon.settings.monitor_interval));
        }
    }

    fn publish(
        &mut self,
        page: std::result::Result<Page, PageError>,
        mut server: ServerStatus,
        now_ns: u64,
    ) {
        let previous = self.monitor.latest();
        if let Ok(page) = &page {
            if let Some(info) = &mut server.info {
                self.arrival.judge(info, previous.primary_wal.1, now_ns);
                info.lag_bytes = lag_bytes(info, page);
            }
            self.save_members(page, server.info.as_ref());
        }
        let stand_in = Page::of_stand_in(self.daemon.stand_in_page);
        stand_in.iter().for_each(|page| self.save_members(page, None));
        let any_page = page.as_ref().ok().or(stand_in.as_ref());
        if let Some(text) = self.outage.observe(any_page, now_ns, unix_ms()) {
            self.daemon.history.change(Occurrence::Writes { text });
        }
        server.since_unix_ms = match server.state == previous.server.state {
            true => previous.server.since_unix_ms,
            false => unix_ms(),
        };
        let moves = any_page.and_then(|it| self.new_moves(it)).unwrap_or(previous.moves.clone());
        let state = self.daemon.state.get();
        let Daemon { pgraft, settings, .. } = &self.daemon;
        let (in_force, is_strict) = (self.daemon.pgraft_in_force(), self.daemon.is_strict());
        let has_integration =
            page.as_ref().map_or(in_force.integration_enabled, Page::has_integration);
        let mut new = Snapshot {
            node_id: pgraft.node_id.get(),
            node_name: any_page.map_or(&in_force.node_name, |page| &page.node_name).clone(),
            cluster_id: pgraft.cluster_id.clone(),
            // `auto` needs cluster version 1.4, and gives way to the administrator's own standbys.
            synchronous: match any_page.filter(|page| page.is_member()) {
                _ if !in_force.is_auto() => in_force.is_quorum(),
                Some(page) => page.standbys_needed.is_some(),
                None => previous.synchronous,
            },
            is_auto: in_force.is_auto(),
            needs_zones: in_force.needs_standbys() && in_force.spans_zones && is_strict,
            is_strict,
            failover_is_off: !in_force.auto_failover,
            lacked_standbys_ns: match page.as_ref().is_ok_and(Page::lacks_standbys) {
                true => Some(now_ns),
                false => previous.lacked_standbys_ns,
            },
            mistakes: self.daemon.settings.mistakes(&self.daemon.current_pgraft_conf()),
            has_lost_raft_files: page.as_ref().is_ok_and(|page| page.is_member())
                && matches!(Identity::load(&in_force.data_dir), Ok(None)),
            orders: Orders {
                auto_start: settings.auto_start,
                // Without the integration, the log may name a primary that is outdated.
                auto_rejoin: settings.auto_rejoin && has_integration,
                hung_timeout: settings.hung_timeout,
                paused: state.paused || page.as_ref().is_ok_and(|page| page.paused),
                stopped: state.stopped_by_user,
            },
            no_load_balance: state.no_load_balance,
            known_members: state.members,
            lineage: state.lineage,
            scheduled: state.scheduled,
            primary_wal: self.primary_wal.observe(any_page, &server, now_ns),
            unarchived_wal: self.unarchived_wal(page.as_ref().ok()),
            abandoned_timeline: self.daemon.abandoned_timeline.load(Relaxed),
            disk: Disk::of(&self.daemon.settings.data),
            state_disk: Disk::of(&self.daemon.settings.state),
            raft_disk: Disk::of(&in_force.data_dir),
            moves,
            has_full_tablespace: self.tablespaces.is_any_full(&settings.data),
            page,
            server,
            taken_ns: previous.taken_ns,
            observed_since_ns: previous.observed_since_ns,
        };
        new.set_taken(now_boottime_ns());
        let new = Arc::new(new);
        self.monitor.publish(new.clone());
        self.record_changes(&previous, &new);
    }

    /// The changes of the primary, if the page shows that there is news of them.
    fn new_moves(&mut self, page: &Page) -> Option<Arc<[Move]>> {
        // After a start, a node first shows an old part of the log.
        let is_outdated = page.history_serial < self.history_serial && !page.is_current();
        if page.history_serial == self.history_serial || is_outdated || !page.is_member() {
            return None;
        }
        let directory = &self.daemon.current_pgraft_conf().data_dir;
        let done = local::ask(directory, &NodeRequest::History, INTERVAL_OF_CHANGES).ok()?.ok()?;
        let Found::History(history) = done.found else { return None };
        self.history_serial = history.serial;
        Some(history.moves.iter().map(Move::from).collect())
    }

    fn unarchived_wal(&self, page: Option<&Page>) -> Option<String> {
        let data = &self.daemon.settings.data;
        let awaits_repair = page.is_none_or(|page| page.primary_id != page.node_id)
            && !data.join("standby.signal").exists();
        unarchived::first_needed(&unarchived::directory(&self.daemon.settings))
            .or_else(|| unarchived::first_needed(&awaits_repair.then(|| data.join("pg_wal"))?))
    }

    /// Saves what ramd needs while the status page is unknown.
    fn save_members(&mut self, page: &Page, server: Option<&ServerInfo>) {
        if !page.is_member() {
            return;
        }
        let members = page.members.iter().filter(|member| !member.pg_address.is_empty());
        let members: Vec<KnownMember> = members
            .map(|member| KnownMember {
                id: member.id,
                name: member.name.clone(),
                pg_address: member.pg_address.clone(),
                raft_address: raft_address(member),
            })
            .collect();
        let pgraft = self.daemon.current_pgraft_conf();
        let saved = self.daemon.state.update(|state| {
            state.pgraft_place = Some((pgraft.data_dir.clone(), pgraft.shmem_key));
            (state.members, state.lineage) = (members, Lineage(page.lineage));
            state.cluster_version = page.cluster_version.map(|version| version.0);
            state.is_ssl_off = server.map_or(state.is_ssl_off, |server| server.is_ssl_off);
            state.has_witness = page.members.iter().any(|member| page.is_witness(member.id));
            // An old part of the log must not end a pause.
            state.paused = page.paused || (state.paused && !page.is_current());
            if let Some(own) = page.standing(page.node_id).filter(|_| page.leader != 0) {
                state.no_load_balance = !own.roles.load_balance;
                state.pgraft_settings.clone_from(&page.pgraft_settings);
                state.settings_changed_at = page.settings_changed_at;
                state.site.update(&page.site, page.is_current());
            }
        });
        let error = saved.err().map_or(String::new(), |error| error.to_string());
        if !error.is_empty() && error != self.state_error {
            log::warn!("{error}");
        }
        self.state_error = error;
    }

    fn record_changes(&mut self, previous: &Snapshot, new: &Snapshot) {
        let history = &self.daemon.history;
        let (before, now) = (&previous.server, &new.server);
        let new_reason = now.state == ServerState::Rejecting && now.reason != before.reason;
        if now.state != before.state || new_reason {
            let (from, to, reason) = (before.state, now.state, now.reason.clone());
            history.change(Occurrence::Postgres { from, to, reason });
        }
        if let Some(ServerInfo { in_recovery: is_standby, timeline, .. }) = now.info {
            let was_standby = self.is_standby.replace(is_standby);
            if was_standby != Some(is_standby) {
                history.change(Occurrence::Role { was_standby, is_standby, timeline });
            }
        }
        let impairment = |it: &Snapshot| it.page.as_ref().ok()?.impairment;
        // A shutdown and a copy are recorded as such.
        if let Some(now) = impairment(new)
            && !matches!(now, Impairment::RefusesClients | Impairment::BeingReplaced)
            && impairment(previous) != Some(now)
        {
            history.change(Occurrence::Impaired { text: now.name().to_owned() });
        }
        // After a restart, a server shows an old part of the log until it hears from the leader.
        let Some(page) = new.page.as_ref().ok().filter(|page| page.leader != 0) else { return };
        if let Some(from) = changed(&mut self.primary_id, page.primary_id) {
            self.monitor.0.failovers.fetch_add(from.is_some().into(), Ordering::Relaxed);
            let (to, was_announced) = (page.primary_id, page.was_announced);
            history.change(Occurrence::Primary { from, to, was_announced });
        }
        if let Some(from) = changed(&mut self.leader_id, page.leader) {
            history.change(Occurrence::Leader { from, to: page.leader, term: page.term });
        }
        // The ramd of a frozen machine records nothing, so that of the leader does.
        for member in &page.members {
            let heard_ms = member.last_contact_unix_us.map(|us| us.unsigned_abs() / 1000);
            let is_silent = member.reachable == Some(false)
                && heard_ms.is_some_and(|ms| ms + SILENT_MS_MIN < unix_ms());
            if is_silent && page.leader == page.node_id && self.silent.insert(member.id) {
                history.change(Occurrence::Silent { node: member.id });
            } else if member.reachable == Some(true) && self.silent.remove(&member.id) {
                history.change(Occurrence::Answers { node: member.id });
            }
        }
        for text in self.seen.changes(&self.daemon, page) {
            history.change(Occurrence::Settings { text });
        }
        let is_primary = page.primary_id == page.node_id && page.leader == page.node_id;
        let holds = page.standbys_needed.filter(|_| is_primary).map(|needed| needed > 0);
        if let (Some(held), Some(holds)) = (std::mem::replace(&mut self.guarantee, holds), holds)
            && held != holds
        {
            history.change(Occurrence::Guarantee { holds });
        }
        if std::mem::replace(&mut self.paused, page.paused) != page.paused {
            history.change(Occurrence::Failover { paused: page.paused });
        }
    }
}

/// Sets `last` to a known id. Returns the previous value if it was another one.
fn changed(last: &mut Option<u32>, id: u32) -> Option<Option<u32>> {
    let is_new = id != 0 && *last != Some(id);
    is_new.then(|| last.replace(id))
}

fn server_status(postmaster: Option<&Postmaster>, probe: Option<(i32, Probe)>) -> ServerStatus {
    let Some(postmaster) = postmaster else {
        return ServerStatus { state: ServerState::Stopped, ..ServerStatus::default() };
    };
    let is_ready = postmaster.is_ready && !is_stopped(postmaster.pid);
    let (pid, is_stopping) = (Some(postmaster.pid), postmaster.is_stopping);
    let status = ServerStatus { pid, is_ready, is_stopping, ..ServerStatus::default() };
    // A probe of a previous postmaster says nothing about this one.
    let Some((_, probe)) = probe.filter(|(pid, _)| *pid == postmaster.pid) else {
        let (reason, failure) = ("not probed yet".to_owned(), Some(LoginFailure::NotTried));
        return ServerStatus { reason, failure, ..status };
    };
    let probe_us = probe.took.as_micros() as u64;
    let failure = probe.result.as_ref().err().map(SqlError::failure);
    let (state, reason, info) = match probe.result {
        Ok(info) => (ServerState::Running, String::new(), Some(info)),
        Err(error) => (state_after(&error), error.to_string(), None),
    };
    ServerStatus { state, reason, failure, info, probe_us, probed_ns: probe.ended_ns, ..status }
}

fn state_after(error: &SqlError) -> ServerState {
    match error {
        SqlError::Timeout => ServerState::Hung,
        SqlError::Local(_) => ServerState::Unknown,
        SqlError::NoConnection(_) | SqlError::ConnectionLost(_) | SqlError::Server { .. } => {
            ServerState::Rejecting
        }
    }
}

/// How much WAL of the primary a standby has not replayed. While it streams, the primary tells the
/// WAL receiver the end of its WAL. pgraft's reports are up to a second older or newer than the
/// probe, and serve if no WAL has arrived lately: the source of a cascade tells only its own end.
fn lag_bytes(info: &ServerInfo, page: &Page) -> Option<u64> {
    let reported = page.member(page.primary_id).map_or(0, |primary| primary.wal_lsn);
    let is_current = info.streaming && info.primary_lsn != 0 && !info.misses_wal;
    let end = if is_current { info.primary_lsn } else { reported };
    let is_known = info.in_recovery && end != 0;
    is_known.then(|| end.max(info.received_lsn).saturating_sub(info.lsn))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgraft::shmem::{MemberView, View};

    fn page(primary_lsn: u64) -> Page {
        let primary = MemberView { id: 1, wal_lsn: primary_lsn, ..MemberView::default() };
        let view = View { members: vec![primary], ..View::default() };
        Page { view, primary_id: 1, ..Page::default() }
    }

    #[test]
    fn the_lag_of_a_streaming_standby_is_that_of_its_own_server() {
        let standby = ServerInfo {
            in_recovery: true,
            streaming: true,
            lsn: 900,
            received_lsn: 1000,
            primary_lsn: 1000,
            ..ServerInfo::default()
        };
        // pgraft's report is newer than the probe.
        assert_eq!(lag_bytes(&standby, &page(700_000)), Some(100));
        let hung = ServerInfo { primary_lsn: 0, ..standby.clone() };
        assert_eq!(lag_bytes(&hung, &page(2000)), Some(1100));
        let starved = ServerInfo { misses_wal: true, ..standby.clone() };
        assert_eq!(lag_bytes(&starved, &page(2000)), Some(1100));
        let lost = ServerInfo { streaming: false, ..standby };
        assert_eq!(lag_bytes(&lost, &page(2000)), Some(1100));
        assert_eq!(lag_bytes(&lost, &page(0)), None);
    }
}
