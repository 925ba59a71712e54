//! Lets a command finish a step that must not be left half done.

use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::SeqCst;

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

use super::Failure;
use crate::base::error::Error;
use crate::base::threads;

/// The number of the deferred signal; 0 if none has arrived, and -1 after the step. A signal is
/// deferred only while this is 0.
static DEFERRED: AtomicI32 = AtomicI32::new(0);

/// Runs the step. A first SIGINT or SIGTERM prints the notice, and takes effect after the step. A
/// program can call this only once.
pub fn defer<T>(
    notice: &'static str,
    step: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).map_err(Error::system("handle signals"))?;
    threads::spawn("signals", move || {
        for signal in &mut signals {
            match DEFERRED.swap(signal, SeqCst) {
                0 => notice!("pgraftctl: {notice}"),
                _ => drop(emulate_default_handler(signal)),
            }
        }
    })?;
    let result = step();
    // A failure ends the command, too, and has to be shown.
    if let (signal @ 1.., Ok(_)) = (DEFERRED.swap(-1, SeqCst), &result) {
        emulate_default_handler(signal).map_err(Error::system("handle signals"))?;
    }
    result
}
