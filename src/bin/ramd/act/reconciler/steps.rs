//! Executes the steps of one turn. It passes those of a start and of a repair on.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pgraft::node::host::tables::has_lost_directory;
use pgraft::repair::turn::{Awaited, Note, Step};
use pgraft::repair::{self, Facts, Goal, Known, Request, Search, UNKNOWN_END};
use pgraft::server::ledger::Ledger;
use pgraft::shmem::FenceMode;
use pgraft::sys::now_boottime_ns;

use super::observation;
use crate::act::commands::Actions;
use crate::act::rejoin::{self, Rejoin};
use crate::act::start::Starter;
use crate::act::swap::remove_old_copies;
use crate::act::tablespaces::remove_incomplete;
use crate::act::{control, join, old_server, settings};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::create_dir;
use crate::model::state::State;
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;
use crate::observe::primary::PrimarySearch;
use crate::observe::server::Server;
use crate::observe::snapshot::Snapshot;
use crate::observe::trends::Trends;
use crate::observe::unarchived::first_needed;

/// The time limit for asking one member whether automatic failover is paused, before a start.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(300);
/// The time for the leader to record a new address of this node.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for a restarted primary to become the leader again.
const ROLE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Executor<'a> {
    daemon: &'a Daemon,
    monitor: &'a Monitor,
    server: &'a Server,
    actions: &'a Actions,
    search: &'a mut PrimarySearch,
    trends: &'a mut Trends,
    /// The one with which the turn has begun.
    snapshot: Arc<Snapshot>,
    starter: Starter<'a>,
    rejoin: Rejoin<'a>,
    /// The name and the reason of the present action, and its beginning.
    action: (&'static str, String, Instant),
    /// The settings before a restart, and after their proof.
    ledgers: [Ledger; 2],
}

impl<'a> Executor<'a> {
    pub fn new(
        daemon: &'a Daemon,
        monitor: &'a Monitor,
        server: &'a Server,
        actions: &'a Actions,
        search: &'a mut PrimarySearch,
        trends: &'a mut Trends,
    ) -> Executor<'a> {
        Executor {
            daemon,
            monitor,
            server,
            actions,
            search,
            trends,
            snapshot: monitor.latest(),
            starter: Starter::new(daemon, server),
            rejoin: Rejoin::new(daemon, server, Facts::default().primary),
            action: ("", String::new(), Instant::now()),
            ledgers: Default::default(),
        }
    }

    pub fn run(&mut self, step: repair::Step, facts: &mut Facts) {
        if matches!(
            step,
            repair::Step::Turn(Step::Begin(..) | Step::Attempted(_))
                | repair::Step::Begin(_)
                | repair::Step::Stop(_)
        ) {
            self.actions.begin();
        }
        match step {
            repair::Step::Turn(step) => self.execute(step, facts),
            repair::Step::Start(step) => self.starter.execute(step, facts),
            repair::Step::FindPrimary(search) => {
                let daemon = self.daemon;
                let found = match search {
                    Search::Named => self.search.find(daemon, Some(&self.snapshot)),
                    Search::Known => self.search.find(daemon, None),
                    Search::ThroughMember => {
                        join::member(daemon).and_then(|it| join::find_primary(daemon, &it))
                    }
                };
                self.rejoin = Rejoin::new(daemon, self.server, found.map_err(Into::into));
                facts.primaries.add(self.rejoin.primary.clone());
            }
            step => self.rejoin.run(step, facts),
        }
    }

    fn execute(&mut self, step: Step, facts: &mut Facts) {
        let Executor { daemon, server, .. } = *self;
        let mut done = Result::Ok(());
        match step {
            Step::Now => return facts.times.add(Known::Ok(now_boottime_ns())),
            Step::Show(name, reason) => daemon.set_activity(name, &reason),
            Step::Begin(name, reason) => {
                daemon.set_activity(name, &reason);
                self.action = (name, reason, Instant::now());
            }
            Step::End(result) => {
                let (name, reason, began) = &self.action;
                daemon.history.action(
                    name,
                    reason,
                    &result.map_err(Error::Refused),
                    began.elapsed(),
                );
            }
            Step::Report(error) => daemon.set_last_error(error.as_ref()),
            Step::Note(note) => done = daemon.state.update(|state| write_note(state, note)),
            Step::RemoveOldCopies => {
                done = remove_incomplete(&daemon.state)
                    .and_then(|()| remove_old_copies(&daemon.settings));
                done = done.inspect_err(|error| log::warn!("{error}"));
            }
            Step::IsPaused { is_urgent } => {
                let timeout = if is_urgent { PAUSE_TIMEOUT } else { daemon.settings.probe_timeout };
                let in_own_log = || {
                    let page = Page::of_stand_in(daemon.stand_in_page)?;
                    (page.has_quorum && page.is_current()).then_some(page.paused)
                };
                return facts.truths.add(
                    self.search
                        .is_paused(daemon, timeout)
                        .or_else(in_own_log)
                        .ok_or(("no member knows", "")),
                );
            }
            Step::Prepare(goal, reason) => {
                self.rejoin.reason = reason;
                return facts
                    .requests
                    .add(Known::Ok((self.request(goal), daemon.state.get().progress)));
            }
            Step::Attempted(outcome) => {
                self.rejoin.end_attempt();
                match outcome {
                    Ok(()) => log::info!("this server is now a standby"),
                    Err(fault) => {
                        log::warn!("could not make this server a standby: {}", fault.message)
                    }
                }
            }
            Step::Recovery => {
                let (snapshot, trends) = (&self.snapshot, &mut *self.trends);
                let of = |primary| observation::recovery(daemon, server, snapshot, trends, primary);
                return facts.recoveries.add(self.rejoin.primary().and_then(of));
            }
            Step::RecordPosition => {
                done = self.rejoin.primary().and_then(|it| old_server::record_position(daemon, it));
            }
            Step::PrepareCopy => return facts.texts.add(self.prepare_copy()),
            Step::IsCopyCancelled => {
                return facts.truths.add(Known::Ok(daemon.is_copy_cancelled.load(Relaxed)));
            }
            Step::Drain => control::drain(&daemon.current_pgraft_conf()),
            Step::FirstUnarchived => {
                let first = first_needed(&server.data().join("pg_wal"));
                return facts.texts.add(Known::Ok(first.unwrap_or_default()));
            }
            Step::Reload => return facts.texts.add(control::reload(server)),
            Step::EndPassphraseCommand => {
                log::warn!("ending ssl_passphrase_command, because it takes too long");
                control::passphrase_commands(server).iter().for_each(|command| command.kill());
            }
            Step::Holds(awaited) => {
                return facts
                    .truths
                    .add(self.holds(awaited, false).ok_or(("pgraft does not say", "")));
            }
            Step::Await(awaited) => {
                let timeout =
                    if awaited == Awaited::Address { ADDRESS_TIMEOUT } else { ROLE_TIMEOUT };
                let holds = || self.holds(awaited, true) == Some(true);
                return facts.truths.add(Known::Ok(control::wait_until(daemon, timeout, holds)));
            }
            Step::BeginProof => self.ledgers[0] = settings::ledger(daemon),
            Step::AwaitProof => {
                self.ledgers[1] = settings::await_proof(daemon, &self.ledgers[0]);
                return facts.truths.add(Known::Ok(self.ledgers[1].needs_restart));
            }
            Step::EndProof => {
                let [before, mut after] = std::mem::take(&mut self.ledgers);
                after.failed.retain(|name, _| !before.failed.contains_key(name));
                if !after.problems().is_empty() {
                    done = Err(Error::SettingsTakenBack(after.problems().join("; ")));
                }
            }
            Step::AdoptSettings => {
                done =
                    join::member(daemon).and_then(|it| join::adopt_settings(daemon, server, &it));
            }
            Step::Enter => {
                return facts
                    .texts
                    .add(join::member(daemon).and_then(|it| join::enter(daemon, server, it)));
            }
        }
        facts.outcomes.add(done);
    }

    fn request(&self, goal: Goal) -> Request {
        let Executor { daemon, server, .. } = *self;
        let (state, usual) = (daemon.state.get(), rejoin::request(&daemon.settings, goal));
        if state.joining.is_some() {
            return usual;
        }
        let (page, stand_in) =
            (self.snapshot.page.as_ref().ok(), Page::of_stand_in(daemon.stand_in_page));
        let end = page.or(stand_in.as_ref()).and_then(|page| page.site.end);
        let site_end = server.has_data().then(|| end.unwrap_or(UNKNOWN_END));
        if goal == Goal::Reinit {
            return Request { site_end, ..usual };
        }
        let is_needed =
            |page: &Page| page.is_needed_for_majority(&daemon.settings, self.snapshot.is_auto);
        Request {
            is_beyond_rewind: server.has_data() && has_lost_directory(server.data()),
            is_needed_for_majority: page.is_some_and(is_needed),
            is_last_of_site: page.is_some_and(Page::is_last_of_site),
            site_end,
            // A standby site has other WAL only after a drill, a forced promotion, or a restore.
            is_given_up: state.site.follows,
            ..usual
        }
    }

    fn prepare_copy(&self) -> Result<String> {
        let (primary, members) = (self.rejoin.primary()?, self.daemon.state.get().members);
        create_dir(self.server.data())?;
        self.daemon.is_copy_cancelled.store(false, Relaxed);
        let member = members.into_iter().find(|it| it.id == primary.id && primary.site.is_none());
        Ok(member.map_or_else(|| primary.to_string(), |it| it.name))
    }

    /// `None` if that is unknown. After a start, the page first shows old entries of the log, so a
    /// wait `needs_present` ones.
    fn holds(&self, awaited: Awaited, needs_present: bool) -> Option<bool> {
        let page = self.monitor.read_page().ok()?;
        if awaited == Awaited::Writes {
            return Some(page.fence.mode == FenceMode::Open);
        }
        let conf = self.daemon.current_pgraft_conf();
        let (own, wanted) = (page.member(page.node_id)?, conf.advertise_address.as_ref()?);
        (page.is_current() || !needs_present)
            .then(|| own.host == wanted.host() && own.port == wanted.port())
    }
}

fn write_note(state: &mut State, note: Note) {
    match note {
        Note::Stopped(is_so) => state.stopped_by_user = is_so,
        Note::Paused(is_so) => state.paused = is_so,
        Note::SynchronousCommits(is_so) => state.had_synchronous_commits = is_so,
        Note::CopyIsTested => state.untested_copy = false,
        Note::MethodsAreProven => state.progress.unproven_methods.clear(),
        Note::CopyIsTakenUp => state.progress.copy_requested = false,
    }
}
