//! Makes a former primary a standby by the steps in docs/failover.md: stop, `pg_rewind -R`, restore
//! the node's own settings, start.
//!
//! `-R` is required, because it writes `primary_conninfo`: a rewound server is not consistent
//! before it has received WAL, and pgraft can configure only consistent servers.

use std::fs;

use crate::{Cluster, Failure, Node, Result, Stop};

/// The files with a node's own settings, which `pg_rewind` replaces by those of the source.
const OWN_FILES: [&str; 3] = ["node.conf", "standby.conf", "pg_hba.conf"];

/// The way in which a server became a standby.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejoined {
    /// By `pg_rewind`, even if it had nothing to do.
    Rewound,
    /// By a new base backup after `pg_rewind` had failed.
    BackedUp,
}

impl Cluster {
    /// Makes node `old` a standby of node `primary`; see [`Node::rejoin`].
    pub fn rejoin(&mut self, old: u32, primary: u32) -> Result<Rejoined> {
        // A second value for the same server, because `self` cannot be borrowed twice.
        let node = self.node(primary);
        let primary = Node::new(node.place.clone(), &node.install, &node.account);
        self.node_mut(old).rejoin(&primary)
    }
}

impl Node {
    /// Makes this server a standby of that primary and starts it. `raft_data_dir` does not change.
    pub fn rejoin(&mut self, primary: &Node) -> Result<Rejoined> {
        self.halt()?;
        let how = match self.rewind(primary) {
            Ok(()) => {
                self.alter("primary_slot_name = ''")?;
                Rejoined::Rewound
            }
            Err(failure) => {
                println!("node {}: {failure}; a base backup instead", self.id());
                self.copy_again(primary)?;
                Rejoined::BackedUp
            }
        };
        self.start()?;
        Ok(how)
    }

    /// Stops the server in any state.
    fn halt(&mut self) -> Result<()> {
        self.resume();
        if self.stop(Stop::Fast).is_err() {
            self.processes().into_iter().for_each(crate::Process::kill);
        }
        self.await_end_of_children()
    }

    fn copy_again(&self, primary: &Node) -> Result<()> {
        self.keeping_own_files(|node| node.base_backup(primary))?;
        let conninfo = self.conninfo_to(primary);
        self.alter(&format!("primary_conninfo = '{conninfo}'\nprimary_slot_name = ''"))
    }

    /// Removes the changes that the primary does not have.
    fn rewind(&self, primary: &Node) -> Result<()> {
        // Before this checkpoint the primary's control file has the timeline from before the
        // promotion.
        primary.session()?.run("CHECKPOINT")?;
        let source = format!("{} dbname=postgres", self.conninfo_to(primary));
        self.keeping_own_files(|node| {
            let data = node.data().display().to_string();
            // pg_rewind itself recovers a killed server first.
            let arguments = ["-D", &data, "-R", "--source-server", &source, "--no-sync"];
            node.account.run(node.install.program("pg_rewind"), &arguments).map(drop)
        })
    }

    /// Restarts a standby with a recovery target, with which it cannot be promoted, or without one.
    pub fn set_recovery_target(&mut self, is_set: bool) -> Result<()> {
        self.stop(Stop::Fast)?;
        self.alter(&format!("recovery_target_name = '{}'", if is_set { "never" } else { "" }))?;
        self.start()
    }

    /// Adds a line to postgresql.auto.conf, where the last line wins.
    pub fn alter(&self, line: &str) -> Result<()> {
        let file = self.data().join("postgresql.auto.conf");
        let mut text = fs::read_to_string(&file)
            .map_err(Failure::while_doing(format!("read \"{}\"", file.display())))?;
        text.push_str(line);
        text.push('\n');
        self.account.write_file(&file, &text)
    }

    /// Runs `what`, which replaces all files, and restores the node's own settings.
    pub fn keeping_own_files(&self, what: impl FnOnce(&Node) -> Result<()>) -> Result<()> {
        let mut kept = Vec::new();
        for name in OWN_FILES {
            let file = self.data().join(name);
            let text = fs::read_to_string(&file)
                .map_err(Failure::while_doing(format!("read \"{}\"", file.display())))?;
            kept.push((file, text));
        }
        let outcome = what(self);
        for (file, text) in kept {
            self.account.write_file(&file, &text)?;
        }
        outcome
    }
}
