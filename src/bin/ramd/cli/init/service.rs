//! Starts ramd and watches its start: by systemd if the machine has it, else in the background.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::files::RAMD_CONF;
use super::{refused, systemd};
use crate::base::lock::LockFile;
use crate::base::settings::Settings;
use crate::cli::Failure;

/// So often may systemd start ramd again before the command gives up.
const RESTARTS_MAX: u32 = 5;

/// A ramd that was started.
pub enum Ramd {
    Unit { restarts_before: u32 },
    Background { state: PathBuf, log: PathBuf },
}

impl Ramd {
    /// Starts ramd, unless it runs.
    pub fn start(settings: &Settings) -> Result<Ramd, Failure> {
        if systemd::is_running() {
            systemd::enable(systemd::RAMD)?;
            return Ok(Ramd::Unit { restarts_before: systemd::restarts() });
        }
        let ramd = Ramd::Background { state: settings.state.clone(), log: settings.daemon_log() };
        if !LockFile::is_locked(&settings.state) {
            let mut command = Command::new(program()?);
            command.args(["--daemonize", "--config", RAMD_CONF]).stdin(Stdio::null());
            // These are for this command, such as the password of the superuser, and would be
            // missing after a reboot.
            for (name, _) in std::env::vars_os() {
                if name.to_string_lossy().starts_with("PG") {
                    command.env_remove(name);
                }
            }
            // The terminal's Ctrl-C is only for this command.
            let output = command.process_group(0).output();
            let output = output.map_err(|e| refused(format!("could not run ramd: {e}"), ""))?;
            if !output.status.success() && !output.stderr.is_empty() {
                let error = String::from_utf8_lossy(&output.stderr);
                return Err(refused(format!("ramd does not start\n{}", error.trim()), ""));
            }
        }
        // The errors after ramd has opened its log are there.
        ramd.check().map(|()| ramd)
    }

    /// Fails if ramd has ended, or does so again and again.
    pub fn check(&self) -> Result<(), Failure> {
        let failure = || refused("ramd does not start", self.hint());
        match self {
            Ramd::Unit { restarts_before }
                if systemd::restarts() >= restarts_before + RESTARTS_MAX =>
            {
                Err(failure())
            }
            Ramd::Background { state, log } if !LockFile::is_locked(state) => {
                Err(failure().and(&end_of(log)))
            }
            _ => Ok(()),
        }
    }

    /// What to do after an error.
    pub fn hint(&self) -> String {
        let log = match self {
            Ramd::Unit { .. } => "`journalctl --unit ramd`".to_owned(),
            Ramd::Background { log, .. } => format!("\"{}\"", log.display()),
        };
        format!("See {log}. Remove the cause, and run `{}` again, which continues.", init_command())
    }
}

/// The command as the present user types it.
pub fn init_command() -> &'static str {
    if super::access::is_root() { "sudo pgraftctl init" } else { "pgraftctl init" }
}

/// The last lines of a log.
pub fn end_of(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(3)..].join("\n")
}

/// The path of ramd, which is installed beside this program.
fn program() -> Result<PathBuf, Failure> {
    let own = std::env::current_exe().unwrap_or_default();
    Some(own.with_file_name("ramd")).filter(|ramd| ramd.is_file()).ok_or_else(|| {
        let message = format!("there is no program ramd beside \"{}\"", own.display());
        refused(message, "Install ramd, and make pgraftctl a link to it.")
    })
}

/// What the administrator of a machine without systemd has to arrange.
pub fn instructions() -> Result<String, Failure> {
    let ramd = program()?.display().to_string();
    Ok(format!(
        "This machine has no systemd, so ramd runs in the background until the machine stops.\n\
         ramd starts PostgreSQL. After a reboot, let the machine run this command, and remove any\n\
         other start of PostgreSQL:\n\n  {ramd} --daemonize\n"
    ))
}
