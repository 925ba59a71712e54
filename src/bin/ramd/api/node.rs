//! This node as JSON, the body of the health checks. Names such as `xlog` and `replica` are those
//! of Patroni's API, so that its clients work with ramd (docs/ramd-api.md).

use serde_json::{Map, Value, json};

use super::patroni;
use crate::base::clock::iso8601;
use crate::model::reporter::Pgraft;
use crate::observe::snapshot::Standby;
use crate::report::checks::{is_synchronous, tags};
use crate::report::status::{Reason, Status};

/// This node, as the health checks return it. `reason` says why a check failed.
pub fn json(status: &Status, reason: Option<&Reason>) -> Value {
    let snapshot = &status.snapshot;
    let mut body = Map::new();
    let mut put = |key: &str, value: Value| drop(body.insert(key.to_owned(), value));
    put("state", json!(status.server_state()));
    put("role", if status.leads_site() { json!("standby_leader") } else { json!(status.role()) });
    if let Some(reason) = reason {
        put("reason", json!(reason.to_string()));
    }
    if let Some(server) = status.current_server() {
        put("server_version", json!(server.version));
        put("timeline", json!(server.timeline));
        put("postmaster_start_time", json!(iso8601(server.started_unix_ms)));
        put("pending_restart", json!(server.pending_restart));
        if server.in_recovery {
            let xlog = json!({
                "received_location": server.received_lsn,
                "replayed_location": server.lsn,
                "paused": server.replay_paused,
            });
            put("xlog", xlog);
            put("replication_state", json!(server.streaming.then_some("streaming")));
            put("lag_bytes", json!(status.lag_bytes().ok()));
            put("lag_seconds", json!(server.lag_seconds));
            if is_synchronous(status, server).is_ok() {
                put("quorum_standby", json!(true));
            }
        } else {
            put("xlog", json!({ "location": server.lsn }));
            put("replication", server.standbys.iter().map(replication).collect());
        }
    }
    put("pause", json!(snapshot.orders.paused));
    put("cluster_unlocked", json!(status.page.as_ref().map_or(true, |page| page.leader == 0)));
    put("pgraft", json!(Pgraft::new(status)));
    let mut ramd = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "scope": snapshot.cluster_id,
        "name": snapshot.node_name,
        "node_id": snapshot.node_id,
    });
    put("ramd", ramd.clone());
    ramd["version"] = json!(patroni::VERSION);
    put("patroni", ramd);
    put("tags", tags(status));
    Value::Object(body)
}

fn replication(standby: &Standby) -> Value {
    json!({
        "application_name": standby.name,
        "state": standby.state,
        "sync_state": standby.sync_state,
        "replay_location": standby.replay_lsn,
    })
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
