//! The file by which the worker closes the gate, so that a standby restores nothing in a failover.

use std::path::Path;
use std::{fs, io};

use crate::server::auto_conf;
use crate::storage::replace_data_file;

/// In the data directory. It outlasts a restart, but backups and rewinds leave it out.
pub const FILE: &str = "pgsql_tmp.pgraft_closed";
/// Version 1.3 has emptied `restore_command` instead, and has kept its value in this file. That is
/// empty if the value is not from `ALTER SYSTEM`.
const SAVED_COMMAND: &str = "pgraft.restore_command";
const SETTING: &str = "restore_command";

pub(super) fn is_closed(data: &Path) -> bool {
    data.join(FILE).exists() && data.join("standby.signal").exists()
}

/// Converts a data directory in which version 1.3 has turned `restore_command` off. Returns whether
/// that has changed the configuration. The server must not run.
pub fn convert(data: &Path) -> io::Result<bool> {
    let saved = match fs::read_to_string(data.join(SAVED_COMMAND)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        saved => saved?,
    };
    let (path, command) = (data.join(auto_conf::FILE), Some(saved).filter(|it| !it.is_empty()));
    let before = fs::read(&path)?;
    let is_off = auto_conf::get(&String::from_utf8_lossy(&before), SETTING).as_deref() == Some("");
    if is_off {
        replace_data_file(&data.join(FILE), "").map_err(io::Error::other)?;
        let after = auto_conf::changed(&before, &[(SETTING.to_owned(), command)].into());
        replace_data_file(&path, after).map_err(io::Error::other)?;
    }
    fs::remove_file(data.join(SAVED_COMMAND)).map(|()| is_off)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_the_last_release_has_turned_off_comes_back_behind_a_closed_gate() {
        for (saved, present, expected) in
            [("cp a b", "", Some("cp a b")), ("", "", None), ("cp a b", "new", Some("new"))]
        {
            let dir = tempfile::tempdir().unwrap();
            let (data, line) = (dir.path(), format!("{SETTING} = '{present}'\n"));
            let files = [(SAVED_COMMAND, saved), (auto_conf::FILE, &line), ("standby.signal", "")];
            files.iter().for_each(|(name, text)| fs::write(data.join(name), text).unwrap());
            assert_eq!(convert(data).unwrap(), present.is_empty());
            assert!(!convert(data).unwrap(), "the second time");
            let text = fs::read_to_string(data.join(auto_conf::FILE)).unwrap();
            assert_eq!(auto_conf::get(&text, SETTING).as_deref(), expected);
            assert_eq!(is_closed(data), present.is_empty());
        }
    }
}
