//! Reads the records in segment files with PostgreSQL's reader, which checks their checksums.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{c_char, c_int};
use std::fs::File;
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::{ptr, slice};

use pgrx::pg_guard;
use pgrx::pg_sys::{self, XLogReaderState};

use super::wal_segment;

pub(in crate::pg) struct Wal {
    /// The files, by the position at which each begins.
    files: BTreeMap<u64, PathBuf>,
    /// What they contain from here on is no WAL.
    end: u64,
    /// Whether the reader has asked for more than that.
    is_exhausted: Cell<bool>,
}

impl Wal {
    pub(in crate::pg) fn new(files: BTreeMap<u64, PathBuf>, end: u64) -> Wal {
        Wal { files, end, is_exhausted: Cell::new(false) }
    }

    /// The end of the records that begin at or after this position; `None` if none is complete.
    pub(in crate::pg) fn end_after(&self, begin: u64) -> Option<u64> {
        let (mut end, mut error) = (None, ptr::null_mut());
        // SAFETY: the reader is valid, and is positioned before it reads.
        self.read(|reader| unsafe {
            #[cfg(not(feature = "pg19"))]
            let first = pg_sys::XLogFindNextRecord(reader, begin);
            #[cfg(feature = "pg19")]
            let first = pg_sys::XLogFindNextRecord(reader, begin, &mut error);
            while first != 0 && !pg_sys::XLogReadRecord(reader, &mut error).is_null() {
                end = Some(reader.EndRecPtr);
            }
            end
        })?
    }

    /// Passes each record to `take`, from the one at `lsn` on, until that breaks or the WAL ends.
    pub(in crate::pg) fn try_for_each<T>(
        &self,
        lsn: u64,
        mut take: impl FnMut(&pg_sys::DecodedXLogRecord) -> ControlFlow<T>,
    ) -> ControlFlow<T> {
        // SAFETY: as above. The decoded record is valid until the next one is read.
        let flow = self.read(|reader| unsafe {
            pg_sys::XLogBeginRead(reader, lsn);
            while !pg_sys::XLogReadRecord(reader, &mut ptr::null_mut()).is_null() {
                take(&*reader.record)?;
            }
            ControlFlow::Continue(())
        });
        flow.unwrap_or(ControlFlow::Continue(()))
    }

    /// Whether the record after one that ends at `lsn` is invalid, and not just incomplete.
    pub(in crate::pg) fn is_damaged_at(&self, lsn: u64) -> bool {
        // SAFETY: as above.
        let fails = self.read(|reader| unsafe {
            pg_sys::XLogBeginRead(reader, lsn);
            pg_sys::XLogReadRecord(reader, &mut ptr::null_mut()).is_null()
        });
        // A WAL sender divides a record only between pages (walsender.c). If the WAL ends
        // elsewhere, the length of the record is wrong.
        let offset = (self.end % u64::from(pg_sys::XLOG_BLCKSZ)) as usize;
        let ends_with_page = offset <= size_of::<pg_sys::XLogLongPageHeaderData>();
        fails == Some(true) && !(self.is_exhausted.get() && ends_with_page)
    }

    /// `None` without memory for a reader.
    fn read<T>(&self, with: impl FnOnce(&mut XLogReaderState) -> T) -> Option<T> {
        let mut routine =
            pg_sys::XLogReaderRoutine { page_read: Some(read_page), ..Default::default() };
        let (bytes, data) = (wal_segment::bytes() as c_int, ptr::from_ref(self).cast_mut().cast());
        self.is_exhausted.set(false);
        // SAFETY: the reader is freed before `self`, to which `read_page` has a shared reference.
        unsafe {
            let reader =
                pg_sys::XLogReaderAllocate(bytes, ptr::null(), &mut routine, data).as_mut()?;
            let result = with(reader);
            pg_sys::XLogReaderFree(reader);
            Some(result)
        }
    }
}

/// Reads the page at `lsn`. Returns the length of its WAL, or -1 if that is too short.
#[pg_guard]
unsafe extern "C-unwind" fn read_page(
    reader: *mut XLogReaderState,
    lsn: u64,
    least_bytes: c_int,
    _record_lsn: u64,
    page: *mut c_char,
) -> c_int {
    // SAFETY: `Wal::read` has set the private data, and the reader's buffer holds one page.
    let (wal, page) = unsafe {
        let page = slice::from_raw_parts_mut(page.cast::<u8>(), pg_sys::XLOG_BLCKSZ as usize);
        (&*(*reader).private_data.cast::<Wal>(), page)
    };
    let bytes = wal.end.saturating_sub(lsn).min(page.len() as u64) as c_int;
    if bytes < least_bytes {
        wal.is_exhausted.set(true);
        return -1;
    }
    let offset = lsn % wal_segment::bytes();
    match wal.files.get(&(lsn - offset)).map(|path| File::open(path)?.read_exact_at(page, offset)) {
        Some(Ok(())) => bytes,
        _ => -1,
    }
}
