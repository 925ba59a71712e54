//! Executes the part of this node in a rolling restart. [`pgraft::repair::rolling`] chooses the
//! steps.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::{AdminRequest, Impairment};
use pgraft::repair::rolling::{self, Facts, Restart, Server, Step, Timers, View};
use pgraft::repair::{self, Cause, Fault};
use pgraft::sys::now_boottime_ns;

use super::{Operator, POLL_INTERVAL};
use crate::base::api_client::Access;
use crate::base::clock::unix_ms;
use crate::base::threads;
use crate::inventory::rolling::{Stored, ask, page, read};
use crate::inventory::{logins, peers, rounds};
use crate::model::answer::{ApiError, OUTCOME_UNKNOWN};
use crate::model::change::{Change, Command, IN_PLACE, NodeName};
use crate::model::checks::{self, Readiness};
use crate::model::cluster::{Cluster, Restarting};
use crate::model::member::{Member, State, Trouble};
use crate::model::problem::Severity;
use crate::observe::page::Page;
use crate::observe::server;

/// The interval of the turns of a node whose server is not due, unless the log grows.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// For a pause to appear in this node's part of the log.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const LOSSES_TIMEOUT: Duration = Duration::from_secs(5);
const REQUESTER: &str = "rolling restart";

#[derive(Default)]
pub struct Runner {
    timers: Timers,
    /// The last turn without work, and how much of the log this node had applied then.
    idle: Option<(Instant, u64)>,
}

impl Runner {
    pub fn turn(&mut self, operator: &Arc<Operator>) {
        let applied = operator.monitor.latest().page.as_ref().map_or(0, |page| page.applied);
        if self.idle.is_some_and(|(at, then)| then == applied && at.elapsed() < IDLE_INTERVAL) {
            return;
        }
        let stored = read(operator, false).unwrap_or_default();
        let running = stored.running().and_then(|record| Some((record.clone(), record.task()?)));
        *threads::lock(&operator.restart) = running.as_ref().map(|(record, task)| Restarting {
            node_id: task.node,
            done: record.done,
            total: record.tasks.len(),
        });
        let own = operator.daemon.pgraft.node_id.get();
        let is_due = running.as_ref().is_some_and(|(_, task)| task.node == own);
        self.idle = (!is_due).then(|| (Instant::now(), applied));
        let (Some((record, _)), Ok(page)) = (running, page(operator)) else { return };
        let cluster = operator.cluster();
        let view = view(operator, &page, &cluster);
        self.timers.observe(&record, &view, now_boottime_ns() / 1_000_000);
        let mut steps = Steps {
            operator,
            cluster,
            stored,
            may_destroy: record.may_destroy,
            patience: Instant::now(),
        };
        let decide = |facts: &Facts| rolling::next(&record, &view, &self.timers, facts);
        let execute = |step, facts: &mut Facts| facts.add(steps.execute(step));
        if let Err(fault) = repair::run(Facts::default(), decide, execute) {
            log::debug!("the rolling restart waits: {}", fault.message);
        }
    }
}

pub(super) fn view(operator: &Operator, page: &Page, cluster: &Cluster) -> View {
    let server = |it: &Member| Server {
        id: it.id,
        name: it.name.clone(),
        has_ramd: it.api_url.is_some(),
        is_up: it.is_up(),
        is_stopped: it.state == State::Stopped,
        takes_part: takes_part(it),
        is_cut_off: it.is_cut_off,
        writes: it.accepts_writes == Some(true) || (it.lacks_integration && it.is_up()),
        fails: matches!(it.trouble, Some(Trouble::FailedStart | Trouble::LostData))
            || (it.is_up() && it.reachable == Some(false)),
        is_held_back: it.held_back,
        is_candidate: it.roles.failover_priority != Some(0) && !it.held_back,
        lsn: it.location,
    };
    View {
        own: page.node_id,
        postmaster: server::Server::new(&operator.daemon).postmaster().map(|it| it.pid),
        unix_ms: unix_ms(),
        primary: Some(page.primary_id).filter(|id| *id != 0 && !page.site.follows()),
        pause: end_of_pause(page),
        servers: cluster.members.iter().map(server).collect(),
    }
}

fn end_of_pause(page: &Page) -> Option<u64> {
    let end = page.pause_ends_unix_ms;
    page.paused.then_some(if end == 0 { u64::MAX } else { end })
}

/// Whether the standby streams, and its node answers the leader.
fn takes_part(member: &Member) -> bool {
    (member.state == State::Streaming || member.is_up() && member.held_back)
        && member.reachable == Some(true)
        && (member.reason.is_empty()
            || member.lacks_integration
            || member.has(Impairment::Unusable))
}

struct Steps<'a> {
    operator: &'a Arc<Operator>,
    cluster: Cluster,
    stored: Stored,
    may_destroy: bool,
    /// Until then, a write waits for the majority.
    patience: Instant,
}

impl Steps<'_> {
    fn execute(&mut self, step: Step) -> Result<String, Fault> {
        let own = self.operator.daemon.pgraft.node_id.to_string();
        let nothing = |done: Result<(), ApiError>| done.map(|()| String::new()).map_err(fault);
        match step {
            Step::Write(record) => nothing(self.write(&record)),
            Step::Pause(end) => nothing(self.pause(end)),
            Step::Restart => self.change(Change::Server { command: Command::Restart, node: own }),
            Step::Switchover => {
                let leader = Some(NodeName(own));
                let change = Change::Switchover { leader, candidate: None, at_unix_ms: None };
                let hinted = |it: Fault| Fault { hint: format!("{} {IN_PLACE}", it.hint), ..it };
                self.change(change).map_err(hinted)
            }
            Step::CheckLogin(from, to) => {
                // The answer in a ramd's cache may be from before the restart.
                match logins::keeps_refusing(to, Some(Instant::now()), || self.readiness(from)) {
                    true => Err(Fault::of(Cause::Other, "the login is refused")),
                    false => Ok(String::new()),
                }
            }
        }
    }

    fn write(&mut self, record: &Restart) -> Result<(), ApiError> {
        loop {
            match self.stored.replace(self.operator, record.clone()) {
                Err(error) if error.reason == "no_quorum" && Instant::now() < self.patience => {
                    sleep(POLL_INTERVAL)
                }
                done => return done,
            }
        }
    }

    fn readiness(&self, node: u32) -> Option<Readiness> {
        if node == self.operator.daemon.pgraft.node_id.get() {
            return Some(rounds::readiness(self.operator));
        }
        let urls = Vec::from_iter(self.cluster.member(node)?.api_url.clone());
        Some(self.operator.ask(urls, (checks::PATH, Access::Open), peers::TIMEOUT).pop()?.1)
    }

    fn change(&mut self, change: Change) -> Result<String, Fault> {
        let mut plan = self.operator.prepare(&change, None).map_err(fault)?;
        // What is unknown counts as a loss, and a ramd that has just started knows little.
        let deadline = Instant::now() + LOSSES_TIMEOUT;
        while !plan.destroys.is_empty() && !self.may_destroy && Instant::now() < deadline {
            sleep(IDLE_INTERVAL);
            plan = self.operator.prepare(&change, None).map_err(fault)?;
        }
        if !plan.destroys.is_empty() && !self.may_destroy {
            let (name, losses) = (change.name(), plan.destroys.join(", and "));
            return Err(Fault::of(Cause::Unsaved, format!("a {name} would destroy {losses}")));
        }
        let warnings = plan.findings().into_iter().filter(|it| it.severity > Severity::Note);
        let warnings = String::from_iter(warnings.map(|it| it.clause()));
        let outcome = self.operator.run((change, plan), REQUESTER.into(), true);
        // Only this turn knows the outcome, and the new server has yet to find the leader.
        self.patience = Instant::now() + LEADER_TIMEOUT;
        Ok(outcome.map_err(fault)?.1.unwrap_or_default() + &warnings)
    }

    fn pause(&self, end: Option<u64>) -> Result<(), ApiError> {
        let request = match end {
            Some(unix_ms) => AdminRequest::PauseUntil { unix_ms },
            None => AdminRequest::SetPaused { paused: false },
        };
        let (operator, deadline) = (self.operator, Instant::now() + APPLY_TIMEOUT);
        ask(operator, request.into())?;
        while end_of_pause(&page(operator)?) != end && Instant::now() < deadline {
            sleep(POLL_INTERVAL);
        }
        operator.monitor.wait_for_snapshot_after(now_boottime_ns());
        Ok(())
    }
}

fn fault(ApiError { reason, message, hint, .. }: ApiError) -> Fault {
    let cause = match reason {
        "exiting" => Cause::Exiting,
        "no_quorum" | "no_primary" | "no_candidate" | "not_a_standby" | "busy" => Cause::Busy,
        OUTCOME_UNKNOWN => Cause::Busy,
        _ => Cause::Other,
    };
    Fault { message, hint, cause }
}
