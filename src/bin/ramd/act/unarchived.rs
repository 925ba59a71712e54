//! The files in `pg_wal` that wait for the archive, and ramd's copies of them. A repair keeps them
//! here, and `archiver` archives them later.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use pgraft::repair::Primary;
use pgraft::wal_files::{is_in_history, used_segments, withheld};

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{if_exists, remove, rename, replace, sync_dir};
use crate::observe::server::Server;
use crate::observe::unarchived::{STATUS, directory, waiting};
use crate::observe::{configuration, primary};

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

pub(super) fn set_done(wal: &Path, name: &str) -> Result<()> {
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
pub(super) fn may_archive_as_standby(daemon: &Daemon, server: &Server) -> bool {
    let mode = configuration::value(&daemon.settings, server, "archive_mode");
    mode.map_or(true, |mode| mode == "always")
}

fn mark(wal: &Path, name: &str) -> PathBuf {
    wal.join(STATUS).join(format!("{name}.ready"))
}
