//! ramd's metrics for Prometheus. The worker exports those of pgraft on its own port.

use pgraft::metrics::{Metric, exposition};

use super::patroni;
use super::traffic::{BOUNDS, Traffic};
use crate::model::cluster::{Cluster, SiteState};
use crate::report::member::{lag_bytes, last_contact_ms};
use crate::report::status::Status;
use pgraft::repair::policy::ServerState;

/// `failovers` is the number of changes of the primary since ramd started.
pub fn text(status: &Status, failovers: u64, traffic: &Traffic) -> String {
    let mut metrics = Vec::new();
    node(&mut metrics, status);
    cluster(&mut metrics, status, failovers);
    server(&mut metrics, status);
    metrics.extend(SiteState::of(status).iter().flat_map(SiteState::metrics));
    http(&mut metrics, traffic);
    metrics.extend(patroni::metrics(status));
    exposition(&metrics)
}

fn node(metrics: &mut Vec<Metric>, status: &Status) {
    let snapshot = &status.snapshot;
    let is_fresh = status.check_fresh().is_ok();
    metrics.push(Metric::flag("ramd_up", is_fresh, "Whether ramd observes its server"));
    let info = Metric::gauge("ramd_info", 1.0, "Cluster, node, and version as labels. Always 1");
    let info = info.with("cluster", &snapshot.cluster_id).with("node", &snapshot.node_name);
    let info = info.with("node_id", &snapshot.node_id.to_string());
    metrics.push(info.with("version", env!("CARGO_PKG_VERSION")));
}

fn cluster(metrics: &mut Vec<Metric>, status: &Status, failovers: u64) {
    let paused = status.snapshot.orders.paused;
    metrics.extend([
        Metric::counter(
            "ramd_failover_count_total",
            failovers,
            "Changes of the primary since ramd started",
        ),
        Metric::flag(
            "ramd_pgraft_known",
            status.page.is_ok(),
            "Whether the status of pgraft is known",
        ),
        Metric::flag("ramd_cluster_paused", paused, "Whether automatic failover is paused"),
    ]);
    let Ok(page) = &status.page else { return };
    metrics.extend([
        Metric::gauge(
            "ramd_cluster_nodes_total",
            page.members.len() as f64,
            "Members of the cluster",
        ),
        Metric::gauge(
            "ramd_cluster_healthy_nodes",
            Cluster::seen_by(status).merge(Vec::new()).healthy_members() as f64,
            "Members that respond and have the expected role",
        ),
        Metric::gauge(
            "ramd_cluster_primary_node",
            f64::from(page.primary_id),
            "Node id of the primary in the Raft log, or 0",
        ),
        Metric::flag(
            "ramd_cluster_has_quorum",
            page.has_quorum,
            "Whether this node can reach a majority",
        ),
    ]);
    for member in &page.members {
        let id = member.id.to_string();
        let lag = lag_bytes(status, member.id).map(|bytes| {
            let help = "WAL of the primary that the standby has not replayed";
            Metric::gauge("ramd_replication_lag_bytes", bytes as f64, help)
        });
        let contact = last_contact_ms(status, member).map(|ms| {
            let help = "Time since this node last heard from the member";
            Metric::gauge("ramd_last_contact_seconds", ms as f64 / 1000.0, help)
        });
        let label = |metric: Metric| metric.with("node_id", &id).with("node", &member.name);
        metrics.extend(lag.into_iter().chain(contact).map(label));
    }
}

fn server(metrics: &mut Vec<Metric>, status: &Status) {
    let server = &status.snapshot.server;
    let is_hung = server.state == ServerState::Hung;
    let is_writable = status.check_writable().is_ok();
    metrics.extend([
        Metric::flag("ramd_postgres_up", status.server().is_ok(), "Whether the server responds"),
        Metric::flag("ramd_postgres_hung", is_hung, "Whether the server runs and does not respond"),
        Metric::flag(
            "ramd_postgres_takes_writes",
            is_writable,
            "Whether the server accepts writes",
        ),
        Metric::gauge(
            "ramd_probe_seconds",
            server.probe_us as f64 / 1e6,
            "Duration of the latest probe",
        ),
    ]);
    if let Ok(server) = status.server() {
        metrics.extend([
            Metric::gauge(
                "ramd_postgres_timeline",
                f64::from(server.timeline),
                "Timeline of the server",
            ),
            Metric::gauge(
                "ramd_postgres_wal_bytes",
                server.lsn as f64,
                "WAL position of the server",
            ),
        ]);
        if server.in_recovery {
            let help = "Whether this standby streams from the primary";
            metrics.push(Metric::flag("ramd_replication_streaming", server.streaming, help));
            let help = "Age of the data on this standby";
            let lag = server.lag_seconds;
            metrics.extend(lag.map(|lag| Metric::gauge("ramd_replication_lag_seconds", lag, help)));
        }
    }
    if let Some(disk) = status.snapshot.disk {
        let (free, total) = (disk.free_bytes as f64, disk.total_bytes as f64);
        metrics.extend([
            Metric::gauge("ramd_disk_free_bytes", free, "Free space for the data directory"),
            Metric::gauge(
                "ramd_disk_size_bytes",
                total,
                "Size of the file system of the data directory",
            ),
        ]);
    }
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
        let text = text(&standby(), 2, &traffic);
        for line in [
            "# TYPE ramd_failover_count_total counter",
            "ramd_failover_count_total 2",
            "ramd_cluster_nodes_total 3",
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
