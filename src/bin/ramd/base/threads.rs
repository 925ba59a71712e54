//! The only place where ramd starts threads. A panic in a thread ends the process, because a daemon
//! with a missing thread looks alive and does nothing. systemd starts it again.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::Builder;

/// No thread recurses.
const STACK_BYTES: usize = 512 << 10;
/// The exit status of the process after a panic.
const EXIT_PANIC: i32 = 101;

/// Starts a thread. `ps -L` shows the first 15 characters of its name.
pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let label = name.to_owned();
    let guarded = move || {
        if catch_unwind(AssertUnwindSafe(body)).is_err() {
            log::error!("thread \"{label}\" panicked; ramd exits");
            std::process::exit(EXIT_PANIC);
        }
    };
    Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(guarded).map(drop)
}
