//! Commands of users for the local server, sent through the API and executed by the reconciler.

use std::sync::mpsc::{
    Receiver, RecvTimeoutError, Sender, SyncSender, TrySendError, channel, sync_channel,
};
use std::time::{Duration, Instant};

use crate::base::error::{Error, Result};
use crate::model::change::Command;

/// Commands that wait while another one is executed. Further ones are refused.
const QUEUE_MAX: usize = 4;
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Request {
    pub command: Command,
    /// For the history: `POST /api/v1/nodes/1/restart from 127.0.0.1`.
    pub requester: String,
    pub reply: Sender<Result<String>>,
}

/// The sending end of the queue. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Commands(SyncSender<Request>);

impl Commands {
    pub fn new() -> (Commands, Receiver<Request>) {
        let (sender, receiver) = sync_channel(QUEUE_MAX);
        (Commands(sender), receiver)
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
        let (reply, result) = channel();
        let request = Request { command, requester: requester.to_owned(), reply };
        self.0.try_send(request).map_err(|error| match error {
            TrySendError::Full(_) => Error::TooManyCommands,
            TrySendError::Disconnected(_) => Error::Exiting,
        })?;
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
}
