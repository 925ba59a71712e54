//! Starts the server. A start mends what a reboot or a crash has left behind, checks what
//! PostgreSQL cannot check itself, and chooses the timeline that a standby follows.

use std::collections::BTreeSet;

use super::{Cause, Facts, Fault, Next, Question, Search, caught, has_diverged};
use crate::bugs::{self, Bug};
use crate::cluster::WalPosition;

/// A start also fails if the server is killed, so new settings get this many attempts.
const STARTS_ON_TRIAL: u32 = 4;

/// Each step is answered in [`Facts::outcomes`], unless it says otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Fail if there is this obstacle, and change nothing.
    Check(Check),
    /// Put this in order. The start goes on after a failure, which ramd logs.
    Mend(Mend),
    /// Wait for the processes of a former postmaster, and kill those that remain.
    EndOrphans,
    /// Remove the lock files of a killed server.
    RemoveLockFiles,
    /// What the files say about this start, in `setups`.
    Setup,
    /// Close the fence if the other site has been promoted later than this one.
    AskOtherSite,
    /// Whether the archive has later WAL of this primary than its data directory, in `truths`.
    IsBehindArchive,
    /// Write `standby.signal`.
    MakeStandby,
    /// The timelines after this one, in `histories`.
    Histories(u32),
    /// Whether this timeline has begun at the target of a restore, in `truths`.
    IsOfRestore(u32),
    /// Whether the archive has another timeline under this number, in `truths`.
    ArchiveHides(u32),
    /// Remove the history files of these timelines from `pg_wal`.
    RemoveHistories(Vec<u32>),
    /// Run the server, and wait until it accepts connections, in `texts`.
    Launch {
        /// Which WAL it may replay.
        course: Course,
        /// The server may never become consistent, so the wait is short.
        is_brief: bool,
    },
    /// Whether a setting of the cluster has a value that has not worked yet, in `truths`.
    HasUnprovenSettings,
    /// Write the last values that have worked, or else those of the log. The text in `texts` says
    /// what was taken back. It fails if there are no other values.
    TryOtherSettings,
    /// Write the values from before that step again.
    UndoOtherSettings,
    /// The error with which the server has ended after its last start, in `endings`.
    Ending,
}

/// What must hold for a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// No repair is incomplete.
    Repair,
    /// There is a data directory, and the disk for its WAL works.
    Data,
    /// The server of a member loads pgraft.
    Pgraft,
    /// The disk for the WAL is mounted.
    WalDisk,
    /// `pgraft.conf` and the files that it names have no error.
    PgraftFiles,
    /// A running server has space for its last checkpoint.
    Space,
    /// PostgreSQL accepts the configuration in a rehearsal of its start.
    Rehearsal,
}

/// What a start puts in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mend {
    /// The rights that a volume manager has granted, and empty directories that are missing.
    Directories,
    /// The settings of the cluster, which may have changed while the server was down.
    Settings,
    /// The delay of this standby.
    Delay,
    /// Relative links to tablespaces.
    Links,
    /// Damaged files of pgraft's slots.
    Slots,
    /// The record in `raft_data_dir` of a data directory that was moved or upgraded.
    Owner,
    /// The pairing with another site, if ramd has lost its state.
    Pairing,
    /// The copies of logical slots, which a restored primary would remove.
    Synchronization,
}

/// How the server is about to start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Setup {
    /// Its signal files.
    pub mode: Mode,
    /// It may belong to a member.
    pub is_member: bool,
    /// It belongs to a standby site.
    pub in_standby_site: bool,
    /// Automatic failover is paused.
    pub is_paused: bool,
    /// It has been rewound or copied, and has not replayed any WAL since.
    pub has_label: bool,
}

/// What a server starts as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// It has no signal file.
    #[default]
    Primary,
    /// It follows its primary.
    Standby,
    /// It follows the latest timeline of the archive, whoever has begun it.
    Restore,
}

/// The timelines that a standby could follow.
#[derive(Clone, Debug, Default)]
pub struct Histories {
    /// Those after its own that have a history file in `pg_wal` or in the archive.
    pub later: Vec<WalPosition>,
    /// The last timeline of which `pg_wal` has a segment.
    pub last_received: Option<u32>,
}

impl Histories {
    /// The timelines that the standby has not received, and that begin at another point than those
    /// with the same numbers in the `real` history of the primary.
    pub fn foreign(&self, real: &WalPosition) -> Vec<u32> {
        self.unreceived().filter(|it| real.contradicts(it)).map(|it| it.timeline).collect()
    }

    /// The timelines of which the standby has only the history.
    pub fn unreceived(&self) -> impl Iterator<Item = &WalPosition> {
        self.later.iter().filter(|it| Some(it.timeline) > self.last_received)
    }
}

/// Which WAL a server may replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Course {
    /// The timeline to follow, if that is not the latest one.
    pub target: Option<u32>,
    /// A timeline that is another one in the archive, so that the archive must not be used.
    pub hidden: Option<u32>,
    /// pgraft checks the timelines after this one before the server follows them.
    pub checked: u32,
}

/// The error with which a server has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    /// In the language of the server.
    pub message: String,
    /// What has failed.
    pub kind: crate::server::Failure,
}

/// Fails if the server would not start again as a member. These are the checks of a start, and
/// those that the server and pgraft make themselves.
pub fn predict(facts: &Facts) -> Next<()> {
    check_all(&mut facts.clone())
}

pub(super) fn check_all(facts: &mut Facts) -> Next<()> {
    use Check::*;
    let checks = [Repair, Data, PgraftFiles, Space, Pgraft, WalDisk, Rehearsal];
    checks.into_iter().try_for_each(|check| facts.run(Step::Check(check)))
}

/// Starts the server, unless it runs. Returns what was done.
pub(super) fn start(facts: &mut Facts, is_brief: bool) -> Next<String> {
    if !bugs::on(Bug::StartInRepair) {
        facts.run(Step::Check(Check::Repair))?;
    }
    if facts.holds(Question::IsRunning)? {
        return Ok("already running".to_owned());
    }
    facts.run(Step::Check(Check::Data))?;
    facts.run(Step::EndOrphans)?;
    use Mend::*;
    for mend in [Directories, Settings, Delay, Links, Slots, Owner, Pairing] {
        let _ = facts.attempt(Step::Mend(mend))?;
    }
    facts.run(Step::Check(Check::Pgraft))?;
    facts.run(Step::RemoveLockFiles)?;
    facts.run(Step::Check(Check::WalDisk))?;
    let setup = prepare_role(facts)?;

    let mut started = caught(launch(facts, setup, is_brief))?;
    let again = |facts: &mut Facts| {
        facts.run(Step::EndOrphans)?;
        facts.run(Step::RemoveLockFiles)?;
        launch(facts, setup, is_brief)
    };
    for _ in 1..STARTS_ON_TRIAL {
        if started.is_err() && facts.holds(Step::HasUnprovenSettings)? {
            started = caught(again(facts))?;
        }
    }
    if started.as_ref().is_err_and(is_failed_start)
        && let Ok(taken_back) = facts.texts.to(Step::TryOtherSettings.into())?
    {
        match caught(again(facts))? {
            Ok(done) => return Ok(done + &taken_back),
            // The first failure says more.
            Err(_) => drop(facts.attempt(Step::UndoOtherSettings)?),
        }
    }
    Ok(started?)
}

/// Whether the server has run, and ended during its start.
pub(super) fn is_failed_start(fault: &Fault) -> bool {
    matches!(fault.cause, Cause::FailedStart | Cause::LostData)
}

/// Keeps a server from starting as a primary that others have superseded.
fn prepare_role(facts: &mut Facts) -> Next<Setup> {
    let mut setup = facts.setups.to(Step::Setup.into())??;
    if !setup.in_standby_site {
        // This site goes on if the other one does not answer.
        let _ = facts.attempt(Step::AskOtherSite)?;
    }
    if !setup.is_member {
        return Ok(setup);
    }
    if setup.mode == Mode::Primary && !bugs::on(Bug::WalNotKept) {
        // Crash recovery ends with a checkpoint, and a standby may have taken over meanwhile.
        let _ = facts.attempt(super::Step::KeepWal)?;
    }
    // If all machines were rolled back, no node knows of the later WAL. The standbys would restore
    // it, while the primary writes other WAL at the same positions.
    if setup.mode == Mode::Primary && facts.holds(Step::IsBehindArchive)? {
        facts.run(Step::MakeStandby)?;
        setup.mode = Mode::Standby;
    }
    let _ = facts.attempt(Step::Mend(Mend::Synchronization))?;
    Ok(setup)
}

fn launch(facts: &mut Facts, setup: Setup, is_brief: bool) -> Next<String> {
    let course = match setup.mode {
        Mode::Primary => Course::default(),
        Mode::Restore => Course { checked: u32::MAX, ..Course::default() },
        // If the files cannot be read, the start fails, and PostgreSQL says why.
        Mode::Standby => caught(course(facts, setup))?.unwrap_or_default(),
    };
    Ok(facts.texts.to(Step::Launch { course, is_brief }.into())??)
}

/// The latest timeline may come from a manual promotion, a test restore or a site that has lost its
/// role. pgraft lets the server go on to later timelines when the log names one.
fn course(facts: &mut Facts, setup: Setup) -> Next<Course> {
    let own = facts.control()??.position();
    let histories = facts.histories.to(Step::Histories(own.timeline).into())??;
    let (mut target, mut named) = (own.timeline, own.timeline);
    let latest = histories.later.iter().map(|it| it.timeline).max();
    if latest.is_some() {
        // The primary may need the vote of this server before it is one.
        let is_checked = facts.find_primary(Search::Known)? && !setup.in_standby_site;
        if is_checked
            && histories.unreceived().next().is_some()
            && let Ok(real) = facts.primary_timeline()?
            && let foreign @ [first, ..] = &histories.foreign(&real)[..]
        {
            // The standby then gets the real history files from the primary.
            facts.run(Step::RemoveHistories(foreign.to_vec()))?;
            return Ok(Course { hidden: Some(*first), ..Course::default() });
        }
        let of_primary = facts.primary.as_ref().ok().map(|it| it.timeline);
        named = of_primary.or(histories.last_received).unwrap_or(own.timeline);
    }
    for later in histories.later.iter().filter(|it| it.timeline <= named && !has_diverged(&own, it))
    {
        // A restore can be given up until the pause ends, so the standby must keep its data.
        if !(setup.is_paused && facts.holds(Step::IsOfRestore(later.timeline))?) {
            target = target.max(later.timeline);
        }
    }
    // PostgreSQL prefers the archive to `pg_wal`, also after a crash. After a rewind, the replay
    // begins on an earlier timeline.
    let parent = own.history.last().filter(|_| setup.has_label).map(|it| it.timeline);
    let mut hidden = None;
    for timeline in BTreeSet::from_iter([own.timeline, target, named].into_iter().chain(parent)) {
        if hidden.is_none() && facts.holds(Step::ArchiveHides(timeline))? {
            hidden = Some(timeline);
        }
    }
    Ok(Course {
        target: latest.filter(|latest| *latest != target).map(|_| target),
        hidden,
        // A restore without a target looks like a promotion, so in a pause pgraft checks them all.
        checked: if setup.is_paused { 0 } else { target },
    })
}
