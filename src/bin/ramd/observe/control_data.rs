//! The control file of the server, which can be read while the server is down.

use std::fs;
use std::path::Path;

use pgraft::lsn::Lsn;
use pgraft::repair::Control;
use pgraft::wal_files::history_of;

use super::server::Server;
use crate::base::error::{Error, Result};
use crate::base::program::Program;

/// `PG_CONTROL_FILE_SIZE`
const FILE_BYTES: usize = 8192;
/// The lines of `STANDBY_LIMITS`.
const LIMITS: [&str; 5] = [
    "max_connections setting:",
    "max_worker_processes setting:",
    "max_wal_senders setting:",
    "max_prepared_xacts setting:",
    "max_locks_per_xact setting:",
];

/// The control file of the server.
pub fn read(server: &Server) -> Result<Control> {
    read_in(server, server.data())
}

/// The control file in another data directory.
pub fn read_in(server: &Server, data: &Path) -> Result<Control> {
    // pg_controldata would only warn. A running server may be writing the file.
    if is_damaged(data)? && is_damaged(data)? {
        return Err(Error::DamagedControlFile);
    }
    let program = Program::new(&server.program("pg_controldata")).untranslated();
    let text = program.arg("-D").arg(data).output()?;
    let control = parse(&text).ok_or(Error::ProgramOutput { program: "pg_controldata" })?;
    Ok(Control { history: history_of(data, control.position().timeline), ..control })
}

/// Whether the control file lacks its checksum, which follows its contents. Their size depends on
/// the version.
pub fn is_damaged(data: &Path) -> Result<bool> {
    let path = data.join("global/pg_control");
    let bytes = fs::read(&path).map_err(Error::file("read", &path))?;
    let is_end = |at: usize| bytes[at..at + 4] == crc32c::crc32c(&bytes[..at]).to_ne_bytes();
    Ok(bytes.len() < FILE_BYTES || !(128..512).step_by(4).any(is_end))
}

fn parse(text: &str) -> Option<Control> {
    let value = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim())
    };
    let lsn = |name| value(name).and_then(Lsn::parse).unwrap_or_default();
    Some(Control {
        nonce: value("Mock authentication nonce:").unwrap_or_default().to_owned(),
        segment_bytes: value("Bytes per WAL segment:").and_then(|it| it.parse().ok()).unwrap_or(0),
        has_checksums: value("Data page checksum version:").is_some_and(|version| version != "0"),
        checkpoint_lsn: lsn("Latest checkpoint location:"),
        redo_lsn: lsn("Latest checkpoint's REDO location:"),
        recovery_lsn: lsn("Minimum recovery ending location:"),
        history: Vec::new(),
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

    #[test]
    fn a_control_file_without_its_checksum_is_damaged() {
        let data = tempfile::tempdir().unwrap();
        fs::create_dir(data.path().join("global")).unwrap();
        let mut whole = vec![7; 292];
        whole.extend(crc32c::crc32c(&whole).to_ne_bytes());
        whole.resize(FILE_BYTES, 0);
        let changed = [&[8], &whole[1..]].concat();
        for (bytes, expected) in
            [(&whole[..], false), (&changed, true), (&[0; FILE_BYTES], true), (&[], true)]
        {
            fs::write(data.path().join("global/pg_control"), bytes).unwrap();
            assert_eq!(is_damaged(data.path()).unwrap(), expected, "{} bytes", bytes.len());
        }
    }
}
