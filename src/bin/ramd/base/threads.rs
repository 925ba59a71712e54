//! The only place where ramd starts threads. A panic in a thread ends the process, because a daemon
//! with a missing thread looks alive and does nothing. systemd starts it again.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, ScopedJoinHandle};

use super::error::{Error, Result};

/// No thread recurses.
const STACK_BYTES: usize = 512 << 10;
/// The exit status of the process after a panic.
const EXIT_PANIC: i32 = 101;

/// Starts a thread that sends its result, unless the receiver is gone.
pub fn ask<T: Send + 'static>(
    name: &str,
    body: impl FnOnce() -> T + Send + 'static,
) -> Result<Receiver<T>> {
    let (sender, receiver) = channel();
    spawn(name, move || drop(sender.send(body()))).map(|()| receiver)
}

/// A mutex is never poisoned for long, because a panic ends the process.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread. `ps -L` shows the first 15 characters of its name.
pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<()> {
    let label = name.to_owned();
    let guarded = move || {
        if catch_unwind(AssertUnwindSafe(body)).is_err() {
            log::error!("thread \"{label}\" panicked; ramd exits");
            std::process::exit(EXIT_PANIC);
        }
    };
    let spawned = Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(guarded);
    spawned.map(drop).map_err(Error::system("start a thread"))
}

/// Applies `job` to all items side by side. If the system has no thread, this one does the work.
pub fn map<I: Sync, T: Send>(name: &str, items: &[I], job: impl Fn(&I) -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let builder = || Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        let threads =
            Vec::from_iter(items.iter().map(|it| builder().spawn_scoped(scope, || job(it))));
        let result = |(thread, item): (std::io::Result<ScopedJoinHandle<T>>, _)| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => job(item),
        };
        threads.into_iter().zip(items).map(result).collect()
    })
}
