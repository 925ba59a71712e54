//! WAL that a standby has received and confirmed, but cannot read. PostgreSQL takes a damaged
//! record for the end of the WAL, and forgets at a restart that it had more. A file records that.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::{wal_on_disk, wal_segment};
use crate::cluster::PgRole;
use crate::lsn::Lsn;
use crate::pg::wait::{self, Check};
use crate::pg::{facts, guc};
use crate::storage::replace_data_file;

/// In the data directory. Backups leave it out. [`crate::cluster::DAMAGED_WAL`] names it.
const FILE: &str = "pgsql_tmp.pgraft_damage";
const RETRY_NS: u64 = 1_000_000_000;

/// If the next record to replay is damaged, writes [`FILE`] and returns the position of the record.
/// After an error, only the running server knows how much WAL it has confirmed.
pub(in crate::pg) fn find() -> Result<Option<Lsn>, String> {
    let (lsn, (end, timeline)) = (facts::replayed().0, facts::end_of_wal(Some(PgRole::Standby)));
    let is_damaged = (1..end).contains(&lsn) && wal_on_disk::is_damaged(lsn, end);
    if !is_damaged || facts::replayed().0 != lsn {
        return Ok(None);
    }
    let text = format!("{lsn} {} {timeline}\n", end.max(lost_end().unwrap_or(0)));
    match replace_data_file(&guc::data_directory().join(FILE), &text) {
        Ok(()) => Ok(Some(Lsn(lsn))),
        Err(error) => Err(format!("could not record damaged WAL at {}: {error}", Lsn(lsn))),
    }
}

/// In the startup process after its replay. The server was chosen for all WAL that it has received,
/// and only an exit cancels a promotion.
pub(in crate::pg) fn before_promotion() {
    wait::until(pgrx::pg_sys::PG_WAIT_EXTENSION, || {
        match find() {
            Ok(None) => return Check::Done(()),
            Ok(Some(lsn)) => {
                pgrx::FATAL!("pgraft: ending this promotion, because the WAL at {lsn} is damaged");
            }
            Err(error) if facts::is_stopping() => {
                pgrx::FATAL!("pgraft: {error}");
            }
            Err(error) => pgrx::warning!("pgraft: this promotion waits: {error}"),
        }
        Check::AgainAfterNs(RETRY_NS)
    });
}

/// The end of the WAL that this standby had, until it has that again or follows a later timeline.
pub(in crate::pg) fn lost_end() -> Option<u64> {
    let path = guc::data_directory().join(FILE);
    let text = fs::read_to_string(&path).ok()?;
    let mut numbers = text.split_whitespace().map(|number| number.parse::<u64>().ok());
    let (damaged, end, timeline) = (numbers.next()??, numbers.next()??, numbers.next()??);
    let (replayed, (received, _)) = (facts::replayed(), facts::end_of_wal(Some(PgRole::Standby)));
    if (replayed.0 > damaged && received >= end) || u64::from(replayed.1) > timeline {
        let _ = fs::remove_file(&path); // the next call tries again
        return None;
    }
    Some(end)
}

/// Ends a physical WAL sender of a standby if its first segment is damaged. The receiver gets that
/// segment from its beginning, and would overwrite WAL that it has already replayed.
pub(in crate::pg) fn before_sending(message: &[u8]) {
    static IS_CHECKED: AtomicBool = AtomicBool::new(false);
    if let [b'w', rest @ ..] = message
        && !IS_CHECKED.swap(true, Relaxed)
        && facts::role() == Some(PgRole::Standby)
        && let Some(begin) = rest.first_chunk().map(|lsn| u64::from_be_bytes(*lsn))
        && let Some(lsn) = wal_on_disk::damage_in_segment(begin - begin % wal_segment::bytes())
    {
        pgrx::FATAL!("pgraft: this standby cannot send the WAL at {}, which is damaged", Lsn(lsn));
    }
}
