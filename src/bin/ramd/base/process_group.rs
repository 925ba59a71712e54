//! Ends the processes that a program leaves behind. The WAL streamer of a killed `pg_basebackup`
//! would write into the next copy.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

/// A process group that is killed when this value is dropped, and also when ramd is killed. Its
/// leader is a shell that waits for the end of a pipe from ramd.
pub struct ProcessGroup(Child);

impl ProcessGroup {
    /// Creates the group in which the command will run.
    pub fn of(command: &mut Command) -> io::Result<ProcessGroup> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "read end; kill -KILL 0"]).stdin(Stdio::piped()).process_group(0);
        let leader = shell.spawn()?;
        command.process_group(leader.id().cast_signed());
        Ok(ProcessGroup(leader))
    }

    /// Lets the processes go on.
    pub fn release(&mut self) {
        let _ = self.0.kill(); // it may have ended
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // `wait()` closes the pipe, after which the shell kills the group.
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_child_of_a_program_that_has_ended_is_killed() {
        let mut command = Command::new("sh");
        command.args(["-c", "(sleep 10; echo late) &"]).stdout(Stdio::piped());
        let group = ProcessGroup::of(&mut command).unwrap();
        let mut program = command.spawn().unwrap();
        assert!(program.wait().unwrap().success());
        drop(group);
        assert_eq!(program.wait_with_output().unwrap().stdout, b"");
    }
}
