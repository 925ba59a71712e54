//! Runs the commands for the WAL archive as PostgreSQL does.

use std::ops::Range;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pgraft::archive::Answer;
use pgraft::cluster::{Survivor, Switch, WalPosition};
use pgraft::timeline_history;
use pgraft::wal_files::{history_of, is_complete, segment_of};

use super::server::Server;
use super::{configuration, control_data};
use crate::base::daemon::Daemon;
use crate::base::files::{read_text, remove};
use crate::base::program::{Program, last_part};

/// A start does not wait longer for a file.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit for each file in `pgraftctl recover`, where the archive may have the last commits.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The time limit for each file in the background search for timelines.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);
/// A command may succeed for any name.
const TIMELINES_MAX: usize = 100;

/// `archive_command` or `restore_command` for one file.
pub fn program(daemon: &Daemon, command: &str, path: &Path, name: &str) -> Program {
    let data = &daemon.settings.data;
    let depth = data.canonicalize().map_or(0, |data| data.components().count() - 1);
    let shell = Program::new(Path::new("/bin/sh")).working_in(data);
    let command = expand(command, &path.to_string_lossy(), name, depth);
    shell.env("PGDATA", &data.to_string_lossy()).args(["-c", &command])
}

/// The timelines after `timeline` that recovery would find in the archive, with their histories.
pub fn later_timelines(daemon: &Daemon, server: &Server, timeline: u32) -> Vec<WalPosition> {
    timelines_after(daemon, server, timeline, RESTORE_TIMEOUT).0
}

/// The history file of `timeline` in the archive.
pub fn history(daemon: &Daemon, server: &Server, timeline: u32) -> Option<String> {
    history_file(daemon, &restore_command(daemon, server)?, timeline, RESTORE_TIMEOUT)?
}

/// Like [`later_timelines`], but also returns whether `restore_command` has answered each time.
fn timelines_after(
    daemon: &Daemon,
    server: &Server,
    timeline: u32,
    timeout: Duration,
) -> (Vec<WalPosition>, bool) {
    let Some(command) = restore_command(daemon, server) else { return (vec![], true) };
    let mut has_answered = true;
    let restore = |timeline: u32| {
        let answer = history_file(daemon, &command, timeline, timeout);
        has_answered = answer.is_some();
        Some(WalPosition { timeline, lsn: 0, history: timeline_history::parse(&answer??)? })
    };
    ((timeline + 1..).take(TIMELINES_MAX).map_while(restore).collect(), has_answered)
}

/// Records in `survivor` what the archive has beyond its position.
pub fn survey(daemon: &Daemon, server: &Server, survivor: &mut Survivor) {
    if let Some(command) = restore_command(daemon, server) {
        survivor.is_archive_silent = search(daemon, server, &command, survivor).is_none();
    }
}

/// Does the work of [`survey`], and ends with `None` if the archive does not answer.
fn search(daemon: &Daemon, server: &Server, command: &str, survivor: &mut Survivor) -> Option<()> {
    let WalPosition { timeline, lsn, .. } = survivor.position;
    let bytes = control_data::read(server).ok()?.segment_bytes;
    let has = |lsn| has_segment(daemon, command, timeline, &segment_of(lsn, bytes));
    // If the archive is not mounted, `cp` only reports missing files. So a miss counts only between
    // two files that are found.
    let works = || Some(has_history(daemon, command, timeline)? || has(lsn.saturating_sub(bytes))?);
    let has_worked = works();
    // History files are small, so try them briefly even after a timeout.
    let timeout = if has_worked.is_some() { RECOVERY_TIMEOUT } else { RESTORE_TIMEOUT };
    let (later, has_answered) = timelines_after(daemon, server, timeline, timeout);
    let is_real = |it: &WalPosition| it.fork().is_some_and(|fork| fork.ends > 1);
    survivor.archived = later.into_iter().rfind(is_real).unwrap_or_default();
    let has_worked = has_worked.filter(|_| has_answered)?;
    // The last record of a complete segment may continue in the next one.
    let current = server.data().join(format!("pg_wal/{timeline:08X}{}", segment_of(lsn, bytes)));
    let needed = lsn + if is_complete(&current) { bytes } else { 0 };
    survivor.is_behind_archive = survivor.is_standby && has(needed)?;
    let has_more = survivor.is_behind_archive || survivor.archived.timeline != 0;
    survivor.is_archive_empty = !(has_more || (has_worked && works()?));
    Some(())
}

/// `None` if the archive does not answer.
fn has_history(daemon: &Daemon, command: &str, timeline: u32) -> Option<bool> {
    Some(timeline > 1 && history_file(daemon, command, timeline, RECOVERY_TIMEOUT)?.is_some())
}

/// `None` if the archive does not answer.
fn has_segment(daemon: &Daemon, command: &str, timeline: u32, number: &str) -> Option<bool> {
    let name = format!("{timeline:08X}{number}");
    is_found(restore(daemon, command, &name, RECOVERY_TIMEOUT, |_| ())?.0)
}

/// What the gate concludes from the exit status of `restore_command`. `None`: the command has
/// failed. A missing file may be an error, too, unless the archive returns other files.
fn is_found(status: ExitStatus) -> Option<bool> {
    match Answer::of(status) {
        Answer::Found => Some(true),
        Answer::Missing => Some(false),
        Answer::Failed => None,
    }
}

/// The result of [`search_last_timeline`].
pub struct Search {
    /// The last timeline that the archive has returned, or the one after which the search began.
    pub last: u32,
    /// If the archive has said that the next timeline is missing, the time that this answer took.
    pub missing_after: Option<Duration>,
}

/// Searches the archive for the timelines after `timeline`. Only one thread may call this.
pub fn search_last_timeline(daemon: &Daemon, server: &Server, timeline: u32) -> Search {
    let Some(command) = restore_command(daemon, server) else {
        return Search { last: timeline, missing_after: Some(Duration::ZERO) };
    };
    let path = daemon.settings.state.join("searched.history");
    for next in (timeline + 1..).take(TIMELINES_MAX) {
        let (name, began) = (timeline_history::file_name(next), Instant::now());
        let missing_after =
            match restore_to(daemon, &command, &name, &path, SEARCH_TIMEOUT).map(Answer::of) {
                Some(Answer::Found) if path.exists() => continue,
                Some(Answer::Found | Answer::Missing) => Some(began.elapsed()),
                Some(Answer::Failed) | None => None,
            };
        return Search { last: next - 1, missing_after };
    }
    Search { last: timeline, missing_after: None }
}

/// Whether the archive has a placeholder or another timeline under the number of this one.
pub fn hides(daemon: &Daemon, server: &Server, timeline: u32) -> bool {
    let command = restore_command(daemon, server).filter(|_| timeline > 1);
    let text = command.and_then(|it| history_file(daemon, &it, timeline, RESTORE_TIMEOUT)?);
    text.is_some_and(|text| is_other_timeline(&text, &history_of(&daemon.settings.data, timeline)))
}

/// `own` is empty if `pg_wal` lacks the history file.
fn is_other_timeline(archived: &str, own: &[Switch]) -> bool {
    timeline_history::is_placeholder(archived)
        || (!own.is_empty() && timeline_history::parse(archived).is_some_and(|it| it != own))
}

pub fn restore_command(daemon: &Daemon, server: &Server) -> Option<String> {
    let command = configuration::value(&daemon.settings, server, "restore_command");
    command.ok().filter(|command| !command.is_empty())
}

/// The status of a `restore_command` that fails in a way that does not mean a missing file. A
/// standby that streams runs the command only when its primary is lost.
pub fn failure(daemon: &Daemon, server: &Server) -> Option<ExitStatus> {
    let (command, name) = (restore_command(daemon, server)?, timeline_history::file_name(u32::MAX));
    let (status, ()) = restore(daemon, &command, &name, RESTORE_TIMEOUT, |_| ())?;
    (Answer::of(status) == Answer::Failed).then_some(status)
}

/// Whether the archive works, and has no more segments of a timeline that is `replayed` from its
/// beginning.
pub fn ends_with(daemon: &Daemon, server: &Server, timeline: u32, replayed: Range<u64>) -> bool {
    let Some(command) = restore_command(daemon, server) else { return false };
    let Ok(bytes) = control_data::read(server).map(|it| it.segment_bytes) else { return false };
    let is_missing =
        |lsn| has_segment(daemon, &command, timeline, &segment_of(lsn, bytes)) == Some(false);
    // The archive may fail or return in between.
    let works = || has_history(daemon, &command, timeline) == Some(true);
    works()
    // The server has the whole segment in which it has replayed a record of this timeline.
    && (!replayed.is_empty() || is_missing(replayed.end))
        && replayed.end.checked_next_multiple_of(bytes).is_some_and(is_missing) && works()
}

/// Whether the shell cannot find the program of `recovery_end_command`. The command itself may
/// change anything, so it is not run.
pub fn lacks_end_program(daemon: &Daemon, server: &Server) -> bool {
    let command = configuration::value(&daemon.settings, server, "recovery_end_command");
    let is_plain = |word: &&str| word.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    command.unwrap_or_default().split_whitespace().next().filter(is_plain).is_some_and(|name| {
        let search = program(daemon, &format!("command -v -- {name}"), Path::new(""), "");
        search.run_with(daemon, RESTORE_TIMEOUT, last_part).is_ok_and(|it| !it.status.success())
    })
}

/// `None` if the archive does not answer, and `Some(None)` if it has no complete file.
fn history_file(
    daemon: &Daemon,
    command: &str,
    timeline: u32,
    timeout: Duration,
) -> Option<Option<String>> {
    let name = timeline_history::file_name(timeline);
    let (status, text) = restore(daemon, command, &name, timeout, |it| read_text(it).ok()?)?;
    is_found(status).map(|is_found| text.filter(|text| is_found && text.ends_with('\n')))
}

/// What `read` finds in an archived file. `None` if the file cannot be restored in time.
pub fn examine<T>(
    daemon: &Daemon,
    server: &Server,
    name: &str,
    read: impl FnOnce(&Path) -> Option<T>,
) -> Option<T> {
    let command = restore_command(daemon, server)?;
    restore(daemon, &command, name, RESTORE_TIMEOUT, read).filter(|(status, _)| status.success())?.1
}

/// Restores a file, and reads it. `None` if the command does not end in time.
fn restore<T>(
    daemon: &Daemon,
    command: &str,
    name: &str,
    timeout: Duration,
    read: impl FnOnce(&Path) -> T,
) -> Option<(ExitStatus, T)> {
    static PATH_IN_USE: Mutex<()> = Mutex::new(());
    let _held = PATH_IN_USE.lock();
    let path = daemon.settings.state.join("restored.history");
    restore_to(daemon, command, name, &path, timeout).map(|status| (status, read(&path)))
}

fn restore_to(
    daemon: &Daemon,
    command: &str,
    name: &str,
    path: &Path,
    timeout: Duration,
) -> Option<ExitStatus> {
    remove(path).ok()?;
    let ended = program(daemon, command, path, name).run_with(daemon, timeout, last_part).ok()?;
    (!ended.timed_out).then_some(ended.status)
}

/// Replaces `%p`, `%f` and `%%`. PostgreSQL's `%p` is relative, so a command may say `$PGDATA/%p`.
/// There, the absolute `path` must first leave the data directory, which is `depth` levels deep.
fn expand(command: &str, path: &str, name: &str, depth: usize) -> String {
    let from_root = format!("{}%p", "/..".repeat(depth));
    let parts = command
        .split("%%")
        .map(|part| part.replace("/%p", &from_root).replace("%f", name).replace("%p", path));
    Vec::from_iter(parts).join("%")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_expanded_as_postgresql_does_it() {
        assert_eq!(
            expand("cp %p /a/%f.$(date +%%f) %%%f", "/s/1", "1", 2),
            "cp /s/1 /a/1.$(date +%f) %1"
        );
        assert_eq!(expand("cp /pg/data/%p /a", "/s/1", "1", 2), "cp /pg/data/../../s/1 /a");
    }

    #[test]
    fn the_timeline_of_a_drill_hides_one_with_the_same_number() {
        let (real, drill) = ("1\t0/3000000\tswitchover\n", "1\t0/2000000\tdrill\n");
        let own = timeline_history::parse(real).unwrap();
        assert!(is_other_timeline(drill, &own));
        assert!(is_other_timeline(&timeline_history::placeholder(2), &[]));
        assert!(!is_other_timeline(real, &own) && !is_other_timeline(real, &[]));
    }
}
