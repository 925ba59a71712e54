//! WAL that a former primary has not archived. Its repair would remove the segments. So ramd keeps
//! them in its state directory, and runs `archive_command` until that succeeds, or until the next
//! primary has archived them ([`super::inherited`]).
//!
//! The same happens to a file at which the server's archiver is stuck, if another node may have
//! archived a file with its name. Most commands refuse to replace a file.

use std::cell::LazyCell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::backoff::Backoff;
use pgraft::cluster::PgRole;
use pgraft::repair::{Primary, Stage};
use pgraft::timeline_history::of_file_name;
use pgraft::wal_files::{history_of, is_in_history, is_segment_name};
use pgraft::wal_files::{segment_start, used_segments, withheld};

use super::inherited::{Inherited, archived_by_successors};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{if_exists, remove, rename, replace, sync_dir};
use crate::base::program::Program;
use crate::base::threads;
use crate::observe::archive::{examine, hides, program, restore_command};
use crate::observe::monitor::Monitor;
use crate::observe::page::PageReader;
use crate::observe::server::Server;
use crate::observe::sql::{Target, first_value, query};
use crate::observe::unarchived::{STATUS, directory, is_dispensable, waiting};
use crate::observe::{configuration, primary};

/// The maximum time to wait for a running `archive_command` before an immediate shutdown or the
/// exit of ramd. Killing the command could leave an incomplete file in the archive.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// Held while ramd archives files.
static ARCHIVING: Mutex<()> = Mutex::new(());

/// Keeps the files that wait in the `pg_wal` of the stopped server, and the withheld segments that
/// are in the history of `primary`. A standby may have received such segments from this server
/// before its promotion. Without a primary, withheld segments stay in `pg_wal`.
pub fn keep(daemon: &Daemon, server: &Server, primary: Option<&Primary>) -> Result<()> {
    let (wal, kept) = (server.data().join("pg_wal"), directory(&daemon.settings));
    let (mut names, mut late) = (waiting(&wal)?, withheld(&wal));
    let is_standby = server.is_standby().map_err(Error::file("read", server.data()))?;
    if !names.is_empty() && is_standby && !may_archive_as_standby(daemon, server) {
        names.clear();
    }
    if let Some(primary) = primary.filter(|_| !late.is_empty()) {
        let theirs = primary::timeline(daemon, primary)?;
        late.retain(|name| is_in_history(name, primary.segment_bytes, &theirs));
        names.append(&mut late);
    }
    // A copy of the primary may have run here, and written other WAL under the same names.
    if let Some(writer) = primary.filter(|it| !is_standby && !it.is_standby && it.site.is_none()) {
        names.retain(|name| !name.starts_with(&format!("{:08X}", writer.timeline)));
    }
    names.iter().try_for_each(|name| keep_file(&wal, &kept, name))
}

/// Copies a file to the directory `kept`, and marks it as waiting there.
pub(super) fn keep_file(wal: &Path, kept: &Path, name: &str) -> Result<()> {
    if mark(kept, name).exists() {
        return Ok(());
    }
    fs::create_dir_all(kept.join(STATUS)).map_err(Error::file("create", kept))?;
    let target = kept.join(name);
    let copied = fs::copy(wal.join(name), &target).and_then(|_| File::open(&target)?.sync_all());
    // A running server renames a segment before it writes other WAL into it.
    if if_exists("write", &target, copied)?.is_none() || !wal.join(name).exists() {
        return remove(&target);
    }
    sync_dir(kept)?;
    replace(&mark(kept, name), "")
}

/// Removes such a copy.
pub(super) fn forget(kept: &Path, name: &str) -> Result<()> {
    remove(&mark(kept, name)).and_then(|()| remove(&kept.join(name)))
}

/// A value from `pg_stat_archiver` of the running server.
pub(super) fn statistics(daemon: &Daemon, value: &str) -> Option<String> {
    let sql = format!("SELECT {value} FROM pg_stat_archiver");
    first_value(query(&Target::local(daemon).ok()?, &sql, daemon.settings.probe_timeout).ok()?)
}

/// Whether the file is a segment in which its timeline has ended, or a later one. Recovery reads
/// the next timeline instead, and each server may have other contents under this name.
fn is_superseded(daemon: &Daemon, directory: &Path, name: &str) -> bool {
    let ends_in_it = || {
        let bytes = fs::metadata(directory.join(name)).ok()?.len();
        let (timeline, start) = (&name[..8], segment_start(&name[8..], bytes)?);
        let own = statistics(daemon, "(pg_control_checkpoint()).timeline_id")?.parse().ok()?;
        let history = history_of(&daemon.settings.data, own);
        let switch = history.iter().find(|it| format!("{:08X}", it.timeline) == timeline)?;
        Some(switch.ends < start + bytes)
    };
    is_segment_name(name) && ends_in_it() == Some(true)
}

/// Takes the files that the archive does not need over from the server's archiver, if that fails
/// at one. It takes all at once, because the archiver would pause at each.
fn unblock(daemon: &Daemon) -> Result<()> {
    let wal = daemon.settings.data.join("pg_wal");
    let mut names = waiting(&wal)?;
    // Only this server has archived files of its own timeline.
    let last = names.last().and_then(|name| name.get(..8)).unwrap_or_default().to_owned();
    names.retain(|name| is_dispensable(&wal, name) || !name.starts_with(&last));
    let failed = (!names.is_empty()).then(|| statistics(daemon, "last_failed_wal")).flatten();
    if !failed.is_some_and(|name| names.contains(&name)) {
        return Ok(());
    }
    let (mut taken, others): (Vec<_>, Vec<_>) =
        names.into_iter().partition(|name| is_dispensable(&wal, name));
    taken.extend(others.into_iter().take_while(|name| {
        is_superseded(daemon, &wal, name) || is_archived(daemon, &wal.join(name), name)
    }));
    take_over(daemon, &wal, &taken)?;
    if !taken.is_empty() {
        wake_archiver(daemon);
    }
    Ok(())
}

/// After its failures, the archiver would otherwise wait for a minute.
fn wake_archiver(daemon: &Daemon) {
    let sql = "(SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver')";
    let pid = statistics(daemon, sql).and_then(|pid| pid.parse().ok());
    if let Some(pid) = pid.filter(|pid| Server::new(daemon).processes().contains(pid)) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGUSR1); // it may have ended
    }
}

/// Takes over the unarchived segments of a former primary that was made a standby by hand. A copy
/// of the current primary also has marks for that primary's timeline, which it archives itself.
fn adopt(daemon: &Daemon) -> Result<()> {
    let wal = daemon.settings.data.join("pg_wal");
    let mut names = waiting(&wal)?;
    names.retain(|name| is_segment_name(name));
    let followed = || {
        let page = PageReader::new(&daemon.settings, &daemon.current_pgraft_conf()).read().ok()?;
        let follows = page.pg_role == Some(PgRole::Standby) && page.primary_id != page.node_id;
        let timeline = page.presence(page.primary_id).filter(|_| follows)?.timeline;
        let writes = page.member(page.primary_id)?.pg_role == Some(PgRole::Primary);
        Some((format!("{timeline:08X}"), writes))
    };
    let Some((present, writes)) = names.first().and_then(|_| followed()) else { return Ok(()) };
    names.retain(|name| *name < present || (writes && name.starts_with(&present)));
    if names.is_empty() || may_archive_as_standby(daemon, &Server::new(daemon)) {
        return Ok(());
    }
    let (former, theirs): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| *name < present);
    theirs.iter().try_for_each(|name| set_done(&wal, name))?;
    take_over(daemon, &wal, &former)
}

fn take_over(daemon: &Daemon, wal: &Path, names: &[String]) -> Result<()> {
    names.iter().try_for_each(|name| {
        keep_file(wal, &directory(&daemon.settings), name)?;
        set_done(wal, name)
    })
}

fn set_done(wal: &Path, name: &str) -> Result<()> {
    rename(&mark(wal, name), &mark(wal, name).with_extension("done"))
}

/// Marks all files in `pg_wal` as archived, because ramd or the source of a rewind archives them.
/// A command that refuses to overwrite a file would otherwise stop the archiver after a promotion.
pub fn mark_done(daemon: &Daemon, server: &Server) -> Result<()> {
    let wal = server.data().join("pg_wal");
    let names = waiting(&wal)?;
    if names.is_empty() || may_archive_as_standby(daemon, server) {
        return Ok(());
    }
    names.iter().try_for_each(|name| set_done(&wal, name))
}

/// Marks segments without an archive status as archived, such as those that the source has filled
/// during a rewind. Otherwise, this server would try to archive them again after its promotion.
pub fn mark_unmarked_done(daemon: &Daemon, server: &Server) -> Result<()> {
    let wal = server.data().join("pg_wal");
    if !configuration::value(&daemon.settings, server, "archive_mode").is_ok_and(|it| it == "on") {
        return Ok(());
    }
    let marks = used_segments(&wal).map(|(name, _)| mark(&wal, &name).with_extension("done"));
    marks.filter(|done| !done.exists()).try_for_each(|done| replace(&done, ""))
}

/// True also if `archive_mode` is unknown, so that no file is dropped.
fn may_archive_as_standby(daemon: &Daemon, server: &Server) -> bool {
    let mode = configuration::value(&daemon.settings, server, "archive_mode");
    mode.map_or(true, |mode| mode == "always")
}

fn mark(wal: &Path, name: &str) -> PathBuf {
    wal.join(STATUS).join(format!("{name}.ready"))
}

pub fn start(daemon: &Daemon, monitor: &Monitor) -> Result<()> {
    let (daemon, monitor, settings) = (daemon.clone(), monitor.clone(), &daemon.settings);
    let (kept, mut inherited) = (directory(settings), Inherited::default());
    let (pause, mut backoff) = (
        settings.retry_interval,
        Backoff::new(settings.retry_interval, settings.retry_interval * 10),
    );
    threads::spawn("ramd archiver", move || {
        while !daemon.is_exiting() {
            let elsewhere = LazyCell::new(|| archived_by_successors(&daemon, &monitor));
            let result = unblock(&daemon).and(adopt(&daemon));
            let result = result.and(archive(&daemon, &kept, |name| elsewhere.contains(name)));
            match result.and(inherited.run(&daemon, &monitor)) {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    log::warn!("could not archive WAL of a former primary: {error}");
                    sleep(backoff.next_pause());
                }
            }
            sleep(pause);
        }
    })
}

/// Lets the running command end, after ramd has begun to exit.
pub fn finish() -> Result<()> {
    let ended = threads::ask("ramd exit", || drop(threads::lock(&ARCHIVING)))?;
    let _ = ended.recv_timeout(COMMAND_TIMEOUT);
    Ok(())
}

/// Archives the files that wait in `kept`, and removes them there. `has_other` says whether the
/// archive has got a file that the command refuses from another node.
pub(super) fn archive(
    daemon: &Daemon,
    kept: &Path,
    mut has_other: impl FnMut(&str) -> bool,
) -> Result<()> {
    let (names, settings) = (waiting(kept)?, &daemon.settings);
    // During a repair, the configuration may be that of another node.
    if names.is_empty()
        || daemon.state.get().progress.stage != Stage::None
        || daemon.activity().repair().is_some()
    {
        return Ok(());
    }
    let command = configuration::value(settings, &Server::new(daemon), "archive_command")?;
    if command.is_empty() {
        return Err(Error::NotArchived("archive_command is not set".to_owned()));
    }
    let (_archiving, mut result) = (threads::lock(&ARCHIVING), Ok(()));
    // A command may refuse only some of the files.
    for name in names.into_iter().take_while(|_| !daemon.is_exiting()) {
        let (started, path) = (Instant::now(), kept.join(&name));
        // If the archive takes other files again and refuses this one, it has one of this name.
        let works = || statistics(daemon, "last_archived_time > last_failed_time");
        let has_name = || examine(daemon, &Server::new(daemon), &name, |it| it.metadata().ok());
        let is_taken = (is_dispensable(kept, &name) || is_superseded(daemon, kept, &name))
            && (works().as_deref() == Some("t") || has_name().is_some());
        // The primary has skipped the timeline of this server, and archives a placeholder for it.
        // A rewind brings that placeholder to `pg_wal`, but a copy does not.
        let is_hidden = |timeline| hides(daemon, &Server::new(daemon), timeline);
        let is_replaced = !is_dispensable(kept, &name)
            && (is_dispensable(&settings.data.join("pg_wal"), &name)
                || of_file_name(&name).is_some_and(is_hidden));
        match program(daemon, &command, &path, &name).may_finish().run(daemon) {
            Err(error)
                if !(is_taken
                    || is_replaced
                    || is_archived(daemon, &path, &name)
                    || has_other(&name)) =>
            {
                result = result.and(Err(Error::NotArchived(format!("{name}: {error}"))));
            }
            _ => {
                forget(kept, &name)?;
                daemon.history.action("archive", &name, &Ok(String::new()), started.elapsed());
            }
        }
    }
    result
}

/// Whether `restore_command` returns the same file: the server may have ended before it could note
/// its success.
fn is_archived(daemon: &Daemon, path: &Path, name: &str) -> bool {
    let restored = daemon.settings.state.join("restored");
    let command = configuration::value(&daemon.settings, &Server::new(daemon), "restore_command");
    let restores = |command: &str| program(daemon, command, &restored, name).run(daemon).is_ok();
    let is_same = command.is_ok_and(|command| !command.is_empty() && restores(&command))
        && Program::new(Path::new("cmp")).args([path, &restored]).run(daemon).is_ok();
    remove(&restored).is_ok() && is_same
}

/// Whether the server has a `restore_command`, and that does not return the file.
pub(super) fn is_missing(daemon: &Daemon, name: &str) -> bool {
    let server = Server::new(daemon);
    restore_command(daemon, &server).is_some()
        && examine(daemon, &server, name, |it| it.metadata().ok()).is_none()
}
