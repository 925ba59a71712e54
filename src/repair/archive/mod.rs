//! The WAL that a former primary has not archived. Its repair would remove the segments, so ramd
//! keeps them in its state directory, and runs `archive_command` until that succeeds, or until the
//! next primary has archived them ([`inherited`]).
//!
//! The same happens to a file at which the server's archiver is stuck, if another node may have
//! archived a file with its name. Most commands refuse to replace a file.

pub mod inherited;
mod step;

pub use step::{Facts, File, Place, Question, Step};

use super::Fault;
use crate::bugs::{self, Bug};
use crate::timeline_history::of_file_name;
use crate::wal_files::is_segment_name;

type Next<T> = super::Next<T, Step>;

/// The primary that this standby follows.
#[derive(Clone, Copy, Debug)]
pub struct Followed {
    /// Its timeline.
    pub timeline: u32,
    /// It is no standby, as the leader of a standby site is.
    pub writes: bool,
}

/// Takes over the files of `pg_wal` that the server will not archive. `waiting` are all that wait.
pub fn take_over(waiting: &[File], followed: Option<Followed>, facts: &Facts) -> Next<()> {
    let facts = &mut facts.clone();
    let taken = unblock(waiting, facts)?;
    let left = waiting.iter().map(|it| it.name.clone()).filter(|name| !taken.contains(name));
    followed.map_or(Ok(()), |followed| adopt(left.collect(), followed, facts))
}

/// Takes the files that the archive does not need from the server's archiver, if that fails at one.
/// It takes all at once, because the archiver would pause at each.
fn unblock(waiting: &[File], facts: &mut Facts) -> Next<Vec<String>> {
    // Only this server has archived files of its own timeline.
    let last = waiting.last().and_then(|it| it.name.get(..8)).unwrap_or_default();
    let files = waiting.iter().filter(|it| it.is_dispensable || !it.name.starts_with(last));
    if files.clone().next().is_none() {
        return Ok(Vec::new());
    }
    let failed = facts.names.to(Step::LastFailed)?.unwrap_or_default();
    if !files.clone().any(|it| failed.contains(&it.name)) {
        return Ok(Vec::new());
    }
    let (dispensable, others): (Vec<_>, Vec<_>) = files.partition(|it| it.is_dispensable);
    let mut taken = Vec::from_iter(dispensable.into_iter().map(|it| it.name.clone()));
    for File { name, .. } in others {
        if !(facts.holds(Question::IsSuperseded, Place::Wal, name)?
            || facts.holds(Question::IsArchived, Place::Wal, name)?)
        {
            break;
        }
        taken.push(name.clone());
    }
    if !taken.is_empty() {
        facts.run(Step::Keep(Place::Unarchived, taken.clone()))?;
        facts.run(Step::MarkDone(taken.clone()))?;
        facts.run(Step::WakeArchiver)?;
    }
    Ok(taken)
}

/// Takes over the segments of a former primary that was made a standby by hand. A copy of the
/// present primary also has marks for that primary's timeline, which it archives itself.
fn adopt(mut names: Vec<String>, followed: Followed, facts: &mut Facts) -> Next<()> {
    let present = format!("{:08X}", followed.timeline);
    let is_theirs = |name: &String| followed.writes && name.starts_with(&present);
    names.retain(|name| is_segment_name(name) && (*name < present || is_theirs(name)));
    if names.is_empty() || facts.truths.to(Step::ArchivesAsStandby)? != Ok(false) {
        return Ok(());
    }
    let former = names.iter().filter(|name| !is_theirs(name)).cloned();
    facts.run(Step::Keep(Place::Unarchived, former.collect()))?;
    facts.run(Step::MarkDone(names))
}

/// What has become of a file that ramd had kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The archive has it, or does not need it.
    Done,
    /// The archive has another file with its name, which may be the same.
    Refused,
}

/// Archives a file that ramd has kept, and removes it. `takes_others`: the archive has taken other
/// files since it last refused one of these.
pub fn deliver(place: Place, file: &File, takes_others: bool, facts: &Facts) -> Next<Delivery> {
    let (facts, name) = (&mut facts.clone(), &file.name);
    let forget = Step::Forget(place, vec![name.clone()]);
    if file.is_of_drill && !bugs::on(Bug::DrillArchived) {
        return facts.run(forget).map(|()| Delivery::Done);
    }
    let mut delivery = Delivery::Done;
    if let Err(fault) = facts.outcomes.to(Step::Archive(place, name.clone()))?
        && !is_needless(place, file, facts)?
        && !bugs::on(Bug::RefusedWalDropped)
    {
        // Without `restore_command`, nothing else shows that the archive has a file of this name.
        if !takes_others || facts.holds(Question::IsMissing, place, name)? {
            return Err(Fault { message: format!("{name}: {}", fault.message), ..fault }.into());
        }
        delivery = Delivery::Refused;
    }
    facts.run(forget)?;
    facts.run(Step::Record(name.clone())).map(|()| delivery)
}

/// Whether the archive does not need a file that it has refused.
fn is_needless(place: Place, file: &File, facts: &mut Facts) -> Next<bool> {
    let mut holds = |question| facts.holds(question, place, &file.name);
    // If the archive takes other files again and refuses this one, it has one of this name.
    let is_taken = (file.is_dispensable || holds(Question::IsSuperseded)?)
        && (holds(Question::HasRecovered)? || holds(Question::HasName)?);
    // The primary has skipped the timeline of this server, and archives a placeholder for it.
    let may_be_skipped = !file.is_dispensable && of_file_name(&file.name).is_some();
    Ok(is_taken
        || (may_be_skipped && holds(Question::HasPlaceholder)?)
        || holds(Question::IsArchived)?
        || (place == Place::Unarchived && holds(Question::IsArchivedBySuccessor)?))
}
