//! The regular health query to the local server.

use std::time::{Duration, Instant};

use pgraft::sys::now_boottime_ns;

use super::snapshot::ServerInfo;
use super::sql::{Client, Target, first_value};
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

/// A [`ServerInfo`] as JSON. A standby that has replayed all that it received is up to date only
/// while it streams: otherwise nobody knows what it has not received.
const SQL: &str = "\
    SELECT json_strip_nulls(row_to_json(info)) FROM (SELECT r AS in_recovery, \
        CASE WHEN r THEN greatest((SELECT timeline_id FROM pg_control_checkpoint()), \
                (SELECT received_tli FROM pg_stat_get_wal_receiver())) \
            ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int \
            END AS timeline, \
        current_setting('server_version_num')::int AS version, \
        CASE WHEN r THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0' \
            AS lsn, \
        CASE WHEN r THEN pg_last_wal_receive_lsn() - '0/0' END AS received_lsn, \
        streaming, \
        r AND pg_is_wal_replay_paused() AS replay_paused, \
        CASE WHEN NOT r THEN NULL \
            WHEN streaming AND pg_last_wal_receive_lsn() <= pg_last_wal_replay_lsn() THEN 0 \
            ELSE extract(epoch FROM clock_timestamp() - pg_last_xact_replay_timestamp()) \
            END AS lag_seconds, \
        (extract(epoch FROM pg_postmaster_start_time()) * 1000)::bigint AS started_unix_ms, \
        (SELECT latest_end_lsn - '0/0' FROM pg_stat_get_wal_receiver() \
            WHERE last_msg_receipt_time > now() - interval '2 s') AS primary_lsn, \
        EXISTS (SELECT FROM pg_settings WHERE pending_restart \
            AND NOT (r AND source = 'command line')) AS pending_restart, \
        EXISTS (SELECT FROM pg_settings WHERE name = 'shared_preload_libraries' \
            AND setting !~ 'pgraft') AS lacks_pgraft, \
        ARRAY(SELECT whom FROM ( \
            SELECT setdatabase, setrole, concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, \
                (SELECT 'database ' || quote_ident(datname) FROM pg_database \
                    WHERE oid = setdatabase), \
                CASE WHEN setrole = 0 AND setdatabase = 0 THEN 'all roles' END) AS whom \
            FROM pg_db_role_setting, unnest(setconfig) AS setting \
            WHERE setting ~* '^synchronous_commit=(off|local|false|no|0)$' \
            UNION SELECT 0, 0, 'all roles' FROM pg_settings WHERE name = 'synchronous_commit' \
                AND setting ~ 'off|local' AND source IN ('configuration file', 'command line') \
            ) waivers ORDER BY setdatabase, setrole) AS waivers, \
        ($OWN_NAMES) AS own_names, \
        current_setting('synchronous_commit') = 'remote_apply' AS awaits_replay, \
        EXISTS (SELECT FROM pg_settings WHERE name = 'default_transaction_read_only' \
                AND setting = 'on' AND source IN ('configuration file', 'command line')) \
            OR EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting \
                WHERE setrole = 0 AND setdatabase = 0 \
                AND setting ~* '^default_transaction_read_only=(on|t|y|1)') AS is_read_only, \
        pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes, \
        r AND current_setting('recovery_min_apply_delay') <> '0' \
            AND 'RecoveryApplyDelay' IN (SELECT wait_event FROM pg_stat_get_activity(NULL)) \
            AS is_delaying, \
        r AND EXISTS (SELECT FROM unnest(ARRAY['', '_lsn', '_name', '_time', '_xid']) kind \
            WHERE current_setting('recovery_target' || kind) <> '') AS has_recovery_target, \
        r AND EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup' \
            AND wait_event ~ '^(relation|Buffer(Pin|Cleanup)|RecoveryConflict)') AS awaits_query, \
        NOT r AND NOT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgraft') \
            AS lacks_extension, \
        (SELECT last_failed_wal FROM pg_stat_archiver \
            WHERE last_failed_time > greatest(last_archived_time, pg_postmaster_start_time())) \
            AS archiver_failure, \
        current_setting('ssl') = 'off' AS is_ssl_off, \
        pg_has_role('pg_read_all_stats', 'USAGE') AS may_monitor, \
        ARRAY(SELECT standby FROM (SELECT application_name AS name, state, sync_state, \
                replay_lsn - '0/0' AS replay_lsn, \
                pid IN (SELECT active_pid FROM pg_replication_slots \
                    WHERE slot_name = application_name) AS has_own_slot \
            FROM pg_stat_replication) standby) AS standbys \
    FROM (SELECT pg_is_in_recovery() AS r, EXISTS \
        (SELECT FROM pg_stat_get_wal_receiver() WHERE status = 'streaming') AS streaming) s) info";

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
    let result = rows.and_then(|rows| parse(&first_value(rows).unwrap_or_default()));
    Probe { took: started.elapsed(), ended_ns: now_boottime_ns(), result }
}

/// Why consensus could not start. Only SQL shows that, because there is no status page then.
pub fn consensus_error(client: &Client, target: &Target, timeout: Duration) -> Option<String> {
    let sql = "SELECT last_error FROM pgraft_status() WHERE state = 'error'";
    first_value(client.query(target, sql, timeout).ok()?)
}

fn parse(json: &str) -> Result<ServerInfo, SqlError> {
    let mut info: ServerInfo = serde_json::from_str(json)
        .map_err(|error| SqlError::Local(format!("unexpected answer of the server: {error}")))?;
    // Without that privilege, the views of replication look as if no standby streamed.
    if !info.may_monitor {
        return Err(SqlError::Local("the user of ramd lacks the privileges of pg_monitor".into()));
    }
    let connected = info.standbys.iter().filter(|it| it.state == "streaming");
    let connected = Vec::from_iter(connected.map(|it| it.name.as_str()));
    info.named_standbys = info.own_names.as_ref().map(|it| NamedStandbys::parse(it, &connected));
    Ok(info)
}
