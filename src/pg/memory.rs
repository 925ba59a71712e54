//! The global allocator. After a failed allocation Rust would abort the process, and PostgreSQL
//! would treat that as a crash and restart all of its processes. Instead, this allocator raises a
//! FATAL error: a backend ends its session, and the worker exits so that the postmaster restarts
//! only the worker.
//!
//! This applies to every failed allocation, even if the caller could handle it: no code in pgraft
//! does.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ffi::{CStr, c_int};
use std::os::fd::RawFd;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicI32, AtomicPtr, AtomicUsize, Ordering};

use pgrx::pg_sys;

use crate::pg::internals::symbols::{errcode, errdetail, errfinish, errmsg, errstart};

/// Memory that the worker reserves for its own shutdown.
const RESERVE: Layout = match Layout::from_size_align(1 << 20, 16) {
    Ok(layout) => layout,
    Err(_) => panic!("a valid layout"),
};
/// The time that the main thread has to end the process.
const END_TIMEOUT_S: u32 = 5;

static RESERVED: AtomicPtr<u8> = AtomicPtr::new(null_mut());
/// The size of an allocation that failed on a thread other than the main one; 0 if none failed.
static FAILED_BYTES: AtomicUsize = AtomicUsize::new(0);
/// The file descriptor that wakes the worker's main thread when a byte is written to it.
static WAKE: AtomicI32 = AtomicI32::new(-1);

struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

// SAFETY: all calls go to `System` unchanged; a failed allocation does not return.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `GlobalAlloc`.
        checked(unsafe { System.alloc(layout) }, layout.size())
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `GlobalAlloc`.
        checked(unsafe { System.alloc_zeroed(layout) }, layout.size())
    }

    #[inline]
    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `GlobalAlloc`.
        checked(unsafe { System.realloc(memory, layout, bytes) }, bytes)
    }

    #[inline]
    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller keeps the contract of `GlobalAlloc`.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[inline]
fn checked(memory: *mut u8, bytes: usize) -> *mut u8 {
    if memory.is_null() {
        out_of_memory(bytes);
    }
    memory
}

/// Prepares the worker for a failed allocation. Its main thread waits for bytes from `wake`.
pub(super) fn prepare_worker(wake: RawFd) {
    crate::sys::return_freed_memory();
    // SAFETY: the size is not 0.
    RESERVED.store(unsafe { System.alloc(RESERVE) }, Ordering::Release);
    WAKE.store(wake, Ordering::Release);
}

/// Ends the worker if an allocation failed on another thread. Must run on the main thread.
pub(super) fn end_worker_if_exhausted() {
    match FAILED_BYTES.load(Ordering::Acquire) {
        0 => {}
        bytes => end_process(bytes),
    }
}

#[cold]
fn out_of_memory(bytes: usize) -> ! {
    let reserved = RESERVED.swap(null_mut(), Ordering::AcqRel);
    if !reserved.is_null() {
        // SAFETY: allocated with this layout, and `swap` gives the pointer to one thread only.
        unsafe { System.dealloc(reserved, RESERVE) };
    }
    // SAFETY: both only return a number. The main thread's id is that of its process.
    if unsafe { libc::gettid() == libc::getpid() } {
        end_process(bytes);
    }
    // Only the worker has other threads. This thread stops here, and keeps the locks that it holds.
    FAILED_BYTES.store(bytes.max(1), Ordering::Release);
    // SAFETY: the buffer has one byte. `_exit` skips PostgreSQL's exit callbacks, which PostgreSQL
    // treats as a crash. It is the last resort if the main thread waits for this one.
    unsafe {
        libc::write(WAKE.load(Ordering::Acquire), [1u8].as_ptr().cast(), 1);
        libc::sleep(END_TIMEOUT_S);
        libc::_exit(1)
    }
}

/// Ends this process with a FATAL error.
fn end_process(bytes: usize) -> ! {
    const NAME: &CStr = c"pgraft";
    // SAFETY: this is the main thread. FATAL runs the exit callbacks and does not return. The
    // arguments match the formats.
    unsafe {
        if errstart(pg_sys::FATAL as c_int, std::ptr::null()) {
            errcode(pg_sys::errcodes::PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY as c_int);
            errmsg(c"out of memory".as_ptr());
            errdetail(c"pgraft could not allocate %zu bytes.".as_ptr(), bytes);
            errfinish(NAME.as_ptr(), 0, NAME.as_ptr());
        }
        libc::abort()
    }
}
