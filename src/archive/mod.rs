//! The gate between a recovery and the WAL archive (docs/decisions/archive-gate.md).
//!
//! PostgreSQL runs `restore_command`, `recovery_end_command` and `archive_cleanup_command` through
//! the program `pgraft-archive`. On a standby of a cluster, this program limits the time of the
//! command, and checks the file that it returns. On other servers, it only executes the command.
//!
//! - here: the arguments of the program, and the meaning of an exit status
//! - `closed`: the file that keeps a standby from the archive in a failover
//! - `gate`: the program
//! - `limits`: how long a command may run
//! - `own_wal`: which timelines a standby may follow when it starts
//! - `segment`: whether a restored segment would replace valid WAL
//! - `state`: the file by which the server, the program and ramd inform each other
//!
//! A running server may call the program of a later release. So later releases must accept these
//! arguments, and keep the numbers in `state`.

pub mod closed;
mod gate;
mod limits;
mod own_wal;
mod segment;
mod state;

pub use gate::main;
pub use own_wal::OwnWal;
pub use segment::WalFormat;
pub use state::{Field, Majority, State};

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

/// The name of the program, in the directory of `postgres`.
pub const PROGRAM: &str = "pgraft-archive";

/// A setting of PostgreSQL whose command passes the gate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Setting {
    /// `restore_command`
    Restore = 0,
    /// `recovery_end_command`
    RecoveryEnd = 1,
    /// `archive_cleanup_command`
    Cleanup = 2,
}

impl Setting {
    /// In the order of their numbers.
    pub const ALL: [Setting; 3] = [Setting::Restore, Setting::RecoveryEnd, Setting::Cleanup];

    /// The name in postgresql.conf.
    pub fn name(self) -> &'static str {
        match self {
            Setting::Restore => "restore_command",
            Setting::RecoveryEnd => "recovery_end_command",
            Setting::Cleanup => "archive_cleanup_command",
        }
    }
}

/// What `restore_command` has said about a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// It has restored the file.
    Found,
    /// The archive does not have the file.
    Missing,
    /// The archive may have the file.
    Failed,
}

impl Answer {
    /// PostgreSQL takes each status up to 125 for a missing file. But pgBackRest, for example,
    /// exits with 103 if it cannot read its repository, and Barman with 2.
    pub fn of(status: ExitStatus) -> Answer {
        match status.code() {
            Some(0) => Answer::Found,
            // Most programs; `curl --fail`; rsync; WAL-G.
            Some(1 | 22 | 23 | 74) => Answer::Missing,
            _ => Answer::Failed,
        }
    }
}

/// The shell command that runs the administrator's `command` through `program`. PostgreSQL replaces
/// its placeholders. With `exec`, PostgreSQL sees the signals that end the program.
pub fn gated_command(
    program: &Path,
    setting: Setting,
    config_file: &Path,
    format: WalFormat,
    command: &[u8],
) -> Vec<u8> {
    let placeholders = if setting == Setting::Restore { "%r %f %p" } else { "%r '' ''" };
    let [program, config_file] = [program, config_file].map(|it| quoted(it.as_os_str().as_bytes()));
    let middle = format!("{} {format} {placeholders}", setting.name());
    [b"exec".to_vec(), program, middle.into(), config_file, quoted(command)].join(&b' ')
}

/// One word for the shell, in which PostgreSQL finds no placeholder.
fn quoted(text: &[u8]) -> Vec<u8> {
    let escaped = text.iter().flat_map(|byte| match byte {
        b'\'' => br"'\''".as_slice(),
        b'%' => b"%%",
        _ => std::slice::from_ref(byte),
    });
    b"'".iter().chain(escaped).chain(b"'").copied().collect()
}

/// The arguments in a [`gated_command`].
#[derive(Clone, PartialEq, Eq, Debug)]
struct Request {
    setting: Setting,
    format: WalFormat,
    /// `%r`
    oldest_needed: String,
    /// `%f`
    name: String,
    /// `%p`
    path: String,
    /// pgraft.conf
    config_file: PathBuf,
    /// The administrator's command, with its placeholders.
    command: OsString,
}

impl Request {
    fn parse(arguments: Vec<OsString>) -> Option<Request> {
        let [setting, format, oldest_needed, name, path, config_file, command] =
            arguments.try_into().ok()?;
        Some(Request {
            setting: Setting::ALL.into_iter().find(|it| setting == it.name())?,
            format: WalFormat::parse(format.to_str()?)?,
            oldest_needed: oldest_needed.into_string().ok()?,
            name: name.into_string().ok()?,
            path: path.into_string().ok()?,
            config_file: config_file.into(),
            command,
        })
    }

    /// The administrator's command, with the values of its placeholders.
    fn shell(&self) -> std::process::Command {
        let (mut rest, mut text) = (self.command.as_bytes(), Vec::new());
        while !rest.is_empty() {
            let (value, length) = match rest {
                [b'%', b'f', ..] => (self.name.as_bytes(), 2),
                [b'%', b'p', ..] => (self.path.as_bytes(), 2),
                [b'%', b'r', ..] => (self.oldest_needed.as_bytes(), 2),
                [b'%', b'%', ..] => (&rest[..1], 2),
                _ => (&rest[..1], 1),
            };
            text.extend(value);
            rest = &rest[length..];
        }
        let mut shell = std::process::Command::new("/bin/sh");
        shell.args([OsStr::new("-c"), &OsString::from_vec(text)]);
        shell
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;

    #[test]
    fn a_command_reaches_its_shell_unchanged() {
        let command = b"printf '%%s|' \"it's\" %f %p %r \xff '100%%f'";
        let format = WalFormat::parse("53528,8192,16777216,7").unwrap();
        let (program, config_file) = (Path::new("/usr/bin/printf"), Path::new("/a b/50%.conf"));
        let gated = gated_command(program, Setting::Restore, config_file, format, command);
        // Stands for PostgreSQL, which replaces the placeholders, too.
        let mut request = Request {
            setting: Setting::Restore,
            format,
            oldest_needed: "R".into(),
            name: "F".into(),
            path: "P".into(),
            config_file: config_file.into(),
            command: OsString::new(),
        };
        let arguments = gated.strip_prefix(b"exec '/usr/bin/printf'").unwrap();
        request.command = OsString::from_vec([br"printf '%%s\0'", arguments].concat());
        let printed = request.shell().output().unwrap().stdout;
        let words = printed[..printed.len() - 1].split(|byte| *byte == 0);
        let parsed = Request::parse(words.map(|it| OsString::from_vec(it.into())).collect());
        request.command = OsString::from_vec(command.into());
        assert_eq!(parsed.as_ref(), Some(&request));
        assert_eq!(request.shell().output().unwrap().stdout, b"it's|F|P|R|\xff|100%f|");
    }

    #[test]
    fn an_error_is_not_a_missing_file() {
        let answers = [0, 1, 74, 2, 103, 255].map(|it| Answer::of(ExitStatus::from_raw(it << 8)));
        use Answer::*;
        assert_eq!(answers, [Found, Missing, Missing, Failed, Failed, Failed]);
        assert_eq!(Answer::of(ExitStatus::from_raw(9)), Failed);
    }
}
