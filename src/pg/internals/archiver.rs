//! Makes pgraft the server's archive module, so that it can withhold [`superseded`] segments, and
//! drop those of a [`drill`]. It passes all other files to the administrator's `archive_command` or
//! `archive_library`.
//!
//! The settings keep the administrator's values. For that, each gets a variable of pgraft, while
//! the variables that the archiver reads name this library.

use std::ffi::{CStr, c_char, c_void};
use std::ptr::{null, null_mut};

use pgrx::pg_sys;

use super::setting_hooks;
use super::symbols::{
    ArchiveModule, ArchiveModuleInit, XLogArchiveLibrary, arch_module_check_errdetail_string,
    load_external_function, shell_archive_init,
};
use crate::pg::wal::{drill, superseded};

const NO_COMMAND: *mut c_char = c"".as_ptr().cast_mut();

/// The values of the settings, which PostgreSQL owns; null if pgraft is not preloaded.
static mut COMMAND: *mut c_char = null_mut();
static mut LIBRARY: *mut c_char = null_mut();
/// In the archiver, the administrator's module.
static mut MODULE: *const ArchiveModule = null();

/// Must run while PostgreSQL preloads libraries.
pub(in crate::pg) fn install() {
    // SAFETY: this is the postmaster's only thread. PostgreSQL reaches the value of a setting only
    // through `variable`, and the archiver only reads the constants.
    unsafe {
        let command = setting_hooks::claim("archive_command");
        COMMAND = command.variable.replace(NO_COMMAND);
        command.variable = &raw mut COMMAND;
        command.assign_hook = Some(assign_command);
        command.show_hook = Some(show_command);

        let library = setting_hooks::claim("archive_library");
        LIBRARY = library.variable.replace(c"pgraft".as_ptr().cast_mut());
        library.variable = &raw mut LIBRARY;
        library.assign_hook = Some(assign_library);
    }
}

/// An error in [`with_command`] leaves a pointer to the former value.
unsafe extern "C-unwind" fn assign_command(_new: *const c_char, _extra: *mut c_void) {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::XLogArchiveCommand = NO_COMMAND };
}

/// As PostgreSQL's own hook.
unsafe extern "C-unwind" fn show_command() -> *const c_char {
    // SAFETY: variables of this process.
    unsafe { if pg_sys::XLogArchiveMode > 0 { COMMAND } else { c"(disabled)".as_ptr() } }
}

/// The archiver restarts if a reload changes its variable.
unsafe extern "C-unwind" fn assign_library(new: *const c_char, _extra: *mut c_void) {
    // SAFETY: variables of this process. Both values are strings.
    unsafe {
        if !MODULE.is_null() && CStr::from_ptr(new) != CStr::from_ptr(LIBRARY) {
            XLogArchiveLibrary = c"changed".as_ptr().cast_mut();
        }
    }
}

/// The work of `_PG_archive_module_init`. Like the callbacks, it has no guard, so that errors of
/// the administrator's module pass unchanged.
pub fn callbacks() -> *const c_void {
    // SAFETY: this is the archiver, which has one thread, and calls this once. A module's table
    // stays valid, and its function has this type.
    unsafe {
        check_settings();
        let init = match *LIBRARY {
            0 => shell_archive_init,
            _ => {
                let name = c"_PG_archive_module_init".as_ptr();
                let function = load_external_function(LIBRARY, name, true, null_mut());
                std::mem::transmute::<*mut c_void, ArchiveModuleInit>(function)
            }
        };
        MODULE = init();
        let archive_file = (*MODULE).archive_file.and(Some(archive_file as _));
        let own = ArchiveModule { is_configured: Some(is_configured), archive_file, ..*MODULE };
        Box::into_raw(Box::new(own)).cast_const().cast()
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn check_settings() {
    // SAFETY: null, or the values of the settings.
    unsafe {
        if LIBRARY.is_null() || CStr::from_ptr(LIBRARY).to_bytes().ends_with(b"pgraft") {
            pgrx::error!("\"archive_library\" must not name pgraft");
        } else if *LIBRARY != 0 && *COMMAND != 0 {
            pgrx::error!("both \"archive_command\" and \"archive_library\" set");
        }
    }
}

/// PostgreSQL asks before each file. After `false` it looks at the marks again, whereas a failure
/// to archive would delay a shutdown by two seconds.
unsafe extern "C-unwind" fn is_configured(state: *mut c_void) -> bool {
    check_settings();
    // SAFETY: the module is loaded, and gets its state. The archiver has a latch.
    unsafe {
        if has_withheld() {
            let why = c"pgraft withholds the WAL that a former primary has written after the fork.";
            arch_module_check_errdetail_string = why.as_ptr().cast_mut();
            pg_sys::SetLatch(pg_sys::MyLatch);
            return false;
        }
        (*MODULE).is_configured.is_none_or(|check| with_command(|| check(state)))
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn has_withheld() -> bool {
    superseded::withhold()
}

unsafe extern "C-unwind" fn archive_file(
    state: *mut c_void,
    name: *const c_char,
    path: *const c_char,
) -> bool {
    // SAFETY: the module is loaded, and gets the arguments unchanged.
    unsafe {
        let text = CStr::from_ptr(name).to_str();
        text.is_ok_and(drill::has_written)
            || (!text.is_ok_and(superseded::is_superseded)
                && (*MODULE).archive_file.is_some_and(|it| with_command(|| it(state, name, path))))
    }
}

/// The module for commands reads this variable, but the archiver refuses it beside a library.
fn with_command(call: impl FnOnce() -> bool) -> bool {
    // SAFETY: variables of this process. No reload happens during the call.
    unsafe {
        pg_sys::XLogArchiveCommand = COMMAND;
        let result = call();
        pg_sys::XLogArchiveCommand = NO_COMMAND;
        result
    }
}
