//! Keeps the snapshots of a session from holding up the replay for which it waits.

use std::cell::Cell;

use pgrx::pg_sys;
use pgrx::pg_sys::WaitEventIPC::WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT;

use super::catalog_locks;
use crate::pg::internals::symbols::GetNextLocalTransactionId;
use crate::pg::wait_events;

thread_local! {
    /// Whether `ReadyForQuery` was sent since a portal was last suspended. Clients that fetch
    /// further rows after it use portals with names.
    pub(in crate::pg) static IS_SYNCHRONIZED: Cell<bool> = const { Cell::new(false) };
}

pub(in crate::pg) fn has_any() -> bool {
    // SAFETY: only this process changes its `xmin`.
    unsafe { (*pg_sys::MyProc).xmin != pg_sys::TransactionId::INVALID }
}

/// Gives up what the transaction no longer needs. `is_urgent`: the replay may be waiting for it.
pub(in crate::pg) fn release(is_urgent: bool) {
    drop_unnamed_portal(is_urgent);
    if has_any() {
        // SAFETY: PostgreSQL does the same before it reads each message.
        unsafe { pg_sys::InvalidateCatalogSnapshotConditionally() };
    }
    release_replay();
}

/// On a standby, gives up the snapshot of a statement that only calls a function of pgraft. The
/// function may wait for a switchover, which would cancel its caller for a conflict with recovery.
pub(in crate::pg) fn release_for_call() {
    // SAFETY: neither this statement nor another one reads a table with a snapshot that exists now.
    // PostgreSQL sets `xmin` again when it takes the next one.
    unsafe {
        if pg_sys::RecoveryInProgress()
            && !pg_sys::IsTransactionBlock()
            && pg_sys::XactIsoLevel < pg_sys::XACT_REPEATABLE_READ as i32
            && pg_sys::ThereAreNoReadyPortals()
            && only_function().is_some_and(|function| is_of_pgraft(function))
        {
            pg_sys::InvalidateCatalogSnapshot();
            (&raw mut (*pg_sys::MyProc).xmin).write_volatile(pg_sys::TransactionId::INVALID);
            release_replay();
        }
    }
}

/// The function of the present statement, if that is `SELECT function(...)` and nothing else.
unsafe fn only_function() -> Option<pg_sys::Oid> {
    // SAFETY: the plan of the active portal lasts until the end of the statement.
    unsafe {
        let statement = pg_sys::ActivePortal.as_ref()?.queryDesc.as_ref()?.plannedstmt.as_ref()?;
        let plan = statement.planTree.as_ref().filter(|_| statement.relationOids.is_null())?;
        let columns = plan.targetlist.as_ref().filter(|list| list.length == 1)?;
        let value = (*(*columns.elements).ptr_value.cast::<pg_sys::TargetEntry>()).expr;
        let is_call = plan.type_ == pg_sys::NodeTag::T_Result
            && plan.lefttree.is_null()
            && (*value).type_ == pg_sys::NodeTag::T_FuncExpr;
        is_call.then(|| (*value.cast::<pg_sys::FuncExpr>()).funcid)
    }
}

/// Whether the function belongs to the extension. A user's function may still need the snapshot.
unsafe fn is_of_pgraft(function: pg_sys::Oid) -> bool {
    // SAFETY: lookups in a transaction.
    unsafe {
        let extension = pg_sys::getExtensionOfObject(pg_sys::ProcedureRelationId, function);
        extension != pg_sys::Oid::INVALID
            && extension == pg_sys::get_extension_oid(c"pgraft".as_ptr(), true)
    }
}

/// With the extended protocol, the last query keeps its snapshot until the next one replaces its
/// portal. This drops the portal if it has returned all rows, or in urgent cases some.
fn drop_unnamed_portal(is_urgent: bool) {
    // SAFETY: between two commands, nothing else uses the query of a ready portal. No interrupt
    // may raise an error while PostgreSQL reads from the client.
    unsafe {
        if !has_any() {
            return;
        }
        let portal = pg_sys::GetPortalByName(c"".as_ptr());
        let is_over = portal.as_ref().is_some_and(|it| {
            it.status == pg_sys::PortalStatus::PORTAL_READY
                // For a statement that returns no rows, `atEnd` is set even before it has run.
                && it.strategy != pg_sys::PortalStrategy::PORTAL_MULTI_QUERY
                && (it.atEnd || (is_urgent && !it.atStart && IS_SYNCHRONIZED.get()))
        });
        // At the end of a query, auto_explain reads the catalogs.
        if is_over && !catalog_locks::is_any_held() {
            pg_sys::InterruptHoldoffCount += 1;
            if pg_sys::debug_query_string.is_null() {
                pg_sys::PortalDrop(portal, false);
            } else {
                // `Execute` may still log the text and the parameters. This ends only the query.
                pg_sys::MarkPortalActive(portal);
                pg_sys::MarkPortalDone(portal);
            }
            pg_sys::InterruptHoldoffCount -= 1;
        }
    }
}

/// A replay that has met a snapshot waits for the end of its transaction, which it knows by the
/// virtual transaction id. A transaction without any snapshot takes a new id to let it go on.
fn release_replay() {
    // SAFETY: these are the steps of `StartTransaction()`, between two statements. On a standby,
    // only the startup process waits for such an id, and looks for the holders of a lock anew.
    unsafe {
        let own = pg_sys::MyProc;
        if pg_sys::FirstSnapshotSet
            && !has_any()
            && let Some((startup, WAIT_EVENT_RECOVERY_CONFLICT_SNAPSHOT)) = wait_events::conflict()
        {
            let id = GetNextLocalTransactionId();
            pg_sys::VirtualXactLockTableCleanup();
            pg_sys::VirtualXactLockTableInsert(pg_sys::VirtualTransactionId {
                procNumber: pg_sys::MyProcNumber,
                localTransactionId: id,
            });
            (&raw mut (*own).vxid.lxid).write_volatile(id);
            // It checks again after up to a second, or after any signal.
            libc::kill((*startup).pid, libc::SIGUSR1);
        }
    }
}
