//! C libraries for `LD_PRELOAD` that change the results of system calls.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use crate::account::checkout;
use crate::clock::now_ns;
use crate::{Cluster, Failure, Node, Result};

/// The time in which all processes of a server have stopped.
const SIGNALS_TAKE: Duration = Duration::from_millis(5);

impl Cluster {
    /// Builds a file of `tests/c/` in the cluster's folder.
    fn build_preload(&self, source: &str) -> Result<PathBuf> {
        let source = checkout().join("tests/c").join(source);
        let name = source.file_stem().unwrap_or_default();
        let library = self.folder().join(name).with_extension("so");
        let output = Command::new("cc")
            .args(["-std=c11", "-Wall", "-Wextra", "-Werror", "-O2", "-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(&source)
            .output()
            .map_err(Failure::while_doing("run cc"))?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            return Err(Failure::new(format!("cc failed:\n{said}")));
        }
        Ok(library)
    }

    /// Enables `Node::set_panic`. Call it before the servers start.
    pub fn prepare_panics(&mut self) -> Result<()> {
        self.preload("thread_panic.c", "PGRAFT_PANIC_CONTROL", Node::panic_control)
    }

    /// Enables `Node::set_clock`. Call it before the servers start.
    pub fn prepare_clock_steps(&mut self) -> Result<()> {
        self.preload("clock_step.c", "PGRAFT_CLOCK_CONTROL", Node::clock_control)
    }

    /// Enables `Node::pause_machine`. Call it before the servers start.
    pub fn prepare_machine_pauses(&mut self) -> Result<()> {
        self.preload("clock_pause.c", "PGRAFT_PAUSE_CONTROL", Node::pause_control)
    }

    /// Lets each flush take a millisecond longer. Call it before the servers start.
    pub fn prepare_slow_flushes(&mut self) -> Result<()> {
        let library = self.build_preload("slow_flush.c")?;
        self.nodes_mut().iter_mut().for_each(|node| node.add_preload(&library));
        Ok(())
    }

    /// Makes every node preload a library, also several. `variable` names the file that controls
    /// the library.
    pub(crate) fn preload(
        &mut self,
        source: &str,
        variable: &'static str,
        control: fn(&Node) -> PathBuf,
    ) -> Result<()> {
        let library = self.build_preload(source)?;
        let ids: Vec<u32> = self.nodes().iter().map(Node::id).collect();
        for id in ids {
            let node = self.node_mut(id);
            let control = control(node);
            node.add_preload(&library);
            node.set_variable(variable, &control);
        }
        Ok(())
    }
}

impl Node {
    /// Replaces a file that controls a library, so that no process reads a partial one.
    fn write_control(&self, control: &Path, text: &str) -> Result<()> {
        let aside = control.with_extension("new");
        self.account.write_file(&aside, text)?;
        let doing = format!("replace \"{}\"", control.display());
        fs::rename(&aside, control).map_err(Failure::while_doing(doing))
    }

    fn clock_control(&self) -> PathBuf {
        self.place.folder.join("clock.step")
    }

    /// Sets the server's wall clock `seconds` ahead of the machine's.
    pub fn set_clock(&self, seconds: i64) -> Result<()> {
        self.write_control(&self.clock_control(), &seconds.to_string())
    }

    fn pause_control(&self) -> PathBuf {
        self.place.folder.join("clock.pause")
    }

    /// Stops every process for this time, which the server's CLOCK_BOOTTIME does not count, as when
    /// a hypervisor pauses its virtual machine.
    pub fn pause_machine(&self, time: Duration) -> Result<()> {
        self.pause();
        sleep(SIGNALS_TAKE);
        // Also processes that have started meanwhile. From now on, none reads the clock.
        self.pause();
        let since_ns = now_ns();
        sleep(time);
        let control = self.pause_control();
        let former = fs::read_to_string(&control).unwrap_or_default();
        let total_ns = former.parse().unwrap_or(0) + now_ns() - since_ns;
        let written = self.write_control(&control, &total_ns.to_string());
        self.resume();
        written
    }

    fn panic_control(&self) -> PathBuf {
        self.place.folder.join("thread.panic")
    }

    /// Makes the next thread of the worker panic whose name starts with `thread` and that reads the
    /// clock.
    pub fn set_panic(&self, thread: &str) -> Result<()> {
        self.write_control(&self.panic_control(), thread)
    }

    /// Whether the thread has panicked.
    pub fn has_panicked(&self) -> bool {
        !self.panic_control().exists()
    }
}
