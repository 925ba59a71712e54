//! Reports failures to PostgreSQL. Only this file knows SQLSTATEs.

use std::path::Path;

use pgrx::pg_sys::panic::ErrorReport;
use pgrx::{PgLogLevel, PgSqlErrorCode};

use crate::cluster::{Done, Failure, FailureKind, Switch};
use crate::lsn::Lsn;
use crate::server::{COPIED_DATABASE, LOST_FILES, OWN_WAL};

/// The SQLSTATE of each kind of failure.
fn sqlstate(kind: FailureKind) -> PgSqlErrorCode {
    match kind {
        FailureKind::InvalidValue => PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        FailureKind::WrongState => PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        FailureKind::Duplicate => PgSqlErrorCode::ERRCODE_DUPLICATE_OBJECT,
        FailureKind::Unavailable => PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW,
        FailureKind::OutcomeUnknown => PgSqlErrorCode::ERRCODE_T_R_STATEMENT_COMPLETION_UNKNOWN,
        FailureKind::Config => PgSqlErrorCode::ERRCODE_CONFIG_FILE_ERROR,
        FailureKind::Io => PgSqlErrorCode::ERRCODE_IO_ERROR,
        FailureKind::Busy => PgSqlErrorCode::ERRCODE_INSUFFICIENT_RESOURCES,
        FailureKind::Corrupt => PgSqlErrorCode::ERRCODE_DATA_CORRUPTED,
        FailureKind::StoreFull => PgSqlErrorCode::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
    }
}

/// ERROR: `failure`. Rust's destructors run.
pub(super) fn raise(failure: Failure) -> ! {
    let report = ErrorReport::new(sqlstate(failure.kind), failure.message, "pgraft");
    finish(report, &failure.detail, &failure.hint)
}

/// Reports the notice and the warning of a successful request, and returns its value.
pub(super) fn success(done: Done) -> bool {
    let report = |level, code, text: String| {
        if !text.is_empty() {
            ErrorReport::new(code, text, "pgraft").report(level);
        }
    };
    report(PgLogLevel::NOTICE, PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION, done.notice);
    report(PgLogLevel::WARNING, PgSqlErrorCode::ERRCODE_WARNING, done.warning);
    done.value
}

/// ERROR: the argument `name` is null.
pub(super) fn raise_null(name: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_NULL_VALUE_NOT_ALLOWED;
    let report = ErrorReport::new(code, format!("argument \"{name}\" must not be null"), "pgraft");
    finish(report, "", "")
}

/// ERROR: an argument has an invalid value.
pub(super) fn raise_invalid(message: String, detail: &str, hint: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE;
    finish(ErrorReport::new(code, message, "pgraft"), detail, hint)
}

/// The start of an invalid value, for messages.
pub(super) fn shortened(text: &str) -> String {
    const CHARS_MAX: usize = 80;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// ERROR: the fence does not let the transaction commit.
pub(super) fn raise_fenced(message: String, detail: &str, hint: &str) -> ! {
    let code = PgSqlErrorCode::ERRCODE_READ_ONLY_SQL_TRANSACTION;
    finish(ErrorReport::new(code, message, "pgraft"), detail, hint)
}

/// ERROR: the consumer of a slot wants to go on at a position that a failover has undone.
pub(super) fn raise_consumer_ahead(slot: &str, start_lsn: u64, switch: Switch) -> ! {
    let (start, end) = (Lsn(start_lsn), Lsn(switch.ends));
    let message = format!(
        "a failover has undone changes that the consumer of replication slot \"{slot}\" has \
         received"
    );
    let detail = format!(
        "The consumer asks for the changes after {start}, but timeline {} was left at {end}.",
        switch.timeline
    );
    let hint = format!(
        "Correct the data of the consumer, and let it start at {end}. See docs/operations/slots.md."
    );
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    finish(ErrorReport::new(code, message, "pgraft"), &detail, &hint)
}

/// ERROR: the position of a consumer may be from another primary.
pub(super) fn raise_consumer_without_lease() -> ! {
    let message = "cannot start after the position of the replication slot because this node \
                   does not hold the primary's lease";
    let detail = "The position of the consumer may be one in the WAL of another primary.";
    let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
    finish(ErrorReport::new(code, message, "pgraft"), detail, "Connect to the primary.")
}

/// ERROR: logical decoding has waited too long for members.
pub(super) fn raise_not_on_members() -> ! {
    let message = "cannot send changes that the standbys in \"synchronized_standby_slots\" have \
                   not confirmed";
    let detail = "A standby is disconnected, or its node has not vouched for the server that uses \
                  its slot.";
    let code = PgSqlErrorCode::ERRCODE_CANNOT_CONNECT_NOW;
    finish(ErrorReport::new(code, message, "pgraft"), detail, "Try again.")
}

/// FATAL: the data directory has a copy of the file `backup_label` that pgraft writes.
pub(super) fn fail_with_copied_label() {
    let message = "file \"backup_label\" was written by pgraft in another data directory";
    let detail = "This directory is a copy of a server that was not shut down. If it is a backup, \
                  recovery without the label of that backup would corrupt it.";
    let hint = "If you restore a backup, replace the file by the label that pg_backup_stop() has \
                returned. If the server did not run while it was copied, delete the file. If \
                another server is the primary, \"pgraftctl reinit\" replaces the data.";
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let report = ErrorReport::new(code, message, "pgraft").set_detail(detail).set_hint(hint);
    report.report(PgLogLevel::FATAL);
}

/// FATAL: a standby has run as a primary without a promotion.
pub(super) fn fail_with_own_wal() {
    let detail = "It has run without file \"standby.signal\", or as an older snapshot of the \
                  primary, so it cannot follow the primary.";
    let hint = "Replace its data by a new copy, for example with \"pgraftctl reinit\".";
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let report = ErrorReport::new(code, OWN_WAL, "pgraft").set_detail(detail).set_hint(hint);
    report.report(PgLogLevel::FATAL);
}

/// FATAL: this server would run on the port of a member, but is not that member.
pub(super) fn fail_as_copy((message, hint): (String, String)) {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let report = ErrorReport::new(code, message, "pgraft").set_hint(hint);
    report.set_detail("A copy of that server needs another port.").report(PgLogLevel::FATAL);
}

/// ERROR or FATAL: somebody has tried to promote a standby of the cluster.
pub(super) fn refuse_promotion(level: PgLogLevel) {
    let message = "cannot promote this server, because the cluster chooses its primary";
    let hint = "Use \"pgraftctl switchover\", \"failover\" or \"site promote\".";
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    ErrorReport::new(code, message, "pgraft").set_hint(hint).report(level);
}

/// FATAL: a directory has lost its contents.
pub(super) fn fail_with_lost_files(directory: &Path) {
    let message = format!("{LOST_FILES}: \"{}\" is empty", directory.display());
    let hint = "Mount its disk, or run \"pgraftctl reinit\". If no server has these tables, \
                delete \"pgraft.tablespaces\" in the data directory to start without them.";
    let report = ErrorReport::new(PgSqlErrorCode::ERRCODE_UNDEFINED_FILE, message, "pgraft");
    report.set_hint(hint).report(PgLogLevel::FATAL);
}

/// FATAL: the replay would leave the database with this OID with outdated or missing files.
pub(super) fn fail_with_copied_database(database: &str) {
    let detail = format!("The replay would damage the database with OID {database}.");
    let hint = "Replace the data by a new copy. ramd does that by itself. If no other server has \
                the data, see docs/decisions/lost-tables.md.";
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let report = ErrorReport::new(code, COPIED_DATABASE, "pgraft").set_detail(detail);
    report.set_hint(hint).report(PgLogLevel::FATAL);
}

/// WARNING with a detail.
pub(super) fn warn(message: &'static str, detail: &str) {
    let report = ErrorReport::new(PgSqlErrorCode::ERRCODE_WARNING, message, "pgraft");
    report.set_detail(detail).report(PgLogLevel::WARNING);
}

/// ERROR: without preloading, the server has neither shared memory nor a worker for pgraft.
#[cold]
pub(super) fn raise_not_preloaded() -> ! {
    let code = PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE;
    let message = "pgraft must be loaded via \"shared_preload_libraries\"";
    let hint = "Add pgraft to shared_preload_libraries in postgresql.conf and restart the server.";
    finish(ErrorReport::new(code, message, "pgraft"), "", hint)
}

fn finish(mut report: ErrorReport, detail: &str, hint: &str) -> ! {
    if !detail.is_empty() {
        report = report.set_detail(detail);
    }
    if !hint.is_empty() {
        report = report.set_hint(hint);
    }
    report.report(PgLogLevel::ERROR);
    unreachable!("an ERROR does not return")
}
