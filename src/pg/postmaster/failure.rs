//! Records the error with which the postmaster or the startup process ends the server. ramd decides
//! by this record, because the server's log may be anywhere, in any language.

use std::fs::{self, File};
use std::io::Write;

use pgrx::{PgSqlErrorCode, pg_sys};

use crate::pg::facts;
use crate::server::{COPIED_DATABASE, FAILURE_FILE, Failure, LOST_FILES, OWN_WAL};
use crate::text::one_line;

const LINE_BYTES_MAX: usize = 1000;

/// Forgets the last error, and takes the space for the next one, which may be a full disk.
pub(in crate::pg) fn prepare() {
    // Without the record, ramd only starts the server again.
    let _ = fs::write(FAILURE_FILE, [b'\n'; 2 * LINE_BYTES_MAX]);
}

/// # Safety
///
/// The strings of the message are valid or null.
pub(super) unsafe fn record(message: &pg_sys::ErrorData) {
    if message.elevel < pg_sys::FATAL as i32 {
        return;
    }
    // SAFETY: variables of this process, and as the caller promises.
    let (is_postmaster, process, text) = unsafe {
        (!pg_sys::IsUnderPostmaster, pg_sys::MyBackendType, facts::setting(message.message))
    };
    let failure = match () {
        () if !is_postmaster && process != pg_sys::BackendType::B_STARTUP => return,
        // pgraft's own messages are never translated.
        () if [OWN_WAL, LOST_FILES, COPIED_DATABASE].iter().any(|it| text.starts_with(it)) => {
            Failure::Data
        }
        () if is_postmaster => Failure::Start,
        () if message.sqlerrcode == PgSqlErrorCode::ERRCODE_DISK_FULL as i32 => Failure::Space,
        () => Failure::Replay,
    };
    let line = format!("{} {}\n", failure.name(), one_line(&text, LINE_BYTES_MAX));
    // A failed write is ignored: logging it would call the hook again.
    let file = File::options().write(true).open(FAILURE_FILE);
    let _ = file.and_then(|mut file| file.write_all(line.as_bytes()));
}
