//! Records in the WAL that the consumer of a failover slot was accepted on a timeline, which means
//! that no earlier failover has undone its changes. A later primary reads these records if its copy
//! of the slot is older than such a failover.

use std::ffi::c_int;
use std::{ptr, slice};

use pgrx::pg_sys;

use crate::pg::internals::symbols::{
    read_local_xlog_page_no_wait, wal_segment_close, wal_segment_open,
};
use crate::pg::synchronous;
use crate::pg::wal::wal_segment;

/// The beginning of the data of such a record, which PostgreSQL ignores. The timeline follows.
fn prefix(slot: &str) -> String {
    format!("pgraft: start of {slot} on ")
}

/// Records that the consumer of `slot` has started on `timeline`. The server must be a primary.
pub(super) fn record(slot: &str, timeline: u32) {
    let data = prefix(slot) + &timeline.to_string();
    // SAFETY: the server is not in recovery, and a primary does not become a standby.
    unsafe { pg_sys::XLogFlush(synchronous::insert_noop(data.as_bytes())) };
}

/// The last timeline that was recorded for the slot between two records of this server's history.
pub(super) fn last_between(slot: &str, begin: u64, end: u64) -> Option<u32> {
    let (prefix, mut last) = (prefix(slot), None);
    let mut routine = pg_sys::XLogReaderRoutine {
        page_read: Some(read_local_xlog_page_no_wait),
        segment_open: Some(wal_segment_open),
        segment_close: Some(wal_segment_close),
    };
    let bytes = wal_segment::bytes() as c_int;
    // SAFETY: the slot of this process keeps the WAL. A record is valid until the next one is read.
    // After an error, PostgreSQL frees the memory of the reader.
    unsafe {
        let reader = pg_sys::XLogReaderAllocate(bytes, ptr::null(), &mut routine, ptr::null_mut());
        let reader = reader.as_mut()?;
        pg_sys::XLogBeginRead(reader, begin);
        while reader.EndRecPtr < end
            && !pg_sys::XLogReadRecord(reader, &mut ptr::null_mut()).is_null()
        {
            let record = &*reader.record;
            if u32::from(record.header.xl_rmid) == pg_sys::RmgrIds::RM_XLOG_ID
                && u32::from(record.header.xl_info) == pg_sys::XLOG_NOOP
                && record.main_data_len > 0
            {
                let data =
                    slice::from_raw_parts(record.main_data.cast(), record.main_data_len as usize);
                let number = str::from_utf8(data).ok().and_then(|it| it.strip_prefix(&prefix));
                last = number.and_then(|it| it.parse().ok()).or(last);
            }
            pgrx::check_for_interrupts!();
        }
        pg_sys::XLogReaderFree(reader);
    }
    last
}
