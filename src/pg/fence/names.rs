//! Keeps pgraft's value of `synchronous_standby_names` from servers that have no standbys.
//!
//! Each backup has `postgresql.auto.conf`, and single-user mode reads it. So that file has the
//! value under the name [`STORED_NAMES`], which means nothing to PostgreSQL. On the running server
//! of a member, each process makes it the default of the real setting whenever it loads the
//! configuration. The postmaster does so before the first commit.
//!
//! A value of the administrator in a configuration file takes precedence, unless it is empty. If
//! the log demands other standbys, [`hide`] overrides it.

use std::ffi::{CStr, c_char, c_void};
use std::ptr::null_mut;

use pgrx::pg_sys::{self, GucContext::PGC_SIGHUP, GucSource};

use super::marker;
use crate::pg::{configuration, guc, synchronous};
use crate::server::reconciler::{STORED_NAMES, SYNCHRONOUS_STANDBY_NAMES};

const SETTING: &CStr = c"synchronous_standby_names";

/// The assign hook of [`STORED_NAMES`].
#[pgrx::pg_guard]
pub(in crate::pg) unsafe extern "C-unwind" fn assign(names: *const c_char, _extra: *mut c_void) {
    // SAFETY: variables of this process, and the entry of a setting that exists. `names` is null or
    // a string. With the level LOG, an invalid value raises no error.
    unsafe {
        // A parallel worker gets both settings from its leader.
        if !pg_sys::IsPostmasterEnvironment
            || pg_sys::IsBinaryUpgrade
            || pg_sys::ParallelWorkerNumber >= 0
        {
            return;
        }
        let applies = !names.is_null() && marker::belongs_to_cluster();
        let setting = pg_sys::find_option(SETTING.as_ptr(), false, false, pg_sys::PGERROR as _);
        let replaces_file = applies
            && (*setting).source == GucSource::PGC_S_FILE
            && synchronous::names().is_empty();
        let source = match replaces_file {
            true => GucSource::PGC_S_FILE,
            false => GucSource::PGC_S_DYNAMIC_DEFAULT,
        };
        let (value, action) =
            (if applies { names } else { c"".as_ptr() }, pg_sys::GucAction::GUC_ACTION_SET);
        let level = pg_sys::LOG as _;
        pg_sys::set_config_option(
            SETTING.as_ptr(),
            value,
            PGC_SIGHUP,
            source,
            action,
            true,
            level,
            false,
        );
        if replaces_file {
            // Otherwise the value would count as the administrator's.
            pg_sys::guc_free(std::mem::replace(&mut (*setting).sourcefile, null_mut()).cast());
        }
    }
}

/// Whether `synchronous_standby_names` has pgraft's value in this process.
pub(super) fn are_in_force() -> bool {
    guc::standby_names().is_some_and(|names| names.as_bytes() == synchronous::names().as_bytes())
}

/// Makes `names` the default of `synchronous_standby_names` from the next reload on.
pub(in crate::pg) fn set(names: &str) -> Result<(), String> {
    append(STORED_NAMES, Some(names).filter(|names| !names.is_empty()))
}

/// Lets that default apply although a file has a value. [`set`] must follow, because PostgreSQL
/// applies the lines in their order.
pub(in crate::pg) fn hide() -> Result<(), String> {
    let others = configuration::files().others;
    let is_set = others.get(SYNCHRONOUS_STANDBY_NAMES).is_some_and(|own| !own.is_empty());
    append(SYNCHRONOUS_STANDBY_NAMES, is_set.then_some(""))
}

fn append(name: &str, value: Option<&str>) -> Result<(), String> {
    if !synchronous::may_change() {
        return Err(format!(
            "cannot change {SYNCHRONOUS_STANDBY_NAMES}: the lease of this node is about to end"
        ));
    }
    configuration::append(name, value)
}

/// Lets `ALTER SYSTEM` for the real setting replace pgraft's value, like any other one.
#[pgrx::pg_guard]
pub(super) extern "C-unwind" fn after_alter_system() {
    if let Err(error) = configuration::append(STORED_NAMES, None) {
        pgrx::warning!("could not reset \"{STORED_NAMES}\": {error}");
    }
}

/// Whether the statement sets or resets the real setting.
///
/// # Safety
/// `statement` must come from the parser.
pub(super) unsafe fn are_altered_by(statement: &pg_sys::VariableSetStmt) -> bool {
    // SAFETY: the name is null or a string.
    let name = (!statement.name.is_null()).then(|| unsafe { CStr::from_ptr(statement.name) });
    name.is_some_and(|name| name.to_bytes().eq_ignore_ascii_case(SETTING.to_bytes()))
}
