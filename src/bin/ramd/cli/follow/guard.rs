//! PgBouncer never ends a pause by itself. So the follower has a second process, and tells it
//! regularly which databases are paused. If the follower ends or falls silent, that resumes them.
//! If both are killed, the next follower finds the names in a file.

use std::fs;
use std::io::{BufRead, Write, stdin};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::Files;
use super::console::Console;
use crate::base::error::Error;
use crate::base::{files, threads};
use crate::cli::{Exit, Failure};

const SILENCE_MAX: Duration = Duration::from_secs(2);

pub struct Guard {
    files: Files,
    process: Option<Child>,
}

impl Guard {
    pub fn new(files: &Files) -> Guard {
        Guard { files: files.clone(), process: None }
    }

    /// The databases that a former follower has paused, and nobody has resumed. `None`: unknown.
    pub fn left_paused(&self) -> Option<Vec<String>> {
        files::read_json(&self.files.paused).ok()
    }

    /// Starts the process if it does not run.
    pub fn tell(&mut self, paused: &[String]) -> Result<(), Failure> {
        self.process.take_if(|process| !matches!(process.try_wait(), Ok(None)));
        let mut process = self.process.take().map_or_else(|| self.start(), Ok)?;
        let line = format!("{}\n", serde_json::json!(paused));
        // Errors are ignored, so that PgBouncer is also paused when the disk is full.
        let _ = match paused {
            [] => fs::remove_file(&self.files.paused),
            _ if self.left_paused().as_deref() == Some(paused) => Ok(()),
            _ => fs::write(&self.files.paused, &line),
        };
        let written = process.stdin.as_mut().map_or(Ok(()), |pipe| pipe.write_all(line.as_bytes()));
        self.process = Some(process);
        Ok(written.map_err(Error::system("write to the guard process"))?)
    }

    fn start(&self) -> Result<Child, Error> {
        // This path also works after an upgrade, and `pkill pgraftctl` does not find the process.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("pgraftctl")
            .args(["follow", "pgbouncer", "--guard", "--ini"])
            .arg(&self.files.ini);
        command
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(Error::system("start the guard process"))
    }
}

/// The second process. It ends after the follower.
pub fn run(files: &Files, mut console: Console) -> Result<Exit, Failure> {
    let _ignored =
        Signals::new([SIGHUP, SIGINT, SIGTERM]).map_err(Error::system("handle signals"))?;
    let (sender, lines) = sync_channel(1);
    threads::spawn("pgraftctl", move || {
        let _ = stdin().lock().lines().map_while(Result::ok).try_for_each(|line| sender.send(line));
    })?;
    let mut paused: Vec<String> = Vec::new();
    loop {
        let mut line = lines.recv_timeout(SILENCE_MAX / 2);
        if line == Err(RecvTimeoutError::Timeout) && !paused.is_empty() {
            // The follower may be waiting for a PgBouncer that hangs. When that answers again, the
            // follower needs time to redirect the clients. `resume` reports any error.
            let _ = console.databases(&paused);
            line = lines.recv_timeout(SILENCE_MAX / 2);
        }
        if let Ok(line) = &line {
            paused = serde_json::from_str(line).unwrap_or(paused);
        } else if !paused.is_empty() {
            // An old connection may have ended with a restart of PgBouncer.
            match console.resume(&paused).or_else(|_| console.resume(&paused)) {
                Ok(()) => {
                    paused.clear();
                    let _ = fs::remove_file(&files.paused); // it may not have been written
                    log::warn!("resumed the clients of PgBouncer, because the follower is silent");
                }
                Err(failure) => log::warn!("{failure}"),
            }
        }
        if line == Err(RecvTimeoutError::Disconnected) {
            return Ok(Exit::Success);
        }
    }
}
