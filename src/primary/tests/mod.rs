//! The controller's decisions: what the leader observes, what happens, and what it does.

mod absent;
mod drain;
mod fence;
mod health;
mod operation;
mod outage;
mod own_server;
mod search;
mod site;
mod switchover;

use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::cluster::{
    Address, ClusterState, Command, Member, PgRole, Ping, Primary, ServerReport, Switch, Uuid,
    WalPosition, WalStatus, WalStatusRequest,
};
use crate::raft::{EntryId, LogIndex, NodeId, Term};

const MS: u64 = 1_000_000;

fn id(node: u32) -> NodeId {
    NodeId::new(node.into()).unwrap()
}

fn address(node: u32) -> Address {
    Address::new("localhost", 5430 + node as u16).unwrap()
}

/// Three voters, of which node 1 leads. All servers answer, and their reports are up to date.
struct Cluster {
    state: ClusterState,
    voters: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, NodeStatus>,
    stand_ins: BTreeSet<NodeId>,
    settings: Settings,
    now_ns: u64,
    leads: bool,
    leader_is_silent: bool,
    lease_starts_ns: u64,
    transactions: super::Transactions,
    controller: Controller,
}

impl Cluster {
    /// The server of node `primary` is the primary, and the log names it.
    fn with_primary(primary: u32) -> Cluster {
        let mut cluster = Cluster::unnamed();
        cluster.set_role(primary, Some(PgRole::Primary));
        cluster.apply(Command::SetPrimary {
            primary: Primary { node: id(primary), epoch: 1, timeline: 1 },
        });
        cluster
    }

    /// The log names no primary yet.
    fn unnamed() -> Cluster {
        let member = |node| Member {
            id: id(node),
            name: String::new(),
            raft_address: Address::new("localhost", 7400 + node as u16).unwrap(),
            pg_address: Some(address(node)),
            directory: None,
            system_identifier: Some(7),
            voter: true,
            roles: Default::default(),
        };
        let report = ServerReport {
            pg_role: Some(PgRole::Standby),
            wal_lsn: 100,
            record_lsn: 100,
            timeline: 1,
            receiving: true,
            ..ServerReport::default()
        };
        let status = NodeStatus {
            alive: true,
            connected: true,
            connected_since_ns: Some(0),
            report: Some(report),
        };
        let mut cluster = Cluster {
            state: ClusterState::default(),
            voters: (1..=3).map(id).collect(),
            nodes: (1..=3).map(|node| (id(node), status)).collect(),
            stand_ins: BTreeSet::new(),
            settings: Settings {
                enabled: true,
                auto_failover: true,
                synchronous: false,
                demand: Default::default(),
                failover_max_lag: Some(1000),
                failover_grace_ms: 5000,
                crash_recovery_timeout_ms: 60_000,
                stall_timeout_ms: 5000,
                drain_ms: 0,
                max_replay_lag_ms: 0,
            },
            now_ns: 1000 * MS,
            leads: true,
            leader_is_silent: false,
            lease_starts_ns: 0,
            transactions: Default::default(),
            controller: Controller::default(),
        };
        let members = (1..=3).map(member).collect();
        cluster.apply(Command::Genesis {
            cluster: Uuid::from_bytes([1; 16]),
            members,
            version: Default::default(),
        });
        cluster
    }

    fn apply(&mut self, command: Command) {
        let index = LogIndex(self.state.applied.0 + 1);
        self.state.apply(EntryId { term: Term(1), index }, Some(command));
    }

    fn set_role(&mut self, node: u32, role: Option<PgRole>) {
        let report = self.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap();
        report.pg_role = role;
        report.receiving = role == Some(PgRole::Standby);
    }

    fn lose(&mut self, node: u32) {
        self.nodes.remove(&id(node));
    }

    fn observed(&self) -> Observed<'_> {
        let now = Observed {
            now_ns: self.now_ns,
            node: id(1),
            is_member: true,
            settings: self.settings,
            cluster: &self.state,
            is_up_to_date: true,
            has_applied_own_log: true,
            term: Term(1),
            leader: Some(id(if self.leads { 1 } else { 2 })),
            leader_is_heard: true,
            leader_is_silent: self.leader_is_silent,
            leads: self.leads,
            transferring: false,
            proposing: false,
            voters: &self.voters,
            nodes: self.nodes.clone(),
            stand_ins: self.stand_ins.clone(),
            primary_is_unfenced: false,
            lease_starts_ns: self.lease_starts_ns,
            lease_ends_ns: u64::MAX,
            fence_is_open: false,
            commits_in_progress: 0,
            transactions: self.transactions,
            role_is_blocked: false,
            has_confirmed_wal: true,
            goal: None,
            goal_is_confirmed: false,
        };
        Observed { goal: goal::Goal::default().update(&now, &BTreeMap::new()), ..now }
    }

    fn step_with(&mut self, event: Event, change: impl FnOnce(&mut Observed<'_>)) -> Vec<Action> {
        let mut controller = std::mem::take(&mut self.controller);
        let mut observed = self.observed();
        change(&mut observed);
        let actions = controller.step(&observed, event);
        self.controller = controller;
        actions.into_iter().filter(|action| !matches!(action, Action::Log(..))).collect()
    }

    /// What the controller does after `ms` more milliseconds, log messages aside.
    fn after(&mut self, ms: u64) -> Vec<Action> {
        self.now_ns += ms * MS;
        self.step_with(Event::Observed, |_| {})
    }

    fn start_transfer(&mut self, to: u32) -> Started {
        let mut controller = std::mem::take(&mut self.controller);
        let started = controller.start_transfer(&self.observed(), id(to));
        self.controller = controller;
        started
    }

    /// Starts a switchover whose next primary receives the first record at once.
    fn switch_over(&mut self, to: u32) -> Started {
        let started = self.start_transfer(to);
        let flush = self.after(0);
        self.flush(&flush, 100);
        let requests = self.after(0);
        self.answer(&requests, to, 100);
        started
    }

    /// Answers the first of `actions`, which must be a request for a flush.
    fn flush(&mut self, actions: &[Action], lsn: u64) {
        let [Action::FlushWal(request), ..] = *actions else { panic!("{actions:?}") };
        self.step_with(Event::WalFlushed { request, lsn }, |_| {});
    }

    fn probed(&mut self, node: u32, answer: Ping) {
        self.step_with(Event::Probed { address: address(node), answer }, |_| {});
    }

    /// The server of `node` answers all requests for its WAL status among `actions`.
    fn answer(&mut self, actions: &[Action], node: u32, lsn: u64) {
        self.answer_with(actions, node, standby_at(lsn));
    }

    fn answer_with(&mut self, actions: &[Action], node: u32, status: WalStatus) {
        for action in actions {
            if let Action::RequestWalStatus(to, request) = action
                && *to == id(node)
            {
                let replication_paused = request.pause_replication;
                let status = WalStatus { replication_paused, ..status.clone() };
                let event = Event::WalStatus { from: id(node), request: *request, status };
                self.step_with(event, |_| {});
            }
        }
    }

    /// Node 2 has lost its server, too. Returns the first requests to the others.
    fn lose_primary(&mut self) -> Vec<Action> {
        self.lose(2);
        self.after(0);
        self.probed(2, Ping::NoResponse);
        self.after(0)
    }
}

/// A standby that receives no WAL.
fn standby_at(lsn: u64) -> WalStatus {
    WalStatus {
        pg_role: Some(PgRole::Standby),
        position: WalPosition { timeline: 1, lsn, history: Vec::new() },
        system_identifier: 7,
        ..WalStatus::default()
    }
}

fn names(node: u32, epoch: u64, timeline: u32) -> Vec<Action> {
    let primary = Primary { node: id(node), epoch, timeline };
    vec![Action::Propose(Command::SetPrimary { primary })]
}

/// The nodes that are asked for their WAL status, and whether they have to pause replication.
fn asked(actions: &[Action]) -> Vec<(u32, bool)> {
    let asked = actions.iter().filter_map(|action| match action {
        Action::RequestWalStatus(node, WalStatusRequest { pause_replication, .. }) => {
            Some((node.get(), *pause_replication))
        }
        _ => None,
    });
    asked.collect()
}

#[test]
fn the_only_server_that_accepts_writes_becomes_the_first_primary() {
    let mut cluster = Cluster::unnamed();
    assert_eq!(cluster.after(0), [Action::AnnounceNoPrimary]);
    assert_eq!(cluster.controller.no_primary(), "no member's server is a primary");
    // Each primary names itself, as leader.
    cluster.set_role(2, Some(PgRole::Primary));
    assert_eq!(cluster.after(0)[0], Action::TransferLeadership(id(2)));
    cluster.set_role(2, Some(PgRole::Standby));
    cluster.set_role(1, Some(PgRole::Primary));
    assert_eq!(cluster.after(0), names(1, 1, 1));
    cluster.set_role(2, Some(PgRole::Primary));
    assert_eq!(cluster.after(0), [Action::AnnounceNoPrimary]);
    assert!(cluster.controller.no_primary().contains("node 1, node 2 are all primaries"));
}

#[test]
fn a_leader_hands_leadership_to_the_primary() {
    let mut cluster = Cluster::with_primary(2);
    assert_eq!(cluster.after(0), [Action::TransferLeadership(id(2))]);
    // While a proposal or a transfer is in progress, nothing else is decided.
    assert_eq!(cluster.step_with(Event::Observed, |now| now.transferring = true), []);
    assert_eq!(cluster.step_with(Event::Observed, |now| now.proposing = true), []);
    // A follower decides nothing.
    cluster.leads = false;
    assert_eq!(cluster.after(0), []);
}

#[test]
fn a_primary_that_does_not_take_over_leadership_counts_as_lost() {
    let mut cluster = Cluster::with_primary(2);
    for _ in 0..3 {
        assert_eq!(cluster.after(1000), [Action::TransferLeadership(id(2))]);
        cluster.step_with(Event::TransferStarted(id(2)), |_| {});
    }
    assert_eq!(cluster.after(1000), [Action::Probe(address(2))]);
}

/// A worker that outlives its postmaster hands leadership off. Its last answer still counts for an
/// election timeout.
#[test]
fn a_lost_primary_that_has_disconnected_delays_no_choice() {
    let mut cluster = Cluster::with_primary(2);
    cluster.after(0);
    let report = ServerReport { stopping: true, ..cluster.nodes[&id(2)].report.unwrap() };
    cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
    cluster.nodes.insert(id(2), NodeStatus { alive: true, ..NodeStatus::default() });
    assert_eq!(cluster.after(0), [Action::Probe(address(2))]);
    cluster.probed(2, Ping::NoResponse);
    let requests = cluster.after(0);
    cluster.answer(&requests, 1, 100);
    cluster.answer(&requests, 3, 90);
    assert_eq!(cluster.after(0), names(1, 2, 2));
}

#[test]
fn a_lost_primary_is_replaced_by_the_standby_with_the_most_wal() {
    let mut cluster = Cluster::with_primary(2);
    cluster.after(0);
    cluster.lose(2);
    assert_eq!(cluster.after(0), [Action::Probe(address(2))]);
    cluster.probed(2, Ping::NoResponse);
    let requests = cluster.after(0);
    assert_eq!(asked(&requests), [(1, false), (3, false)]);
    cluster.answer(&requests, 1, 100);
    assert_eq!(cluster.after(1), [], "node 3 may have more WAL");
    cluster.answer(&requests, 3, 101);
    assert_eq!(cluster.after(1), names(3, 2, 2));
    let replacement = cluster.controller.replacement().unwrap();
    assert_eq!((replacement.node, replacement.epoch, replacement.manual), (id(3), 2, false));
    // A refused proposal is repeated.
    cluster.step_with(Event::ProposalRefused, |_| {});
    assert_eq!(cluster.after(1), names(3, 2, 2));
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(3), epoch: 2, timeline: 2 } });
    assert_eq!(cluster.after(1), [Action::TransferLeadership(id(3))]);
}

#[test]
fn a_copy_of_the_primary_does_not_replace_it() {
    let mut cluster = Cluster::with_primary(2);
    let requests = cluster.lose_primary();
    cluster.answer(&requests, 1, 100);
    let copy = WalStatus { pg_role: Some(PgRole::Primary), ..standby_at(900) };
    cluster.answer_with(&requests, 3, copy);
    assert!(cluster.after(1).ends_with(&names(1, 2, 2)));
}

#[test]
fn the_server_of_a_silent_primary_is_probed_before_the_election() {
    let mut cluster = Cluster::with_primary(2);
    (cluster.leads, cluster.leader_is_silent) = (false, true);
    assert_eq!(cluster.after(0), [Action::Probe(address(2))]);
    cluster.probed(2, Ping::NoResponse);
    assert_eq!(cluster.after(0), []);
    cluster.lose(2);
    (cluster.leads, cluster.leader_is_silent) = (true, false);
    assert_eq!(asked(&cluster.after(0)), [(1, false), (3, false)]);
}

#[test]
fn with_synchronous_commits_a_majority_must_pause_replication_and_answer() {
    let mut cluster = Cluster::with_primary(2);
    cluster.apply(Command::SetSynchronous { synchronous: true });
    cluster.lose(2);
    cluster.after(0);
    cluster.probed(2, Ping::NoResponse);
    let requests = cluster.after(0);
    assert_eq!(asked(&requests), [(1, true), (3, true)]);
    cluster.answer(&requests, 1, 100);
    let requests = cluster.after(600);
    assert_eq!(asked(&requests), [(3, true)], "one of three answers is not enough");
    assert!(cluster.controller.no_primary().contains("fewer than a majority"));
    cluster.answer(&requests, 3, 90);
    assert!(cluster.after(1).contains(&names(1, 2, 2)[0]));
}

#[test]
fn a_standby_that_lacks_more_than_failover_max_lag_is_not_promoted() {
    let mut cluster = Cluster::with_primary(2);
    let report = ServerReport { record_lsn: 5000, ..cluster.observed().report_of(id(2)) };
    cluster.step_with(Event::Reported { node: id(2), report }, |_| {});
    cluster.lose(2);
    cluster.after(0);
    cluster.probed(2, Ping::NoResponse);
    let requests = cluster.after(0);
    cluster.answer(&requests, 1, 100);
    cluster.answer(&requests, 3, 100);
    assert!(!cluster.after(1).contains(&names(1, 2, 2)[0]));
    let reason = cluster.controller.no_primary();
    assert!(reason.contains("lacks 4900 bytes that node 2 had"), "{reason}");
    // An administrator may accept the loss.
    let started = cluster.start_transfer(3);
    let Started::Operation(operation @ Operation::Failover { .. }) = started else {
        panic!("{started:?}");
    };
    assert_eq!(cluster.after(1), [names(3, 2, 2)[0].clone(), Action::AnnounceNoPrimary]);
    assert_eq!(cluster.controller.outcome(&cluster.observed(), operation), Outcome::InProgress);
}

#[test]
fn the_leader_waits_for_a_primary_that_may_come_back() {
    // What the lost primary's server answers, and how long the leader waits for it.
    let cases = [(Ping::Accept, 5000, "pgraft worker"), (Ping::Reject, 60_000, "recovers")];
    for (answer, patience_ms, reason) in cases {
        let mut cluster = Cluster::with_primary(2);
        cluster.after(0);
        cluster.lose(2);
        cluster.after(0);
        cluster.probed(2, answer);
        for _ in 0..patience_ms / 1000 - 1 {
            assert_eq!(asked(&cluster.after(1000)), [], "{answer:?}");
            assert!(cluster.controller.no_primary().contains(reason));
        }
        assert!(!asked(&cluster.after(2000)).is_empty(), "{answer:?}");
    }
}

#[test]
fn no_server_is_promoted_while_automatic_failover_is_off() {
    let mut cluster = Cluster::with_primary(2);
    cluster.apply(Command::SetPaused { paused: true });
    cluster.lose(2);
    for _ in 0..100 {
        assert_eq!(asked(&cluster.after(1000)), []);
    }
    assert!(cluster.controller.no_primary().contains("automatic failover is paused"));
    cluster.apply(Command::SetPaused { paused: false });
    assert!(!asked(&cluster.after(0)).is_empty());
}

#[test]
fn a_promotion_may_take_long_unless_something_blocks_it() {
    let mut cluster = Cluster::with_primary(2);
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(1), epoch: 2, timeline: 2 } });
    assert_eq!(cluster.after(60_000), []);
    let blocked = |now: &mut Observed<'_>| now.role_is_blocked = true;
    cluster.settings.failover_grace_ms = 0;
    assert_eq!(cluster.step_with(Event::Observed, blocked), []);
    cluster.now_ns += 1001 * MS;
    let requests = cluster.step_with(Event::Observed, blocked);
    assert!(!asked(&requests).is_empty(), "another server is chosen");
}

#[test]
fn a_standby_is_not_promoted_to_a_timeline_that_an_earlier_promotion_began() {
    let mut cluster = Cluster::with_primary(1);
    let primary = Primary { node: id(1), epoch: 2, timeline: 2 };
    cluster.apply(Command::SetPrimary { primary });
    let fork = Switch { timeline: 1, ends: 50 };
    cluster.apply(Command::SetFork { timeline: 2, fork });
    cluster.set_role(1, Some(PgRole::Standby));
    assert!(!asked(&cluster.after(0)).is_empty());
}

#[test]
fn the_reason_without_a_primary_says_what_to_run() {
    let mut cluster = Cluster::with_primary(2);
    cluster.settings.auto_failover = false;
    cluster.lose(2);
    cluster.after(0);
    assert_eq!(
        cluster.controller.no_primary(),
        "the primary, node 2, is lost and auto_failover_enabled is off: to promote a standby, run \
         SELECT pgraft_transfer_leadership(node)"
    );
}

#[test]
fn the_leader_knows_the_last_wal_position_of_the_primary() {
    let mut cluster = Cluster::with_primary(2);
    cluster.after(0);
    let report = |record_lsn| ServerReport { record_lsn, ..ServerReport::default() };
    for (node, lsn) in [(2, 300), (2, 200), (3, 400)] {
        cluster.step_with(Event::Reported { node: id(node), report: report(lsn) }, |_| {});
    }
    let controller = &cluster.controller;
    assert_eq!((controller.primary_lsn(1), controller.primary_lsn(2)), (300, 0));
    // The position of a new primary counts from its last report.
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(3), epoch: 2, timeline: 2 } });
    cluster.after(0);
    assert_eq!(cluster.controller.primary_lsn(2), 100);
}

#[test]
fn a_new_primary_is_offered_leadership_as_often_as_the_former_one() {
    let mut cluster = Cluster::with_primary(2);
    for _ in 0..3 {
        cluster.after(1000);
        cluster.step_with(Event::TransferStarted(id(2)), |_| {});
    }
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(3), epoch: 2, timeline: 2 } });
    assert_eq!(cluster.after(0), [Action::TransferLeadership(id(3))]);
}

#[test]
fn a_primary_that_has_led_since_is_offered_leadership_again() {
    let mut cluster = Cluster::with_primary(2);
    for _ in 0..3 {
        cluster.after(1000);
        cluster.step_with(Event::TransferStarted(id(2)), |_| {});
    }
    cluster.leads = false;
    cluster.step_with(Event::Observed, |now| now.leader = Some(id(3)));
    cluster.leads = true;
    assert_eq!(cluster.after(0), [Action::Probe(address(2))], "node 3 led, not the primary");
    cluster.leads = false;
    cluster.after(0);
    cluster.leads = true;
    assert_eq!(cluster.after(0), [Action::TransferLeadership(id(2))]);
}

/// A leader that is silent and then heard again may have restarted its server.
#[test]
fn the_answer_of_an_old_probe_does_not_count() {
    let mut cluster = Cluster::with_primary(2);
    (cluster.leads, cluster.leader_is_silent) = (false, true);
    cluster.after(0);
    cluster.probed(2, Ping::NoResponse);
    cluster.leader_is_silent = false;
    assert_eq!(cluster.after(0), []);
    cluster.leader_is_silent = true;
    assert_eq!(cluster.after(0), [Action::Probe(address(2))]);
}

#[test]
fn answers_to_requests_of_other_terms_do_not_count() {
    let mut cluster = Cluster::with_primary(2);
    let requests = cluster.lose_primary();
    cluster.answer(&requests, 3, 100);
    let Some(Action::RequestWalStatus(_, request)) = requests.first() else { panic!() };
    let answer = |request| Event::WalStatus { from: id(1), request, status: standby_at(200) };
    let former = WalStatusRequest { term: Term(0), ..*request };
    cluster.step_with(answer(former), |_| {});
    assert_eq!(cluster.after(0), []);
    cluster.step_with(answer(*request), |now| now.leads = false);
    assert_eq!(cluster.after(0), []);
    cluster.step_with(answer(*request), |_| {});
    assert_eq!(cluster.after(0), names(1, 2, 2));
}

#[test]
fn the_primary_records_its_timeline_and_its_mode_in_the_log() {
    let mut cluster = Cluster::with_primary(1);
    assert_eq!(cluster.after(0), []);
    let fork = Switch { timeline: 1, ends: 50 };
    cluster.nodes.get_mut(&id(1)).unwrap().report.as_mut().unwrap().fork = Some(fork);
    let set_fork = Command::SetFork { timeline: 1, fork };
    assert_eq!(cluster.after(0), [Action::Propose(set_fork.clone())]);
    cluster.apply(set_fork);
    assert_eq!(cluster.after(0), []);
    // The log may promise a majority only while commits wait for one.
    cluster.settings.synchronous = true;
    assert_eq!(cluster.after(0), []);
    let set = |synchronous| [Action::Propose(Command::SetSynchronous { synchronous })];
    let ready = |now: &mut Observed<'_>| now.goal_is_confirmed = true;
    assert_eq!(cluster.step_with(Event::Observed, ready), set(true));
    cluster.apply(Command::SetSynchronous { synchronous: true });
    cluster.settings.synchronous = false;
    assert_eq!(cluster.after(0), set(false));
    // A promotion skips timelines whose history file is in the WAL archive.
    cluster.nodes.get_mut(&id(1)).unwrap().report.as_mut().unwrap().timeline = 3;
    assert_eq!(cluster.after(0), names(1, 2, 3));
}

/// The search paused its server, too, and only a new epoch ends that.
#[test]
fn a_paused_server_is_named_again_to_be_promoted() {
    let mut cluster = Cluster::with_primary(2);
    cluster.apply(Command::SetSynchronous { synchronous: true });
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(1), epoch: 2, timeline: 2 } });
    cluster.set_role(1, None);
    cluster.settings.crash_recovery_timeout_ms = 0;
    cluster.after(0);
    assert!(asked(&cluster.after(1000)).contains(&(3, true)));
    cluster.set_role(1, Some(PgRole::Standby));
    assert_eq!(cluster.after(0)[0], names(1, 3, 2)[0]);
}

#[test]
fn a_promotion_that_cannot_succeed_is_not_repeated_with_the_same_timeline() {
    for (timeline, is_blocked) in [(2, false), (1, true)] {
        let mut cluster = Cluster::with_primary(2);
        cluster.apply(Command::SetSynchronous { synchronous: true });
        let primary = Primary { node: id(1), epoch: 2, timeline: 2 };
        cluster.apply(Command::SetPrimary { primary });
        cluster.lose(2);
        cluster.nodes.get_mut(&id(1)).unwrap().report.as_mut().unwrap().timeline = timeline;
        let observe = |now: &mut Observed<'_>| now.role_is_blocked = is_blocked;
        cluster.step_with(Event::Observed, observe);
        cluster.now_ns += 60_000 * MS;
        let requests = cluster.step_with(Event::Observed, observe);
        assert_eq!(asked(&requests), [(1, true), (3, true)]);
        // The paused server reports no obstacle.
        assert!(!cluster.after(0).contains(&names(1, 3, 2)[0]));
        cluster.answer(&requests, 1, 100);
        cluster.answer(&requests, 3, 200);
        assert_eq!(cluster.after(0)[0], names(3, 3, 3)[0]);
    }
}

#[test]
fn a_manual_failover_chooses_another_server_if_the_promotion_is_blocked() {
    let mut cluster = Cluster::with_primary(2);
    cluster.settings.auto_failover = false;
    let requests = cluster.lose_primary();
    assert_eq!(requests, []);
    assert!(matches!(cluster.start_transfer(1), Started::Operation(_)));
    cluster.after(0);
    cluster.probed(2, Ping::NoResponse);
    let requests = cluster.after(0);
    cluster.answer(&requests, 1, 100);
    cluster.answer(&requests, 3, 100);
    assert_eq!(cluster.after(0)[0], names(1, 2, 2)[0]);
    cluster.apply(Command::SetPrimary { primary: Primary { node: id(1), epoch: 2, timeline: 2 } });
    assert_eq!(cluster.after(0), []);
    let blocked = |now: &mut Observed<'_>| now.role_is_blocked = true;
    cluster.step_with(Event::Observed, blocked);
    cluster.now_ns += 2000 * MS;
    assert!(!asked(&cluster.step_with(Event::Observed, blocked)).is_empty());
}
