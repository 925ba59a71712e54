//! What ramd knows at one moment. The monitor publishes a new snapshot several times a second; a
//! published one never changes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use pgraft::repair::policy::{Orders, ServerState};
use serde::Deserialize;

use super::page::{Page, PageError};
use crate::model::checks::LoginFailure;
use crate::model::cluster::Lineage;
use crate::model::moves::Move;
use crate::model::named_standbys::NamedStandbys;
use crate::model::reporter::Disk;
use crate::model::state::{KnownMember, Scheduled};

/// An older snapshot says nothing about the present.
pub const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(2);
/// The longest time between two snapshots. Taking one does not wait for the next probe.
const INTERVAL: Duration = Duration::from_millis(200);
/// The same while the server starts, stops, or is repaired.
pub const INTERVAL_OF_CHANGES: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    /// `CLOCK_BOOTTIME`; 0 before the first look at the server.
    pub taken_ns: u64,
    /// The beginning of the series of snapshots without a gap longer than [`SNAPSHOT_AGE_MAX`], on
    /// `CLOCK_BOOTTIME`. What lasted through a gap is unknown.
    pub observed_since_ns: u64,
    pub node_id: u32,
    pub node_name: String,
    pub cluster_id: String,
    pub lineage: Lineage,
    pub page: Result<Page, PageError>,
    pub server: ServerStatus,
    /// While the status page is unknown, `paused` is its last value, because a user may have paused
    /// the cluster to stop the server.
    pub orders: Orders,
    /// Whether the roles of this node keep it from load balancers; also their last value.
    pub no_load_balance: bool,
    /// Whether each commit needs a standby in another zone.
    pub needs_zones: bool,
    /// Whether `synchronous_mode` is `quorum`, or `auto` and in force.
    pub synchronous: bool,
    pub is_auto: bool,
    /// Whether commits go on waiting if the synchronous standbys are lost.
    pub is_strict: bool,
    pub failover_is_off: bool,
    /// When the status page last showed too few standbys that receive WAL, on `CLOCK_BOOTTIME`.
    pub lacked_standbys_ns: Option<u64>,
    /// What `ramd --validate` would refuse, although ramd runs.
    pub mistakes: Vec<String>,
    /// The node runs, and has not noticed that its open files were deleted.
    pub has_lost_raft_files: bool,
    /// The oldest file that the server has not archived as the primary, if it is no longer that.
    pub unarchived_wal: Option<String>,
    /// The timeline in the archive that an abandoned promotion has begun; 0: none.
    pub abandoned_timeline: u32,
    /// The file system of the data directory.
    pub disk: Option<Disk>,
    pub state_disk: Option<Disk>,
    pub raft_disk: Option<Disk>,
    pub has_full_tablespace: bool,
    /// The changes of the primary, as far as this node has known them.
    pub moves: Arc<[Move]>,
    /// The members when the status page was last known.
    pub known_members: Vec<KnownMember>,
    /// Changes that users have planned for later.
    pub scheduled: Vec<Scheduled>,
    /// The last primary and the last known end of its WAL.
    pub primary_wal: (u32, u64),
}

impl Default for Snapshot {
    fn default() -> Snapshot {
        Snapshot {
            taken_ns: 0,
            observed_since_ns: 0,
            node_id: 0,
            node_name: String::new(),
            cluster_id: String::new(),
            lineage: Lineage::default(),
            page: Err(PageError::NotRead),
            server: ServerStatus::default(),
            orders: Orders::default(),
            no_load_balance: false,
            needs_zones: false,
            synchronous: false,
            is_auto: false,
            is_strict: true,
            failover_is_off: false,
            lacked_standbys_ns: None,
            mistakes: Vec::new(),
            has_lost_raft_files: false,
            unarchived_wal: None,
            abandoned_timeline: 0,
            disk: None,
            state_disk: None,
            raft_disk: None,
            has_full_tablespace: false,
            moves: Arc::default(),
            known_members: Vec::new(),
            scheduled: Vec::new(),
            primary_wal: (0, 0),
        }
    }
}

/// The local PostgreSQL server as seen from outside.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServerStatus {
    pub state: ServerState,
    /// Why the state is not `Running`, if that is known.
    pub reason: String,
    /// The kind of `reason`.
    pub failure: Option<LoginFailure>,
    pub pid: Option<i32>,
    /// Whether the postmaster says that it takes clients, and was not stopped by a signal. It may
    /// refuse ramd's login all the same.
    pub is_ready: bool,
    /// The postmaster says that it shuts down.
    pub is_stopping: bool,
    /// The answer to the latest probe, while the state is `Running`.
    pub info: Option<ServerInfo>,
    /// How long the latest probe took.
    pub probe_us: u64,
    /// When it ended, on `CLOCK_BOOTTIME`.
    pub probed_ns: u64,
    /// When the server entered its state.
    pub since_unix_ms: u64,
}

/// The answer of a server to a probe.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ServerInfo {
    /// Whether the role of ramd has the privileges of `pg_monitor`.
    pub may_monitor: bool,
    pub in_recovery: bool,
    pub is_ssl_off: bool,
    /// The timeline that the server writes or replays.
    pub timeline: u32,
    /// `server_version_num`.
    pub version: u32,
    /// Primary: the end of its WAL. Standby: the end of what it has replayed.
    pub lsn: u64,
    /// Standby: the end of what it has received; 0 if nothing since it started.
    pub received_lsn: u64,
    /// Standby: whether its WAL receiver is streaming.
    pub streaming: bool,
    pub replay_paused: bool,
    /// Standby: the end of the primary's WAL, as the primary told the WAL receiver; 0 if unknown.
    pub primary_lsn: u64,
    /// Standby: WAL of the primary that is not replayed yet.
    pub lag_bytes: Option<u64>,
    /// Standby: 0 while it streams and has replayed all that it received; otherwise the age of the
    /// latest replayed transaction. `None` if it has replayed none since it started.
    pub lag_seconds: Option<f64>,
    /// Primary: the servers that stream from it.
    pub standbys: Vec<Standby>,
    pub started_unix_ms: u64,
    /// Whether a changed setting needs a restart.
    pub pending_restart: bool,
    /// Whether it was started without pgraft. `false` if ramd may not read that setting.
    pub lacks_pgraft: bool,
    /// Whether it is a primary without the extension in the database of ramd.
    pub lacks_extension: bool,
    /// Why pgraft could not start consensus.
    pub consensus_error: Option<String>,
    /// The databases and roles for which `synchronous_commit` is `off` or `local`.
    pub waivers: Vec<String>,
    /// The administrator's own `synchronous_standby_names`, as text and parsed.
    pub own_names: Option<String>,
    pub named_standbys: Option<NamedStandbys>,
    /// Whether `synchronous_commit` is `remote_apply`.
    pub awaits_replay: bool,
    /// Whether the configuration turns `default_transaction_read_only` on.
    pub is_read_only: bool,
    /// The file that it fails to archive.
    pub archiver_failure: Option<String>,
    /// Standby: whether it has received nothing for seconds, although the primary has more WAL.
    pub misses_wal: bool,
    /// Standby: whether its replay waits for `recovery_min_apply_delay`.
    pub is_delaying: bool,
    /// Standby: whether its replay has neither moved nor waited for a delay for seconds.
    pub is_idle: bool,
    /// Whether it is a standby with a setting such as `recovery_target_time`.
    pub has_recovery_target: bool,
    /// Whether a query holds up its replay.
    pub awaits_query: bool,
    /// Standby: whether it has long lacked a segment that an archive could have.
    pub misses_segment: bool,
    /// `wal_segment_size`.
    pub segment_bytes: u64,
}

/// A row of `pg_stat_replication`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// `application_name`, which is `pgraft_<node id>` for members.
    pub name: String,
    pub state: String,
    pub sync_state: String,
    pub replay_lsn: u64,
    /// Whether it uses the replication slot with its name.
    pub has_own_slot: bool,
}

impl Disk {
    /// The file system that contains this path.
    pub fn of(path: &Path) -> Option<Disk> {
        let stat = statvfs(path).ok()?;
        let unit = stat.fragment_size();
        // A file system without a limit on inodes reports a total of 0.
        let lacks_inodes = stat.files() > 0 && stat.files_available() == 0;
        let free = if lacks_inodes { 0 } else { stat.blocks_available() };
        Some(Disk { total_bytes: stat.blocks() * unit, free_bytes: free * unit })
    }
}

impl Snapshot {
    /// The time until the next snapshot. A server that does not run changes soon.
    pub fn interval(&self) -> Duration {
        match self.server.state {
            ServerState::Running => INTERVAL,
            _ => INTERVAL_OF_CHANGES,
        }
    }

    /// The age at `now_ns`, `CLOCK_BOOTTIME`.
    pub fn age(&self, now_ns: u64) -> Duration {
        Duration::from_nanos(now_ns.saturating_sub(self.taken_ns))
    }

    /// Sets the time of a new snapshot that is made from the previous one.
    pub fn set_taken(&mut self, now_ns: u64) {
        if self.taken_ns == 0 || self.age(now_ns) > SNAPSHOT_AGE_MAX {
            self.observed_since_ns = now_ns;
        }
        self.taken_ns = now_ns;
    }

    /// How long a condition has lasted that every snapshot since `since_ns` has shown.
    pub fn duration_since(&self, since_ns: u64) -> Duration {
        let since_ns = since_ns.max(self.observed_since_ns);
        Duration::from_nanos(self.taken_ns.saturating_sub(since_ns))
    }

    /// The primary in the Raft log; 0 if there is none or it is unknown.
    pub fn primary_id(&self) -> u32 {
        self.page.as_ref().map_or(0, |page| page.primary_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn no_condition_lasts_through_a_gap_between_snapshots() {
        let mut snapshot = Snapshot::default();
        snapshot.set_taken(100 * SECOND);
        assert_eq!(snapshot.duration_since(100 * SECOND), Duration::ZERO);
        for at in [101, 103, 105] {
            snapshot.set_taken(at * SECOND);
        }
        assert_eq!(snapshot.duration_since(101 * SECOND), Duration::from_secs(4));
        assert_eq!(snapshot.duration_since(7 * SECOND), Duration::from_secs(5));
        snapshot.set_taken(105 * SECOND + 2 * SECOND + 1);
        assert_eq!(snapshot.duration_since(101 * SECOND), Duration::ZERO);
        snapshot.set_taken(108 * SECOND);
        assert!(snapshot.duration_since(101 * SECOND) < Duration::from_secs(1));
    }
}
