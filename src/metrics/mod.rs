//! All metrics of a node, computed from the status page. `pgraft_get_metrics()` and `/metrics` show
//! the same. Any thread may compute them.
#![forbid(unsafe_code)]

mod exposition;

pub use exposition::{CONTENT_TYPE, exposition};

use crate::cluster::PgRole;
use crate::shmem::{Counter, Histogram, MemberView, NodeState, StatusPage, View};

/// One value.
#[derive(Clone, PartialEq, Debug)]
pub struct Metric {
    /// The name in Prometheus.
    pub name: &'static str,
    /// Pairs of name and value.
    pub labels: Vec<(String, String)>,
    /// The value.
    pub value: f64,
    /// "gauge", "counter", or "histogram", which has several values: `_bucket`, `_sum`, `_count`.
    pub kind: &'static str,
    /// The description, without a full stop.
    pub help: &'static str,
}

const HISTOGRAM: &str = "histogram";

impl Metric {
    fn new(kind: &'static str, name: &'static str, value: f64, help: &'static str) -> Metric {
        Metric { name, labels: Vec::new(), value, kind, help }
    }

    /// A value that can go up and down.
    pub fn gauge(name: &'static str, value: f64, help: &'static str) -> Metric {
        Metric::new("gauge", name, value, help)
    }

    /// A gauge that is 1 for true and 0 for false.
    pub fn flag(name: &'static str, value: bool, help: &'static str) -> Metric {
        Metric::gauge(name, f64::from(u8::from(value)), help)
    }

    /// A value that only goes up.
    pub fn counter(name: &'static str, value: u64, help: &'static str) -> Metric {
        Metric::new("counter", name, value as f64, help)
    }

    /// A histogram. `names` are those of its buckets, sum and count; `buckets` has the upper bound
    /// and the number of values of each, and the last bucket has no bound.
    pub fn histogram(
        names: [&'static str; 3],
        buckets: impl Iterator<Item = (Option<f64>, u64)>,
        sum: f64,
        help: &'static str,
    ) -> Vec<Metric> {
        let metric = |name, value| Metric::new(HISTOGRAM, name, value, help);
        let mut total = 0;
        let mut list: Vec<Metric> = buckets
            .map(|(bound, count)| {
                total += count;
                let bound = bound.map_or("+Inf".to_owned(), |bound| bound.to_string());
                metric(names[0], total as f64).with("le", &bound)
            })
            .collect();
        list.extend([metric(names[1], sum), metric(names[2], total as f64)]);
        list
    }

    /// Adds a label.
    #[must_use]
    pub fn with(mut self, label: &str, value: &str) -> Metric {
        self.labels.push((label.to_owned(), value.to_owned()));
        self
    }

    /// The name in HELP and TYPE, which all values of a histogram share.
    pub fn family(&self) -> &'static str {
        let parts = ["_bucket", "_sum", "_count"];
        let common = parts.into_iter().find_map(|part| self.name.strip_suffix(part));
        common.filter(|_| self.kind == HISTOGRAM).unwrap_or(self.name)
    }
}

/// Returns every metric of this node. If the page is old, the last values are shown, except those
/// that must be certain: `pgraft_up`, `pgraft_is_leader`, `pgraft_has_quorum`, the leader, the
/// lease and which nodes are reachable.
pub fn metrics(view: &View, page: &StatusPage, now_ns: u64) -> Vec<Metric> {
    let fresh = page.is_fresh(now_ns);
    let mut list = node_metrics(view, page, now_ns, fresh);
    list.extend(certificate_expiry(page));
    list.extend(NodeState::ALL.iter().map(|state| {
        let help = "Whether the node is in this state, as pgraft_status() shows it";
        Metric::flag("pgraft_state", *state == view.state, help).with("state", state.name())
    }));
    list.extend(durability_metrics(view));
    list.extend(pace_metrics(view, page));
    list.extend(counter_metrics(page));
    list.extend(histogram_metrics(page));
    let others = view.members.iter().filter(|member| member.id != view.node_id);
    list.extend(others.flat_map(|member| peer_metrics(view, member, fresh)));
    list
}

fn node_metrics(view: &View, page: &StatusPage, now_ns: u64, fresh: bool) -> Vec<Metric> {
    let is_leader = page.is_leader(now_ns);
    let lease_ns = if is_leader { view.lease_expires_ns.saturating_sub(now_ns) } else { 0 };
    let leader = if fresh { view.leader } else { 0 };
    let reachable = if fresh { view.reachable } else { 0 };
    let unreplicated = unreplicated(view).filter(|_| fresh).unwrap_or(0);
    let (gauge, flag) = (Metric::gauge, Metric::flag);
    let count = |name, counter, help| gauge(name, page.counter(counter) as f64, help);
    vec![
        gauge("pgraft_build_info", 1.0, "Version of pgraft as a label. Always 1")
            .with("version", env!("CARGO_PKG_VERSION")),
        flag("pgraft_up", fresh, "Whether consensus runs on this node and responds"),
        flag(
            "pgraft_member",
            view.state == NodeState::Member,
            "Whether this node is a member of a cluster",
        ),
        gauge("pgraft_term", view.term as f64, "Current Raft term"),
        gauge("pgraft_leader_id", f64::from(leader), "Node id of the Raft leader, or 0"),
        flag("pgraft_is_leader", is_leader, "Whether this node is the leader and holds a lease"),
        flag(
            "pgraft_has_quorum",
            fresh && view.has_quorum,
            "Whether this node can reach a majority",
        ),
        gauge("pgraft_voters", f64::from(view.voters), "Voting members"),
        gauge(
            "pgraft_voters_reachable",
            f64::from(reachable),
            "Voting members in contact with this node, including itself",
        ),
        gauge("pgraft_last_log_index", view.last_index as f64, "Index of the last log entry"),
        gauge("pgraft_commit_index", view.commit as f64, "Index of the last committed entry"),
        gauge("pgraft_applied_index", view.applied as f64, "Index of the last applied entry"),
        count("pgraft_log_size_bytes", Counter::LogBytes, "Size of the Raft log on disk"),
        count("pgraft_store_keys", Counter::StoreKeys, "Keys in the key/value store"),
        count(
            "pgraft_store_bytes",
            Counter::StoreBytes,
            "Size of the key/value store, which kv_max_store_bytes limits",
        ),
        gauge("pgraft_lease_seconds", seconds(lease_ns), "Remaining time of the leader's lease"),
        flag("pgraft_fenced", page.is_fenced(now_ns), "Whether this node refuses commits"),
        gauge(
            "pgraft_commits_in_progress",
            f64::from(page.commits_in_progress()),
            "Commits that have passed the fence and have not ended",
        ),
        gauge(
            "pgraft_primary_id",
            f64::from(page.primary_id()),
            "Node id of the primary in the Raft log, or 0",
        ),
        flag(
            "pgraft_is_primary",
            fresh && view.pg_role == Some(PgRole::Primary),
            "Whether this server is not in recovery",
        ),
        flag(
            "pgraft_site_standby",
            view.site.follows(),
            "Whether this cluster follows another site",
        ),
        gauge("pgraft_wal_lsn_bytes", view.wal_lsn as f64, "WAL position of this server"),
        gauge(
            "pgraft_unreplicated_wal_bytes",
            unreplicated as f64,
            "On a primary, WAL that no standby had received at its last report",
        ),
        gauge(
            "pgraft_fsync_last_seconds",
            seconds(page.counter(Counter::FsyncLastNs)),
            "Duration of the latest fsync of the Raft log",
        ),
    ]
}

/// `None` without a certificate that can expire.
fn certificate_expiry(page: &StatusPage) -> Option<Metric> {
    let not_after = page.counter(Counter::CertificateNotAfter);
    let help = "Expiry time of this node's certificate, in seconds since 1970";
    let name = "pgraft_certificate_expiry_timestamp_seconds";
    (not_after != 0).then(|| Metric::gauge(name, not_after as f64, help))
}

/// The WAL that a crash of this primary would lose, not counting what was written since the last
/// reports of the standbys, which come every second. `None` on other nodes.
fn unreplicated(view: &View) -> Option<u64> {
    let standbys = view.members.iter().filter(|member| member.id != view.node_id);
    let received = standbys.map(|member| member.wal_lsn).max().unwrap_or(0);
    let primary = view.pg_role == Some(PgRole::Primary);
    primary.then(|| view.wal_lsn.saturating_sub(received))
}

/// Where the log promises acknowledged commits to be; nothing with asynchronous replication.
fn durability_metrics(view: &View) -> Vec<Metric> {
    let Some(needed) = view.standbys_needed else { return Vec::new() };
    let help = "Synchronous standbys that have each acknowledged commit";
    let mut list = vec![Metric::gauge("pgraft_synchronous_standbys_needed", needed as f64, help)];
    let servers = view.members.iter().filter(|member| !view.is_witness(member.id)).count();
    list.push(Metric::flag(
        "pgraft_commits_on_one_server",
        needed == 0 && servers > 1,
        "Whether commits wait for no standby, although the cluster has one",
    ));
    for standing in &view.standings {
        let flag = |name, is_so, help| {
            Metric::flag(name, is_so, help).with("member", &standing.id.to_string())
        };
        list.push(flag(
            "pgraft_member_synchronous",
            standing.is_synchronous,
            "Whether the member is a synchronous standby",
        ));
        list.push(flag(
            "pgraft_member_has_every_commit",
            view.has_every_commit(standing.id),
            "Whether the member is a standby for which every commit waits",
        ));
    }
    list
}

fn pace_metrics(view: &View, page: &StatusPage) -> Vec<Metric> {
    let time = |name, ms: u32, help| Metric::gauge(name, f64::from(ms) / 1000.0, help);
    vec![
        time(
            "pgraft_failover_estimate_seconds",
            view.pace.failover_ms,
            "On a primary that can be replaced, the time without commits if it crashed now",
        ),
        time(
            "pgraft_replay_backlog_seconds",
            view.replay_ms_of(view.node_id),
            "Time that this standby needs to replay the WAL that it has received",
        ),
        time("pgraft_max_loss_seconds", view.max_loss_ms, "max_loss as the log promises it, or 0"),
        total_time(
            "pgraft_brake_seconds_total",
            page.counter(Counter::BrakeNs),
            "Time for which commits were slowed so that standbys keep up",
        ),
    ]
}

fn total_time(name: &'static str, ns: u64, help: &'static str) -> Metric {
    Metric { value: seconds(ns), ..Metric::counter(name, 0, help) }
}

fn counter_metrics(page: &StatusPage) -> Vec<Metric> {
    let count = |name, counter, help| Metric::counter(name, page.counter(counter), help);
    let health = |result, counter| {
        let help = "Calls of pgraft_is_healthy() by result";
        count("pgraft_health_checks_total", counter, help).with("result", result)
    };
    use Counter as C;
    vec![
        count("pgraft_elections_total", C::Elections, "Elections that this node started"),
        count("pgraft_leader_changes_total", C::LeaderChanges, "Changes of the Raft leader"),
        count("pgraft_heartbeats_sent_total", C::HeartbeatsSent, "Heartbeats sent as leader"),
        count("pgraft_requests_total", C::Requests, "SQL requests received by the worker"),
        count(
            "pgraft_store_writes_total",
            C::StoreWrites,
            "Changes of the key/value store requested on this node",
        ),
        count(
            "pgraft_store_reads_total",
            C::StoreReads,
            "Reads of the key/value store on this node",
        ),
        count(
            "pgraft_late_answers_total",
            C::LateAnswers,
            "Answers to SQL requests that had been canceled",
        ),
        count(
            "pgraft_handshakes_refused_total",
            C::HandshakesRefused,
            "Refused handshakes of connections between nodes",
        ),
        count(
            "pgraft_bad_frames_total",
            C::BadFrames,
            "Connections closed because of invalid data",
        ),
        count(
            "pgraft_connections_accepted_total",
            C::ConnectionsAccepted,
            "Connections accepted on the Raft port",
        ),
        count(
            "pgraft_connections_rejected_total",
            C::ConnectionsRefused,
            "Connections closed because there were too many",
        ),
        count(
            "pgraft_events_dropped_total",
            C::EventsDropped,
            "Messages dropped because a queue was full",
        ),
        count("pgraft_snapshots_taken_total", C::SnapshotsTaken, "Snapshots taken by this node"),
        count(
            "pgraft_snapshots_installed_total",
            C::SnapshotsInstalled,
            "Snapshots received from a leader",
        ),
        count("pgraft_snapshots_sent_total", C::SnapshotsSent, "Snapshots sent as leader"),
        count(
            "pgraft_log_messages_dropped_total",
            C::LogMessagesDropped,
            "Log messages dropped because there were too many",
        ),
        count("pgraft_read_waits_total", C::ReadWaits, "Waits because of pgraft.read"),
        total_time(
            "pgraft_read_wait_seconds_total",
            page.counter(C::ReadWaitNs),
            "Time of the waits because of pgraft.read",
        ),
        count(
            "pgraft_read_failures_total",
            C::ReadFailures,
            "Statements that failed because of pgraft.read",
        ),
        health("passed", C::HealthChecksPassed),
        health("failed", C::HealthChecksFailed),
    ]
}

fn histogram_metrics(page: &StatusPage) -> Vec<Metric> {
    let histogram = |histogram, names, help| {
        let (counts, total_ns) = page.histogram(histogram);
        let bounds = Histogram::BOUNDS_NS.iter().map(|bound| Some(seconds(*bound)));
        Metric::histogram(names, bounds.chain([None]).zip(counts), seconds(total_ns), help)
    };
    let fsync = histogram(
        Histogram::Fsync,
        [
            "pgraft_fsync_duration_seconds_bucket",
            "pgraft_fsync_duration_seconds_sum",
            "pgraft_fsync_duration_seconds_count",
        ],
        "Duration of an fsync of the Raft log",
    );
    let commit = histogram(
        Histogram::Commit,
        [
            "pgraft_commit_duration_seconds_bucket",
            "pgraft_commit_duration_seconds_sum",
            "pgraft_commit_duration_seconds_count",
        ],
        "Time from when the leader starts to store an entry of the Raft log until it is committed",
    );
    [fsync, commit].concat()
}

fn peer_metrics(view: &View, member: &MemberView, fresh: bool) -> Vec<Metric> {
    let counters = &member.counters;
    let mut list = Vec::new();
    let mut add = |metric| list.push(metric);
    add(Metric::counter(
        "pgraft_peer_errors_total",
        counters.errors,
        "Connections with this peer that ended with an error",
    ));
    add(Metric::counter(
        "pgraft_peer_dropped_total",
        counters.dropped,
        "Messages to this peer dropped because a queue was full",
    ));
    add(Metric::counter(
        "pgraft_peer_connects_total",
        counters.connects,
        "Connections established to this peer",
    ));
    // Unknown values are left out instead of shown as 0.
    if let Some(reachable) = member.reachable.filter(|_| fresh) {
        add(Metric::flag("pgraft_peer_reachable", reachable, "Whether this peer responds"));
    }
    if counters.round_trip_us != 0 {
        add(Metric::gauge(
            "pgraft_peer_round_trip_seconds",
            counters.round_trip_us as f64 / 1e6,
            "Latest round-trip time to this peer",
        ));
    }
    if fresh && view.pg_role == Some(PgRole::Primary) && member.wal_lsn != 0 {
        add(Metric::gauge(
            "pgraft_peer_wal_lag_bytes",
            view.wal_lsn.saturating_sub(member.wal_lsn) as f64,
            "On a primary, WAL that this peer had not received at its last report",
        ));
    }
    if let Some(matched) = member.matched.filter(|_| fresh) {
        add(Metric::gauge(
            "pgraft_peer_match_index",
            matched as f64,
            "Last log index known to be stored on this peer",
        ));
    }
    let peer = member.id.to_string();
    let mut list: Vec<Metric> = list.into_iter().map(|metric| metric.with("peer", &peer)).collect();
    let (messages, bytes) = ("Messages exchanged with this peer", "Bytes exchanged with this peer");
    for (name, direction, value, help) in [
        ("pgraft_peer_messages_total", "sent", counters.messages_sent, messages),
        ("pgraft_peer_messages_total", "received", counters.messages_received, messages),
        ("pgraft_peer_bytes_total", "sent", counters.bytes_sent, bytes),
        ("pgraft_peer_bytes_total", "received", counters.bytes_received, bytes),
    ] {
        let metric = Metric::counter(name, value, help).with("peer", &peer);
        list.push(metric.with("direction", direction));
    }
    list
}

fn seconds(ns: u64) -> f64 {
    ns as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shmem::{ConsensusStatus, PeerCounters, RaftRole};
    use std::collections::BTreeSet;

    const SECOND: u64 = 1_000_000_000;
    const NOW: u64 = 100 * SECOND;

    fn leader() -> (View, &'static StatusPage) {
        let peer = |id, reachable| MemberView {
            id,
            wal_lsn: 400 + 100 * u64::from(id == 2),
            reachable,
            matched: Some(11),
            counters: PeerCounters {
                messages_sent: 5,
                bytes_received: 600,
                round_trip_us: 1500,
                ..PeerCounters::default()
            },
            ..MemberView::default()
        };
        let view = View {
            consensus: ConsensusStatus {
                state: NodeState::Member,
                role: Some(RaftRole::Leader),
                term: 4,
                leader: 1,
                lease_expires_ns: NOW + SECOND / 2,
                has_quorum: true,
                voters: 3,
                reachable: 2,
                commit: 12,
                ..ConsensusStatus::default()
            },
            pg_role: Some(PgRole::Primary),
            wal_lsn: 700,
            node_id: 1,
            members: vec![peer(1, Some(true)), peer(2, Some(true)), peer(3, Some(false))],
            ..View::default()
        };
        let page = StatusPage::private();
        page.open(1, SECOND);
        page.beat(NOW);
        page.publish(&view);
        page.observe(Histogram::Fsync, SECOND, 1);
        page.observe(Histogram::Fsync, SECOND + 1, 1);
        page.observe(Histogram::Fsync, 99 * SECOND, 2);
        page.add(Counter::HealthChecksFailed, 2);
        (view, page)
    }

    /// The value of `name` with exactly these labels.
    fn value(list: &[Metric], name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let same = |metric: &&Metric| {
            let of_metric = metric.labels.iter().map(|(k, v)| (k.as_str(), v.as_str()));
            metric.name == name && of_metric.eq(labels.iter().copied())
        };
        list.iter().find(same).map(|metric| metric.value)
    }

    #[test]
    fn the_metrics_of_a_leader_match_its_status_page() {
        let (view, page) = leader();
        let list = metrics(&view, page, NOW);
        for (name, labels, expected) in [
            ("pgraft_up", &[][..], 1.0),
            ("pgraft_term", &[], 4.0),
            ("pgraft_leader_id", &[], 1.0),
            ("pgraft_is_leader", &[], 1.0),
            ("pgraft_has_quorum", &[], 1.0),
            ("pgraft_commit_index", &[], 12.0),
            ("pgraft_lease_seconds", &[], 0.5),
            ("pgraft_fenced", &[], 0.0),
            ("pgraft_unreplicated_wal_bytes", &[], 200.0),
            ("pgraft_fsync_duration_seconds_bucket", &[("le", "0.0001")], 0.0),
            ("pgraft_fsync_duration_seconds_bucket", &[("le", "0.25")], 0.0),
            ("pgraft_fsync_duration_seconds_bucket", &[("le", "1")], 1.0),
            ("pgraft_fsync_duration_seconds_bucket", &[("le", "5")], 2.0),
            ("pgraft_fsync_duration_seconds_bucket", &[("le", "+Inf")], 4.0),
            ("pgraft_fsync_duration_seconds_count", &[], 4.0),
            ("pgraft_fsync_duration_seconds_sum", &[], 200.000000001),
            ("pgraft_commit_duration_seconds_count", &[], 0.0),
            ("pgraft_state", &[("state", "member")], 1.0),
            ("pgraft_state", &[("state", "error")], 0.0),
            ("pgraft_is_primary", &[], 1.0),
            ("pgraft_peer_wal_lag_bytes", &[("peer", "2")], 200.0),
            ("pgraft_peer_wal_lag_bytes", &[("peer", "3")], 300.0),
            ("pgraft_health_checks_total", &[("result", "failed")], 2.0),
            ("pgraft_health_checks_total", &[("result", "passed")], 0.0),
            ("pgraft_peer_messages_total", &[("peer", "2"), ("direction", "sent")], 5.0),
            ("pgraft_peer_bytes_total", &[("peer", "3"), ("direction", "received")], 600.0),
            ("pgraft_peer_reachable", &[("peer", "2")], 1.0),
            ("pgraft_peer_reachable", &[("peer", "3")], 0.0),
            ("pgraft_peer_round_trip_seconds", &[("peer", "2")], 0.0015),
        ] {
            assert_eq!(value(&list, name, labels), Some(expected), "{name} {labels:?}");
        }
        assert_eq!(value(&list, "pgraft_peer_reachable", &[("peer", "1")]), None, "no own peer");
    }

    #[test]
    fn metrics_of_a_dead_worker_do_not_claim_a_leader_quorum_or_lease() {
        let (view, page) = leader();
        page.clear();
        let list = metrics(&view, page, NOW);
        for name in [
            "pgraft_up",
            "pgraft_leader_id",
            "pgraft_is_leader",
            "pgraft_has_quorum",
            "pgraft_voters_reachable",
            "pgraft_lease_seconds",
            "pgraft_is_primary",
        ] {
            assert_eq!(value(&list, name, &[]), Some(0.0), "{name}");
        }
        assert_eq!(value(&list, "pgraft_peer_reachable", &[("peer", "2")]), None);
        assert_eq!(value(&list, "pgraft_term", &[]), Some(4.0), "last known");
    }

    #[test]
    fn names_follow_the_rules_of_prometheus_and_each_series_is_unique() {
        let (view, page) = leader();
        let list = metrics(&view, page, NOW);
        let mut series = BTreeSet::new();
        for metric in &list {
            let known = |c: char| c.is_ascii_lowercase() || c == '_';
            assert!(metric.name.starts_with("pgraft_") && metric.name.chars().all(known));
            let part = |part| metric.name.ends_with(part);
            let histogram = metric.kind == "histogram";
            assert_eq!(histogram, ["_bucket", "_sum", "_count"].into_iter().any(part));
            assert_eq!(metric.kind == "counter", metric.name.ends_with("_total"), "{metric:?}");
            assert!(!metric.help.is_empty() && !metric.help.ends_with('.'), "{metric:?}");
            assert!(series.insert((metric.name, metric.labels.clone())), "twice: {metric:?}");
            let of_family = list.iter().filter(|other| other.family() == metric.family());
            let same = |other: &Metric| other.help == metric.help && other.kind == metric.kind;
            assert!(of_family.clone().all(same), "{metric:?}");
        }
    }
}
