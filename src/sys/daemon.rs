//! The calls that ramd needs and no crate offers without `unsafe`.

use std::ffi::CString;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, Uid, User, getppid, initgroups, setgid, setgroups, setuid};

/// Switches to another user for good, with that user's groups and home directory. Needs root. Must
/// be called before any thread starts.
pub fn become_user(uid: u32, gid: u32) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    let user = User::from_uid(uid)?;
    match &user {
        Some(user) => initgroups(&CString::new(user.name.as_str())?, gid)?,
        // A user without an entry in the password database has no further groups.
        None => setgroups(&[gid])?,
    }
    setgid(gid)?;
    setuid(uid)?;
    // libpq looks for certificates in $HOME, and fails if it cannot read that directory. SAFETY: no
    // other thread exists that could read the environment.
    unsafe {
        match user {
            Some(user) => std::env::set_var("HOME", user.dir),
            None => std::env::remove_var("HOME"),
        }
    }
    Ok(())
}

/// Unsets `HOME` if this user cannot access that directory, as after `sudo -E` or `setpriv`.
/// libpq could otherwise not use TLS. Must be called before any thread starts.
pub fn unset_inaccessible_home() {
    let found =
        std::env::var_os("HOME").map(|home| Path::new(&home).join(".postgresql").metadata());
    if matches!(found, Some(Err(error)) if error.kind() == io::ErrorKind::PermissionDenied) {
        // SAFETY: no other thread exists that could read the environment.
        unsafe { std::env::remove_var("HOME") };
    }
}

/// Makes the kernel kill the command's process when the thread that starts it ends.
pub fn kill_with_parent(command: &mut Command) {
    let parent = std::process::id();
    // SAFETY: the closure only makes two system calls, which are allowed between fork and exec.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(Signal::SIGKILL)?;
            // The parent may have ended before the call above.
            match getppid().as_raw() as u32 == parent {
                true => Ok(()),
                false => Err(io::ErrorKind::BrokenPipe.into()),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_child_is_killed_with_the_thread_that_started_it() {
        let child = std::thread::spawn(|| {
            let mut command = Command::new("sleep");
            kill_with_parent(command.arg("60"));
            command.spawn().unwrap()
        });
        let mut child = child.join().unwrap();
        let status = child.wait().unwrap();
        let signal = std::os::unix::process::ExitStatusExt::signal(&status);
        assert_eq!(signal, Some(Signal::SIGKILL as i32));
    }
}
