//! Whether a stopped server has the WAL with which its recovery begins.

use std::fs;
use std::path::Path;

use pgraft::lsn::Lsn;
use pgraft::repair::Control;
use pgraft::wal_files::segment_of;

use super::control_data;
use super::server::Server;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::read;
use crate::base::program::Program;

/// The LSN of a record that recovery needs at its start, and that `pg_wal` certainly lacks.
pub fn missing_record(daemon: &Daemon, server: &Server, control: &Control) -> Option<Lsn> {
    let wal = daemon.settings.data.join("pg_wal");
    // Its file system may not be mounted yet.
    fs::read_dir(&wal).ok()?.next()?.ok()?;
    let last = control.position().timeline;
    let control = with_label(control.clone(), &daemon.settings.data).ok()?;
    let (first, records) = (control.timeline, [control.checkpoint_lsn, control.redo_lsn]);
    // The first segment of a timeline has the last records of the one before.
    let timelines = || first..=last.max(first);
    records.into_iter().find(|lsn| timelines().all(|at| lacks_record(daemon, server, at, *lsn)))
}

/// Whether `pg_wal` certainly has no record at this position.
pub fn lacks_record(daemon: &Daemon, server: &Server, timeline: u32, lsn: Lsn) -> bool {
    let wal = daemon.settings.data.join("pg_wal");
    let Ok(Control { segment_bytes, .. }) = control_data::read(server) else { return false };
    // Without a name, it takes the segment size from any file, and fails if that is unused yet. The
    // record may end in the next segment.
    let name = |lsn| format!("{timeline:08X}{}", segment_of(lsn, segment_bytes));
    let next = Some(name(lsn.0 + segment_bytes)).filter(|next| wal.join(next).exists());
    let program = Program::new(&server.program("pg_waldump")).untranslated().arg("-p").arg(&wal);
    let program = program.args(["-n", "1", "-s", &lsn.to_string(), &name(lsn.0)]).args(next);
    let failure = program.run(daemon);
    matches!(failure, Err(Error::ProgramFailed { output, .. }) if says_missing(&output))
}

/// Whether `pg_waldump` has failed because of the WAL. Its exit status is the same for any error.
fn says_missing(output: &str) -> bool {
    let texts = [
        "could not find",
        "could not locate",
        "No such file",
        "error in WAL record",
        "WAL segment size",
        ": read ",
    ];
    texts.iter().any(|text| output.contains(text)) && !output.contains("Permission denied")
}

/// The control file with the checkpoint at which recovery begins. That of a backup is in its label:
/// pgBackRest writes an invalid one to the control file.
pub fn with_label(control: Control, data: &Path) -> Result<Control> {
    Ok(match read_label(data)? {
        Some((timeline, [checkpoint_lsn, redo_lsn])) => {
            Control { timeline, checkpoint_lsn, redo_lsn, ..control }
        }
        None => control,
    })
}

/// The timeline, the checkpoint and its redo location in the `backup_label` of a copy or a rewind.
pub fn read_label(data: &Path) -> Result<Option<(u32, [Lsn; 2])>> {
    let label = read(&data.join("backup_label"))?.unwrap_or_default();
    Ok(parse_label(&String::from_utf8_lossy(&label)))
}

fn parse_label(text: &str) -> Option<(u32, [Lsn; 2])> {
    let word = |name| text.lines().find_map(|line| line.strip_prefix(name)?.split(' ').next());
    let file = text.split_once("(file ")?.1;
    let (checkpoint, redo) = (word("CHECKPOINT LOCATION: ")?, word("START WAL LOCATION: ")?);
    let timeline = u32::from_str_radix(file.get(..8)?, 16).ok()?;
    Some((timeline, [Lsn::parse(checkpoint)?, Lsn::parse(redo)?]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_about_the_wal_is_evidence_that_it_is_missing() {
        for (output, is_missing) in [
            ("could not find file \"000000010000000000000003\": No such file or directory", true),
            ("could not find a valid record after 0/3000028", true),
            ("could not open file \"000000010000000000000003\": Permission denied", false),
            ("could not read file \"000000010000000000000003\": Input/output error", false),
            ("could not read file \"000000010000000000000003\": read 0 of 8192", true),
            ("out of memory", false),
        ] {
            assert_eq!(says_missing(output), is_missing, "{output}");
        }
    }

    #[test]
    fn the_checkpoint_of_a_backup_is_that_of_its_label() {
        let data = tempfile::tempdir().unwrap();
        let control = Control { timeline: 1, checkpoint_lsn: Lsn(0xDEAD), ..Control::default() };
        let checkpoint = || with_label(control.clone(), data.path()).unwrap().checkpoint_lsn;
        assert_eq!(checkpoint(), Lsn(0xDEAD));
        let label = "START WAL LOCATION: 0/2000028 (file 000000010000000000000002)\n\
                     CHECKPOINT LOCATION: 0/2000080\n";
        fs::write(data.path().join("backup_label"), label).unwrap();
        assert_eq!(checkpoint(), Lsn(0x200_0080));
    }
}
