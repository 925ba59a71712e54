//! Whether a stopped server has the WAL with which its recovery begins.

use std::fs;

use pgraft::lsn::Lsn;
use pgraft::repair::Control;

use super::server::Server;
use crate::base::daemon::Daemon;
use crate::base::error::Error;
use crate::base::program::Program;

/// The LSN of a record that recovery needs at its start, and that `pg_wal` certainly lacks.
pub fn missing_record(daemon: &Daemon, server: &Server, control: &Control) -> Option<Lsn> {
    let wal = daemon.settings.data.join("pg_wal");
    // Its file system may not be mounted yet.
    fs::read_dir(&wal).ok()?.next()?.ok()?;
    let label = fs::read_to_string(daemon.settings.data.join("backup_label")).unwrap_or_default();
    let own = (control.timeline, [control.checkpoint_lsn, control.redo_lsn]);
    let (first, records) = parse_label(&label).unwrap_or(own);
    let is_missing = |lsn: &Lsn, timeline: u32| {
        let program = Program::new(&server.program("pg_waldump")).arg("-p").arg(&wal);
        let program =
            program.args(["-n", "1", "-t", &timeline.to_string(), "-s", &lsn.to_string()]);
        let failure = program.run(daemon);
        matches!(failure, Err(Error::ProgramFailed { status, .. }) if status.code() == Some(1))
    };
    // The first segment of a timeline has the last records of the one before.
    let timelines = || first..=control.position().timeline.max(first);
    records.into_iter().find(|lsn| timelines().all(|at| is_missing(lsn, at)))
}

/// The timeline and the records in the `backup_label` of a copy or a rewind.
fn parse_label(text: &str) -> Option<(u32, [Lsn; 2])> {
    let word = |name| text.lines().find_map(|line| line.strip_prefix(name)?.split(' ').next());
    let file = text.split_once("(file ")?.1;
    let (checkpoint, redo) = (word("CHECKPOINT LOCATION: ")?, word("START WAL LOCATION: ")?);
    let timeline = u32::from_str_radix(file.get(..8)?, 16).ok()?;
    Some((timeline, [Lsn::parse(checkpoint)?, Lsn::parse(redo)?]))
}
