//! The faults, and the commands that cause them.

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
    pub(crate) fn needs_standby(self) -> bool {
        self.replaces_data()
            || matches!(self, Fault::OtherMode | Fault::ReplayHangs | Fault::PauseReplay)
    }

    /// Whether a standby loses WAL that it has confirmed. Only one standby may, and no primary.
    pub(crate) fn replaces_data(self) -> bool {
        matches!(self, Fault::Reinitialize | Fault::Restore)
    }

    /// The command that causes the fault, for the transcript.
    pub(crate) fn command(self) -> &'static str {
        match self {
            Fault::KillPostmaster => "kill -KILL $POSTMASTER",
            Fault::KillWorker => "kill -KILL $PGRAFT_WORKER",
            Fault::KillAll => "pkill -KILL postgres",
            Fault::StopPostmaster => "kill -STOP $POSTMASTER",
            Fault::StopWorker => "kill -STOP $PGRAFT_WORKER",
            Fault::StopBackends => "kill -STOP $SOME_BACKENDS",
            Fault::StopAll => "pkill -STOP postgres",
            Fault::PauseMachine => "# the hypervisor pauses the machine",
            Fault::Isolate => {
                "iptables -A INPUT -s $NODES -j DROP; iptables -A OUTPUT -d $NODES -j DROP"
            }
            Fault::CutOut => "iptables -A OUTPUT -d $NODES -j DROP",
            Fault::CutIn => "iptables -A INPUT -s $NODES -j DROP",
            Fault::CutFromOne => {
                "iptables -A INPUT -s $ONE -j DROP; iptables -A OUTPUT -d $ONE -j DROP"
            }
            Fault::Flap => "# the network fails five times for 150 ms",
            Fault::DiskFull => "# the disk of raft_data_dir is full",
            Fault::DiskHangs => "# the disk of raft_data_dir hangs",
            Fault::WalFull => "# the disk of pg_wal is full",
            Fault::WalHangs => "# the disk of pg_wal hangs",
            Fault::ReplayHangs => "kill -STOP $STARTUP_PROCESS",
            Fault::PauseReplay => "psql -c 'SELECT pg_wal_replay_pause()'",
            Fault::ArchiveHangs => "# the WAL archive hangs",
            Fault::StopHangs => "kill -STOP $AN_AUXILIARY_PROCESS; pg_ctl stop -W",
            Fault::StopSmart => "pg_ctl stop -W -m smart",
            Fault::StopFast => "pg_ctl stop -W",
            Fault::ResetNames => {
                "psql -c 'ALTER SYSTEM RESET synchronous_standby_names'; pg_ctl reload"
            }
            Fault::ResetAll => "psql -c 'ALTER SYSTEM RESET ALL'; pg_ctl reload",
            Fault::FreezeDisk => {
                "fsfreeze --freeze $OWN_FILE_SYSTEM; sleep $SOME; fsfreeze --unfreeze …"
            }
            Fault::RestartStorm => "repeat 4 { kill -KILL $POSTMASTER; sleep $A_MOMENT }",
            Fault::ShortTimeout => {
                "echo raft_election_timeout_ms = 400 >>pgraft.conf; pkill -KILL postgres"
            }
            Fault::OtherMode => {
                "# pgraft.conf gets the other synchronous_mode, and a switchover leads here"
            }
            Fault::Transfer => "psql -c \"SELECT pgraft_transfer_leadership($ID)\"",
            Fault::PowerCut => "# all machines lose their power, and this one boots last",
            Fault::Reinitialize => "pgraftctl reinit $ID",
            Fault::Restore => "# the data directory is restored from a snapshot",
        }
    }
}
