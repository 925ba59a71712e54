//! The control file of the server, which can be read while the server is down.

use std::path::Path;

use pgraft::lsn::Lsn;

use super::server::Server;
use crate::base::error::{Error, Result};
use crate::base::program::Program;

/// The lines of `STANDBY_LIMITS`.
const LIMITS: [&str; 5] = [
    "max_connections setting:",
    "max_worker_processes setting:",
    "max_wal_senders setting:",
    "max_prepared_xacts setting:",
    "max_locks_per_xact setting:",
];

/// What ramd uses of the output of `pg_controldata`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ControlData {
    /// For example `in production` or `shut down`.
    pub state: String,
    /// The timeline of the latest checkpoint.
    pub timeline: u32,
    /// The timeline of the minimum recovery point; 0 if there is none.
    pub recovery_timeline: u32,
    pub system_identifier: u64,
    /// The record of the latest checkpoint, and the one with which its recovery begins.
    pub checkpoint_lsn: Lsn,
    pub redo_lsn: Lsn,
    /// The minimum recovery point; 0 if there is none.
    pub recovery_lsn: Lsn,
    /// The values of `STANDBY_LIMITS` on the primary, as far as its WAL is replayed.
    pub limits: [u32; 5],
    /// The secret of [`pgraft::site_proof`].
    pub nonce: String,
    /// Whether data pages have checksums.
    pub has_checksums: bool,
}

impl ControlData {
    /// The timeline and the LSN up to which the data files have changes.
    pub fn position(&self) -> (u32, u64) {
        // The record of the checkpoint begins at its LSN, so the data go beyond that.
        (self.timeline, self.checkpoint_lsn.0 + 1)
            .max((self.recovery_timeline, self.recovery_lsn.0))
    }

    /// Whether the server was a primary, and has crashed.
    pub fn needs_crash_recovery(&self) -> bool {
        matches!(self.state.as_str(), "in production" | "shutting down" | "in crash recovery")
    }

    /// Whether the data files are complete without recovery.
    pub fn is_shut_down(&self) -> bool {
        matches!(self.state.as_str(), "shut down" | "shut down in recovery")
    }
}

/// The control file of the server.
pub fn read(server: &Server) -> Result<ControlData> {
    read_in(server, server.data())
}

/// The control file in another data directory.
pub fn read_in(server: &Server, data: &Path) -> Result<ControlData> {
    let program = Program::new(&server.program("pg_controldata")).untranslated();
    let text = program.arg("-D").arg(data).output()?;
    parse(&text).ok_or(Error::ProgramOutput { program: "pg_controldata" })
}

fn parse(text: &str) -> Option<ControlData> {
    let value = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim())
    };
    let lsn = |name| value(name).and_then(Lsn::parse).unwrap_or_default();
    Some(ControlData {
        nonce: value("Mock authentication nonce:").unwrap_or_default().to_owned(),
        has_checksums: value("Data page checksum version:").is_some_and(|version| version != "0"),
        checkpoint_lsn: lsn("Latest checkpoint location:"),
        redo_lsn: lsn("Latest checkpoint's REDO location:"),
        recovery_lsn: lsn("Minimum recovery ending location:"),
        limits: LIMITS.map(|name| value(name).and_then(|text| text.parse().ok()).unwrap_or(0)),
        state: value("Database cluster state:")?.to_owned(),
        timeline: value("Latest checkpoint's TimeLineID:")?.parse().ok()?,
        recovery_timeline: value("Min recovery ending loc's timeline:")?.parse().ok()?,
        system_identifier: value("Database system identifier:")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_of_pg_controldata_is_parsed() {
        let text = "pg_control version number:            1800\n\
                    Database system identifier:           7577012983246217291\n\
                    Database cluster state:               shut down in recovery\n\
                    Latest checkpoint's TimeLineID:       3\n\
                    Min recovery ending loc's timeline:   4\n";
        let data = parse(text).unwrap();
        assert!(data.is_shut_down());
        assert_eq!((data.timeline, data.recovery_timeline), (3, 4));
        assert_eq!(data.system_identifier, 7_577_012_983_246_217_291);
        assert_eq!(parse("nothing"), None);
    }
}
