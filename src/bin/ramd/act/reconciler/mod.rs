//! The only thread that changes the server. It takes the latest snapshot, does the one action that
//! leads towards what the Raft log decided, and starts again: the next snapshot shows whether the
//! action has succeeded. [`pgraft::repair`] chooses the action.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use pgraft::backoff::Backoff;
use pgraft::cluster::{Impairment, Switch, WalPosition};
use pgraft::lsn::Lsn;
use pgraft::node::host::disks;
use pgraft::node::host::tables::has_lost_directory;
use pgraft::repair::diagnosis::{self, Diagnosis, Recovery};
use pgraft::repair::policy::{Action, Node, Orders, ServerState, Situation, decide};
use pgraft::repair::{self, Fault, Goal, Method, Outcome, Primary, Shutdown, Stage};
use pgraft::server::LOST_FILES;
use pgraft::shmem::FenceMode;
use pgraft::sys::now_boottime_ns;
use pgraft::wal_files::history_of;

use super::commands::Request;
use super::rejoin::{self, Rejoin};
use super::replaced::forget_interrupted;
use super::swap::remove_old_copies;
use super::tablespaces::remove_incomplete;
use super::{control, join, old_server, own_files, settings, standby};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::settings::Settings;
use crate::base::threads;
use crate::model::change::Command;
use crate::model::member::Trouble;
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;
use crate::observe::primary::PrimarySearch;
use crate::observe::recovery::{Startup, has_low_settings};
use crate::observe::server::Server;
use crate::observe::snapshot::{SNAPSHOT_AGE_MAX, Snapshot};
use crate::observe::trends::Trends;
use crate::observe::unarchived::first_needed;
use crate::observe::{control_data, histories, server_log};

/// A restart that has not restored the logins is repeated after this time.
const CURE_EVERY: Duration = Duration::from_secs(600);
/// The time limit for asking one member whether automatic failover is paused.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(300);
/// The time to wait for the start of a rewound server. If its source was demoted during the rewind,
/// the server may never become consistent, which ramd can diagnose only after this wait.
const REWOUND_START_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the leader to record a new address of this node.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a restarted primary to become the leader again.
const ROLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The receiver gets a message when the thread ends after [`Daemon::exit`].
pub fn start(
    daemon: &Daemon,
    monitor: &Monitor,
    commands: Receiver<Request>,
) -> Result<Receiver<()>> {
    let mut reconciler = Reconciler::new(daemon, monitor);
    threads::ask("ramd reconciler", move || reconciler.run(&commands))
}

struct Reconciler {
    daemon: Daemon,
    monitor: Monitor,
    server: Server,
    search: PrimarySearch,
    trends: Trends,
    start_backoff: Backoff,
    rejoin_backoff: Backoff,
    /// When the other members may be queried again.
    next_search: Option<Instant>,
    /// When they may be asked again whether failover is paused.
    next_pause_check: Option<Instant>,
    /// Why the data directory cannot be used, if a start has failed for that reason.
    unusable_data: Option<String>,
    /// The method of the last repair, if the server has not worked since.
    last_method: Option<Method>,
    /// How often `pg_rewind` has failed in this repair although the primary answered.
    failed_rewinds: u32,
    /// Why the server has commits that a repair could not save. Until a user decides, or ramd is
    /// restarted, ramd neither repairs nor starts the server: a checkpoint might remove their WAL.
    unsaved: Option<Fault>,
    /// The standby ran during a pause without an end, and has not worked since. The request that
    /// has ended the pause has listed its WAL as a loss, if the primary lacked it.
    is_given_up: bool,
    /// Old copies were removed since the last repair.
    is_clean: bool,
    /// When the server was last restarted because new sessions failed on it.
    restored_logins: Option<Instant>,
}

impl Reconciler {
    fn new(daemon: &Daemon, monitor: &Monitor) -> Reconciler {
        let settings = &daemon.settings;
        let backoff = || Backoff::new(settings.retry_interval, settings.retry_interval_max);
        Reconciler {
            daemon: daemon.clone(),
            monitor: monitor.clone(),
            server: Server::new(daemon),
            search: PrimarySearch::default(),
            trends: Trends::default(),
            start_backoff: backoff(),
            rejoin_backoff: backoff(),
            next_search: None,
            next_pause_check: None,
            unusable_data: None,
            restored_logins: None,
            last_method: None,
            failed_rewinds: 0,
            unsaved: None,
            is_given_up: false,
            is_clean: false,
        }
    }

    fn run(&mut self, commands: &Receiver<Request>) {
        forget_interrupted(&self.daemon);
        self.resume_requested_copy();
        while !self.daemon.is_exiting() {
            match commands.recv_timeout(self.monitor.latest().interval()) {
                Ok(request) => self.execute(&request),
                Err(RecvTimeoutError::Timeout) => self.reconcile(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    // ---- commands of users ----

    fn execute(&mut self, request: &Request) {
        let reason = format!("requested by {}", request.requester);
        self.start_backoff.reset();
        let mut act =
            |action: fn(&Self) -> Result<String>| self.act(request.command.name(), &reason, action);
        let result = match request.command {
            Command::Start => act(Reconciler::start_for_user),
            Command::Stop => act(|this| {
                this.set_stopped_by_user(true)?;
                this.stop()
            }),
            // If ramd is killed in between, it starts the server later.
            Command::Restart => act(Reconciler::restart_and_prove),
            Command::Reload => act(|this| control::reload(&this.server)),
            Command::Demote => act(Reconciler::demote),
            Command::Reinit => self.reinitialize(&reason),
        };
        // The requester may have given up.
        let _ = request.reply.send(result);
    }

    fn start_for_user(&self) -> Result<String> {
        self.set_stopped_by_user(false)?;
        control::start(&self.daemon, &self.server)
    }

    fn restart_in_order(&self) -> Result<String> {
        control::check_restart(&self.daemon, &self.server)?;
        control::drain(&self.daemon.current_pgraft_conf());
        let was_running = self.server.postmaster().is_some();
        let stopped = control::stop_for_restart(&self.daemon, &self.server)?;
        let has_crashed = control_data::read(&self.server).is_ok_and(|it| !it.is_shut_down());
        let started = self.start_for_user()?;
        Ok(match was_running && has_crashed {
            true => format!("{started}; WARNING: it was {stopped}, which empties unlogged tables"),
            false => started,
        })
    }

    /// Fails if the server has not worked with its new settings, and runs with the former ones.
    fn restart_and_prove(&self) -> Result<String> {
        let before = settings::ledger(&self.daemon);
        let moves =
            self.monitor.read_page().is_ok_and(|page| self.is_recorded(&page) == Some(false));
        let writes = || self.monitor.read_page().is_ok_and(|it| it.fence.mode == FenceMode::Open);
        let keeps_role = writes() && self.monitor.latest().orders.paused;
        let mut done = self.restart_in_order()?;
        // Two nodes lose each other if one moves before it knows the new address of the other.
        let is_recorded = || {
            // After a start, the page first shows old log entries, which may have the same address.
            let page = self.monitor.read_page().ok().filter(|page| page.is_current());
            page.and_then(|page| self.is_recorded(&page)) == Some(true)
        };
        if moves && !control::wait_until(&self.daemon, ADDRESS_TIMEOUT, is_recorded) {
            done += "; WARNING: the cluster has not recorded its new address yet";
        }
        let mut after = settings::await_proof(&self.daemon, &before);
        if after.needs_restart {
            self.restart_in_order()?;
        }
        // `pgraftctl resume` waits until this restart returns. If that happened before the server
        // accepts writes again, automatic failover could promote a standby.
        if keeps_role {
            control::wait_until(&self.daemon, ROLE_TIMEOUT, writes);
        }
        after.failed.retain(|name, _| !before.failed.contains_key(name));
        match after.problems().join("; ") {
            problems if problems.is_empty() => Ok(done),
            problems => Err(Error::SettingsTakenBack(problems)),
        }
    }

    /// Whether the log has this node's `raft_advertise_address`.
    fn is_recorded(&self, page: &Page) -> Option<bool> {
        let conf = self.daemon.current_pgraft_conf();
        let (own, wanted) = (page.member(page.node_id)?, conf.advertise_address.as_ref()?);
        Some(own.host == wanted.host() && own.port == wanted.port())
    }

    fn stop(&self) -> Result<String> {
        control::drain(&self.daemon.current_pgraft_conf());
        let mut done = control::stop(&self.daemon, &self.server, Shutdown::Fast)?;
        if let Some(first) = first_needed(&self.server.data().join("pg_wal")) {
            done += &format!("; WARNING: its WAL from {first} on is not archived, so keep pg_wal");
        }
        Ok(done)
    }

    fn demote(&self) -> Result<String> {
        let no_primary = Err(Error::NoPrimary(Vec::new()));
        Rejoin::new(&self.daemon, &self.server, no_primary, "").run(repair::demote)?;
        if self.daemon.follows_archive.load(Relaxed) {
            standby::enable_restore(&self.daemon, self.server.data())?;
        }
        control::start(&self.daemon, &self.server)
    }

    /// Replaces the data of this standby by a new copy of the primary.
    fn reinitialize(&mut self, reason: &str) -> Result<String> {
        let primary = self.search.find(&self.daemon, Some(&self.monitor.latest()))?;
        old_server::record_position(&self.daemon, &primary)?;
        self.copy_on_request(primary, reason)
    }

    fn copy_on_request(&mut self, primary: Primary, reason: &str) -> Result<String> {
        let members = self.daemon.state.get().members;
        let member = members.iter().find(|it| it.id == primary.id && primary.site.is_none());
        let from = member.map_or_else(|| primary.to_string(), |it| it.name.clone());
        let request = rejoin::request(&self.daemon.settings, Goal::Reinit);
        own_files::create_dir(&self.daemon.settings.data)?;
        self.daemon.is_copy_cancelled.store(false, Relaxed);
        self.repair(Ok(primary), reason, &request).inspect_err(|_| {
            // Otherwise, `status` would show the cancellation as the reason for a stopped server.
            if self.daemon.is_copy_cancelled.load(Relaxed) {
                self.daemon.set_last_error(&Ok(()));
            }
        })?;
        let started = self.act("start", reason, Reconciler::start_for_user)?;
        Ok(format!("copied {from}; {started}"))
    }

    /// Takes up a copy that the end of ramd has interrupted, if another node is the primary.
    fn resume_requested_copy(&mut self) {
        if self.daemon.state.get().progress.copy_requested {
            let result = self.daemon.state.update(|state| state.progress.copy_requested = false);
            if let Err(error) = result.and_then(|()| self.resume_copy()) {
                log::warn!("{error}");
            }
        }
    }

    /// Starts the old server if it ran before the interruption, and then begins the copy again.
    fn resume_copy(&mut self) -> Result<String> {
        const REASON: &str = "a requested copy was interrupted";
        let primary = self.search.find(&self.daemon, Some(&self.monitor.latest()))?;
        let state = self.daemon.state.get();
        if (state.old_server_lsn.is_some() && state.progress.stage == Stage::None)
            && (self.server.postmaster().is_none() && self.server.is_standby().unwrap_or(false))
        {
            // The history records a failure, and the copy replaces the server anyway.
            let _ = self.act("start", REASON, |this| control::start(&this.daemon, &this.server));
        }
        self.copy_on_request(primary, REASON)
    }

    fn set_stopped_by_user(&self, stopped: bool) -> Result<()> {
        self.daemon.state.update(|state| state.stopped_by_user = stopped)
    }

    /// Executes an action and records its result.
    fn act(
        &mut self,
        name: &str,
        reason: &str,
        action: impl FnOnce(&Self) -> Result<String>,
    ) -> Result<String> {
        let started = Instant::now();
        self.daemon.set_activity(name, reason);
        let result = action(self);
        self.daemon.history.action(name, reason, &result, started.elapsed());
        self.daemon.set_last_error(&result);
        self.trends.acted();
        result
    }

    // ---- automatic actions ----

    fn reconcile(&mut self) {
        let snapshot = self.monitor.latest();
        if !self.trends.is_current(&snapshot) {
            return;
        }
        // The monitor is blocked, or the whole machine was.
        if snapshot.age(now_boottime_ns()) > SNAPSHOT_AGE_MAX {
            self.daemon.set_activity("wait", "ramd's view of the server is outdated");
            return;
        }
        let situation = self.observe(&snapshot);
        self.clean_up(&snapshot);
        if snapshot.orders.paused && snapshot.page.is_err() {
            self.check_pause();
            if snapshot.server.state == ServerState::Stopped {
                self.report_replay_error();
            }
        }
        if let Err(error) = settings::publish_login(&self.daemon) {
            log::debug!("{error}");
        }
        // The snapshot may have been begun before a user's command.
        let orders = Orders { stopped: self.daemon.state.get().stopped_by_user, ..snapshot.orders };
        let action = decide(&situation, &orders);
        if let Some(fault) = &self.unsaved {
            self.daemon.set_last_error::<()>(&Err(Error::Refused(fault.clone())));
            if matches!(action, Action::Start(_) | Action::Rejoin(_) | Action::CheckStandby(_)) {
                return self.daemon.set_activity("watch", &fault.message);
            }
        }
        match action {
            Action::Watch(reason) => self.daemon.set_activity("watch", &reason),
            Action::Start(_) if self.has_missed_pause() => {}
            Action::Start(reason) => {
                self.examine_replay(&snapshot);
                self.start(&reason);
            }
            Action::Restart(reason) => self.restart(&reason, |this| {
                control::stop(&this.daemon, &this.server, Shutdown::Immediate)?;
                control::start(&this.daemon, &this.server)
            }),
            Action::RestoreLogins => {
                self.restored_logins = Some(Instant::now());
                self.restart("new sessions fail on the server", Reconciler::restart_in_order)
            }
            Action::ChangeSettings(reason) => self.restart(&reason, Reconciler::restart_in_order),
            Action::Demote => {
                self.start_backoff.reset();
                self.restart("this cluster is a standby site now", Reconciler::demote)
            }
            Action::EndShutdown => {
                self.restart("the shutdown of the server does not end", |this| {
                    control::stop(&this.daemon, &this.server, Shutdown::Prompt)?;
                    control::start(&this.daemon, &this.server)
                })
            }
            Action::EndPassphraseCommand => self.end_passphrase_command(),
            Action::Stop(reason) => {
                // The history has the result.
                let _ = self.act("stop", &reason, Reconciler::stop);
            }
            Action::Rejoin(reason) => self.rejoin(&snapshot, &reason, Goal::Standby),
            Action::CheckStandby(reason) => self.check_standby(&snapshot, &reason),
            Action::Join => self.join(&self.daemon.state.get().joining.unwrap_or_default()),
        }
    }

    /// Whether another member knows of a pause that began after the last snapshot of the server.
    fn has_missed_pause(&mut self) -> bool {
        self.start_backoff.allows(now_boottime_ns())
            && self.search.is_paused(&self.daemon, PAUSE_TIMEOUT) == Some(true)
            && self.daemon.state.update(|state| state.paused = true).is_ok()
    }

    /// Reports why the replay has ended the server, which may be long after a successful start.
    fn report_replay_error(&self) -> Option<String> {
        let Settings { data, server_log, .. } = &*self.daemon.settings;
        let error = server_log::replay_error(data, server_log)?;
        if self.daemon.activity().last_error.is_empty() {
            self.daemon.set_last_error::<()>(&Err(Error::ReplayFailed(error.clone())));
        }
        Some(error)
    }

    /// A former primary whose replay fails needs a repair in any case, so it does not wait for an
    /// administrator.
    fn examine_replay(&mut self, snapshot: &Snapshot) {
        let Some(error) = self.report_replay_error() else { return };
        let was_primary = self.last_method == Some(Method::Rewind)
            || self.server.is_standby().is_ok_and(|is_standby| !is_standby);
        let is_hopeless = was_primary && !server_log::lacks_space(&error);
        if is_hopeless && matches!(self.find_primary(snapshot), Some(Ok(_))) {
            self.next_search = None;
            self.unusable_data = Some(Error::ReplayFailed(error).to_string());
        }
    }

    /// The cluster may have been resumed while this server was down.
    fn check_pause(&mut self) {
        if is_due(self.next_pause_check) {
            self.next_pause_check = Some(Instant::now() + self.daemon.settings.retry_interval);
            if self.search.is_paused(&self.daemon, self.daemon.settings.probe_timeout)
                == Some(false)
                && let Err(error) = self.daemon.state.update(|state| state.paused = false)
            {
                log::warn!("{error}");
            }
        }
    }

    fn observe(&mut self, snapshot: &Snapshot) -> Situation {
        self.trends.observe(snapshot);
        if self.trends.is_working() {
            (self.unusable_data, self.last_method) = (None, None);
        }
        self.observe_commits(snapshot);
        // The disk may have been mounted meanwhile.
        self.unusable_data
            .take_if(|it| it == LOST_FILES && !has_lost_directory(self.server.data()));
        // The repair after a switchover is no repetition of the last one.
        let is_primary = self.trends.is_working() && snapshot.primary_id() == snapshot.node_id;
        if is_primary {
            self.rejoin_backoff.reset();
        }
        if self.trends.is_stable(snapshot) {
            self.start_backoff.reset();
            self.rejoin_backoff.reset();
        }
        // A promotion of this site is a decision, too.
        if snapshot.page.as_ref().is_ok_and(|page| page.is_current() && !page.site.follows())
            && self.daemon.activity().trouble == Some(Trouble::LaterCommits)
        {
            self.daemon.set_last_error(&Ok(()));
        }
        // A start by other means cancels the stop.
        if snapshot.server.state == ServerState::Running
            && self.daemon.state.get().stopped_by_user
            && let Err(error) = self.set_stopped_by_user(false)
        {
            log::warn!("{error}");
        }
        let (server, state) = (&snapshot.server, self.daemon.state.get());
        let node = |page: &Page| {
            let standbys = page.members.iter().filter(|member| member.id != page.primary_id);
            Node {
                id: snapshot.node_id,
                primary: page.primary_id,
                role: page.pg_role,
                is_member: page.is_member(),
                is_current: page.is_current(),
                in_standby_site: page.site.follows(),
                is_needed_for_majority: page
                    .is_needed_for_majority(&self.daemon.settings, snapshot.is_auto),
                has_failed_disk: page.impairment == Some(Impairment::DiskFailed),
                earlier_standbys: standbys.filter(|member| member.id < page.node_id).count() as u32,
            }
        };
        Situation {
            server: server.state,
            reason: match &snapshot.page {
                Err(error) if server.state == ServerState::Running => error.to_string(),
                _ => server.reason.clone(),
            },
            in_state: self.trends.in_state(snapshot),
            is_ready: server.is_ready,
            is_standby: server.info.as_ref().is_some_and(|info| info.in_recovery),
            lacks_pgraft: server.info.as_ref().is_some_and(|info| info.lacks_pgraft)
                && control::is_member(&self.daemon),
            has_failed_settings: settings::ledger(&self.daemon).needs_restart,
            without_logins: (self.trends.without_logins(snapshot))
                .filter(|_| self.restored_logins.is_none_or(|at| at.elapsed() >= CURE_EVERY)),
            misses_address: self.daemon.misses_address.load(Relaxed),
            unusable_data: self.unusable_data.clone(),
            has_lost_files: server.state == ServerState::Rejecting
                && has_lost_directory(self.server.data()),
            lacks_wal_disk: server.state == ServerState::Rejecting
                && snapshot.page.is_err()
                && disks::has_failed(&self.server.data().join("pg_wal")),
            lacks_startup_process: server.state == ServerState::Rejecting
                && snapshot.page.is_err()
                && control::lacks_startup_process(&self.daemon, &self.server),
            awaits_passphrase: matches!(server.state, ServerState::Rejecting | ServerState::Hung)
                && !control::passphrase_commands(&self.server).is_empty(),
            may_end_shutdown: server.is_stopping
                && control::may_end_shutdown(&self.daemon, &self.server),
            not_following: self.trends.not_following(snapshot),
            without_wal: self.trends.without_wal(snapshot),
            with_low_settings: self.trends.with_low_settings(snapshot),
            is_paused_by_settings: server.info.as_ref().is_some_and(|it| it.replay_paused)
                && has_low_settings(&self.daemon, &self.server).unwrap_or(false),
            is_restoring: self.server.is_standby().is_ok_and(|is_standby| !is_standby),
            is_joining: state.joining.is_some(),
            stage: state.progress.stage,
            node: snapshot.page.as_ref().ok().map(node),
        }
    }

    /// Remembers what a later repair must know of the commits that only this server has.
    fn observe_commits(&mut self, snapshot: &Snapshot) {
        // No plan lists the WAL of a stopped server.
        self.is_given_up &=
            !(snapshot.orders.paused && snapshot.server.state == ServerState::Stopped);
        let (Ok(page), Some(info)) = (&snapshot.page, &snapshot.server.info) else { return };
        let is_primary = page.primary_id == page.node_id && !info.in_recovery;
        // A WAL receiver streams for a moment before it is refused.
        let works = page.is_current() && (is_primary || info.streaming && !page.cannot_follow());
        self.is_given_up = match page.paused && page.is_current() {
            true => info.in_recovery && page.pause_ends_unix_ms == 0,
            false => self.is_given_up && !works,
        };
        if !works {
            return;
        }
        if self.unsaved.take().is_some() {
            self.daemon.set_last_error(&Ok(()));
        }
        let waits = page.standbys_needed > Some(0) && page.max_loss_ms == 0;
        let is_synchronous = is_primary && waits && info.waivers.is_empty();
        if self.daemon.state.get().had_synchronous_commits != is_synchronous
            && let Err(error) =
                self.daemon.state.update(|state| state.had_synchronous_commits = is_synchronous)
        {
            log::debug!("{error}");
        }
    }

    /// Removes old copies once the server is stable. From then on, or once the server has written
    /// data itself, a copy is kept if another one replaces it.
    fn clean_up(&mut self, snapshot: &Snapshot) {
        let is_stable = self.trends.is_stable(snapshot);
        let has_written = snapshot.server.info.as_ref().is_some_and(|info| !info.in_recovery);
        let state = self.daemon.state.get();
        let mut result = Ok(());
        if state.untested_copy && (is_stable || has_written) {
            result = self.daemon.state.update(|state| state.untested_copy = false);
        }
        let standing = snapshot.page.as_ref().ok().and_then(|page| page.standing(snapshot.node_id));
        let works = self.trends.is_working() || standing.is_some_and(|own| own.is_held_back());
        if works && !state.progress.unproven_methods.is_empty() {
            result = result
                .and(self.daemon.state.update(|state| state.progress.unproven_methods.clear()));
        }
        let is_pending = state.progress.stage != Stage::None || state.joining.is_some();
        if is_stable && !self.is_clean && !is_pending {
            self.is_clean = true;
            let removed = remove_incomplete(&self.daemon.state);
            result = result.and(removed).and_then(|()| remove_old_copies(&self.daemon.settings));
        }
        if let Err(error) = result {
            log::warn!("{error}");
        }
    }

    fn start(&mut self, reason: &str) {
        // Retry as soon as the WAL disk is mounted, so that `status` stops advising `reinit`.
        if self.daemon.activity().trouble == Some(Trouble::NoWalDisk)
            && control::check_wal_is_mounted(&self.server).is_ok()
        {
            self.start_backoff.reset();
        }
        if !self.start_backoff.allows(now_boottime_ns()) {
            return;
        }
        let mut timeout = self.daemon.settings.start_timeout;
        if self.last_method == Some(Method::Rewind) {
            timeout = timeout.min(REWOUND_START_TIMEOUT);
        }
        let result = self.act("start", reason, |this| {
            control::start_within(&this.daemon, &this.server, timeout)
        });
        self.start_backoff.schedule(now_boottime_ns());
        let Err(Error::StartFailed { lasting, .. }) = result else { return };
        if let Some(cause) = lasting {
            self.unusable_data = Some(cause.to_owned());
        } else {
            let (primary, progress) =
                (self.search.find(&self.daemon, None), self.daemon.state.get().progress);
            let mut examination = Rejoin::new(&self.daemon, &self.server, primary, reason);
            let found = examination.run(|facts| diagnosis::of_failed_start(facts, &progress));
            self.unusable_data = found.ok().flatten().or(self.unusable_data.take());
        }
    }

    fn restart(&mut self, reason: &str, action: fn(&Self) -> Result<String>) {
        if !self.start_backoff.allows(now_boottime_ns()) {
            return;
        }
        // The history has the result.
        let _ = self.act("restart", reason, action);
        self.start_backoff.schedule(now_boottime_ns());
    }

    /// This makes a server start fail. In a reload, the server keeps its former certificate.
    fn end_passphrase_command(&mut self) {
        if self.start_backoff.allows(now_boottime_ns()) {
            log::warn!("ending ssl_passphrase_command, because it takes too long");
            control::passphrase_commands(&self.server).iter().for_each(|command| command.kill());
            self.start_backoff.schedule(now_boottime_ns());
        }
    }

    fn join(&mut self, member: &str) {
        if !self.rejoin_backoff.allows(now_boottime_ns()) {
            return;
        }
        let reason = format!("this node joins the cluster of {member}");
        // The history has the result.
        let _ = self.act("join", &reason, |this| join::resume(&this.daemon, &this.server, member));
        self.rejoin_backoff.schedule(now_boottime_ns());
    }

    /// Makes the server a standby, if another node is the primary.
    fn rejoin(&mut self, snapshot: &Snapshot, reason: &str, goal: Goal) {
        let Some(primary) = self.find_primary(snapshot) else { return };
        let (settings, page) = (&self.daemon.settings, snapshot.page.as_ref());
        if self.server.has_data() && has_lost_directory(&settings.data) {
            self.unusable_data = Some(LOST_FILES.to_owned());
        }
        let request = repair::Request {
            is_beyond_rewind: self
                .unusable_data
                .as_deref()
                .is_some_and(|it| server_log::BEYOND_REWIND.contains(&it)),
            is_needed_for_majority: page
                .is_ok_and(|page| page.is_needed_for_majority(settings, snapshot.is_auto)),
            is_last_of_site: page.is_ok_and(Page::is_last_of_site),
            site_end: Some(self.site_end(snapshot)).filter(|_| self.server.has_data()),
            // A standby site has other WAL only after a forced promotion, or a restore.
            is_given_up: self.is_given_up || self.daemon.state.get().site.follows,
            cannot_start: self.unusable_data.is_some(),
            last_method: self.last_method,
            failed_rewinds: self.failed_rewinds,
            ..rejoin::request(settings, goal)
        };
        let started = Instant::now();
        let outcome = self.repair(primary, reason, &request);
        if let Ok(Outcome::Wait(why)) = outcome {
            return self.daemon.set_activity("wait", &format!("{reason}; {why}"));
        }
        self.rejoin_backoff.schedule(now_boottime_ns());
        if let Err(error) = outcome {
            return log::warn!("could not make this server a standby: {error}");
        }
        log::info!("this server is now a standby, after {} ms", started.elapsed().as_millis());
        self.start_backoff.reset();
        self.start("the server is now a standby");
    }

    fn site_end(&self, snapshot: &Snapshot) -> Switch {
        let stand_in = Page::of_stand_in(self.daemon.stand_in_page);
        let page = snapshot.page.as_ref().ok().or(stand_in.as_ref());
        page.and_then(|page| page.site.end).unwrap_or(Switch { timeline: u32::MAX, ends: u64::MAX })
    }

    /// Makes one attempt, and remembers what it has shown.
    fn repair(
        &mut self,
        primary: Result<Primary>,
        reason: &str,
        request: &repair::Request,
    ) -> Result<Outcome> {
        let mut attempt = Rejoin::new(&self.daemon, &self.server, primary, reason);
        let outcome = attempt.repair(request);
        self.failed_rewinds += attempt.failures;
        match &outcome {
            Ok(Outcome::Wait(_)) => return outcome,
            Ok(Outcome::Repaired(method)) => {
                (self.last_method, self.failed_rewinds) = (Some(*method), 0);
                (self.unusable_data, self.is_clean) = (None, false);
                (self.unsaved, self.is_given_up) = (None, false);
            }
            Err(Error::Refused(fault)) if fault.keeps == Some(repair::Kept::Unsaved) => {
                self.unsaved = Some(fault.clone());
            }
            Err(_) => {}
        }
        self.daemon.set_last_error(&outcome);
        self.trends.acted();
        outcome
    }

    /// Repairs a standby that receives no WAL, if it can never follow the primary.
    fn check_standby(&mut self, snapshot: &Snapshot, reason: &str) {
        let Some(primary) = self.find_primary(snapshot) else { return };
        let state = match primary.and_then(|primary| self.diagnose(snapshot, primary, reason)) {
            Ok(Diagnosis::Needs(goal, cause)) => {
                self.next_search = None;
                return self.rejoin(snapshot, &format!("{reason}: {cause}"), goal);
            }
            Ok(Diagnosis::Healthy(state)) => state.to_owned(),
            Err(error) => error.to_string(),
        };
        self.daemon.set_activity("watch", &format!("{reason}: {state}"));
    }

    /// `None`: the next search or the next attempt is not due yet.
    fn find_primary(&mut self, snapshot: &Snapshot) -> Option<Result<Primary>> {
        (self.rejoin_backoff.allows(now_boottime_ns()) && is_due(self.next_search)).then(|| {
            self.next_search = Some(Instant::now() + self.daemon.settings.retry_interval);
            self.search.find(&self.daemon, Some(snapshot))
        })
    }

    fn diagnose(
        &mut self,
        snapshot: &Snapshot,
        primary: Primary,
        reason: &str,
    ) -> Result<Diagnosis> {
        let (page, info) = (snapshot.page.as_ref().ok(), snapshot.server.info.as_ref());
        // After `pg_resetwal`, the segments of the primary may have another size.
        let segment_bytes = control_data::read(&self.server)?.segment_bytes;
        let startup = Startup::read(&self.server, page, segment_bytes);
        let segment = startup.as_ref().map(|at| at.segment);
        if let (None, Some(lsn)) = (info, segment) {
            self.trends.observe_recovery(snapshot, lsn);
        }
        let replayed = info.map(|info| {
            // The control file has the timeline of the last restartpoint, which may be older.
            let timeline = info.timeline.max(startup.as_ref().map_or(0, |at| at.timeline));
            WalPosition {
                timeline,
                lsn: info.lsn,
                history: history_of(self.server.data(), timeline),
            }
        });
        let timelines = histories::after(self.server.data(), 1);
        let recovery = Recovery {
            has_foreign_history: !histories::foreign(&self.daemon, &primary, &timelines).is_empty(),
            replayed,
            record_timeline: page
                .and_then(|it| it.presence(it.node_id))
                .map_or(0, |it| it.timeline),
            record_lsn: page.map_or(0, |page| page.record_lsn),
            segment: segment.map(Lsn),
            cannot_follow: page.is_some_and(Page::cannot_follow),
            is_ready: snapshot.server.is_ready,
            is_paused: info.is_some_and(|info| info.replay_paused),
            is_stuck: self.trends.is_recovery_stuck(snapshot),
            is_restoring: startup.is_some_and(|startup| startup.restoring),
        };
        let mut examination = Rejoin::new(&self.daemon, &self.server, Ok(primary), reason);
        examination.run(|facts| diagnosis::of_standby(facts, &recovery))
    }
}

fn is_due(next: Option<Instant>) -> bool {
    next.is_none_or(|next| next <= Instant::now())
}

#[cfg(test)]
mod tests;
