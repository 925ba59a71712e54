//! Access to the hooks of PostgreSQL's own settings, for which it has no interface.

use std::ffi::CString;

use pgrx::pg_sys;

/// The record of a string setting of PostgreSQL. Ends the start if the setting has a hook already,
/// which pgraft would replace.
///
/// # Safety
/// Must run once for each setting, while PostgreSQL preloads libraries.
pub(in crate::pg) unsafe fn claim(name: &str) -> &'static mut pg_sys::config_string {
    let c_name = CString::new(name).expect("a constant");
    // SAFETY: this is the postmaster's only thread. The record lives as long as the process.
    let record = unsafe {
        let record = pg_sys::find_option(c_name.as_ptr(), false, false, pg_sys::PGERROR as _);
        assert_eq!((*record).vartype, pg_sys::config_type::PGC_STRING, "the type of {name}");
        #[cfg(not(feature = "pg19"))]
        let record = record.cast::<pg_sys::config_string>();
        #[cfg(feature = "pg19")]
        let record = &raw mut (*record).__bindgen_anon_1._string;
        &mut *record
    };
    if record.check_hook.is_some() || record.assign_hook.is_some() {
        pgrx::FATAL!("pgraft: another library has a hook for \"{name}\"");
    }
    record
}
