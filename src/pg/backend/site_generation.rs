//! Tells the other site of a promotion if that site cannot log in (docs/decisions/two-sites.md).
//!
//! Its ramd sends a question as the value of the connection parameter `replication`. PostgreSQL
//! rejects that value before any authentication, and the answer replaces the message of that error.

use std::ffi::{CString, c_int};

use pgrx::{PgLogLevel, pg_sys};

use crate::cluster::SiteRole;
use crate::pg::{facts, shared};
use crate::site_proof;

/// Part of the log hook.
pub(in crate::pg) fn on_log(error: &mut pg_sys::ErrorData) {
    // SAFETY: a variable of this process, which is set after the startup packet was read.
    let is_starting = unsafe { pg_sys::MyProc.is_null() } && facts::client_socket().is_some();
    if is_starting && error.elevel == PgLogLevel::FATAL as c_int {
        replace_message(error);
    }
}

#[pgrx::pg_guard]
extern "C-unwind" fn replace_message(error: &mut pg_sys::ErrorData) {
    // SAFETY: the message is valid or null. PostgreSQL frees the new one, so it allocates it.
    unsafe {
        if let Some(answer) = answer(&facts::setting(error.message)) {
            (error.message, error.output_to_server) = (pg_sys::pstrdup(answer.as_ptr()), false);
        }
    }
}

/// A site that follows, or is in a drill, answers with generation 0, which deposes nobody.
fn answer(message: &str) -> Option<CString> {
    let nonce = facts::nonce();
    let challenge = site_proof::challenge_in(&nonce, message)?;
    let view = shared::get()?.page().view()?;
    let generation = if view.site.role == SiteRole::Primary { view.site.generation } else { 0 };
    let sites = [view.cluster_id.as_str(), &view.site.other];
    CString::new(site_proof::answer(&nonce, challenge, sites, generation)).ok()
}
