//! The only thread that changes the server. It takes the latest snapshot, does the one action that
//! leads towards what the Raft log decided, and starts again: the next snapshot shows whether the
//! action has succeeded. `policy.rs` chooses the action.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use pgraft::backoff::Backoff;
use pgraft::lsn::Lsn;
use pgraft::sys::now_boottime_ns;

use super::commands::Request;
use super::control::{self, Shutdown};
use super::policy::{Action, Observed, decide};
use super::rejoin::{Method, Rejoin, replace_by_copy};
use super::replaced::forget_interrupted;
use super::standby::{demote, drop_lost_slot};
use super::swap::remove_old_copies;
use super::tablespaces::remove_incomplete;
use super::{join, settings};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::threads;
use crate::model::change::Command;
use crate::model::reporter::ServerState;
use crate::model::state::Repair;
use crate::observe::checkpoint::missing_record;
use crate::observe::control_data;
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;
use crate::observe::primary::{Primary, PrimarySearch};
use crate::observe::recovery::{Progress, has_next_segment, waits_for_wal};
use crate::observe::server::Server;
use crate::observe::snapshot::{SNAPSHOT_AGE_MAX, Snapshot};
use crate::observe::trends::Trends;
use crate::observe::wal::segment_start;

/// The running thread.
pub struct Handle {
    ended: Receiver<()>,
}

impl Handle {
    /// Waits for the end of the thread after [`Daemon::exit`].
    pub fn join(self, timeout: Duration) {
        // Nothing is ever sent: the sender is dropped when the thread ends.
        let _ = self.ended.recv_timeout(timeout);
    }
}

pub fn start(daemon: &Daemon, monitor: &Monitor, commands: Receiver<Request>) -> Result<Handle> {
    let (running, ended) = channel::<()>();
    let mut reconciler = Reconciler::new(daemon, monitor);
    let body = move || {
        reconciler.run(&commands);
        drop(running);
    };
    threads::spawn("ramd reconciler", body).map_err(Error::system("start a thread"))?;
    Ok(Handle { ended })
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
    /// The last repair was a rewind, and the server has not worked since.
    was_rewound: bool,
    /// How often `pg_rewind` has failed in this repair although the primary answered.
    failed_rewinds: u32,
    /// Old copies were removed since the last repair.
    is_clean: bool,
}

/// Whether a standby that receives no WAL can follow the primary.
enum Diagnosis {
    /// It can, or will receive WAL later.
    Healthy(String),
    Repair(Method, String),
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
            was_rewound: false,
            failed_rewinds: 0,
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
        self.stop()?;
        self.start_for_user()
    }

    /// Fails if the server has not worked with its new settings, and runs with the former ones.
    fn restart_and_prove(&self) -> Result<String> {
        let before = settings::ledger(&self.daemon);
        let done = self.restart_in_order()?;
        let mut after = settings::await_proof(&self.daemon, &before);
        if after.needs_restart {
            self.restart_in_order()?;
        }
        after.failed.retain(|name, _| !before.failed.contains_key(name));
        match after.problems().join("; ") {
            problems if problems.is_empty() => Ok(done),
            problems => Err(Error::SettingsTakenBack(problems)),
        }
    }

    fn stop(&self) -> Result<String> {
        control::stop(&self.daemon, &self.server, Shutdown::Fast)
    }

    /// Replaces the data of this standby by a new copy of the primary.
    fn reinitialize(&mut self, reason: &str) -> Result<String> {
        let primary = self.search.find(&self.daemon, self.monitor.latest().primary_id())?;
        let from = primary.id;
        let rejoin = Rejoin {
            daemon: &self.daemon,
            server: &self.server,
            primary,
            reason,
            loses_nothing: false,
        };
        let result = rejoin.replace();
        self.daemon.set_last_error(&result);
        self.trends.acted();
        result?;
        (self.unusable_data, self.was_rewound, self.is_clean) = (None, false, false);
        let started = self.act("start", reason, Reconciler::start_for_user)?;
        Ok(format!("copied node {from}; {started}"))
    }

    /// Takes up a copy that the end of ramd has interrupted, if another node is the primary.
    fn resume_requested_copy(&mut self) {
        if self.daemon.state.get().copy_requested {
            let result = self.daemon.state.update(|state| state.copy_requested = false);
            if let Err(error) =
                result.and_then(|()| self.reinitialize("a requested copy was interrupted"))
            {
                log::warn!("{error}");
            }
        }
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
        let observed = self.observe(&snapshot);
        self.clean_up(&snapshot);
        if snapshot.paused && snapshot.page.is_err() {
            self.check_pause();
        }
        if let Err(error) = settings::publish_login(&self.daemon) {
            log::debug!("{error}");
        }
        let state = self.daemon.state.get();
        match decide(&snapshot, &state, &self.daemon.settings, &observed) {
            Action::Watch(reason) => self.daemon.set_activity("watch", &reason),
            Action::Start(reason) => self.start(&reason),
            Action::Restart(reason) => self.restart(&reason, |this| {
                control::stop(&this.daemon, &this.server, Shutdown::Immediate)?;
                control::start(&this.daemon, &this.server)
            }),
            Action::ChangeSettings(reason) => self.restart(&reason, Reconciler::restart_in_order),
            Action::Demote => {
                self.start_backoff.reset();
                self.restart("this cluster is a standby site now", |this| {
                    // The shutdown sends all WAL to the standbys, so that none needs a rewind.
                    this.stop()?;
                    demote(&this.daemon)?;
                    control::start(&this.daemon, &this.server)
                })
            }
            Action::Stop(reason) => {
                // The history has the result.
                let _ = self.act("stop", &reason, Reconciler::stop);
            }
            Action::Rejoin(reason) => self.rejoin(&snapshot, &reason, Method::Rewind),
            Action::CheckStandby(reason) => self.check_standby(&snapshot, &reason),
            Action::Join => self.join(&state.joining.unwrap_or_default()),
        }
    }

    /// The cluster may have been resumed while this server was down.
    fn check_pause(&mut self) {
        if is_due(self.next_pause_check) {
            self.next_pause_check = Some(Instant::now() + self.daemon.settings.retry_interval);
            if self.search.is_paused(&self.daemon) == Some(false)
                && let Err(error) = self.daemon.state.update(|state| state.paused = false)
            {
                log::warn!("{error}");
            }
        }
    }

    fn observe(&mut self, snapshot: &Snapshot) -> Observed {
        self.trends.observe(snapshot);
        if self.trends.is_working() {
            (self.unusable_data, self.was_rewound) = (None, false);
        }
        if self.trends.is_stable(snapshot) {
            self.start_backoff.reset();
            self.rejoin_backoff.reset();
        }
        // A start by other means cancels the stop.
        if snapshot.server.state == ServerState::Running
            && self.daemon.state.get().stopped_by_user
            && let Err(error) = self.set_stopped_by_user(false)
        {
            log::warn!("{error}");
        }
        Observed {
            unusable_data: self.unusable_data.clone(),
            not_following: self.trends.not_following(snapshot),
            in_state: self.trends.in_state(snapshot),
            without_wal: self.trends.without_wal(snapshot),
            with_low_settings: self.trends.with_low_settings(snapshot),
            is_member: control::is_member(&self.daemon),
            has_failed_settings: settings::ledger(&self.daemon).needs_restart,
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
        if works && !state.unproven_methods.is_empty() {
            result = result.and(self.daemon.state.update(|state| state.unproven_methods.clear()));
        }
        let is_pending = state.repair != Repair::None || state.joining.is_some();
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
        if !self.start_backoff.allows(now_boottime_ns()) {
            return;
        }
        let result = self.act("start", reason, |this| control::start(&this.daemon, &this.server));
        self.start_backoff.schedule(now_boottime_ns());
        if let Err(Error::StartFailed { .. }) = result {
            self.unusable_data = self.examine_data();
        }
    }

    /// Why no start can make a standby of this data directory. Without a primary there is no
    /// repair, so further starts are the only hope.
    fn examine_data(&mut self) -> Option<String> {
        let (daemon, server) = (&self.daemon, &self.server);
        if let Some(method) = daemon.state.get().unproven_methods.last() {
            return Some(format!("its copy by {method} does not work"));
        }
        let control = control_data::read(server).ok()?;
        let primary = self.search.find(daemon, 0).ok()?;
        if let Some(lsn) = missing_record(daemon, server, &control) {
            return Some(format!("its WAL lacks the record at {lsn}, where recovery begins"));
        }
        let (history, (timeline, lsn)) =
            (primary.timeline_history(daemon).ok()?, control.position());
        primary
            .has_left(timeline, lsn, &history)
            .then(|| format!("it has WAL that {primary} does not have"))
    }

    fn restart(&mut self, reason: &str, action: fn(&Self) -> Result<String>) {
        if !self.start_backoff.allows(now_boottime_ns()) {
            return;
        }
        // The history has the result.
        let _ = self.act("restart", reason, action);
        self.start_backoff.schedule(now_boottime_ns());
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
    fn rejoin(&mut self, snapshot: &Snapshot, reason: &str, method: Method) {
        if !self.rejoin_backoff.allows(now_boottime_ns()) {
            return;
        }
        if snapshot
            .page
            .as_ref()
            .is_ok_and(|page| page.is_needed_for_majority(&self.daemon.settings))
        {
            return self.daemon.set_activity(
                "wait",
                &format!("{reason}; the primary needs the vote of this server"),
            );
        }
        let is_replacing = self.daemon.state.get().repair == Repair::Replacing;
        if is_replacing && !self.daemon.settings.data.exists() {
            // After the first of two renames this server cannot be the primary, and the copy is the
            // only way on.
            return self.replace(reason);
        }
        if !is_due(self.next_search) {
            return;
        }
        let primary = match self.find_primary(snapshot) {
            Ok(primary) => primary,
            Err(error) => {
                self.daemon.set_activity("wait", &format!("{reason}; {error}"));
                return;
            }
        };
        if is_replacing {
            return self.replace(reason);
        }
        let started = Instant::now();
        // If the server cannot start after a rewind or a restore, only another copy helps.
        let is_restored = !self.daemon.state.get().unproven_methods.is_empty();
        let needs_copy = (self.was_rewound || is_restored) && self.unusable_data.is_some();
        let method = if needs_copy { Method::Copy } else { method };
        let mut rejoin = Rejoin {
            daemon: &self.daemon,
            server: &self.server,
            primary,
            reason,
            loses_nothing: false,
        };
        let result = rejoin.run(method, &mut self.failed_rewinds);
        self.rejoin_backoff.schedule(now_boottime_ns());
        self.daemon.set_last_error(&result);
        self.trends.acted();
        if let Err(error) = result {
            log::warn!("could not make this server a standby: {error}");
            return;
        }
        self.failed_rewinds = 0;
        self.was_rewound = method == Method::Rewind;
        (self.unusable_data, self.is_clean) = (None, false);
        log::info!("this server is now a standby, after {} ms", started.elapsed().as_millis());
        self.start_backoff.reset();
        self.start("the server is now a standby");
    }

    fn replace(&mut self, reason: &str) {
        // The history has the result.
        let _ = self.act("clone", reason, |this| {
            replace_by_copy(&this.daemon, &this.server)?;
            Ok("the copy has replaced the data directory".to_owned())
        });
        self.rejoin_backoff.schedule(now_boottime_ns());
    }

    /// Repairs a standby that receives no WAL, if it can never follow the primary.
    fn check_standby(&mut self, snapshot: &Snapshot, reason: &str) {
        if !self.rejoin_backoff.allows(now_boottime_ns()) || !is_due(self.next_search) {
            return;
        }
        match self.diagnose(snapshot) {
            Ok(Diagnosis::Repair(method, cause)) => {
                self.next_search = None;
                self.rejoin(snapshot, &format!("{reason}: {cause}"), method);
            }
            Ok(Diagnosis::Healthy(state)) => {
                self.daemon.set_activity("watch", &format!("{reason}: {state}"));
            }
            Err(error) => self.daemon.set_activity("watch", &format!("{reason}: {error}")),
        }
    }

    fn find_primary(&mut self, snapshot: &Snapshot) -> Result<Primary> {
        self.next_search = Some(Instant::now() + self.daemon.settings.retry_interval);
        self.search.find(&self.daemon, snapshot.primary_id())
    }

    fn diagnose(&mut self, snapshot: &Snapshot) -> Result<Diagnosis> {
        let primary = self.find_primary(snapshot)?;
        primary.check_system(&self.daemon, &self.server)?;
        drop_lost_slot(&self.daemon, &primary)?;
        let progress = Progress::read(&self.server);
        if let Some(info) = &snapshot.server.info {
            let history = primary.timeline_history(&self.daemon)?;
            // The control file has the timeline of the last restartpoint, which may be older.
            let timeline = progress.as_ref().map_or(0, |progress| progress.timeline);
            let timeline = timeline.max(info.timeline);
            // pgraft knows this also of a standby that receives the timeline of the primary, but
            // has replayed too much of an older one.
            if snapshot.page.as_ref().is_ok_and(Page::has_diverged)
                || primary.has_left(timeline, info.lsn, &history)
                || primary.reuses(&self.daemon, timeline, &history)
            {
                let cause = format!("it has WAL that {primary} does not have");
                return Ok(Diagnosis::Repair(Method::Rewind, cause));
            }
        }
        self.check_wal(snapshot, &primary, progress)
    }

    /// Whether the primary still has the WAL that the server needs, if it needs any.
    fn check_wal(
        &mut self,
        snapshot: &Snapshot,
        primary: &Primary,
        progress: Option<Progress>,
    ) -> Result<Diagnosis> {
        let healthy = |state: &str| Ok(Diagnosis::Healthy(state.to_owned()));
        let bytes = primary.segment_bytes;
        let start = progress.as_ref().and_then(|p| segment_start(&p.segment, bytes));
        let lsn = match &snapshot.server.info {
            Some(info) if info.replay_paused => return healthy("its replay is paused"),
            Some(_) if !self.trends.is_recovery_stuck(snapshot) => {
                return healthy("it replays WAL that it has");
            }
            Some(_) if !waits_for_wal(&self.daemon, &self.server)? => {
                return healthy("its replay is delayed");
            }
            // An incomplete record begins before the end of the replayed WAL.
            Some(info) => info.lsn.max(start.unwrap_or(0)),
            None => {
                let (Some(progress), Some(start)) = (progress, start) else {
                    return healthy("the progress of its recovery is unknown");
                };
                self.trends.observe_recovery(snapshot, start);
                if !self.trends.is_recovery_stuck(snapshot)
                    || progress.restoring
                    || has_next_segment(&self.daemon.settings.data, &progress.segment, bytes)
                {
                    return healthy("it is recovering");
                }
                start
            }
        };
        if primary.has_wal_from(&self.daemon, lsn)? {
            return healthy("the primary has the WAL that it needs");
        }
        let lsn = Lsn(lsn);
        let cause = format!("{primary} has removed the WAL from {lsn} on");
        Ok(Diagnosis::Repair(Method::Copy, cause))
    }
}

fn is_due(next: Option<Instant>) -> bool {
    next.is_none_or(|next| next <= Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::history::History;
    use crate::base::settings::Settings;
    use crate::base::state_file::StateFile;
    use crate::model::reporter::ServerState;
    use crate::observe::snapshot::{ServerInfo, ServerStatus};
    use pgraft::config::Config;
    use pgraft::shmem::{ConsensusStatus, NodeState, View};
    use std::fs;
    use std::sync::Arc;

    const SECOND: u64 = 1_000_000_000;

    /// A reconciler for a server that does not exist.
    fn reconciler() -> (Reconciler, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display();
        let settings = Settings::for_tests(&format!(
            "postgresql_data_directory = {path}/data\nramd_state_directory = {path}/state\n\
             hung_timeout_seconds = 30"
        ));
        fs::create_dir(&settings.state).unwrap();
        let conf = dir.path().join("pgraft.conf");
        let text = format!("raft_node_id = 1\nraft_cluster_id = c\nraft_data_dir = {path}/raft\n");
        fs::write(&conf, text).unwrap();
        let state = StateFile::open(&settings.state).unwrap();
        let history = History::open(&settings.state).unwrap();
        let daemon = Daemon::new(settings, Config::load(&conf).unwrap(), state, history);
        let monitor = Monitor::new(&daemon);
        (Reconciler::new(&daemon, &monitor), dir)
    }

    /// Publishes and observes one snapshot a second, the last one `to` seconds ago.
    fn observe(
        reconciler: &mut Reconciler,
        (from, to): (u64, u64),
        state: ServerState,
        info: Option<&ServerInfo>,
    ) -> Observed {
        let now = now_boottime_ns();
        let mut observed = Observed::default();
        for ago in (to..=from).rev() {
            let mut snapshot = (*reconciler.monitor.latest()).clone();
            snapshot.set_taken(now - ago * SECOND);
            snapshot.node_id = 1;
            let consensus =
                ConsensusStatus { state: NodeState::Member, ..ConsensusStatus::default() };
            let view = View { consensus, ..View::default() };
            snapshot.page = Ok(Page { view, primary_id: 2, ..Page::default() });
            snapshot.server =
                ServerStatus { state, info: info.cloned(), ..ServerStatus::default() };
            observed = reconciler.observe(&snapshot);
            reconciler.monitor.publish(Arc::new(snapshot));
        }
        observed
    }

    fn restarts(reconciler: &Reconciler) -> usize {
        let events = reconciler.daemon.history.latest(100);
        events.iter().filter(|event| event.name == "restart").count()
    }

    #[test]
    fn a_pause_of_the_monitor_is_not_a_time_in_which_the_server_hung() {
        let (mut reconciler, _dir) = reconciler();
        let observed = observe(&mut reconciler, (65, 60), ServerState::Hung, None);
        assert_eq!(observed.in_state.as_secs(), 5);
        reconciler.reconcile();
        // The machine was suspended for a minute.
        let observed = observe(&mut reconciler, (0, 0), ServerState::Hung, None);
        assert_eq!(observed.in_state, Duration::ZERO);
        reconciler.reconcile();
        assert_eq!(restarts(&reconciler), 0);
    }

    #[test]
    fn a_hung_server_is_restarted_only_if_the_snapshot_is_fresh() {
        let (mut reconciler, _dir) = reconciler();
        let observed = observe(&mut reconciler, (40, 3), ServerState::Hung, None);
        assert_eq!(observed.in_state.as_secs(), 37);
        reconciler.reconcile();
        assert_eq!(restarts(&reconciler), 0);
        let observed = observe(&mut reconciler, (2, 0), ServerState::Hung, None);
        assert_eq!(observed.in_state.as_secs(), 40);
        reconciler.reconcile();
        assert_eq!(restarts(&reconciler), 1);
    }

    #[test]
    fn a_copy_is_tested_when_it_was_stable_or_has_written_data() {
        let (mut reconciler, dir) = reconciler();
        let is_untested = |reconciler: &Reconciler| reconciler.daemon.state.get().untested_copy;
        let set_untested = |reconciler: &Reconciler| {
            reconciler.daemon.state.update(|state| state.untested_copy = true).unwrap();
        };
        let clean_up = |reconciler: &mut Reconciler| {
            let snapshot = reconciler.monitor.latest();
            reconciler.clean_up(&snapshot);
        };
        let old = ["data.old-1", "data.old-2"].map(|name| dir.path().join(name));
        old.iter().for_each(|dir| fs::create_dir(dir).unwrap());
        set_untested(&reconciler);
        let streaming = ServerInfo { in_recovery: true, streaming: true, ..ServerInfo::default() };
        observe(&mut reconciler, (100, 41), ServerState::Running, Some(&streaming));
        clean_up(&mut reconciler);
        assert!(is_untested(&reconciler) && old[0].exists());
        observe(&mut reconciler, (40, 40), ServerState::Running, Some(&streaming));
        clean_up(&mut reconciler);
        assert!(!is_untested(&reconciler) && !old[0].exists() && old[1].exists());
        set_untested(&reconciler);
        let primary = ServerInfo::default();
        observe(&mut reconciler, (1, 0), ServerState::Running, Some(&primary));
        clean_up(&mut reconciler);
        assert!(!is_untested(&reconciler));
    }
}
