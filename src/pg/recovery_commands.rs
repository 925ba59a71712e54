//! Keeps a faulty WAL archive from ending a standby, just when a failover needs it.
//!
//! PostgreSQL ends a recovery if `restore_command` or `recovery_end_command` is killed or has a
//! status above 125, as `ssh` has for a lost host. It ends a promotion if the archive has only a
//! part of a segment (xlogarchive.c). That protects a restore, but a standby has other sources of
//! WAL. So pgraft wraps `system()`, and turns these cases into ordinary failures. It also
//! rejects the files of a timeline whose history in the archive differs from that in `pg_wal`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;

use pgrx::pg_sys;

use super::wal_reader::Wal;
use super::{
    archive_end, command_limits, facts, fence, startup, timelines, wal_on_disk, wal_segment,
};
use crate::shmem::FenceMode;
use crate::sys::imports;
use crate::timeline_history;
use crate::wal_files::{first_lsn, is_segment_name, segment_start};

/// `%p` of `restore_command` for a segment, and for a timeline history file.
const SEGMENT: &str = "pg_wal/RECOVERYXLOG";
const HISTORY: &str = "pg_wal/RECOVERYHISTORY";
/// The result of `system("exit 1")`.
const FAILED: c_int = 1 << 8;

unsafe extern "C-unwind" {
    /// postmaster/startup.h: after this call, SIGTERM no longer ends the process at once.
    fn PostRestoreCommand();
    /// storage/pmsignal.h: 0 unless the postmaster has sent SIGQUIT to its children.
    fn GetQuitSignalReason() -> c_int;
}

thread_local!(static MISSING_FILES: Cell<u64> = const { Cell::new(0) });

/// How often a command of this process has exited with the status for a missing file.
pub(super) fn missing_files() -> u64 {
    MISSING_FILES.get()
}

/// Must run in the postmaster, whose children inherit the wrapper.
pub(super) fn install() {
    // SAFETY: the function has the signature of the original. PostgreSQL unloads no library.
    if let Err(error) = unsafe { imports::replace(c"system", run as *const ()) } {
        pgrx::log!("pgraft: a faulty WAL archive may end a standby: {error}");
    }
}

unsafe extern "C-unwind" fn run(command: *const c_char) -> c_int {
    // SAFETY: the argument is unchanged, and is a string in the two processes that read it. The
    // rest concerns variables of this process.
    let (status, command, foreign) = unsafe {
        match pg_sys::MyBackendType {
            pg_sys::BackendType::B_STARTUP => {}
            // While this command runs, the server makes no checkpoints, even after a promotion.
            pg_sys::BackendType::B_CHECKPOINTER if fence::mode_at_start() != FenceMode::Off => {
                return command_limits::run("archive_cleanup_command", CStr::from_ptr(command))
                    .map_or(FAILED, ExitStatus::into_raw);
            }
            _ => return libc::system(command),
        }
        let status = system(CStr::from_ptr(command));
        if status == -1 {
            return status;
        }
        let command = CStr::from_ptr(command).to_string_lossy();
        // This may run the command again, which a shutdown must be able to end.
        let foreign = (status == 0).then(|| foreign_timeline(&command)).flatten();
        PostRestoreCommand();
        (status, command, foreign)
    };
    if is_missing(status) {
        MISSING_FILES.set(missing_files() + 1);
    }
    let foreign = foreign.map(|timeline| format!("the archive has another timeline {timeline}"));
    let status = match foreign.or_else(|| fault(&command, ExitStatus::from_raw(status))) {
        Some(fault) if is_standby_of_cluster() => {
            pgrx::log!("pgraft: recovery goes on, although {fault}");
            FAILED
        }
        _ => status,
    };
    if command.contains(SEGMENT) && segment_names(&command).next().is_some() {
        archive_end::observe(&command, status == 0);
    }
    status
}

/// Runs a command in the startup process. `libc::system` ignores SIGQUIT. If the process outlived a
/// crash and completed its recovery, the postmaster would go on without resetting shared memory.
fn system(command: &CStr) -> c_int {
    if is_standby_of_cluster() {
        let status = match startup::restoring_pid() {
            Some(_) => command_limits::restore(command),
            None => command_limits::run("recovery_end_command", command),
        };
        return status.map_or(-1, ExitStatus::into_raw);
    }
    // SAFETY: a null-terminated string, a flag in shared memory, and a signal to this process.
    unsafe {
        let status = libc::system(command.as_ptr());
        if GetQuitSignalReason() != 0 {
            libc::raise(libc::SIGQUIT);
        }
        status
    }
}

fn is_missing(status: c_int) -> bool {
    matches!(ExitStatus::from_raw(status).code(), Some(1..=125))
}

/// Also during a promotion, which removes `standby.signal` before it runs its last commands.
fn is_standby_of_cluster() -> bool {
    (facts::has_standby_signal() || fence::is_marked_standby())
        && fence::mode_at_start() != FenceMode::Off
}

fn fault(command: &str, status: ExitStatus) -> Option<String> {
    match status.code() {
        Some(0) if command.contains(SEGMENT) => {
            let bytes = Path::new(SEGMENT).metadata().ok()?.len();
            if bytes != wal_segment::bytes() {
                return Some(format!("restore_command has returned a segment of {bytes} bytes"));
            }
            let name = segment_names(command).find(|name| has_more(name).unwrap_or(false))?;
            Some(format!("restore_command has returned an incomplete or damaged segment {name}"))
        }
        // A full disk leaves such a file. The next timeline would inherit the damage.
        Some(0) if command.contains(HISTORY) && !ends_with_line(HISTORY) => {
            Some("restore_command has returned an incomplete history file".to_owned())
        }
        Some(0..=125) => None,
        _ => Some(format!("a command for the WAL archive has failed ({status})")),
    }
}

/// The values of `%f` and `%r`.
fn segment_names(command: &str) -> impl Iterator<Item = &str> {
    command.split(|c: char| !c.is_ascii_hexdigit()).filter(|word| is_segment_name(word))
}

/// The timeline of the file that `command` has restored, if this standby has WAL of another one
/// with that number. A promotion that cannot reach the archive may take the number of a test
/// restore.
fn foreign_timeline(command: &str) -> Option<u32> {
    thread_local!(static IS_FOREIGN: RefCell<BTreeMap<u32, bool>> = RefCell::default());
    let (timeline, segment) = if command.contains(SEGMENT) {
        let name = segment_names(command).max()?;
        (u32::from_str_radix(&name[..8], 16).ok()?, Some(name))
    } else {
        let mut words = command.split(|c: char| !c.is_ascii_hexdigit());
        let is_named = |it: &u32| command.contains(&timeline_history::file_name(*it));
        (words.find_map(|word| u32::from_str_radix(word, 16).ok().filter(is_named))?, None)
    };
    let compare = || {
        let own = timelines::history(timeline).filter(|own| !own.is_empty())?;
        if !is_standby_of_cluster() || !wal_segment::timelines().contains(&timeline) {
            return None;
        }
        if let Some(name) = segment {
            let command = command.replace(name, &timeline_history::file_name(timeline));
            let command = CString::new(command.replace(SEGMENT, HISTORY)).ok()?;
            let _ = fs::remove_file(HISTORY); // it rarely exists
            let status = system(&command);
            if status != 0 {
                return is_missing(status).then_some(false);
            }
        }
        let text = timelines::read(Path::new(HISTORY)).ok().filter(|text| text.ends_with('\n'))?;
        Some(!timeline_history::is_placeholder(&text) && timeline_history::parse(&text)? != own)
    };
    let known = IS_FOREIGN.with_borrow(|known| known.get(&timeline).copied());
    let is_foreign = known.filter(|_| segment.is_some()).or_else(compare)?;
    IS_FOREIGN.with_borrow_mut(|known| known.insert(timeline, is_foreign));
    is_foreign.then_some(timeline)
}

fn ends_with_line(path: &str) -> bool {
    let mut last = [0];
    let read = File::open(path)
        .and_then(|mut file| file.seek(SeekFrom::End(-1)).and_then(|_| file.read(&mut last)));
    read.is_ok() && last == *b"\n"
}

/// Whether this file in `pg_wal` has more valid WAL than the restored segment that would replace
/// it. That one may be damaged, or filled up with zeros by `pg_receivewal`.
fn has_more(name: &str) -> io::Result<bool> {
    const CHUNK_BYTES: usize = 1 << 16;
    let own_path = Path::new("pg_wal").join(name);
    let (mut restored_file, mut own_file) = (File::open(SEGMENT)?, File::open(&own_path)?);
    let (mut restored, mut own, mut differs) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES], false);
    for offset in (0..wal_segment::bytes()).step_by(CHUNK_BYTES) {
        restored_file.read_exact(&mut restored)?;
        own_file.read_exact(&mut own)?;
        if differs || restored != own {
            let same = restored.iter().zip(&own).take_while(|(a, b)| !differs && a == b).count();
            if restored[same..].iter().any(|byte| *byte != 0) {
                return Ok(is_better(&own_path, name, offset + same as u64) == Some(true));
            }
            differs = true;
        }
    }
    Ok(differs)
}

/// Whether to keep the local file `own` instead of the restored segment. They differ at `offset`.
fn is_better(own: &Path, name: &str, offset: u64) -> Option<bool> {
    let bytes = wal_segment::bytes();
    let begin = segment_start(&name[8..], bytes).filter(|begin| first_lsn(own) == Some(*begin))?;
    // Streamed WAL is trusted until its replay fails. That includes records that span segments.
    let ((received, timeline), replayed) = (facts::received(), facts::replayed().0);
    if begin + offset < received && wal_segment::path(timeline, begin).ends_with(name) {
        return Some(replayed >= received || !wal_on_disk::is_damaged(replayed, received));
    }
    let [own, restored] =
        [own, Path::new(SEGMENT)].map(|it| Wal::new([(begin, it.into())].into(), begin + bytes));
    let own_end = own.end_after(begin)?;
    Some(restored.end_after(begin).is_none_or(|end| end < own_end && restored.is_damaged_at(end)))
}
