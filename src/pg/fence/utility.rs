//! Checks the fence before utility statements for which the callback before the commit runs too
//! late or not at all.

use std::ffi::c_char;

use pgrx::pg_sys;

use super::{admission, commit, foreign, names, template_copy};
use crate::pg::internals::symbols::standard_ProcessUtility;
use crate::pg::{admin, read};

static mut PREVIOUS: pg_sys::ProcessUtility_hook_type = None;

/// Installs the hook. Must run while PostgreSQL preloads libraries.
pub(super) fn install() {
    // SAFETY: this is the postmaster's only thread, and nothing calls the hook yet.
    unsafe {
        PREVIOUS = pg_sys::ProcessUtility_hook;
        pg_sys::ProcessUtility_hook = Some(process_utility);
    }
}

/// How the fence treats a statement.
enum Kind {
    /// The callback before the commit checks the transaction, if it writes.
    Ordinary,
    /// The statement commits or rolls back another transaction than its own.
    EndsPrepared,
    /// The statement changes files or the slots of a publisher, which an error at its commit would
    /// not undo.
    Irreversible,
    /// The statement may write to a foreign table without the executor.
    MayBeForeign,
    /// `ALTER SYSTEM RESET ALL`, which also removes the settings of pgraft.
    ResetsSettings,
    /// `ALTER SYSTEM` for `synchronous_standby_names`.
    AltersNames,
}

/// The hook. It has no guard, so an ERROR in a function that it calls jumps over it. Nothing in
/// this function may need to be dropped.
#[allow(clippy::too_many_arguments, reason = "PostgreSQL's signature")]
unsafe extern "C-unwind" fn process_utility(
    pstmt: *mut pg_sys::PlannedStmt,
    query: *const c_char,
    read_only_tree: bool,
    context: pg_sys::ProcessUtilityContext::Type,
    params: pg_sys::ParamListInfo,
    environment: *mut pg_sys::QueryEnvironment,
    dest: *mut pg_sys::DestReceiver,
    completion: *mut pg_sys::QueryCompletion,
) {
    // SAFETY: PostgreSQL calls this on the main thread. `PREVIOUS` was written before any process
    // was forked, and the next function gets the arguments unchanged.
    unsafe {
        let kind = kind((*pstmt).utilityStmt);
        match kind {
            Kind::EndsPrepared => admission::let_pass(),
            _ => admission::before_statement(),
        }
        read::before_utility((*(*pstmt).utilityStmt).type_);
        match kind {
            Kind::Ordinary | Kind::MayBeForeign | Kind::ResetsSettings | Kind::AltersNames => {}
            Kind::EndsPrepared => before_end_of_prepared(),
            Kind::Irreversible => before_irreversible_change(),
        }
        let pstmt = match (*(*pstmt).utilityStmt).type_ {
            pg_sys::NodeTag::T_CreatedbStmt => template_copy::logged(pstmt),
            _ => pstmt,
        };
        let next = match PREVIOUS {
            Some(previous) => previous,
            None => standard_ProcessUtility,
        };
        next(pstmt, query, read_only_tree, context, params, environment, dest, completion);
        match kind {
            Kind::MayBeForeign => foreign::check_first(),
            Kind::ResetsSettings => admin::keep_delay(),
            Kind::AltersNames => names::after_alter_system(),
            _ => {}
        }
    }
}

/// # Safety
/// `statement` must be a node.
unsafe fn kind(statement: *mut pg_sys::Node) -> Kind {
    use pg_sys::NodeTag::*;
    use pg_sys::TransactionStmtKind::*;
    // SAFETY: each node begins with a tag that names its type.
    unsafe {
        match (*statement).type_ {
            T_TransactionStmt => match (*statement.cast::<pg_sys::TransactionStmt>()).kind {
                TRANS_STMT_COMMIT_PREPARED | TRANS_STMT_ROLLBACK_PREPARED => Kind::EndsPrepared,
                _ => Kind::Ordinary,
            },
            T_CreatedbStmt
            | T_DropdbStmt
            | T_CreateTableSpaceStmt
            | T_DropTableSpaceStmt
            | T_CreateSubscriptionStmt
            | T_AlterSubscriptionStmt
            | T_DropSubscriptionStmt => Kind::Irreversible,
            T_AlterSystemStmt => {
                let change = &*(*statement.cast::<pg_sys::AlterSystemStmt>()).setstmt;
                match change.kind {
                    pg_sys::VariableSetKind::VAR_RESET_ALL => Kind::ResetsSettings,
                    _ if names::are_altered_by(change) => Kind::AltersNames,
                    _ => Kind::Ordinary,
                }
            }
            T_CopyStmt | T_TruncateStmt => Kind::MayBeForeign,
            _ => Kind::Ordinary,
        }
    }
}

/// The commit counts until the transaction around the statement ends.
#[pgrx::pg_guard]
extern "C-unwind" fn before_end_of_prepared() {
    // SAFETY: reads the state of this process's transaction.
    let is_refused = unsafe { pg_sys::IsTransactionBlock() || pg_sys::IsSubTransaction() };
    if !is_standby() && !is_refused {
        commit::begin();
    }
}

/// Checks the fence before the statement changes anything. Its commit is checked again.
#[pgrx::pg_guard]
extern "C-unwind" fn before_irreversible_change() {
    if !is_standby() && !commit::is_under_way() {
        commit::begin();
        commit::end();
    }
}

/// Whether this is a standby, on which PostgreSQL itself refuses these statements.
fn is_standby() -> bool {
    // SAFETY: reads a flag in shared memory.
    unsafe { pg_sys::RecoveryInProgress() }
}
