//! A witness. It works in the empty data directory of its node, where the functions that signal the
//! processes of a server find it.

use std::fs::OpenOptions;
use std::process::Stdio;

use crate::check::expect;
use crate::{Failure, Node, Result};

impl Node {
    /// Writes the pgraft.conf of a witness with these peers and further lines.
    pub fn make_witness(&self, peers: &[String], more: &str) -> Result<()> {
        self.account.make_folder(&self.place.folder)?;
        self.account.make_folder(&self.data())?;
        self.configure_pgraft(peers, true, more)
    }

    /// Starts the witness in the background, unless it runs.
    pub fn start_witness(&self) -> Result<()> {
        if !self.processes().is_empty() {
            return Ok(());
        }
        let log = OpenOptions::new().create(true).append(true).open(self.log_file());
        let mut command = self.account.command("/usr/bin/setsid");
        command
            .arg("--fork")
            .arg(self.install.program("pgraft-witness"))
            .arg("--config")
            .arg(self.conf_file());
        command.current_dir(self.data()).stdin(Stdio::null()).stdout(Stdio::null());
        let status = self
            .in_namespace(|| log.and_then(|log| command.stderr(log).status()))?
            .map_err(Failure::while_doing("start the witness"))?;
        expect(status.success(), || self.log_tail(5))
    }
}
