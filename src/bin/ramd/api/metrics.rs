//! ramd's metrics for Prometheus. The worker exports those of pgraft on its own port.

use std::collections::BTreeMap;

use pgraft::metrics::{Metric, exposition};
use pgraft::repair::policy::ServerState;

use super::patroni;
use super::traffic::{BOUNDS, Traffic};
use crate::model::by_name;
use crate::model::cluster::{Cluster, SiteState};
use crate::observe::page::Page;
use crate::report::member::{lag_bytes, last_contact_ms};
use crate::report::status::Status;

/// `checked` is the state of the cluster in the last round of checks. `failovers` is the number of
/// changes of the primary since ramd started.
pub fn text(status: &Status, checked: &Cluster, failovers: u64, traffic: &Traffic) -> String {
    exposition(&all(status, checked, failovers, traffic))
}

pub fn all(status: &Status, checked: &Cluster, failovers: u64, traffic: &Traffic) -> Vec<Metric> {
    let mut metrics = node(status, failovers);
    metrics.extend(status.page.iter().flat_map(|page| cluster(status, page)));
    metrics.extend(problems(checked));
    metrics.extend(server(status));
    metrics.extend(SiteState::of(status).iter().flat_map(site));
    http(&mut metrics, traffic);
    metrics.extend(patroni::metrics(status));
    metrics
}

/// A gauge that exists only while its value is known.
fn known(name: &'static str, value: Option<f64>, help: &'static str) -> Option<Metric> {
    value.map(|value| Metric::gauge(name, value, help))
}

fn node(status: &Status, failovers: u64) -> Vec<Metric> {
    let (snapshot, flag, counter) = (&status.snapshot, Metric::flag, Metric::counter);
    let info = Metric::gauge("ramd_info", 1.0, "Cluster, node, and version as labels. Always 1");
    let info = info.with("cluster", &snapshot.cluster_id).with("node", &snapshot.node_name);
    let info = info.with("node_id", &snapshot.node_id.to_string());
    vec![
        flag("ramd_up", status.check_fresh().is_ok(), "Whether ramd observes its server"),
        info.with("version", env!("CARGO_PKG_VERSION")),
        counter(
            "ramd_failover_count_total",
            failovers,
            "Changes of the primary since ramd started",
        ),
        flag("ramd_pgraft_known", status.page.is_ok(), "Whether the status of pgraft is known"),
        flag("ramd_cluster_paused", snapshot.orders.paused, "Whether automatic failover is paused"),
    ]
}

fn cluster(status: &Status, page: &Page) -> Vec<Metric> {
    let healthy = Cluster::seen_by(status).merge(Vec::new()).healthy_members() as f64;
    let (primary, gauge, flag) = (page.primary_id.into(), Metric::gauge, Metric::flag);
    let mut metrics = vec![
        gauge("ramd_cluster_nodes_total", page.members.len() as f64, "Members of the cluster"),
        gauge(
            "ramd_cluster_healthy_nodes",
            healthy,
            "Members that respond, and are primary or standby as expected",
        ),
        gauge("ramd_cluster_primary_node", primary, "Node id of the primary in the Raft log, or 0"),
        flag("ramd_cluster_has_quorum", page.has_quorum, "Whether this node can reach a majority"),
    ];
    for member in &page.members {
        let lag = lag_bytes(status, member.id).map(|bytes| bytes as f64);
        let help = "WAL of the primary that the standby has not replayed";
        let lag = known("ramd_replication_lag_bytes", lag, help);
        let contact = last_contact_ms(status, member).map(|ms| ms as f64 / 1000.0);
        let help = "Time since this node last heard from the member";
        let both = lag.into_iter().chain(known("ramd_last_contact_seconds", contact, help));
        let id = member.id.to_string();
        metrics.extend(both.map(|metric| metric.with("node_id", &id).with("node", &member.name)));
    }
    metrics
}

fn problems(Cluster { findings, losses, .. }: &Cluster) -> Vec<Metric> {
    let mut kinds = BTreeMap::new();
    findings.iter().for_each(|it| *kinds.entry((it.kind, it.severity)).or_default() += 1.0);
    let of_kind = |((kind, severity), count)| {
        let metric = Metric::gauge(
            "ramd_cluster_problem",
            count,
            "Problems of this kind. With the severity outage, a failover may leave no primary",
        );
        metric.with("kind", &by_name::of(kind)).with("severity", &by_name::of(severity))
    };
    let help =
        "Changes of the primary that may have lost commits, and that nobody has acknowledged";
    let totals = [
        Metric::gauge(
            "ramd_cluster_problems",
            findings.len() as f64,
            "Problems in pgraftctl status",
        ),
        Metric::gauge("ramd_cluster_unacknowledged_losses", losses.len() as f64, help),
    ];
    totals.into_iter().chain(kinds.into_iter().map(of_kind)).collect()
}

fn server(status: &Status) -> impl Iterator<Item = Metric> {
    let (own, disk, server) = (&status.snapshot.server, status.snapshot.disk, status.server().ok());
    let (hangs, writes) = (own.state == ServerState::Hung, status.check_writable().is_ok());
    let standby = server.filter(|server| server.in_recovery);
    let streams = standby.map(|standby| u8::from(standby.streaming).into());
    let lag = standby.and_then(|standby| standby.lag_seconds);
    let (timeline, lsn) = server.map(|own| (own.timeline.into(), own.lsn as f64)).unzip();
    let (free, size) = disk.map(|disk| (disk.free_bytes as f64, disk.total_bytes as f64)).unzip();
    let always = [
        Metric::flag("ramd_postgres_up", server.is_some(), "Whether the server responds"),
        Metric::flag("ramd_postgres_hung", hangs, "Whether the server runs and does not respond"),
        Metric::flag("ramd_postgres_takes_writes", writes, "Whether the server accepts writes"),
    ];
    let others = [
        known(
            "ramd_probe_seconds",
            Some(own.probe_us as f64 / 1e6),
            "Duration of the latest probe",
        ),
        known("ramd_postgres_timeline", timeline, "Timeline of the server"),
        known("ramd_postgres_wal_bytes", lsn, "WAL position of the server"),
        known(
            "ramd_replication_streaming",
            streams,
            "Whether this standby streams from the primary",
        ),
        known("ramd_replication_lag_seconds", lag, "Age of the data on this standby"),
        known("ramd_disk_free_bytes", free, "Free space for the data directory"),
        known("ramd_disk_size_bytes", size, "Size of the file system of the data directory"),
    ];
    always.into_iter().chain(others.into_iter().flatten())
}

fn site(site: &SiteState) -> impl Iterator<Item = Metric> + use<> {
    let (has_problem, flag) = (site.problem().is_some(), Metric::flag);
    let always = [
        flag("ramd_site_standby", site.follows(), "Whether this is the standby site"),
        flag(
            "ramd_site_problem",
            has_problem,
            "Whether the sites lack contact, or both or none of them accept writes",
        ),
    ];
    let help = "Known WAL of the primary site that the standby site lacks";
    let bytes = known("ramd_site_lag_bytes", site.link.lag_bytes.map(|lag| lag as f64), help);
    let help = "Time since the standby site was last known to have all WAL";
    let seconds = known("ramd_site_lag_seconds", site.link.lag_seconds, help);
    always.into_iter().chain(bytes).chain(seconds)
}

fn http(metrics: &mut Vec<Metric>, traffic: &Traffic) {
    for ((path, status), count) in &traffic.requests {
        let help = "Requests to the API";
        let total = Metric::counter("ramd_http_requests_total", *count, help);
        metrics.push(total.with("path", path).with("code", &status.to_string()));
    }
    for (path, durations) in &traffic.durations {
        let names = [
            "ramd_http_request_duration_seconds_bucket",
            "ramd_http_request_duration_seconds_sum",
            "ramd_http_request_duration_seconds_count",
        ];
        let bounds = BOUNDS.into_iter().map(Some).chain([None]);
        let help = "Time until the answer to a request was ready";
        let buckets = bounds.zip(durations.buckets);
        let histogram = Metric::histogram(names, buckets, durations.sum, help);
        metrics.extend(histogram.into_iter().map(|metric| metric.with("path", path)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::samples::*;
    use std::time::Duration;

    #[test]
    fn metrics_are_exported_with_types_and_labels() {
        let mut traffic = Traffic::default();
        traffic.count("/primary", 200, Duration::from_micros(200));
        traffic.count("/primary", 503, Duration::from_micros(2000));
        let findings = vec![crate::model::problem::found::FullRaftDisk("db2")];
        let text = text(&standby(), &Cluster { findings, ..Cluster::default() }, 2, &traffic);
        for line in [
            "# TYPE ramd_failover_count_total counter",
            "ramd_failover_count_total 2",
            "ramd_cluster_nodes_total 3",
            "ramd_cluster_problems 1",
            "ramd_cluster_problem{kind=\"full_raft_disk\",severity=\"outage\"} 1",
            "ramd_cluster_healthy_nodes 3",
            "ramd_cluster_primary_node 1",
            "ramd_replication_lag_seconds 0.1",
            "ramd_replication_streaming 1",
            "ramd_replication_lag_bytes{node_id=\"2\",node=\"node2\"} 4096",
            "ramd_http_requests_total{path=\"/primary\",code=\"503\"} 1",
            "ramd_http_request_duration_seconds_bucket{le=\"0.00025\",path=\"/primary\"} 1",
            "ramd_http_request_duration_seconds_bucket{le=\"+Inf\",path=\"/primary\"} 2",
            "ramd_http_request_duration_seconds_count{path=\"/primary\"} 2",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}:\n{text}");
        }
    }
}
