//! What other threads want of the reconciler, which alone changes the server and its files: the
//! commands of users, and small edits.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{
    Receiver, RecvTimeoutError, Sender, SyncSender, TrySendError, channel, sync_channel,
};
use std::time::{Duration, Instant};

use pgraft::repair::Stage;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::model::change::Command;

/// Requests that wait while another one is executed. Further ones are refused.
const QUEUE_MAX: usize = 8;
const INTERVAL: Duration = Duration::from_secs(1);

pub struct Request {
    pub work: Work,
    pub reply: Sender<Result<String>>,
}

pub enum Work {
    /// The text is for the history: `POST /api/v1/nodes/1/restart from 127.0.0.1`.
    Command(Command, String),
    /// It is refused if an action has begun since the ticket was taken.
    Edit(Ticket, Box<dyn FnOnce() -> Result<()> + Send>),
}

/// Shows that facts about the server were collected after the last action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket(u64);

/// Counts the beginnings and the ends of the reconciler's actions, so it is odd during one.
#[derive(Clone, Debug, Default)]
pub struct Actions(Arc<AtomicU64>);

impl Actions {
    pub fn begin(&self) {
        self.0.fetch_or(1, SeqCst);
    }

    /// Returns whether an action has ended.
    pub fn end(&self) -> bool {
        self.0.fetch_update(SeqCst, SeqCst, |count| (count % 2 == 1).then_some(count + 1)).is_ok()
    }

    /// `None` during an action, or while the data directory waits for its repair.
    pub fn ticket(&self, daemon: &Daemon) -> Option<Ticket> {
        let count = self.0.load(SeqCst);
        (count.is_multiple_of(2) && daemon.state.get().progress.stage == Stage::None)
            .then_some(Ticket(count))
    }
}

/// The sending end of the queue. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Commands {
    sender: SyncSender<Request>,
    pub actions: Actions,
}

impl Commands {
    pub fn new() -> (Commands, Receiver<Request>) {
        let (sender, receiver) = sync_channel(QUEUE_MAX);
        (Commands { sender, actions: Actions::default() }, receiver)
    }

    fn send(&self, work: Work) -> Result<Receiver<Result<String>>> {
        let (reply, result) = channel();
        self.sender.try_send(Request { work, reply }).map_err(|error| match error {
            TrySendError::Full(_) => Error::TooManyCommands,
            TrySendError::Disconnected(_) => Error::Exiting,
        })?;
        Ok(result)
    }

    /// Executes a command and waits for its result. Calls `meanwhile` every second. The time
    /// limit begins again whenever that returns true.
    pub fn execute(
        &self,
        command: Command,
        requester: &str,
        timeout: Duration,
        mut meanwhile: impl FnMut() -> bool,
    ) -> Result<String> {
        let result = self.send(Work::Command(command, requester.to_owned()))?;
        let mut started = Instant::now();
        loop {
            match result.recv_timeout(INTERVAL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Disconnected) => return Err(Error::Exiting),
                Err(RecvTimeoutError::Timeout) if meanwhile() => started = Instant::now(),
                Err(RecvTimeoutError::Timeout) if started.elapsed() < timeout => {}
                Err(RecvTimeoutError::Timeout) => return Err(Error::CommandTimeout),
            }
        }
    }

    /// Has the reconciler make a short change between two turns, and waits for its result.
    pub fn edit(
        &self,
        ticket: Ticket,
        edit: impl FnOnce() -> Result<()> + Send + 'static,
    ) -> Result<()> {
        let result = self.send(Work::Edit(ticket, Box::new(edit)))?;
        loop {
            match result.recv_timeout(INTERVAL) {
                Ok(result) => return result.map(drop),
                Err(RecvTimeoutError::Disconnected) => return Err(Error::Exiting),
                // The action may take hours, and the edit is refused after it.
                Err(RecvTimeoutError::Timeout) if self.actions.0.load(SeqCst) != ticket.0 => {
                    return Err(Error::Outdated);
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }
}
