//! With the extended protocol, the last query of a transaction keeps its snapshot until the next
//! one replaces its portal. A wait comes before that, so the snapshot would hold up the replay.

use std::cell::Cell;

use pgrx::pg_sys;

thread_local! {
    /// Whether the last output was `ReadyForQuery`. Clients that fetch further rows after it use
    /// portals with names.
    pub(super) static IS_SYNCHRONIZED: Cell<bool> = const { Cell::new(false) };
}

/// Drops the unnamed portal if it has returned all rows. `is_urgent`: also if the client has
/// fetched some, and seems to want no more. Returns whether it has done so.
pub(super) fn drop_unnamed(is_urgent: bool) -> bool {
    // SAFETY: between two messages, nothing else refers to a portal that is ready. No interrupt
    // may raise an error while PostgreSQL reads from the client.
    unsafe {
        if (*pg_sys::MyProc).xmin == pg_sys::TransactionId::INVALID
            || !pg_sys::debug_query_string.is_null()
        {
            return false;
        }
        let portal = pg_sys::GetPortalByName(c"".as_ptr());
        let is_over = portal.as_ref().is_some_and(|it| {
            it.status == pg_sys::PortalStatus::PORTAL_READY
                && (it.atEnd || (is_urgent && !it.atStart && IS_SYNCHRONIZED.get()))
        });
        if is_over {
            pg_sys::InterruptHoldoffCount += 1;
            pg_sys::PortalDrop(portal, false);
            pg_sys::InvalidateCatalogSnapshotConditionally();
            pg_sys::InterruptHoldoffCount -= 1;
        }
        is_over
    }
}
