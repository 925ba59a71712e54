//! The state of this node's PostgreSQL server, as the reconciler sees it.

use std::collections::BTreeMap;

use crate::cluster::{
    DAMAGED_WAL, Impairment, PgRole, ServerReport, SlotReport, Switch, WalPosition, WalStatus,
    WalStatusRequest,
};
use crate::protection::Protection;
use crate::raft::NodeId;
use crate::text::one_line;

use super::{Logical, SharedFiles, Slot, WalSpace, logical, slots};

/// The longest blocker that a node sends to the leader.
const BLOCKER_BYTES_MAX: usize = 200;

/// The file in a data directory that a copy of the primary will replace. ramd creates it. Its name
/// is not that of a file which ramd takes over into the copy.
pub const REPLACED_FILE: &str = "replaced.pgraft";

/// One observation of a server. `src/pg/worker/observe.rs` makes it of a real server, the simulator
/// of a simulated one.
///
/// Whether WAL is received is read before the positions: WAL that arrives in between is then part
/// of the position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Server {
    /// The time at which the observation began, CLOCK_BOOTTIME.
    pub now_ns: u64,
    /// The node to which the server belongs.
    pub node: NodeId,
    /// The system identifier of its database cluster.
    pub system_identifier: u64,
    /// `None` while the server starts or recovers from a crash.
    pub role: Option<PgRole>,
    /// The WAL receiver.
    pub receiver: WalReceiver,
    /// The end of the WAL: flushed on a primary, received or replayed on a standby.
    pub lsn: u64,
    /// The timeline of `lsn`.
    pub timeline: u32,
    /// The timelines from which that one descends; `None` if they cannot be read.
    pub history: Option<Vec<Switch>>,
    /// The start of the last record on a primary, the end of replay on a standby.
    pub record_lsn: u64,
    /// What only a standby has.
    pub recovery: Recovery,
    /// What only a primary has.
    pub synchronous: SynchronousReplication,
    /// The settings in force.
    pub settings: Settings,
    /// The settings of the cluster in its files.
    pub shared: SharedFiles,
    /// Values that pgraft saved before it changed a setting.
    pub saved: SavedSettings,
    /// A copy of the primary will replace the data directory. The server must not confirm commits
    /// that the copy does not contain.
    pub is_being_replaced: bool,
    /// [`ServerReport::other_generation`]
    pub other_generation: u64,
    /// The physical replication slots.
    pub slots: Vec<Slot>,
    /// The space for the WAL that they keep.
    pub wal_space: WalSpace,
    /// The logical slots.
    pub logical: Logical,
    /// Whether the server archives WAL.
    pub archives_wal: bool,
    /// The fence lets no commit pass.
    pub is_fenced: bool,
    /// A shutdown has begun, so the server takes no new clients.
    pub refuses_clients: bool,
    /// The error in the configuration files that keeps PostgreSQL from applying any of them; empty
    /// if there is none.
    pub configuration_error: String,
    /// The process that runs the commands of the last plan.
    pub admin_worker: AdminWorker,
}

/// The WAL receiver of a standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalReceiver {
    /// It runs, or the server is about to start it: more WAL may arrive.
    pub is_running: bool,
    /// The process id of the WAL receiver while it is connecting.
    pub connecting_pid: Option<i32>,
    /// Its process id, once it has connected.
    pub connected_pid: Option<i32>,
    /// Its process id while it streams. An idle WAL receiver is connected, but does not stream.
    pub streaming_pid: Option<i32>,
    /// The time in the last message that it has received: [`super::WalSender::mark`], if its sender
    /// waits for a member to vouch.
    pub mark: u64,
}

/// The recovery of a standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    /// The server was started with `standby.signal`, as opposed to `recovery.signal`.
    pub is_standby: bool,
    /// The end of the WAL that the server had on disk at its start is known: from the replay, or
    /// from the files if the replay is delayed. Until then, the position may be too low.
    pub has_reached_end_of_wal: bool,
    /// The server has replayed enough WAL. Before that, a promotion would end it.
    pub is_consistent: bool,
    /// It is consistent, but accepts no connections until transactions of the primary have ended.
    pub lacks_snapshot: bool,
    /// `pg_wal_replay_pause()` is in force.
    pub is_paused: bool,
    /// PostgreSQL has paused recovery, because this setting is lower than this value of the
    /// primary. The server ends if recovery is resumed.
    pub low_setting: Option<(&'static str, i32)>,
    /// Recovery stops at a target, and a promotion before that ends the server.
    pub has_target: bool,
    /// The server was started with another `recovery_target_timeline` than `latest`.
    pub has_fixed_timeline: bool,
    /// The startup process waits for `recovery_min_apply_delay`.
    pub is_delaying: bool,
    /// The startup process waits for `restore_command`.
    pub is_restoring_file: bool,
    /// The first segments of a new timeline do not fit into `pg_wal`.
    pub lacks_space: bool,
    /// PostgreSQL has accepted a request for promotion, of pgraft or of an operator.
    pub is_promoting: bool,
    /// The timeline of the last replayed record.
    pub replayed_timeline: u32,
    /// The timeline that the standby has last tried to stream, which its source may lack; 0 none.
    pub requested_timeline: u32,
    /// The startup process works: it waits neither for WAL, nor for a query or a delay.
    pub is_replaying: bool,
    /// It waits for a query.
    pub has_conflict: bool,
    /// Received WAL that is not replayed yet.
    pub unreplayed_bytes: u64,
    /// The server has replayed WAL that is not in the history of the timeline that it receives.
    pub has_diverged: bool,
    /// The end of WAL that the server has received, but cannot read (`src/pg/wal/damage.rs`).
    pub lost_end: Option<u64>,
    /// The received WAL ends with a segment, within a record (`src/pg/wal/segment_end.rs`).
    pub ends_within_record: bool,
}

/// The synchronous replication of a primary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SynchronousReplication {
    /// Commits wait for standbys: every backend has applied the setting.
    pub is_active: bool,
    /// `synchronous_standby_names` may change. A primary without a lease must not change it,
    /// because that would release commits that wait.
    pub may_change: bool,
    /// The flush position of each synchronous standby that has vouched for its WAL sender.
    pub flushed: Vec<u64>,
    /// The flush position of the client of each WAL sender that streams, by its process id.
    pub streaming: BTreeMap<i32, u64>,
    /// [`ServerReport::unawaited_lsn`]
    pub unawaited_lsn: u64,
    /// `synchronous_commit` is `off` or `local` for the whole server.
    pub is_waived: bool,
    /// The last [`super::Action::AllowLoss`] had a time.
    pub allows_loss: bool,
    /// A session has committed with `remote_write` since the server has started.
    pub wants_writes: bool,
    /// `None` if `synchronous_standby_names` is empty.
    pub quorum: Option<super::Quorum>,
}

/// The settings that the reconciler controls.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Settings {
    /// `primary_conninfo`.
    pub primary_conninfo: String,
    /// `primary_slot_name`.
    pub primary_slot_name: String,
    /// Whether the command line sets `primary_conninfo` or `primary_slot_name`.
    pub has_fixed_upstream: bool,
    /// `restore_command`.
    pub restore_command: String,
    /// `recovery_min_apply_delay`.
    pub apply_delay_ms: u32,
    /// The place where that is set.
    pub apply_delay_source: Source,
    /// `synchronous_standby_names`.
    pub synchronous_standby_names: String,
    /// The place where that is set.
    pub synchronous_standby_names_source: Source,
    /// `synchronized_standby_slots`.
    pub synchronized_standby_slots: String,
    /// `sync_replication_slots`.
    pub sync_replication_slots: bool,
    /// `replication_conninfo` in pgraft.conf.
    pub replication_conninfo: String,
    /// What connections to other servers demand beyond that.
    pub protection: Protection,
}

/// The place where a setting is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Source {
    /// `postgresql.auto.conf`, which `ALTER SYSTEM` writes.
    AlterSystem,
    /// Another configuration file.
    ConfigurationFile,
    /// The command line, which overrides all files.
    CommandLine,
    /// The setting has its default value.
    #[default]
    Other,
}

/// Values that files in the data directory keep while pgraft has turned a setting off.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SavedSettings {
    /// `primary_conninfo` without the parameters that name the primary.
    pub primary_conninfo: Option<String>,
    /// Present while the gate to the archive is closed.
    pub closed_archive: Option<String>,
    /// Present if pgraft has set `recovery_min_apply_delay`.
    pub apply_delay: Option<String>,
    /// The parameters of `primary_conninfo` before `replication_conninfo` replaced them.
    pub own_conninfo: Option<String>,
    /// The list of the permanent slots.
    pub slots: Option<String>,
}

/// The state of the process that runs admin commands.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum AdminWorker {
    /// No process runs.
    #[default]
    Idle,
    /// The process was started and has not finished.
    Running,
    /// The process has ended. Only one observation says so.
    Finished(Result<(), String>),
}

impl Recovery {
    /// Whether replay can go on to the end of the WAL without a restart.
    pub(super) fn can_finish(&self) -> bool {
        !self.has_target && self.low_setting.is_none()
    }
}

impl Server {
    /// Whether a recovery would get files from the archive.
    pub fn can_restore(&self) -> bool {
        !self.settings.restore_command.is_empty() && self.saved.closed_archive.is_none()
    }

    pub(super) fn is_standby(&self) -> bool {
        self.role == Some(PgRole::Standby)
    }

    /// Whether the server runs as a primary, even as a former one.
    pub fn is_primary(&self) -> bool {
        self.role == Some(PgRole::Primary)
    }

    /// The report without the names of synchronous standbys, which the reconciler adds.
    pub(super) fn report(&self) -> ServerReport {
        let history = self.history.as_ref().filter(|_| self.is_primary());
        let kept =
            slots::permanent(self).filter(|slot| !slot.is_invalid).map(|slot| slot.restart_lsn);
        ServerReport {
            pg_role: self.role,
            wal_lsn: self.lsn,
            record_lsn: self.record_lsn,
            timeline: self.timeline,
            fork: history.and_then(|history| history.last().copied()),
            receiving: self.receiver.is_running,
            at_end_of_wal: self.is_standby() && self.recovery.has_reached_end_of_wal,
            restoring: self.is_standby() && !self.recovery.is_standby,
            impairment: self.impairment(),
            other_generation: self.other_generation,
            unawaited_lsn: self.synchronous.unawaited_lsn,
            slots: SlotReport { kept_lsn: kept.min().unwrap_or(0), ..logical::report(self) },
            is_delayed: self.is_standby() && self.settings.apply_delay_ms > 0,
            ..ServerReport::default()
        }
    }

    /// What a single observation shows.
    fn impairment(&self) -> Option<Impairment> {
        let found = [
            (self.refuses_clients, Impairment::RefusesClients),
            (self.recovery.low_setting.is_some(), Impairment::SettingsTooLow),
            (self.recovery.lacks_space, Impairment::DiskFull),
            (!self.configuration_error.is_empty(), Impairment::CannotReload),
            (self.recovery.is_paused, Impairment::ReplayPaused),
        ];
        found.into_iter().find_map(|(is_so, impairment)| is_so.then_some(impairment))
    }

    /// What is wrong with the configuration; `None` if nothing is.
    pub(super) fn misconfiguration(&self) -> Option<String> {
        let error = &self.configuration_error;
        match self.recovery.low_setting {
            Some((name, value)) => Some(format!(
                "replay has stopped, because {name} is lower than on the primary: restart this \
                 server with {name} = {value}"
            )),
            None if error.is_empty() => None,
            None => Some(format!(
                "this server cannot reload its configuration, which a failover needs: {error}"
            )),
        }
    }

    pub(super) fn wal_status(&self, request: WalStatusRequest, is_paused: bool) -> WalStatus {
        let position = self.position();
        let blocker = match self.is_standby() {
            true => self.promotion_blocker(&position),
            false => "",
        };
        WalStatus {
            pg_role: self.role,
            system_identifier: self.system_identifier,
            receiving: self.receiver.is_running,
            replication_paused: request.pause_replication && is_paused,
            unreplayed_bytes: if self.is_standby() { self.recovery.unreplayed_bytes } else { 0 },
            blocker: blocker.to_owned(),
            ready_slots: logical::report(self).ready,
            position,
            ..WalStatus::default()
        }
    }

    /// The status while the server cannot pause replication, with the reason.
    pub(super) fn unpaused_wal_status(&self, request: WalStatusRequest, why: &str) -> WalStatus {
        let blocker = format!("its server cannot be kept from receiving WAL: {why}");
        let blocker = one_line(&blocker, BLOCKER_BYTES_MAX);
        WalStatus { blocker, ..self.wal_status(request, false) }
    }

    /// The end of the WAL; the default if it is unknown.
    fn position(&self) -> WalPosition {
        let is_known = self.is_primary() || self.recovery.has_reached_end_of_wal;
        let history = self.history.clone().filter(|_| self.role.is_some() && is_known);
        history.map_or_else(WalPosition::default, |history| WalPosition {
            timeline: self.timeline,
            lsn: self.lsn.max(self.recovery.lost_end.unwrap_or(0)),
            history,
        })
    }

    /// The reason why this standby cannot be promoted; empty if it can.
    fn promotion_blocker(&self, position: &WalPosition) -> &'static str {
        let recovery = &self.recovery;
        if !recovery.is_standby {
            "it recovers from an archive and is not a standby: there is no standby.signal file"
        } else if !recovery.has_reached_end_of_wal {
            "it still replays the WAL that it has on disk"
        } else if recovery.has_target {
            "it has a recovery target: remove the setting, and restart it"
        } else if recovery.low_setting.is_some() {
            "it has lower settings than the primary: raise them, and restart it"
        } else if self.refuses_clients {
            Impairment::RefusesClients.name()
        } else if !recovery.is_consistent {
            "it has not reached a consistent state yet"
        } else if position.timeline == 0 {
            "the history file of its timeline cannot be read: copy it to pg_wal from the archive"
        } else if recovery.has_diverged {
            // It may have confirmed commits of that timeline, which it can never replay.
            "it has replayed WAL that the timeline which it receives does not have"
        } else if recovery.lost_end.is_some() {
            DAMAGED_WAL
        } else {
            ""
        }
    }
}
