//! This node as JSON, the body of the health checks. Names such as `xlog` and `replica` are those
//! of Patroni's API, so that its clients work with ramd (docs/ramd-api.md).

use pgraft::repair::policy::ServerState;
use serde::Serialize;
use serde_json::{Value, json};

use super::patroni;
use crate::base::clock::iso8601;
use crate::model::by_name;
use crate::model::reporter::Pgraft;
use crate::observe::snapshot::{ServerInfo, Standby};
use crate::report::checks::{is_synchronous, tags};
use crate::report::status::{Reason, Status};

/// A node, as the health checks return it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Node {
    /// `running`, `rejecting`, `stopped`, `hung` or `unknown`.
    #[cfg_attr(test, schemars(with = "String"))]
    state: ServerState,
    /// `primary`, `standby_leader`, `replica`, `deposed` or `unknown`.
    role: String,
    /// Why the check has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    #[serde(flatten)]
    server: Option<Running>,
    /// Whether automatic failover is paused.
    pause: bool,
    /// Whether no Raft leader is known.
    cluster_unlocked: bool,
    pgraft: Pgraft,
    ramd: Daemon,
    /// Like `ramd`, with the version of Patroni whose API this is.
    patroni: Daemon,
    /// The roles of this node.
    tags: Value,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Running {
    server_version: u32,
    timeline: u32,
    postmaster_start_time: String,
    /// Whether changed settings need a restart.
    pending_restart: bool,
    xlog: Xlog,
    /// On a primary, its standbys.
    #[serde(skip_serializing_if = "Option::is_none")]
    replication: Option<Vec<Replication>>,
    #[serde(flatten)]
    standby: Option<Recovering>,
}

/// A row of `pg_stat_replication`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Replication {
    application_name: String,
    state: String,
    sync_state: String,
    replay_location: u64,
}

/// WAL positions in bytes.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
enum Xlog {
    Primary { location: u64 },
    Standby { received_location: u64, replayed_location: u64, paused: bool },
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Recovering {
    /// `streaming`, or null.
    replication_state: Option<&'static str>,
    lag_bytes: Option<u64>,
    /// 0 while this standby streams and has replayed all that it has received. Otherwise the time
    /// since the commit of the latest replayed transaction.
    lag_seconds: Option<f64>,
    /// Present if commits may wait for this standby.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    quorum_standby: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Daemon {
    version: &'static str,
    /// The name of the cluster.
    scope: String,
    name: String,
    node_id: u32,
}

/// `reason` says why a check failed.
pub fn json(status: &Status, reason: Option<&Reason>) -> Value {
    let snapshot = &status.snapshot;
    let daemon = |version| Daemon {
        version,
        scope: snapshot.cluster_id.clone(),
        name: snapshot.node_name.clone(),
        node_id: snapshot.node_id,
    };
    json!(Node {
        state: status.server_state(),
        role: match status.leads_site() {
            true => "standby_leader".to_owned(),
            false => by_name::of(status.role()),
        },
        reason: reason.map(Reason::to_string),
        server: status.current_server().map(|server| running(status, server)),
        pause: snapshot.orders.paused,
        cluster_unlocked: status.page.as_ref().map_or(true, |page| page.leader == 0),
        pgraft: Pgraft::new(status),
        ramd: daemon(env!("CARGO_PKG_VERSION")),
        patroni: daemon(patroni::VERSION),
        tags: tags(status),
    })
}

fn running(status: &Status, server: &ServerInfo) -> Running {
    let xlog = match server.in_recovery {
        true => Xlog::Standby {
            received_location: server.received_lsn,
            replayed_location: server.lsn,
            paused: server.replay_paused,
        },
        false => Xlog::Primary { location: server.lsn },
    };
    let standbys = || server.standbys.iter().map(replication).collect();
    Running {
        server_version: server.version,
        timeline: server.timeline,
        postmaster_start_time: iso8601(server.started_unix_ms),
        pending_restart: server.pending_restart,
        xlog,
        replication: (!server.in_recovery).then(standbys),
        standby: server.in_recovery.then(|| Recovering {
            replication_state: server.streaming.then_some("streaming"),
            lag_bytes: status.lag_bytes().ok(),
            lag_seconds: server.lag_seconds,
            quorum_standby: is_synchronous(status, server).is_ok(),
        }),
    }
}

fn replication(standby: &Standby) -> Replication {
    let Standby { name, state, sync_state, replay_lsn, .. } = standby.clone();
    Replication { application_name: name, state, sync_state, replay_location: replay_lsn }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::samples::*;

    #[test]
    fn a_node_has_the_fields_that_clients_of_patroni_expect() {
        let body = json(&primary(), None);
        assert_eq!(body["state"], "running");
        assert_eq!(body["role"], "primary");
        assert_eq!(body["timeline"], 3);
        assert_eq!(body["xlog"]["location"], 0x500_1000);
        assert_eq!(body["pending_restart"], false);
        assert_eq!(body["ramd"]["version"], env!("CARGO_PKG_VERSION"));
        assert_eq!(body["replication"][0]["application_name"], "pgraft_2");
        assert_eq!(body["pgraft"]["window_left_ms"], 700);
        assert_eq!(body.get("reason"), None);
        let body = json(&standby(), Some(&Reason::IsStandby));
        assert_eq!(body["role"], "replica");
        assert_eq!(body["reason"], "this server is a standby");
        assert_eq!(body["xlog"]["received_location"], 0x500_0000);
        assert_eq!(body["lag_bytes"], 4096);
        assert_eq!(json(&site_leader(), None)["role"], "standby_leader");
    }
}
