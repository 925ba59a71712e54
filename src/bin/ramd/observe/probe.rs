//! The regular health query to the local server.

use std::time::{Duration, Instant};

use pgraft::lsn::Lsn;
use pgraft::sys::now_boottime_ns;

use super::snapshot::{ServerInfo, Standby};
use super::sql::{Client, Row, Target, first_value};
use crate::base::error::SqlError;
use crate::model::named_standbys::NamedStandbys;

/// Selects the administrator's own `synchronous_standby_names`. There is no row if pgraft has set
/// the value, or if `synchronous_commit` does not wait for standbys.
pub const OWN_NAMES: &str = "\
    SELECT setting FROM pg_settings WHERE name = 'synchronous_standby_names' \
      AND current_setting('synchronous_standby_names') <> '' \
      AND current_setting('synchronous_commit') !~ 'off|local' \
      AND NOT (setting ~ '^ANY [0-9]+ [(]pgraft_[0-9]+(, pgraft_[0-9]+)*[)]$' \
        AND coalesce(sourcefile ~ 'postgresql.auto.conf$', true))";

/// The entry of [`ServerInfo::waivers`] for the default of all sessions.
pub const ALL_ROLES: &str = "all roles";

pub const NO_MONITOR: &str = "the role of ramd lacks the privileges of pg_monitor";

/// One row about the server, then one for each of its standbys. A standby that has replayed all
/// that it received is up to date only while it streams: otherwise nobody knows what it has not
/// received.
const SQL: &str = "\
    SELECT r, CASE WHEN r THEN greatest((SELECT timeline_id FROM pg_control_checkpoint()), \
      (SELECT received_tli FROM pg_stat_get_wal_receiver())) \
      ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int END, \
    current_setting('server_version_num'), \
    CASE WHEN r THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END, \
    CASE WHEN r THEN pg_last_wal_receive_lsn() END, \
    streams, \
    r AND pg_is_wal_replay_paused(), \
    CASE WHEN r THEN \
      CASE WHEN streams AND pg_last_wal_receive_lsn() <= pg_last_wal_replay_lsn() THEN 0 \
      ELSE extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp()) END END, \
    (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint, \
    (SELECT latest_end_lsn FROM pg_stat_get_wal_receiver() \
      WHERE last_msg_receipt_time > now() - interval '2 s'), \
    EXISTS (SELECT FROM pg_settings WHERE pending_restart \
      AND NOT (r AND source = 'command line')), \
    EXISTS (SELECT FROM pg_settings WHERE name = 'shared_preload_libraries' \
      AND setting !~ 'pgraft'), \
    (SELECT json_agg(concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, \
      (SELECT 'database ' || quote_ident(datname) FROM pg_database WHERE oid = setdatabase), \
      CASE WHEN setrole = 0 AND setdatabase = 0 THEN 'all roles' END) \
      ORDER BY setdatabase, setrole) FROM pg_db_role_setting, unnest(setconfig) AS setting \
      WHERE setting ~* '^synchronous_commit=(off|local|false|no|0)$'), \
    NOT r AND names <> '' AND current_setting('synchronous_commit') !~ 'off|local' \
      AND coalesce(substring(names FROM '([0-9]+) *[(]')::numeric, 1) > \
        (SELECT count(*) FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')), \
    ($OWN_NAMES), current_setting('synchronous_commit') = 'remote_apply', \
    EXISTS (SELECT FROM pg_settings WHERE name = 'default_transaction_read_only' \
      AND setting = 'on' AND source IN ('configuration file', 'command line')) \
      OR EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting \
        WHERE setrole = 0 AND setdatabase = 0 \
          AND setting ~* '^default_transaction_read_only=(on|t|y|1)'), \
    CASE WHEN NOT r AND names <> '' THEN (SELECT min(coalesce(backend_xid::text::bigint, \
        (extract(epoch FROM query_start) * 1000000)::bigint)) \
      FROM pg_stat_get_activity(NULL) WHERE wait_event = 'SyncRep') END, \
    pg_size_bytes(current_setting('wal_segment_size')), \
    r AND current_setting('recovery_min_apply_delay') <> '0' \
      AND 'RecoveryApplyDelay' IN (SELECT wait_event FROM pg_stat_get_activity(NULL)), \
    r AND EXISTS (SELECT FROM unnest(ARRAY['', '_lsn', '_name', '_time', '_xid']) kind \
      WHERE current_setting('recovery_target' || kind) <> ''), \
    r AND EXISTS (SELECT FROM pg_stat_get_activity(NULL) \
      WHERE backend_type = 'startup' \
        AND wait_event ~ '^(relation|Buffer(Pin|Cleanup)|RecoveryConflict)'), \
    NOT r AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgraft'), \
    EXISTS (SELECT FROM pg_settings WHERE name = 'synchronous_commit' \
      AND setting ~ 'off|local' AND source IN ('configuration file', 'command line')), \
    current_setting('ssl'), pg_has_role('pg_read_all_stats', 'USAGE') \
    FROM (SELECT current_setting('synchronous_standby_names') AS names, \
      pg_is_in_recovery() AS r, EXISTS \
      (SELECT FROM pg_stat_get_wal_receiver() WHERE status = 'streaming') AS streams) s; \
    SELECT application_name, state, sync_state, replay_lsn, \
      pid IN (SELECT active_pid FROM pg_replication_slots WHERE slot_name = application_name) \
    FROM pg_stat_replication";

#[derive(Clone, Debug)]
pub struct Probe {
    pub took: Duration,
    /// When it ended, on `CLOCK_BOOTTIME`.
    pub ended_ns: u64,
    pub result: Result<ServerInfo, SqlError>,
}

pub fn probe(client: &Client, target: &Target, timeout: Duration) -> Probe {
    let started = Instant::now();
    let sql = SQL.replace("$OWN_NAMES", OWN_NAMES);
    let ask = || client.query(target, &sql, timeout);
    let rows = ask().or_else(|error| match error {
        // A conflict with recovery says nothing about the server.
        SqlError::Server { sqlstate, .. } if sqlstate == "40001" => ask(),
        error => Err(error),
    });
    let result = rows.and_then(|rows| {
        // Without that privilege, the views of replication look as if no standby streamed.
        if rows.first().and_then(|row| row.last()?.as_deref()) == Some("f") {
            return Err(SqlError::Local(NO_MONITOR.into()));
        }
        parse(&rows).ok_or_else(|| SqlError::Local("unexpected answer of the server".into()))
    });
    Probe { took: started.elapsed(), ended_ns: now_boottime_ns(), result }
}

/// Why consensus could not start. Only SQL shows that, because there is no status page then.
pub fn consensus_error(client: &Client, target: &Target, timeout: Duration) -> Option<String> {
    let sql = "SELECT last_error FROM pgraft_status() WHERE state = 'error'";
    first_value(client.query(target, sql, timeout).ok()?)
}

fn parse(rows: &[Row]) -> Option<ServerInfo> {
    let (server, standbys) = rows.split_first()?;
    let text = |n: usize| server.get(n).and_then(Option::as_deref);
    let lsn = |n: usize| text(n).and_then(Lsn::parse).unwrap_or_default().0;
    let standbys: Vec<Standby> = standbys.iter().filter_map(standby).collect();
    let connected = standbys.iter().filter(|it| it.state == "streaming");
    let connected = Vec::from_iter(connected.map(|it| it.name.as_str()));
    let mut waivers: Vec<String> =
        text(12).and_then(|list| serde_json::from_str(list).ok()).unwrap_or_default();
    if text(23) == Some("t") && !waivers.iter().any(|it| it == ALL_ROLES) {
        waivers.insert(0, ALL_ROLES.to_owned());
    }
    Some(ServerInfo {
        in_recovery: text(0)? == "t",
        is_ssl_off: text(24) == Some("off"),
        timeline: text(1)?.parse().ok()?,
        version: text(2)?.parse().ok()?,
        lsn: lsn(3),
        received_lsn: lsn(4),
        streaming: text(5)? == "t",
        replay_paused: text(6)? == "t",
        lag_bytes: None,
        lag_seconds: text(7).and_then(|seconds| seconds.parse().ok()),
        started_unix_ms: text(8).and_then(|ms| ms.parse().ok()).unwrap_or(0),
        primary_lsn: lsn(9),
        pending_restart: text(10)? == "t",
        lacks_pgraft: text(11)? == "t",
        consensus_error: None,
        waivers,
        lacks_named_standbys: text(13) == Some("t"),
        named_standbys: text(14).map(|names| NamedStandbys::parse(names, &connected)),
        awaits_replay: text(15) == Some("t"),
        is_read_only: text(16) == Some("t"),
        waiting_commit: text(17).and_then(|id| id.parse().ok()),
        awaited_lsn: None,
        misses_wal: false,
        is_delaying: text(19) == Some("t"),
        has_recovery_target: text(20) == Some("t"),
        awaits_query: text(21) == Some("t"),
        lacks_extension: text(22) == Some("t"),
        is_idle: false,
        misses_segment: false,
        segment_bytes: text(18)?.parse().ok()?,
        standbys,
    })
}

/// Compares successive probes to find a commit that has waited for standbys for two seconds.
#[derive(Default)]
pub struct WaitingCommit {
    id: Option<u64>,
    since_ns: u64,
    /// The end of the WAL at that time.
    lsn: u64,
}

impl WaitingCommit {
    const LONG_NS: u64 = 2_000_000_000;

    /// Sets [`ServerInfo::awaited_lsn`].
    pub fn judge(&mut self, mut probe: Probe) -> Probe {
        if let Ok(info) = &mut probe.result {
            if info.waiting_commit.is_none() || info.waiting_commit != self.id {
                *self = WaitingCommit {
                    id: info.waiting_commit,
                    since_ns: probe.ended_ns,
                    lsn: info.lsn,
                };
            }
            info.awaited_lsn =
                (probe.ended_ns >= self.since_ns + Self::LONG_NS).then_some(self.lsn);
        }
        probe
    }
}

fn standby(row: &Row) -> Option<Standby> {
    let text = |n: usize| row.get(n).and_then(Option::as_deref).unwrap_or_default().to_owned();
    (row.len() == 5).then(|| Standby {
        name: text(0),
        state: text(1),
        sync_state: text(2),
        replay_lsn: Lsn::parse(&text(3)).unwrap_or_default().0,
        has_own_slot: text(4) == "t",
    })
}
