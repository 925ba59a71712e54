//! Collects the errors that the postmaster logs during a reload. It ignores an invalid value,
//! certificate or authentication file then, but the next start would fail.
//!
//! The postmaster must not depend on shared memory, so it appends these messages to a file. It does
//! so only while the file exists.

use std::fs::{self, File};
use std::io::{self, Write};

use pgrx::{PgSqlErrorCode, pg_sys};

use crate::pg::facts;
use crate::text::one_line;

/// In the data directory, where all processes of the server work. Backups leave it out.
const FILE: &str = "pgsql_tmp.pgraft_reload";
const LINE_BYTES_MAX: usize = 400;
const FILE_BYTES_MAX: u64 = 16 << 10;

static mut PREVIOUS_HOOK: pg_sys::emit_log_hook_type = None;

/// Installs the hook, which also serves `failure`, while libraries are preloaded.
pub(in crate::pg) fn install() {
    // SAFETY: the only thread of the postmaster.
    unsafe {
        PREVIOUS_HOOK = pg_sys::emit_log_hook;
        pg_sys::emit_log_hook = Some(on_message);
    }
}

/// It has no guard, because an ERROR of the previous hook must pass, and `record` raises none.
unsafe extern "C-unwind" fn on_message(message: *mut pg_sys::ErrorData) {
    // SAFETY: a variable of this process; PostgreSQL passes a valid message.
    unsafe {
        super::failure::record(&*message);
        if !pg_sys::IsUnderPostmaster {
            record(&*message);
        }
        if let Some(previous) = PREVIOUS_HOOK {
            previous(message);
        }
    }
}

/// # Safety
///
/// The strings of the message are valid or null.
unsafe fn record(message: &pg_sys::ErrorData) {
    use PgSqlErrorCode::{ERRCODE_CANT_CHANGE_RUNTIME_PARAM, ERRCODE_SUCCESSFUL_COMPLETION};
    let is = |code: PgSqlErrorCode| message.sqlerrcode == code as i32;
    let parts = [message.message_id, message.message, message.detail, message.context];
    // SAFETY: as the caller promises.
    let [form, text, detail, context] = parts.map(|part| unsafe { facts::setting(part) });
    // "unaffected changes were applied" is no error: it also follows values that need a restart.
    // pgraft turns `sync_replication_slots` off when its requirements are no longer met.
    let is_error = form.contains("not reloaded")
        || !(is(ERRCODE_SUCCESSFUL_COMPLETION)
            || is(ERRCODE_CANT_CHANGE_RUNTIME_PARAM)
            || form.starts_with("replication slot synchronization requires")
            || form.contains("unaffected changes were applied"));
    if is_error
        && let Ok(mut file) = File::options().append(true).open(FILE)
        && file.metadata().is_ok_and(|file| file.len() < FILE_BYTES_MAX)
    {
        let notes = [detail, context].into_iter().filter(|note| !note.is_empty());
        let line = notes.fold(text, |line, note| format!("{line} ({note})"));
        // A failed write is ignored: logging it would call this hook again.
        let _ = file.write_all((one_line(&line, LINE_BYTES_MAX) + "\n").as_bytes());
    }
}

/// Has the postmaster reload its configuration, and record the errors.
pub(in crate::pg) fn collect() -> io::Result<()> {
    File::create(FILE)?;
    facts::request_reload();
    Ok(())
}

/// Stops recording, and returns the errors in their order. They are complete once the postmaster
/// has started a process that was requested after [`collect`].
pub(in crate::pg) fn take() -> io::Result<Vec<String>> {
    let text = fs::read(FILE)?;
    fs::remove_file(FILE)?;
    Ok(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
}
