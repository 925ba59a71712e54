//! The end of the WAL in `pg_wal` of a delayed standby.
//!
//! After a start, PostgreSQL reports only the WAL that it has replayed. The WAL that waits for the
//! delay may contain commits that no other standby has, so a failover must know of it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{c_char, c_int};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::{ptr, slice};

use pgrx::pg_guard;
use pgrx::pg_sys::{self, XLogReaderState};

use super::{facts, wal_segment};

/// The timeline of each segment, by the position at which the segment begins.
type Segments = BTreeMap<u64, u32>;

/// The end of the last complete record, and its timeline. Reads only the last segments: a WAL
/// receiver syncs each one before it begins the next.
pub(super) fn end() -> Option<(u64, u32)> {
    let segments = unreplayed();
    let lsn = segments.keys().rev().find_map(|begin| end_after(*begin, &segments))?;
    let (_, timeline) = segments.range(..lsn).next_back()?;
    // A segment is missing for a moment while `restore_command` replaces it.
    (unreplayed().last_key_value() == segments.last_key_value()).then_some((lsn, *timeline))
}

/// Lets the replay after a crash go on to the present position without a delay, by advancing the
/// minimum recovery point. Otherwise a new or longer delay could stop it on an earlier timeline,
/// and a WAL sender sends nothing of a later timeline than that of the replay.
pub(super) fn keep_replayed_timeline() {
    thread_local!(static KEPT: Cell<(u32, c_int)> = const { Cell::new((0, 0)) });
    // SAFETY: a setting that only this thread reloads.
    let ((lsn, timeline), delay_ms) =
        (facts::replayed(), unsafe { pg_sys::recovery_min_apply_delay });
    if KEPT.replace((timeline, delay_ms)) != (timeline, delay_ms) && delay_ms > 0 {
        // SAFETY: during recovery, this only updates `pg_control`, as before a page is written.
        unsafe { pg_sys::XLogFlush(lsn) };
    }
}

/// The segments from that of the replayed position on. Like PostgreSQL, this takes each one from
/// the latest timeline that has it.
fn unreplayed() -> Segments {
    let ((lsn, mut timeline), bytes) = (facts::replayed(), wal_segment::bytes());
    let timelines = wal_segment::timelines();
    let find = |begin: u64| {
        let has = |it: &&u32| {
            wal_segment::address(&wal_segment::path(**it, begin)).is_ok_and(|at| at == begin)
        };
        timeline = *timelines.range(timeline..).rfind(has)?;
        Some((begin, timeline))
    };
    (lsn / bytes..).map(|number| number * bytes).map_while(find).collect()
}

/// The end of the records that begin at or after this position; `None` if none is complete.
fn end_after(begin: u64, segments: &Segments) -> Option<u64> {
    let mut routine =
        pg_sys::XLogReaderRoutine { page_read: Some(read_page), ..Default::default() };
    let (bytes, data) = (wal_segment::bytes() as c_int, ptr::from_ref(segments).cast_mut().cast());
    let (mut end, mut error) = (None, ptr::null_mut());
    // SAFETY: the reader is freed before `segments`, which `read_page` only reads.
    unsafe {
        let reader = pg_sys::XLogReaderAllocate(bytes, ptr::null(), &mut routine, data).as_mut()?;
        #[cfg(not(feature = "pg19"))]
        let first = pg_sys::XLogFindNextRecord(reader, begin);
        #[cfg(feature = "pg19")]
        let first = pg_sys::XLogFindNextRecord(reader, begin, &mut error);
        while first != 0 && !pg_sys::XLogReadRecord(reader, &mut error).is_null() {
            end = Some(reader.EndRecPtr);
        }
        pg_sys::XLogReaderFree(reader);
    }
    end
}

/// Reads the page at `lsn`. Returns its length, or -1 if it does not exist.
#[pg_guard]
unsafe extern "C-unwind" fn read_page(
    reader: *mut XLogReaderState,
    lsn: u64,
    _least_bytes: c_int,
    _record_lsn: u64,
    page: *mut c_char,
) -> c_int {
    // SAFETY: `end_after` has set the private data, and the reader's buffer holds one page.
    let (segments, page) = unsafe {
        let page = slice::from_raw_parts_mut(page.cast::<u8>(), pg_sys::XLOG_BLCKSZ as usize);
        (&*(*reader).private_data.cast::<Segments>(), page)
    };
    let offset = lsn % wal_segment::bytes();
    let path = segments.get(&(lsn - offset)).map(|timeline| wal_segment::path(*timeline, lsn));
    match path.map(|path| File::open(path)?.read_exact_at(page, offset)) {
        Some(Ok(())) => page.len() as c_int,
        _ => -1,
    }
}
