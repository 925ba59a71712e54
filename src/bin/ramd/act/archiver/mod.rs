//! The thread that archives the WAL which a former primary has not. [`pgraft::repair::archive`]
//! chooses its steps. It changes only ramd's own copies, and hands all else to the reconciler.

mod pass;
mod questions;

pub use questions::PROGRESS_FILE;

use std::sync::Mutex;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::backoff::Backoff;
use pgraft::repair::Cause;

use super::commands::Commands;
use super::control::ARCHIVE_TIMEOUT;
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::threads;
use crate::observe::monitor::Monitor;
use pass::Archiver;

/// Held during a pass.
static ARCHIVING: Mutex<()> = Mutex::new(());

pub fn start(daemon: &Daemon, monitor: &Monitor, commands: &Commands) -> Result<()> {
    let (mut archiver, daemon) = (Archiver::new(daemon, monitor, commands), daemon.clone());
    let pause = daemon.settings.retry_interval;
    let mut backoff = Backoff::new(pause, pause * 10);
    threads::spawn("ramd archiver", move || {
        while !daemon.is_exiting() {
            let result = {
                let _archiving = threads::lock(&ARCHIVING);
                archiver.pass()
            };
            match result {
                Err(fault) if ![Cause::Busy, Cause::Exiting].contains(&fault.cause) => {
                    log::warn!("could not archive WAL of a former primary: {}", fault.message);
                    sleep(backoff.next_pause());
                }
                _ => backoff.reset(),
            }
            sleep(pause);
        }
    })
}

/// Lets the running command end, after ramd has begun to exit.
pub fn finish() {
    let deadline = Instant::now() + ARCHIVE_TIMEOUT;
    while ARCHIVING.try_lock().is_err() && Instant::now() < deadline {
        sleep(Duration::from_millis(20));
    }
}
