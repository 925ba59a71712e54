//! Sample data for unit tests: a healthy cluster of three nodes.

use std::sync::Arc;

use pgraft::cluster::{Address, PgRole, SiteRole};
use pgraft::repair::policy::ServerState;
use pgraft::shmem::{
    ConsensusStatus, Fence, FenceMode, MemberView, NodeState, PeerCounters, RaftRole, View,
};

use super::status::Status;
use crate::model::checks::{Attempt, LoginFailure, Refusal};
use crate::model::cluster::Cluster;
use crate::model::reporter::Activity;
use crate::observe::page::Page;
use crate::observe::snapshot::{ServerInfo, ServerStatus, Snapshot, Standby};

const NOW_NS: u64 = 1_000_000_000_000;
const NOW_UNIX_MS: u64 = 1_764_251_000_000;

/// Node 1, the primary and Raft leader.
pub fn primary() -> Status {
    let server = ServerInfo {
        timeline: 3,
        version: 180_001,
        lsn: 0x500_1000,
        standbys: vec![Standby {
            name: "pgraft_2".into(),
            state: "streaming".into(),
            sync_state: "async".into(),
            replay_lsn: 0x500_0000,
            has_own_slot: true,
        }],
        started_unix_ms: NOW_UNIX_MS - 60_000,
        ..ServerInfo::default()
    };
    let (from_ns, until_ns) = (NOW_NS - 10_000_000_000, NOW_NS + 700_000_000);
    let mut page = page(RaftRole::Leader);
    page.fence = Fence { mode: FenceMode::Open, from_ns, until_ns };
    status(1, server, page)
}

/// Node 2, a standby that is 4 KiB behind.
pub fn standby() -> Status {
    let server = ServerInfo {
        in_recovery: true,
        timeline: 3,
        version: 180_001,
        lsn: 0x500_0000,
        received_lsn: 0x500_0000,
        streaming: true,
        lag_bytes: Some(4096),
        lag_seconds: Some(0.1),
        ..ServerInfo::default()
    };
    let mut page = page(RaftRole::Follower);
    page.fence.mode = FenceMode::Closed;
    status(2, server, page)
}

/// Node 1 of a standby site: the Raft leader, whose server follows the other site.
pub fn site_leader() -> Status {
    let server = standby().server().unwrap().clone();
    let mut page = page(RaftRole::Leader);
    page.fence.mode = FenceMode::Closed;
    (page.view.node_id, page.view.site.role) = (1, SiteRole::Standby);
    status(1, server, page)
}

fn status(node_id: u32, info: ServerInfo, page: Page) -> Status {
    let server = ServerStatus {
        state: ServerState::Running,
        pid: Some(77),
        info: Some(info),
        ..ServerStatus::default()
    };
    let snapshot = Snapshot {
        taken_ns: NOW_NS - 100_000_000,
        node_id,
        node_name: format!("node{node_id}"),
        cluster_id: "ram_cluster".into(),
        page: Ok(page.clone()),
        server,
        ..Snapshot::default()
    };
    Status {
        upgrade: None,
        snapshot: Arc::new(snapshot),
        page: Ok(page),
        stand_in: None,
        keeps_vote: true,
        site_link: Default::default(),
        activity: Activity::default(),
        checks: Default::default(),
        now_ns: NOW_NS,
        unix_ms: NOW_UNIX_MS,
    }
}

fn page(role: RaftRole) -> Page {
    let consensus = ConsensusStatus {
        state: NodeState::Member,
        role: Some(role),
        term: 4,
        leader: 1,
        lease_expires_ns: NOW_NS + 700_000_000,
        has_quorum: true,
        voters: 3,
        reachable: 3,
        ..ConsensusStatus::default()
    };
    let members = (1..=3).map(member).collect();
    let view = View { consensus, members, ..View::default() };
    Page { view, primary_id: 1, ..Page::default() }
}

fn member(id: u32) -> MemberView {
    let address = Address::new("127.0.0.1", 5500 + id as u16).unwrap();
    MemberView {
        id,
        name: format!("node{id}"),
        host: "127.0.0.1".into(),
        port: 7400 + id as u16,
        pg_address: address.to_string(),
        voter: true,
        reachable: Some(true),
        pg_role: Some(if id == 1 { PgRole::Primary } else { PgRole::Standby }),
        wal_lsn: if id == 1 { 0x500_1000 } else { 0x500_0000 },
        last_contact_unix_us: Some((NOW_UNIX_MS as i64 - 50) * 1000),
        counters: PeerCounters { round_trip_us: 150, ..PeerCounters::default() },
        ..MemberView::default()
    }
}

pub fn change_snapshot(status: &mut Status, change: impl FnOnce(&mut Snapshot)) {
    change(Arc::make_mut(&mut status.snapshot));
}

pub fn change_server(status: &mut Status, change: impl FnOnce(&mut ServerInfo)) {
    change_snapshot(status, |snapshot| change(snapshot.server.info.as_mut().unwrap()));
}

pub fn page_of(status: &mut Status) -> &mut Page {
    status.page.as_mut().unwrap()
}

/// Makes another node the Raft leader.
pub fn set_leader(page: &mut Page, id: u32) {
    (page.view.leader, page.view.role) = (id, Some(RaftRole::Follower));
}

pub fn set_state(page: &mut Page, state: NodeState) {
    page.view.state = state;
}

/// The views of the three nodes, each of which has logged in at the others.
pub fn views() -> [Cluster; 3] {
    let mut third = standby();
    change_snapshot(&mut third, |it| (it.node_id, it.node_name) = (3, "node3".into()));
    [primary(), standby(), third].map(|mut status| {
        let others = (1..=3).filter(|id| *id != status.snapshot.node_id);
        status.checks.attempts =
            others.map(|node_id| Attempt { node_id, ..Attempt::default() }).collect();
        Cluster::seen_by(&status)
    })
}

pub fn merged([own, others @ ..]: [Cluster; 3]) -> Cluster {
    own.merge(others.map(|it| (format!("http://db{}", it.reported_by.node_id), it)).into())
}

pub fn healthy() -> Cluster {
    merged(views())
}

pub fn refusal(failure: LoginFailure) -> Option<Refusal> {
    Some(Refusal { failure, message: "why".to_owned() })
}

/// Lets the logins of one member at another fail.
pub fn refuse(cluster: &mut Cluster, from: usize, node_id: u32, failure: LoginFailure) {
    let attempts = &mut cluster.members[from - 1].checks.attempts;
    attempts.retain(|it| it.node_id != node_id);
    let (as_standby, as_ramd) = (refusal(failure), refusal(failure));
    attempts.push(Attempt { node_id, age_ms: 0, as_standby, as_ramd });
}
