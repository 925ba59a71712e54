//! The faults, and how often they are drawn.

use std::fmt;

/// A fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// SIGKILL of the postmaster.
    KillPostmaster,
    /// SIGKILL of pgraft's worker, which makes the postmaster restart all processes.
    KillWorker,
    /// SIGKILL of every process.
    KillAll,
    /// SIGKILL of every process of all servers at the same moment. They start again in a random
    /// order, and this one after the others.
    PowerCut,
    /// SIGSTOP of the postmaster only.
    StopPostmaster,
    /// SIGSTOP of pgraft's worker only.
    StopWorker,
    /// SIGSTOP of some backends of writers at any point of their commits.
    StopBackends,
    /// SIGSTOP of every process.
    StopAll,
    /// SIGSTOP of every process for some seconds that CLOCK_BOOTTIME does not count, as when a
    /// hypervisor pauses the virtual machine.
    PauseMachine,
    /// The node is isolated.
    Isolate,
    /// All packets from the node are lost.
    CutOut,
    /// All packets to the node are lost.
    CutIn,
    /// All packets between the node and one other are lost.
    CutFromOne,
    /// The node is isolated repeatedly for short times.
    Flap,
    /// SIGKILL of the postmaster and a restart, several times.
    RestartStorm,
    /// The disk with the Raft directory is full.
    DiskFull,
    /// The disk with the Raft directory hangs.
    DiskHangs,
    /// The disk with the WAL is full: a primary panics when it needs a new segment.
    WalFull,
    /// The disk with the WAL hangs.
    WalHangs,
    /// The file system of the whole node is frozen for some seconds, if it has its own.
    FreezeDisk,
    /// SIGSTOP of the standby's startup process.
    ReplayHangs,
    /// `pg_wal_replay_pause()` on the standby.
    PauseReplay,
    /// The WAL archive of all servers hangs.
    ArchiveHangs,
    /// `pg_ctl stop -m fast` while the checkpointer, the archiver or a WAL sender is stopped.
    StopHangs,
    /// `pg_ctl stop -m smart` while clients stay.
    StopSmart,
    /// A new copy of the primary replaces the data of the standby, as by `pgraftctl reinit`.
    Reinitialize,
    /// The data of the standby from some seconds ago are restored.
    Restore,
    /// `synchronous_standby_names` is reset.
    ResetNames,
    /// `ALTER SYSTEM RESET ALL`.
    ResetAll,
    /// A switchover to the standby, whose `synchronous_mode` differs from that of the others.
    OtherMode,
    /// A crash and a restart with a shorter `raft_election_timeout_ms`.
    ShortTimeout,
    /// `pg_ctl stop -m fast`.
    StopFast,
    /// A switchover: `pgraft_transfer_leadership()` from the primary or to the standby, or
    /// `pgraft_force_election()` on the primary.
    Transfer,
}

/// All faults. Those that are listed twice are twice as frequent.
pub(super) const FAULTS: [Fault; 44] = [
    Fault::KillPostmaster,
    Fault::KillPostmaster,
    Fault::KillWorker,
    Fault::KillAll,
    Fault::KillAll,
    Fault::PowerCut,
    Fault::PowerCut,
    Fault::StopPostmaster,
    Fault::StopWorker,
    Fault::StopBackends,
    Fault::StopBackends,
    Fault::StopAll,
    Fault::StopAll,
    Fault::PauseMachine,
    Fault::PauseMachine,
    Fault::Isolate,
    Fault::Isolate,
    Fault::CutOut,
    Fault::CutIn,
    Fault::CutFromOne,
    Fault::Flap,
    Fault::RestartStorm,
    Fault::DiskFull,
    Fault::DiskHangs,
    Fault::WalFull,
    Fault::WalHangs,
    Fault::WalHangs,
    Fault::FreezeDisk,
    Fault::ReplayHangs,
    Fault::PauseReplay,
    Fault::ArchiveHangs,
    Fault::StopHangs,
    Fault::StopSmart,
    Fault::Reinitialize,
    Fault::Reinitialize,
    Fault::Restore,
    Fault::Restore,
    Fault::ResetNames,
    Fault::ResetAll,
    Fault::OtherMode,
    Fault::OtherMode,
    Fault::ShortTimeout,
    Fault::StopFast,
    Fault::Transfer,
];

impl Fault {
    /// Whether the fault is a planned operation, which never loses commits.
    pub(crate) fn is_planned(self) -> bool {
        self.replaces_data()
            || matches!(self, Fault::ResetNames | Fault::ResetAll | Fault::OtherMode)
            || matches!(
                self,
                Fault::StopFast | Fault::StopHangs | Fault::StopSmart | Fault::Transfer
            )
    }

    /// Whether the fault is for standbys only.
    pub(super) fn needs_standby(self) -> bool {
        self.replaces_data()
            || matches!(self, Fault::OtherMode | Fault::ReplayHangs | Fault::PauseReplay)
    }

    /// Whether a standby loses WAL that it has confirmed. Only one standby may, and no primary.
    pub(super) fn replaces_data(self) -> bool {
        matches!(self, Fault::Reinitialize | Fault::Restore)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::KillPostmaster => "kill postmaster",
            Fault::KillWorker => "kill worker",
            Fault::KillAll => "kill all",
            Fault::PowerCut => "power cut, last to start is",
            Fault::StopPostmaster => "freeze postmaster",
            Fault::StopWorker => "freeze worker",
            Fault::StopBackends => "freeze backends",
            Fault::StopAll => "freeze all",
            Fault::PauseMachine => "pause machine of",
            Fault::Isolate => "isolate",
            Fault::CutOut => "cut out of",
            Fault::CutIn => "cut into",
            Fault::CutFromOne => "cut from one",
            Fault::Flap => "flap",
            Fault::RestartStorm => "restart storm",
            Fault::DiskFull => "disk full",
            Fault::DiskHangs => "disk hangs",
            Fault::WalFull => "WAL full",
            Fault::WalHangs => "WAL hangs",
            Fault::FreezeDisk => "freeze file system of",
            Fault::ReplayHangs => "replay hangs on",
            Fault::PauseReplay => "pause replay of",
            Fault::ArchiveHangs => "archive hangs, also for",
            Fault::StopHangs => "shutdown hangs on",
            Fault::StopSmart => "stop smart",
            Fault::Reinitialize => "reinitialize",
            Fault::Restore => "restore old data of",
            Fault::ResetNames => "reset synchronous standbys of",
            Fault::ResetAll => "reset all settings of",
            Fault::OtherMode => "switchover with other synchronous_mode to",
            Fault::ShortTimeout => "restart with short election timeout",
            Fault::StopFast => "stop fast",
            Fault::Transfer => "transfer",
        })
    }
}
