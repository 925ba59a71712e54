//! Deliberate bugs, each a line in the place that keeps a promise: the simulator has to find every
//! one of them (docs/testing.md, `make simulate-bugs`). They exist only in builds with the feature
//! `deliberate-bugs`, which a build for Postgres refuses; in all others [`on`] is the constant
//! `false`.

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident = $what:literal,)*) => {
        /// What can be wrong.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Bug {
            $($(#[$doc])* $name,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &[Bug] = &[$(Bug::$name),*];

            /// This one and those before [`Bug::FIRST_OF_REPAIRS`] are in a recovery.
            pub const FIRST_OF_RECOVERY: Bug = Bug::RecoveryByLog;
            /// This one and all later ones are in [`crate::repair`].
            pub const FIRST_OF_REPAIRS: Bug = Bug::RewindNotRecorded;
            /// From this one on, they are in a major upgrade.
            pub const FIRST_OF_UPGRADES: Bug = Bug::UpgradeWithoutPause;

            /// In words.
            pub fn what(self) -> &'static str {
                match self {
                    $(Bug::$name => $what,)*
                }
            }
        }
    };
}

bugs! {
    /// Raft figure 2: a vote is persistent state.
    VoteNotStored = "a vote is not stored",
    /// A write returns before its fsync.
    AckBeforeSync = "acknowledged before fsync",
    /// Raft figure 8.
    CommitOldTerm = "an entry of an old term is committed by counting",
    /// Half of the voters are enough.
    QuorumOffByOne = "a quorum is one too small",
    /// A voter forgets that it promised its leader to vote for no other.
    NoLeaseOfVoters = "a (pre-)vote disregards a living leader's lease",
    /// The same, but only after a restart.
    RestartForgetsPromise = "a restart forgets the promise to the leader",
    /// The promise was made under longer timeouts.
    PromiseOfNewSettings = "a restart shortens the promise to the leader",
    /// A vote belongs to the directory, whichever program has cast it.
    HandOverForgetsVote = "a stand-in or a witness forgets the vote in its directory",
    /// The leader's lease may rest on that node alone.
    ServerlessForgetsLease = "a stand-in or a witness does not report the lease that it promised",
    /// The simulator has this line itself, because it has no file locks.
    TwoOnOneDirectory = "a worker reads the log while the stand-in still writes it",
    /// The bug of single-server changes (Ongaro, raft-dev, 2015).
    ChangeBeforeCommit = "a membership change before a commit in the own term",
    /// Majorities that do not meet.
    TwoChanges = "two membership changes at once",
    /// A leader, or a follower, answers from what it has.
    StaleRead = "a consistent read without a read index",
    /// The leader does not make sure that it still leads.
    ReadWithoutRound = "a read index without a confirmed round",
    /// The lease is longer by the round trip.
    LeaseFromAck = "the lease counts from the ack, not from the send",
    /// The lease begins later than the promises on which it rests.
    LeaseOfOldRound = "a confirmed round counts again",
    /// The winner of an election waits only until the promises have ended.
    LeaseLongerThanPromise = "a lease lasts longer than the promises of the voters",
    /// The next leader does not wait for it.
    LeaseKeptInTransfer = "a leader keeps its lease while it transfers leadership",
    /// An old append cuts off what came after it.
    TruncateCommitted = "an old append truncates committed entries",
    /// The log is applied again to what holds it already.
    ApplyTwice = "entries are applied twice after a restart",
    /// A change that is asked for again is made again.
    RetryTwice = "a retried change is made twice",
    /// Bytes without their checksum.
    TornTail = "a torn tail is taken as valid",
    /// Who takes part is forgotten with the log.
    SnapshotWithoutMembership = "a snapshot without its membership",
    /// Neither the directory nor the gate keeps it away.
    WipedVotes = "a wiped node votes",
    /// The next leader is told before it has the log.
    TransferWithoutLog = "a handover does not wait for the log",
    /// The next leader is not told that the former one's predecessor may still hold its lease.
    TransferIgnoresLease = "a handover forgets the former lease",
    /// Raft §5.4.1.
    VoteForShorterLog = "a vote for a log that is behind",
    /// The node has another state from then on.
    UnknownCommandSkipped = "a node skips commands that it does not know",
    /// It cannot learn of them from the log, because it refuses their leader.
    StaleGate = "a member that was away refuses those added again",
    /// In the last term no leader can be elected any more.
    TermLeaps = "one message raises the term to any other",
    /// Authentication does not make a node a member.
    StrangersHeard = "messages and requests of nodes that are not members are carried out",
    /// The former leader's lease may run on.
    FenceBeforeFormerLease = "a fence opens before the former lease has ended",
    /// Any node that believes to be the leader accepts commits.
    FenceWithoutLease = "a fence is open without a lease",
    /// A crash before the names are in force loses acknowledged commits.
    PromiseBeforeNames = "the log promises a majority before commits wait for one",
    /// One standby fewer than a majority needs.
    TooFewNames = "commits wait for too few standbys",
    /// The next primary is chosen by the answers of a majority.
    FenceWithoutNames = "a fence opens before commits wait for a majority",
    /// New commits start while the switchover waits for the others.
    FenceOpenInSwitchover = "the fence stays open during a switchover",
    /// Commits on that timeline would not count when the next primary is chosen.
    FenceOnUnknownTimeline = "the fence opens on a timeline that the log does not know",
    /// The node has given its lease away, and another node may be the primary.
    YieldedFenceReopens = "a fence reopens after the lease was given away",
    /// Only the first look is made.
    NoSecondLook = "a commit that outlived the lease is acknowledged",
    /// The standbys for which commits wait may have changed in between.
    SecondLookOfOtherLease = "the second look disregards whose lease it was",
    /// A server that still receives WAL may acknowledge more commits.
    ReplicationNotPaused = "servers report their WAL and continue to receive it",
    /// The servers that answered may all lack an acknowledged commit.
    ChoiceWithoutMajority = "a primary is chosen without the answers of a majority",
    /// The standby lacks commits that it has confirmed.
    OlderCopyCounts = "a standby counts although an older copy has replaced its data",
    /// With `remote_write`, the standby has confirmed commits that were only in its memory.
    RebootedStandbyCounts = "a standby counts although its machine has lost unflushed WAL",
    /// A weaker rule is first in the log, and then in force.
    RuleNotWeakened = "commits wait for fewer standbys than the log says",
    /// The standbys that do not answer may be the ones with a commit.
    RuleOffByOne = "a primary is replaced although one answer more is needed",
    /// A site may be lost as a whole.
    ZonesIgnored = "a standby in the primary's zone confirms commits",
    /// `synchronous_mode_strict` prefers an outage to a risk.
    StrictIgnored = "commits do without the standbys that they demand",
    /// Without a rule, the leader replaces the primary by any standby.
    AutoBeginsLate = "with auto, the log has no rule until a standby has caught up",
    /// `max_loss` counts from the time at which the confirmed WAL was written.
    LossFromConfirmation = "max_loss counts from a late confirmation",
    /// Another server may have later commits than a primary without the lease.
    FreshWithoutLease = "a former primary tells a standby its last commit",
    /// A position means nothing without its timeline.
    FreshOnOtherTimeline = "a standby on a timeline that was left counts as recent",
    /// Some members must not become the primary.
    RolesIgnored = "a server is promoted whatever its roles",
    /// An impaired standby may be the only one that has an acknowledged commit.
    ImpairedWalIgnored = "a healthy standby is preferred although it lacks synchronous commits",
    /// The next primary may be configured differently.
    OneNodeEndsQuorum = "the configuration of the primary ends synchronous mode",
    /// `failover_max_lag` limits the loss in asynchronous mode.
    LagIgnored = "a standby is promoted although it lacks too much WAL",
    /// A former primary may have written more WAL than the present one.
    LongestWal = "the longest WAL wins, whatever its timeline",
    /// The server streams from the lost primary again.
    RestartForgetsPause = "a restart forgets that replication is paused",
    /// The next primary may lack their WAL.
    SwitchoverIgnoresCommits = "a switchover does not wait for commits in progress",
    /// The next primary lacks commits.
    SwitchoverWithoutWal = "a switchover does not wait for the WAL",
    /// Two histories with the same number cannot be told apart.
    TimelineTwice = "two promotions get the same timeline",
    /// The names in force may be those of the other mode.
    NamesOfOtherMode = "standby names of the former mode count for the new one",
    /// The new majority may lack commits that the old one has.
    VotersBeforeConfirmed = "voters change before commits are on a majority of them",
    /// A later entry names another primary.
    PromotedByOldLog = "a server is promoted because of an old log entry",
    /// The startup process may still start a WAL receiver by the former settings.
    PauseNotAwaited = "replication counts as paused before the startup process has applied it",
    /// The receiver may still confirm WAL.
    PausedWhileReceiving = "replication counts as paused while the WAL receiver runs",
    /// A standby may restore WAL of the former primary.
    RestoreWhilePaused = "a paused standby still restores WAL from the archive",
    /// An earlier command still sets the former names.
    NamesStillChanging = "synchronous names count as in force while a command changes them",
    /// Standbys may lack what was committed by the former setting.
    ConfirmedTooEarly = "commits count as confirmed before standbys have them",
    /// The name of a slot is copied with a machine.
    StrangerConfirms = "whoever has the slot of a member confirms commits",
    /// The member cannot stream.
    StrangerKeepsSlot = "a stranger that has the slot of a member is not disconnected",
    /// A node id may be given out again.
    SenderOutlivesMember = "the WAL sender of a removed node counts for the next one with its id",
    /// A majority of votes may include only one running server.
    StoppedWalIgnored = "a server is promoted although one that was shut down has more WAL",
    /// A mistake reaches the primary.
    TrialOnAll = "all servers try a change of settings at once",
    /// The first server may be silent because of the change.
    SilenceProves = "a change of settings passes if its first server does not answer",
    /// The log has a value that does not work.
    FailedTrialPasses = "a change of settings passes although a server has failed with it",
    /// A server that was down during the trial has to check the change, too.
    FailedValueStays = "a server keeps a setting with which it does not work",
    /// Standbys are refused.
    NoSlots = "no replication slots are created",
    /// PostgreSQL takes the first number without a history file.
    NoPlaceholders = "a promotion does not reserve the timelines below its own",
    /// The node with the longest log need not have the most WAL.
    RecoveryByLog = "a recovery promotes the server of the node with the longest log",
    /// The lost nodes may have begun it.
    RecoveryOnNextTimeline = "a recovered primary takes the next timeline",
    /// A majority that returns elects a second primary.
    GivenUpGoesOn = "a node that was given up ignores the recovered cluster",
    /// After an interruption, ramd takes the directory for whole.
    RewindNotRecorded = "a rewind begins before the state file says so",
    /// Pages of the first source remain.
    RewindFromAnySource = "an interrupted rewind goes on with a source that has what it has undone",
    /// The directory has the configuration and the keys of the primary.
    OwnFilesNotRestored = "a rewound server starts without its own files",
    /// Nobody has given them up.
    LaterCommitsUndone = "a site is rewound although it has commits from after the promotion",
    /// This server may be the primary by now.
    SourceNotConfirmed = "a repair replaces the data although its source is no longer the primary",
    /// The other site is rewound afterwards.
    PromotionWithoutWal = "a site is promoted before it has the last WAL of the other",
    /// The other site may be lost meanwhile.
    LastOfSiteRewound = "all servers of a site are rewound at once",
    /// The next primary does not archive them.
    UnarchivedDropped = "a repair removes segments that wait for the archive",
    /// It may have been promoted meanwhile.
    OtherSiteNotRead = "a promotion does not check the other site after its own claim",
    /// Each undoes the repair of the other.
    LeaderAlwaysTrusted = "a repaired server is rewound to a site leader that is not repaired yet",
    /// The rewind may never work.
    RewindForEver = "no copy follows a rewind that always fails",
    /// A copy of everything follows.
    WalNotKept = "a checkpoint of a former primary removes the WAL for its rewind",
    /// A user may request the start at any time.
    StartInRepair = "a server is started although its repair is incomplete",
    /// The server was down when the pause began.
    PauseMissed = "ramd starts a server during a pause that the other members know",
    /// The archive has a gap.
    RefusedWalDropped = "ramd removes a segment that the archive has refused",
    /// The standby cannot follow the next timeline of the other site.
    HistoriesKept = "a standby site keeps the history files of timelines that it has given up",
    /// The other site may take their numbers.
    DrillNotReserved = "a drill begins before the other site has reserved its timelines",
    /// A restore would follow it.
    DrillArchived = "ramd archives the WAL of a drill",
    /// The other site was demoted meanwhile.
    DrillFollowed = "the other site is repaired from a drill",
    /// The other site is lost, so no server has been rewound.
    DrillPromoted = "a site is promoted with the writes of a drill",
    /// The record does not show that the step has succeeded.
    RestartRepeated = "a rolling restart restarts a server again after its ramd was killed",
    /// Two standbys are down at once.
    ReturnNotAwaited = "a rolling restart goes on before the last server streams",
    /// A standby takes over.
    RestartWithoutPause = "a primary is restarted in place while automatic failover is on",
    /// The user relies on it.
    ForeignPauseEnded = "a rolling restart ends the pause of a user",
    /// No other restart can begin.
    RestartNotOverseen = "a rolling restart waits for ever for a node that is lost",
    /// A standby is promoted when the primary stops.
    UpgradeWithoutPause = "automatic failover stays on while the servers are upgraded",
    /// The old server starts beside its conversion.
    UpgradeNotHeld = "ramd starts a server that an upgrade has stopped",
    /// Its tables lack commits.
    StandbyNotProved = "a standby links its tables although it is not at the last checkpoint",
    /// The first run has left its directories unusable.
    ConversionRepeated = "an interrupted pg_upgrade is run again",
    /// The old primary lacks its control file.
    ConversionNotUndone = "an aborted upgrade leaves the files as pg_upgrade has left them",
    /// An abort then costs its data directory.
    SwitchBeforeOpening = "a standby gives up the old version before the log opens the new one",
    /// The first commits are on one server.
    OpensWithoutStandbys = "the new version opens before its standbys are ready",
    /// Its commits are lost.
    AbortAfterOpening = "an upgrade is aborted after the new version has opened",
    /// Automatic failover stays paused.
    UpgradeNotOverseen = "an upgrade waits for ever for a node that is lost",
    /// A failover needs its answer.
    KeptForEver = "a standby keeps the old version although the cluster needs it",
}

#[cfg(feature = "deliberate-bugs")]
mod chosen {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static CHOSEN: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Puts a bug into this thread's pgraft, or none.
    pub fn choose(bug: Option<Bug>) {
        CHOSEN.set(bug);
    }

    /// Whether this thread's pgraft has the bug.
    pub fn on(bug: Bug) -> bool {
        CHOSEN.get() == Some(bug)
    }
}

#[cfg(feature = "deliberate-bugs")]
pub use chosen::{choose, on};

/// Whether this thread's pgraft has the bug: never.
#[cfg(not(feature = "deliberate-bugs"))]
pub const fn on(_: Bug) -> bool {
    false
}
