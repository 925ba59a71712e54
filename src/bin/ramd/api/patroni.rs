//! What only clients of Patroni use: its view of the cluster, tags, requests, metrics, history of
//! timelines, and configuration.

use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use jiff::Timestamp;
use pgraft::http::{Request, Response};
use pgraft::lsn::Lsn;
use pgraft::metrics::Metric;
use pgraft::timeline_history::file_name;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Api, changes};
use crate::base::clock::iso8601;
use crate::model::answer::ApiError;
use crate::model::change::{Change, Command, NodeName, Whole, parse_body};
use crate::model::cluster::{Cluster, Writes};
use crate::model::member::State;
use crate::report::checks::{Check, Query, route};
use crate::report::status::Status;
use crate::report::{roles, screen, verdict};

/// The version of Patroni whose API ramd has. Clients choose by it how they read the answers.
pub const VERSION: &str = "4.0.0";
/// The paths of its changes.
pub const CHANGES: [&str; 5] = ["/switchover", "/failover", "/restart", "/reinitialize", "/reload"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Switchover {
    leader: Option<NodeName>,
    #[serde(alias = "member")]
    candidate: Option<NodeName>,
    scheduled_at: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Restart {
    restart_pending: bool,
}

/// Its options change nothing: `ramd.conf` says how to copy.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Reinitialize {
    force: bool,
    from_leader: bool,
}

fn future_time(text: String) -> Result<Whole, ApiError> {
    let time = text.parse::<Timestamp>().ok().filter(|time| *time > Timestamp::now());
    time.map(|time| Whole(time.as_millisecond().unsigned_abs()))
        .ok_or_else(|| ApiError::malformed("\"scheduled_at\" must be a future time with its zone"))
}

/// Answers a POST to one of the [`CHANGES`].
pub(super) fn change(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let own = |command| Change::Server { command, node: api.daemon.pgraft.node_id.to_string() };
    let change = match route(&request.path) {
        path @ ("/switchover" | "/failover") => match parse_body(&request.body)? {
            Switchover { leader: None, candidate, scheduled_at: None } if path == "/failover" => {
                Change::Failover { candidate }
            }
            Switchover { leader, candidate, scheduled_at } => {
                let at_unix_ms = scheduled_at.map(future_time).transpose()?;
                Change::Switchover { leader, candidate, at_unix_ms }
            }
        },
        "/reinitialize" => {
            parse_body::<Reinitialize>(&request.body).map(|_| own(Command::Reinit))?
        }
        "/reload" => Change::parse("reload", &request.body)?,
        _ => {
            let is_pending = api.status().server().is_ok_and(|server| server.pending_restart);
            if parse_body::<Restart>(&request.body)?.restart_pending && !is_pending {
                return Err(ApiError::new(503, "refused", "no restart is pending"));
            }
            own(Command::Restart)
        }
    };
    let is_later =
        matches!(change, Change::Switchover { at_unix_ms: Some(_), .. } | Change::Reload {});
    let waits = change != own(Command::Reinit);
    let response = changes::answer(api, request, change, waits)?;
    let is_accepted = is_later && !changes::flag(request, "dry_run", false)?;
    Ok(Response { status: if is_accepted { 202 } else { 200 }, ..response })
}

/// `/cluster`. Clients take a leader that is `running` for one that accepts writes, and compare the
/// timelines wherever the lag is a number.
pub fn cluster(cluster: &Cluster) -> Value {
    let mut json = json!(cluster);
    json["mode"] = json!(cluster.mode());
    json["next_step"] = json!(verdict::next_step(cluster));
    // The web page shows the sentences of `pgraftctl status`.
    json["screen"] = json!(screen::of(cluster, iso8601));
    json["role_summary"] = json!(roles::summary(cluster));
    let primary = cluster.members.iter().find(|member| member.is_primary());
    let has_timeline = primary.is_none_or(|primary| primary.timeline.is_some());
    for (at, member) in cluster.members.iter().enumerate() {
        let shown = &mut json["members"][at];
        if member.is_primary() {
            shown.as_object_mut().map(|fields| fields.remove("lag"));
            if cluster.is_standby_site() {
                shown["role"] = json!("standby_leader");
                if member.state == State::Running {
                    shown["state"] = json!("in archive recovery");
                }
            } else if member.state == State::Running && cluster.verdict.writes != Writes::Ok {
                shown["state"] = json!("blocked");
            }
            continue;
        }
        if member.lag.is_none() || member.timeline.is_none() || !has_timeline {
            shown["lag"] = json!("unknown");
        }
        if member.state == State::Running && member.held_back {
            shown["state"] = json!("in archive recovery");
        }
    }
    if let Some(planned) = cluster.scheduled.iter().find(|change| change.name == "switchover") {
        let from = primary.map(|primary| &primary.name);
        json["scheduled_switchover"] =
            json!({ "at": iso8601(planned.unix_ms), "from": from, "to": planned.candidate });
    }
    json
}

/// The settings for failovers, with Patroni's names.
pub(super) fn config(api: &Api) -> Value {
    let pgraft = api.daemon.pgraft_in_force();
    json!({
        "synchronous_mode": if api.monitor.latest().synchronous { "quorum" } else { "off" },
        "maximum_lag_on_failover": pgraft.failover_max_lag,
        // Monitoring compares this document, to notice a change of any setting.
        "changed_at": api.daemon.state.get().settings_changed_at,
    })
}

/// The former timelines of the server, each with its end, the reason, and the time of that.
pub fn history(wal: &Path, timeline: u32) -> Value {
    let text = fs::read_to_string(wal.join(file_name(timeline))).unwrap_or_default();
    let lines = text.lines().filter_map(|line| {
        let mut fields = line.split('\t');
        let number: u32 = fields.next()?.trim().parse().ok()?;
        Some((number, Lsn::parse(fields.next()?)?.0, fields.next().unwrap_or_default()))
    });
    let lines: Vec<_> = lines.collect();
    let next = lines.iter().skip(1).map(|(number, ..)| *number).chain([timeline]);
    let entry = |((number, end, reason), next): (&(u32, u64, &str), u32)| {
        // The promotion wrote this file.
        let written = fs::metadata(wal.join(file_name(next))).and_then(|file| file.modified());
        let at = written.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        json!([number, end, reason, at.map(|at| iso8601(at.as_millis() as u64))])
    };
    lines.iter().zip(next).map(entry).collect()
}

pub fn metrics(status: &Status) -> Vec<Metric> {
    let snapshot = &status.snapshot;
    let server = status.current_server();
    let standby = server.filter(|server| server.in_recovery);
    let primary = server.filter(|server| !server.in_recovery);
    let leader = status.page.as_ref().ok().and_then(|page| page.member(page.leader));
    let heard = leader.and_then(|leader| leader.last_contact_unix_us).unwrap_or(0) as f64 / 1e6;
    let age = standby.and_then(|standby| standby.lag_seconds);
    let replayed_at = age.map_or(0.0, |age| status.unix_ms as f64 / 1000.0 - age);
    let started = server.map_or(0.0, |server| server.started_unix_ms as f64 / 1000.0);
    let (received, replayed) = standby.map_or((0, 0), |own| (own.received_lsn, own.lsn));
    let written = primary.map_or(0, |primary| primary.lsn);
    let [received, replayed, written] = [received, replayed, written].map(|lsn| lsn as f64);
    let (version, timeline) = server.map_or((0, 0), |own| (own.version, own.timeline));
    let (is_paused, streams) = standby.map_or((false, false), |s| (s.replay_paused, s.streaming));
    let (writes, is_replica) =
        (status.check_writable().is_ok(), standby.is_some() && !status.leads_site());
    let is_pending = server.is_some_and(|server| server.pending_restart);
    let is_synchronous = Check::Sync.run(status, &Query::default()).is_ok();
    let (number, flag) = (Metric::gauge, Metric::flag);
    let metrics = [
        flag("patroni_postgres_running", server.is_some(), "Whether the server responds"),
        number("patroni_postmaster_start_time", started, "Start of the server, or 0"),
        flag("patroni_primary", writes, "Whether the server accepts writes"),
        flag("patroni_standby_leader", status.leads_site(), "Whether it leads a standby site"),
        flag("patroni_replica", is_replica, "Whether it is a standby that does not lead a site"),
        flag("patroni_sync_standby", is_synchronous, "Whether commits may wait for this standby"),
        flag("patroni_quorum_standby", is_synchronous, "The same as patroni_sync_standby"),
        number("patroni_xlog_location", written, "WAL position of a primary, or 0"),
        number("patroni_xlog_received_location", received, "End of a standby's received WAL, or 0"),
        number("patroni_xlog_replayed_location", replayed, "End of a standby's replayed WAL, or 0"),
        number("patroni_xlog_replayed_timestamp", replayed_at, "Time of the replayed WAL, or 0"),
        flag("patroni_xlog_paused", is_paused, "Whether replay is paused"),
        flag("patroni_postgres_streaming", streams, "Whether the standby streams from the primary"),
        number("patroni_postgres_server_version", version.into(), "server_version_num, or 0"),
        number("patroni_postgres_timeline", timeline.into(), "Timeline of the server, or 0"),
        flag("patroni_cluster_unlocked", leader.is_none(), "Whether there is no Raft leader"),
        number("patroni_dcs_last_seen", heard, "Last contact with the Raft leader, or 0"),
        flag("patroni_pending_restart", is_pending, "Whether a changed setting needs a restart"),
        flag("patroni_is_paused", snapshot.orders.paused, "Whether automatic failover is paused"),
    ];
    let label = |metric: Metric| {
        metric.with("scope", &snapshot.cluster_id).with("name", &snapshot.node_name)
    };
    metrics.map(label).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::samples::*;
    use pgraft::metrics::exposition;

    #[test]
    fn the_history_has_the_end_of_each_former_timeline() {
        let wal = tempfile::tempdir().unwrap();
        let text = "1\t0/40B86A8\tno recovery target specified\n\n3\t1/0\tbefore 2026\n";
        fs::write(wal.path().join("00000004.history"), text).unwrap();
        let told = history(wal.path(), 4);
        assert_eq!(told[0], json!([1, 0x40B_86A8, "no recovery target specified", null]));
        assert_eq!((&told[1][0], &told[1][1]), (&json!(3), &json!(1_u64 << 32)));
        assert!(told[1][3].is_string() && told[2].is_null(), "{told}");
        assert_eq!(history(wal.path(), 1), json!([]));
    }

    #[test]
    fn monitoring_of_patroni_finds_the_primary_and_the_lag() {
        let has = |status: &Status, line: &str| {
            let text = exposition(&metrics(status));
            let (name, value) = line.split_once(' ').unwrap();
            let start = format!("{name}{{scope=");
            let found =
                text.lines().any(|l| l.starts_with(&start) && l.ends_with(&format!(" {value}")));
            assert!(found, "{line}:\n{text}");
        };
        for line in ["patroni_primary 1", "patroni_replica 0", "patroni_xlog_location 83890176"] {
            has(&primary(), line);
        }
        for line in ["patroni_primary 0", "patroni_replica 1", "patroni_postgres_streaming 1"] {
            has(&standby(), line);
        }
        for line in ["patroni_primary 0", "patroni_replica 0", "patroni_standby_leader 1"] {
            has(&site_leader(), line);
        }
    }

    #[test]
    fn a_lag_is_a_number_only_beside_a_timeline() {
        let mut seen = Cluster::seen_by(&primary()).merge(Vec::new());
        let lags = |seen: &Cluster| [0, 1, 2].map(|at| cluster(seen)["members"][at]["lag"].clone());
        assert_eq!(lags(&seen), [json!(null), json!("unknown"), json!("unknown")]);
        seen.members[1].timeline = Some(3);
        assert_eq!(lags(&seen)[1], 4096);
    }
}
