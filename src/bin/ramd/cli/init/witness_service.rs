//! Starts a witness, by systemd or in the background, and watches its start.

use std::fs::OpenOptions;
use std::io;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::unistd::User;

use super::service::end_of;
use super::{access, refused, systemd};
use crate::cli::Failure;

pub const USER: &str = "pgraft-witness";
pub const STATE_DIRECTORY: &str = "/var/lib/pgraft-witness";
const PROGRAM: &str = "pgraft-witness";

/// A witness that was started.
pub enum Witness {
    Unit(String),
    /// It has no process here if it was running already.
    Background {
        process: Option<Child>,
        log: PathBuf,
    },
}

/// Fails if the witness could not be started. Does what systemd would do on a machine without it.
pub fn prepare(port: u16, user: &User) -> Result<(), Failure> {
    if systemd::is_running() {
        let hint = "Install the package pgraft-witness, or copy conf/pgraft-witness@.service to \
                    /etc/systemd/system.";
        return systemd::check_installed(&unit(port), hint);
    }
    let state = PathBuf::from(STATE_DIRECTORY);
    access::check_directory(&state, user)?;
    let version = command(user).arg("--version").output();
    version.map_err(|error| could_not_run(&error))?;
    if state.exists() { Ok(()) } else { access::create_directories(&[state], user) }
}

impl Witness {
    /// Starts the witness with this port and configuration file, unless it runs.
    pub fn start(port: u16, config: &Path, user: &User) -> Result<Witness, Failure> {
        if systemd::is_running() {
            return systemd::enable(&unit(port)).map(|()| Witness::Unit(unit(port)));
        }
        let log = Path::new(STATE_DIRECTORY).join(format!("{port}.log"));
        let spawn = || {
            let open = || OpenOptions::new().create(true).append(true).open(&log);
            let file = access::as_user(user.uid, user.gid, open)?;
            command(user).arg("--config").arg(config).stdout(Stdio::null()).stderr(file).spawn()
        };
        let is_down = TcpListener::bind(("0.0.0.0", port)).is_ok();
        let process = is_down.then(spawn).transpose().map_err(|error| could_not_run(&error))?;
        Ok(Witness::Background { process, log })
    }

    /// Fails if the witness has ended, and nothing starts it again.
    pub fn check(&mut self) -> Result<(), Failure> {
        if let Witness::Background { process: Some(process), log } = self
            && let Ok(Some(_)) = process.try_wait()
        {
            let hint = "Remove the cause, and run the command again, which continues.";
            return Err(refused("the witness does not start", hint).and(&end_of(log)));
        }
        Ok(())
    }

    /// Where its messages are, for a hint.
    pub fn log(&self) -> String {
        match self {
            Witness::Unit(unit) => format!("`journalctl --unit {unit}`"),
            Witness::Background { log, .. } => format!("\"{}\"", log.display()),
        }
    }
}

fn unit(port: u16) -> String {
    format!("pgraft-witness@{port}")
}

/// This program as the user of the witness, out of reach of the terminal's Ctrl-C.
fn command(user: &User) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap_or_default());
    // The name selects the program, and the file may be ramd, to which a link leads.
    command.arg0(PROGRAM).uid(user.uid.as_raw()).gid(user.gid.as_raw());
    command.current_dir("/").stdin(Stdio::null()).process_group(0);
    command
}

fn could_not_run(error: &io::Error) -> Failure {
    refused(format!("could not run {PROGRAM} as user \"{USER}\": {error}"), "")
}

/// What the administrator of a machine without systemd has to arrange.
pub fn instructions(config: &Path) -> String {
    format!(
        "This machine has no systemd, so the witness runs in the background until the machine\n\
         stops. After a reboot, let the machine run this command as the user {USER}:\n\n  \
         {PROGRAM} --config {}\n",
        config.display()
    )
}
