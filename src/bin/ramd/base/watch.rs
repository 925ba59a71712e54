//! Finds out whether a program and the processes that it has started still work.

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::sys::{children, parent, processes};

const INTERVAL: Duration = Duration::from_secs(2);

pub struct Watch {
    pid: i32,
    checked: Instant,
    /// The last signs of progress, and when they changed.
    signs: (Vec<String>, Instant),
}

impl Watch {
    pub fn new(pid: i32) -> Watch {
        Watch { pid, checked: Instant::now(), signs: (Vec::new(), Instant::now()) }
    }

    /// For how long no process has read or written anything, and the text of `progress` has been
    /// the same. `None`: the next check is not due.
    pub fn idle(&mut self, progress: impl FnOnce() -> String) -> Option<Duration> {
        (self.checked.elapsed() >= INTERVAL).then_some(())?;
        self.checked = Instant::now();
        let family = self.family();
        let file = |pid: &i32, name| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        // A process that syncs files only waits for the disk.
        let waits_for_disk =
            family.iter().any(|pid| file(pid, "stat").is_some_and(|stat| stat.contains(") D ")));
        let signs =
            Vec::from_iter(family.iter().filter_map(|pid| file(pid, "io")).chain([progress()]));
        if waits_for_disk || signs != self.signs.0 {
            self.signs = (signs, self.checked);
        }
        Some(self.checked - self.signs.1)
    }

    pub fn kill(&self) {
        for pid in self.family() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL); // it may have ended
        }
    }

    /// The children of the process that run another program, such as a shell.
    pub fn commands(&self) -> Vec<Watch> {
        let program = |pid: i32| fs::read_link(format!("/proc/{pid}/exe")).ok();
        let is_other =
            |pid: &i32| program(*pid).zip(program(self.pid)).is_some_and(|(its, own)| its != own);
        children(self.pid).into_iter().filter(is_other).map(Watch::new).collect()
    }

    fn family(&self) -> Vec<i32> {
        let ancestors = |pid: i32| std::iter::successors(Some(pid), |pid| parent(*pid)).take(64);
        processes().filter(|pid| ancestors(*pid).any(|ancestor| ancestor == self.pid)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn only_a_program_whose_processes_do_nothing_is_idle() {
        for (child, is_idle) in [("sleep 60", true), ("yes > /dev/null", false)] {
            let mut shell =
                Command::new("sh").args(["-c", &format!("{child}; true")]).spawn().unwrap();
            let mut watch = Watch::new(shell.id().cast_signed());
            let mut check = || {
                std::thread::sleep(Duration::from_millis(200));
                watch.checked -= INTERVAL;
                watch.idle(String::new).unwrap()
            };
            let was_idle = (0..if is_idle { 100 } else { 1 }).any(|_| !check().is_zero());
            assert_eq!((was_idle, watch.family().len()), (is_idle, 2), "{child}");
            watch.kill();
            shell.wait().unwrap();
        }
    }
}
