//! The steps of a plan.

use std::collections::BTreeSet;

use crate::cluster::{
    ServerMessage, ServerReport, SettingChanges, SlotStart, WalStatus, WalStatusRequest,
};
use crate::raft::{LogIndex, NodeId};

use super::{AdminCommand, Blocker, MemberSender, Scope};

/// Something that the worker does at once, without a database connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Tell the consensus thread the state of the server.
    Report(ServerReport),
    /// Answer a request of the leader.
    SendWalStatus(WalStatusRequest, Box<WalStatus>),
    /// Tell the consensus thread what keeps the server from its desired state.
    ReportBlocker(Blocker),
    /// Set how many standbys must have a commit (`src/pg/fence/standbys.rs`).
    RequireStandbys(u32),
    /// Let commits do without them until this time, CLOCK_BOOTTIME. `None`: there is no `max_loss`.
    AllowLoss(Option<u64>),
    /// Set the WAL senders that count, in the order of the members (`src/pg/sender/members.rs`).
    CountSenders(Vec<MemberSender>),
    /// Have the WAL sender with this process id send its mark.
    WakeSender(i32),
    /// End the WAL sender with this process id, for this reason.
    EndSender(i32, String),
    /// Send a message to the reconciler of another member.
    Tell(NodeId, ServerMessage),
    /// Record the id of this failover slot.
    SetSlotId(String, u64),
    /// Mark this slot as shared or local.
    MarkSlot(String, Scope),
    /// Let this physical slot keep the WAL from an earlier position on, if that still exists.
    MoveSlotBack(String, u64),
    /// Tell a member where this logical slot begins.
    SendSlotStart(NodeId, String),
    /// Let the copy of a logical slot begin there, too.
    BeginSlot(Box<SlotStart>),
    /// Save a value in the data directory, durably.
    SaveSetting(SavedSetting, String),
    /// Delete a saved value.
    ForgetSetting(SavedSetting),
    /// Change settings of the cluster in the files of the server, and reload it. An authentication
    /// file without a new text gets the last one that has worked.
    WriteSettings(SettingChanges),
    /// Begin to check whether the server works with its configuration.
    Check {
        /// The checks whose result does not matter.
        skipped: BTreeSet<String>,
    },
    /// Tell the leader that the server has tried the change of settings that this entry began, and
    /// why it has failed.
    Judge(LogIndex, Option<String>),
    /// Make the standbys report their positions now.
    PromptStandbys,
    /// Switch PostgreSQL's wait for standbys on or off, as the checkpointer does after a reload.
    SwitchWait(bool),
    /// End the record that the received WAL has begun (`src/pg/wal/segment_end.rs`).
    EndRecord,
    /// Promote the standby to exactly this timeline.
    Promote {
        /// The timeline.
        timeline: u32,
    },
    /// Cancel queries for which the startup process waits.
    CancelConflictingQueries,
    /// Do what `pg_wal_replay_resume()` does.
    ResumeReplay,
    /// Let recovery go on to later timelines, whatever `recovery_target_timeline` says.
    FollowLatestTimeline,
    /// Let recovery give up a target timeline that is lower than the given one of the primary.
    ResetTargetTimeline(u32),
    /// If the replay has stopped at a damaged record, have the standby receive it again.
    DiscardDamagedWal,
    /// Complete the timeline history files of a server that is a primary now.
    CompleteHistory {
        /// Archive them, too, and segments that a crash has left without a mark.
        archive: bool,
    },
    /// Turn the smart shutdown into a fast one.
    StopFast {
        /// The postmaster may not tell its processes to end, so the worker does.
        ends_processes: bool,
    },
    /// End the WAL receiver with this process id.
    EndWalReceiver(i32),
    /// Have the startup process check at once whether it can receive WAL, or was promoted.
    WakeStartupProcess,
    /// Have PostgreSQL synchronize the failover slots now, instead of within 30 s.
    WakeSlotSync,
    /// End that process if it waits for a former primary. A promotion waits for its end.
    EndSlotSync,
    /// Log the running transactions, so that logical slots advance. PostgreSQL does so every 15 s.
    LogRunningTransactions,
    /// End the WAL senders that serve no member, so that their clients look for the new primary.
    EndConsumers {
        /// Where the history of that primary leaves the timeline of this server, if known.
        branch_lsn: Option<u64>,
    },
    /// Start the admin worker, which runs the commands in this order.
    RunCommands(Vec<AdminCommand>),
}

/// A setting whose value pgraft saves before it changes the setting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SavedSetting {
    /// `primary_conninfo`.
    PrimaryConninfo,
    /// Without a value: the gate lets no `restore_command` run.
    ClosedArchive,
    /// `recovery_min_apply_delay`, without a value: pgraft has set it.
    ApplyDelay,
    /// `primary_conninfo` before `replication_conninfo` changed it.
    OwnConninfo,
    /// [`crate::server::ledger::Ledger`]
    Ledger,
    /// The list of the permanent slots.
    Slots,
}
