//! Makes a former primary a standby by the steps in docs/failover.md: stop, `pg_rewind -R`, restore
//! the node's own settings, start.
//!
//! `-R` is required, because it writes `primary_conninfo`: a rewound server is not consistent
//! before it has received WAL, and pgraft can configure only consistent servers.

use std::fs;
use std::time::{Duration, Instant};

use crate::{Cluster, Failure, Node, Result, Status, Stop};

/// The files with a node's own settings, which `pg_rewind` replaces by those of the source.
const OWN_FILES: [&str; 3] = ["node.conf", "standby.conf", "pg_hba.conf"];

/// The deadline for a new primary. An idle machine needs two seconds.
const PRIMARY_AT_MOST: Duration = Duration::from_secs(60);
/// The `last_error` of a standby that has received WAL from a former primary.
const DIVERGED: &str = "WAL that is not in the primary's history";
/// The message of a standby that needs older WAL than a new copy of the primary has.
const WAL_REMOVED: &str = "has already been removed";
/// The time after which the test looks for standbys that cannot stream.
const USUALLY_STREAMING: Duration = Duration::from_secs(6);
/// The deadline for a standby to stream. PostgreSQL tries to connect every 5 s.
const STREAMING_AT_MOST: Duration = Duration::from_secs(25);
/// The deadline for a healthy cluster.
const RECOVERED_AT_MOST: Duration = Duration::from_secs(150);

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
        let primary = self.second(primary);
        self.node_mut(old).rejoin(&primary)
    }

    /// A second value for the same server, because `self` cannot be borrowed twice.
    fn second(&self, id: u32) -> Node {
        let node = self.node(id);
        Node::new(node.place.clone(), &node.install, &node.account)
    }

    /// Repairs the cluster as an operator does: starts stopped servers, and makes former primaries
    /// and other servers that cannot follow the primary its standbys. Fails if a standby does not
    /// follow for another reason. Returns the primary and the repaired servers.
    pub fn recover(&mut self) -> Result<(u32, Vec<(u32, Rejoined)>)> {
        let until = Instant::now() + RECOVERED_AT_MOST;
        let mut rejoined = Vec::new();
        loop {
            let primary = self.await_primary(PRIMARY_AT_MOST)?;
            self.start_all()?;
            for id in self.deposed(primary) {
                rejoined.push((id, self.rejoin(id, primary)?));
            }
            let mut streaming = self.await_streaming(primary, USUALLY_STREAMING);
            if streaming.is_err() {
                if Instant::now() < until && self.repair_standbys(primary, &mut rejoined)? {
                    continue;
                }
                streaming = self.await_streaming(primary, STREAMING_AT_MOST);
            }
            // A late effect of a fault may have changed the primary.
            let has_moved = !self.node(primary).is_open_primary();
            match streaming {
                Ok(()) if !has_moved => return Ok((primary, rejoined)),
                Err(failure) if !has_moved || Instant::now() > until => {
                    return Err(self.with_logs_of_lagging(primary, &failure));
                }
                _ => {}
            }
        }
    }

    /// Adds the logs of the standbys that do not stream to the failure.
    fn with_logs_of_lagging(&self, primary: u32, failure: &Failure) -> Failure {
        let mut text = failure.to_string();
        for id in self.not_streaming(primary).unwrap_or_default() {
            let log = self.node(id).log_tail(25);
            text.push_str(&format!("\n---- node {id} does not follow, end of its log\n{log}"));
        }
        Failure::new(text)
    }

    /// Servers that are not in recovery, without the primary.
    fn deposed(&self, primary: u32) -> Vec<u32> {
        let others = self.nodes().iter().filter(|node| node.id() != primary);
        others.filter(|node| node.is_primary()).map(Node::id).collect()
    }

    /// Repairs the standbys that cannot follow the primary, as ramd does, and adds them to
    /// `rejoined`. Returns whether there were some.
    fn repair_standbys(
        &mut self,
        primary: u32,
        rejoined: &mut Vec<(u32, Rejoined)>,
    ) -> Result<bool> {
        let before = rejoined.len();
        for id in self.not_streaming(primary).unwrap_or_default() {
            let node = self.node(id);
            if Status::of(node).is_ok_and(|status| status.get("last_error").contains(DIVERGED)) {
                rejoined.push((id, self.rejoin(id, primary)?));
            } else if node.log_tail(10).contains(WAL_REMOVED) {
                let source = self.second(primary);
                self.node_mut(id).replace(&source)?;
                rejoined.push((id, Rejoined::BackedUp));
            }
        }
        Ok(rejoined.len() > before)
    }

    /// Standbys without a connection to the primary.
    fn not_streaming(&self, primary: u32) -> Result<Vec<u32>> {
        if !self.node(primary).is_open_primary() {
            return Ok(Vec::new());
        }
        let sql = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'";
        let rows = self.node(primary).session()?.rows(sql)?;
        let there: Vec<&str> = rows.iter().filter_map(|row| row[0].as_deref()).collect();
        let others = self.nodes().iter().map(Node::id).filter(|id| *id != primary);
        Ok(others.filter(|id| !there.contains(&format!("pgraft_{id}").as_str())).collect())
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

    /// Replaces the data of this standby by a new base backup of the primary.
    fn replace(&mut self, primary: &Node) -> Result<()> {
        self.halt()?;
        self.copy_again(primary)?;
        self.start()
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
