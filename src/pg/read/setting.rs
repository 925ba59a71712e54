//! `pgraft.read` and `pgraft.read_timeout`.

use std::ffi::{CStr, CString, c_char, c_void};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};
use pgrx::pg_sys;

use super::{IS_CHECKED, input};

const ANY_AGE: u64 = u64::MAX;

static READ: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c"any"));
/// Longer than a failover after a network failure.
static TIMEOUT_MS: GucSetting<i32> = GucSetting::<i32>::new(5000);
static AGE_NS: AtomicU64 = AtomicU64::new(ANY_AGE);

/// Must run once, while PostgreSQL preloads libraries.
pub(in crate::pg) fn define() {
    // SAFETY: both hooks are guarded, and stay loaded.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"pgraft.read",
            c"Sets how old the data may be that a statement reads.",
            c"The value is \"any\", \"latest\", or a time.",
            &READ,
            GucContext::Userset,
            GucFlags::default(),
            Some(check),
            Some(assign),
            None,
        );
    }
    GucRegistry::define_int_guc(
        c"pgraft.read_timeout",
        c"Sets the maximum time that a statement waits for the data that pgraft.read demands.",
        c"After this time the statement fails with SQLSTATE 57R01.",
        &TIMEOUT_MS,
        1,
        3_600_000,
        GucContext::Userset,
        GucFlags::UNIT_MS,
    );
}

/// How old the data may be; `None`: any age.
#[inline]
pub(super) fn age_ns() -> Option<u64> {
    Some(AGE_NS.load(Relaxed)).filter(|ns| *ns != ANY_AGE)
}

/// The limit of a wait. PostgreSQL starts the timer of `statement_timeout` only after it.
pub(super) fn timeout_ns() -> u64 {
    // SAFETY: a setting of this process.
    let limits = [TIMEOUT_MS.get(), unsafe { pg_sys::StatementTimeout }];
    limits.into_iter().filter(|ms| *ms > 0).min().unwrap_or(0) as u64 * 1_000_000
}

fn parse(text: &CStr) -> Option<u64> {
    let (mut ms, unit) = (0, pg_sys::GUC_UNIT_MS as i32);
    match text.to_bytes().to_ascii_lowercase().as_slice() {
        b"any" | b"off" => Some(ANY_AGE),
        b"latest" => Some(0),
        // SAFETY: the function only reads the string, and needs no place for a hint.
        _ if unsafe { pg_sys::parse_int(text.as_ptr(), &mut ms, unit, ptr::null_mut()) } => {
            u64::try_from(ms).ok().map(|ms| ms * 1_000_000)
        }
        _ => None,
    }
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn check(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: a setting with a default always has a string. PostgreSQL only reads the detail.
    unsafe {
        let detail = match parse(CStr::from_ptr(*value)) {
            None => c"The value must be \"any\", \"latest\", or a time such as \"500ms\".",
            Some(age_ns) if age_ns == ANY_AGE || input::install() => return true,
            Some(_) => c"This build of PostgreSQL supports only the value \"any\".",
        };
        pg_sys::GUC_check_errdetail_string = detail.as_ptr().cast_mut();
    }
    false
}

#[pgrx::pg_guard]
unsafe extern "C-unwind" fn assign(value: *const c_char, _extra: *mut c_void) {
    // SAFETY: as in `check`.
    let age_ns = parse(unsafe { CStr::from_ptr(value) }).unwrap_or(ANY_AGE);
    if AGE_NS.swap(age_ns, Relaxed) != age_ns {
        IS_CHECKED.set(false);
    }
}
