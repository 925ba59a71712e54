//! The only thread that changes the server and its files. It runs the turns of
//! [`pgraft::repair::turn`], and between them the edits that other threads hand over.

mod observation;
mod steps;
#[cfg(test)]
mod tests;

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Instant;

use pgraft::repair::turn::{self, Event, Memory};
use pgraft::repair::{self, Facts, Stage};
use pgraft::sys::now_boottime_ns;

use super::commands::{Actions, Request, Work};
use super::replaced::forget_interrupted;
use super::settings;
use super::site::restart_check::Heartbeat;
use super::upgrade::Upgrader;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::threads;
use crate::observe::monitor::Monitor;
use crate::observe::primary::PrimarySearch;
use crate::observe::server::Server;
use crate::observe::snapshot::SNAPSHOT_AGE_MAX;
use crate::observe::trends::Trends;
use steps::Executor;

/// The receiver gets a message when the thread ends after [`Daemon::exit`].
pub fn start(
    daemon: &Daemon,
    monitor: &Monitor,
    (requests, actions): (Receiver<Request>, Actions),
) -> Result<Receiver<()>> {
    let mut reconciler = Reconciler::new(daemon, monitor, actions);
    threads::ask("ramd reconciler", move || reconciler.run(&requests))
}

struct Reconciler {
    daemon: Daemon,
    monitor: Monitor,
    server: Server,
    actions: Actions,
    search: PrimarySearch,
    trends: Trends,
    memory: Memory,
    upgrader: Upgrader,
}

impl Reconciler {
    fn new(daemon: &Daemon, monitor: &Monitor, actions: Actions) -> Reconciler {
        Reconciler {
            daemon: daemon.clone(),
            monitor: monitor.clone(),
            server: Server::new(daemon),
            actions,
            search: PrimarySearch::default(),
            trends: Trends::default(),
            memory: Memory::new(daemon.settings.retry_interval, daemon.settings.retry_interval_max),
            upgrader: Upgrader::default(),
        }
    }

    fn run(&mut self, requests: &Receiver<Request>) {
        forget_interrupted(&self.daemon);
        let (state, server) = (self.daemon.state.get(), &self.server);
        let beginning = Event::Beginning {
            resumes_copy: state.progress.copy_requested,
            lacks_old_server: (state.old_server_lsn.is_some()
                && state.progress.stage == Stage::None)
                && (server.postmaster().is_none() && server.is_standby().unwrap_or(false)),
        };
        if let Err(error) = self.turn(&beginning) {
            log::warn!("{error}");
        }
        let (mut observed, mut heartbeat) = (Instant::now(), Heartbeat::default());
        while !self.daemon.is_exiting() {
            self.upgrade();
            let due = self.monitor.latest().interval().saturating_sub(observed.elapsed());
            let pause = due.min(self.upgrader.interval());
            match requests.recv_timeout(pause) {
                // The requester may have given up.
                Ok(Request { work, reply }) => drop(reply.send(self.serve(work))),
                Err(RecvTimeoutError::Timeout) if pause < due => {}
                Err(RecvTimeoutError::Timeout) => {
                    heartbeat.beat(&self.daemon);
                    if !self.upgrader.holds {
                        self.reconcile();
                    }
                    observed = Instant::now();
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn upgrade(&mut self) {
        let (daemon, monitor) = (self.daemon.clone(), self.monitor.clone());
        let mut upgrader = std::mem::take(&mut self.upgrader);
        let mut obey = |command| self.turn(&Event::Command(command, "the upgrade".to_owned()));
        upgrader.turn(&daemon, &monitor, &mut obey);
        self.upgrader = upgrader;
    }

    fn serve(&mut self, work: Work) -> Result<String> {
        match work {
            _ if self.upgrader.holds => {
                let hint = "See `pgraftctl upgrade status`.";
                Err(Error::Refused(("the server takes part in an upgrade", hint).into()))
            }
            Work::Command(command, requester) => self.turn(&Event::Command(command, requester)),
            Work::Edit(ticket, edit) if self.actions.ticket(&self.daemon) == Some(ticket) => {
                edit().map(|()| String::new())
            }
            Work::Edit(..) => Err(Error::Outdated),
        }
    }

    fn reconcile(&mut self) {
        let snapshot = self.monitor.latest();
        if !self.trends.is_current(&snapshot) {
            return;
        }
        // The monitor is blocked, or the whole machine was.
        if snapshot.age(now_boottime_ns()) > SNAPSHOT_AGE_MAX {
            return self.daemon.set_activity("wait", "ramd's view of the server is outdated");
        }
        self.trends.observe(&snapshot);
        let (daemon, server) = (&self.daemon, &self.server);
        let seen = observation::of(daemon, server, &snapshot, &self.trends, &self.memory);
        let published = settings::publish_login(daemon);
        // The history has the errors of actions.
        if let Err(error) = self.turn(&Event::Observation(seen.into())).and(published) {
            log::debug!("{error}");
        }
    }

    fn turn(&mut self, event: &Event) -> Result<String> {
        let Reconciler { daemon, monitor, server, actions, search, trends, memory, .. } = self;
        let mut executor = Executor::new(daemon, monitor, server, actions, search, trends);
        let decide = |facts: &Facts| turn::next(memory, event, facts);
        let turned = repair::run(Facts::default(), decide, |step, facts| executor.run(step, facts));
        drop(executor);
        if actions.end() {
            trends.acted();
            pgraft::sys::trim_memory();
        }
        let outcome = turned.and_then(|turned| {
            *memory = turned.memory;
            turned.outcome
        });
        outcome.map_err(
            |fault| if daemon.is_exiting() { Error::Exiting } else { Error::Refused(fault) },
        )
    }
}
