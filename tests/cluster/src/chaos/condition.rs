//! Conditions under which faults happen: a server is being cloned, a standby is busy or receives no
//! WAL, or a bulk load runs.

use std::fmt;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use crate::account::remove_folder;
use crate::process::Process;
use crate::random::Random;
use crate::{Cluster, Failure, Node, Result, Session, wait_for};

use super::strike::begin;

/// A table that is created before the first round.
pub(crate) const TABLES: &str = "CREATE TABLE busy AS SELECT generate_series(1, 1000) AS a;
                                 CREATE TABLE loaded (a int, b text)";
/// About 60 MB of WAL, a second or two.
const LOAD: &str = "TRUNCATE loaded;
    INSERT INTO loaded SELECT a, repeat(md5(a::text), 8) FROM generate_series(1, 200000) a";
/// A rate at which a base backup of 30 MB takes as long as the faults.
const BACKUP_RATE: &str = "--max-rate=2M";
const WALSENDER_GONE_AT_MOST: Duration = Duration::from_secs(5);

/// The kind of condition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Activity {
    /// The standby is down, and a base backup is taken for it, as ramd does.
    Clone,
    /// A transaction of the standby keeps it from replaying a VACUUM.
    Query,
    /// The primary's `pg_hba.conf` refuses the standby.
    Refused,
    /// SIGSTOP of the standby's WAL receiver.
    ReceiverStopped,
    /// A single transaction writes 60 MB on the primary.
    BulkLoad,
}

const ACTIVITIES: [Activity; 5] = [
    Activity::Clone,
    Activity::Query,
    Activity::Refused,
    Activity::ReceiverStopped,
    Activity::BulkLoad,
];

/// A condition and the standbys that it concerns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Condition {
    /// The kind.
    pub activity: Activity,
    /// The number of the standby, in the order of the ids; `None`: all standbys.
    pub standby: Option<usize>,
}

impl Condition {
    /// Every other round has a condition. Always draws as many random numbers.
    pub(crate) fn draw(random: &mut Random, nodes: usize) -> Option<Condition> {
        let activity = ACTIVITIES[random.index(ACTIVITIES.len())];
        let standby = random.index(nodes - 1);
        let standby = (random.below(2) == 0).then_some(standby);
        (random.below(2) == 0).then_some(Condition { activity, standby })
    }

    /// The ids of the standbys that it concerns.
    pub(crate) fn standbys(self, cluster: &Cluster, primary: u32) -> Vec<u32> {
        let standbys = cluster.nodes().iter().map(Node::id).filter(|id| *id != primary);
        let chosen = |at: usize| self.standby.is_none_or(|standby| standby == at);
        standbys.enumerate().filter(|(at, _)| chosen(*at)).map(|(_, id)| id).collect()
    }

    /// Whether standbys may lack more than the most recent WAL.
    pub(crate) fn delays_replication(self) -> bool {
        !matches!(self.activity, Activity::Query)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.activity {
            Activity::Clone => "clone",
            Activity::Query => "query on",
            Activity::Refused => "refuse",
            Activity::ReceiverStopped => "freeze WAL receiver of",
            Activity::BulkLoad => return f.write_str("bulk load"),
        })?;
        match self.standby {
            Some(number) => write!(f, " standby {}", number + 1),
            None => f.write_str(" all standbys"),
        }
    }
}

/// A condition that must be ended after the faults.
#[derive(Default)]
pub(crate) struct Running {
    backups: Vec<(Child, PathBuf)>,
    queries: Vec<Session>,
    /// The primary whose `pg_hba.conf` begins with these lines.
    refusing: Option<(u32, String)>,
}

impl Running {
    /// Begins the condition on a healthy cluster.
    pub fn begin(cluster: &mut Cluster, condition: Condition, primary: u32) -> Result<Running> {
        let ids = condition.standbys(cluster, primary);
        let mut running = Running::default();
        match condition.activity {
            Activity::Clone => {
                for id in ids {
                    cluster.node_mut(id).kill_all();
                    running.backups.push(base_backup(cluster, id, primary)?);
                }
            }
            Activity::Query => {
                for id in ids {
                    let mut session = cluster.node(id).session()?;
                    session.run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM busy")?;
                    running.queries.push(session);
                }
                let mut session = cluster.node(primary).session()?;
                session.run("UPDATE busy SET a = a + 1")?;
                session.run("VACUUM busy")?;
            }
            Activity::Refused => {
                let line = |id: &u32| {
                    format!("host replication all {}/32 reject\n", cluster.node(*id).place.host)
                };
                let lines: String = ids.iter().map(line).collect();
                let node = cluster.node(primary);
                change_hba(node, |text| format!("{lines}{text}"))?;
                let names: Vec<String> = ids.iter().map(|id| format!("'pgraft_{id}'")).collect();
                let end = format!(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_replication \
                     WHERE application_name IN ({})",
                    names.join(", "),
                );
                node.session()?.run(&end)?;
                running.refusing = Some((primary, lines));
            }
            Activity::ReceiverStopped => {
                let processes = ids.iter().flat_map(|id| cluster.node(*id).processes());
                let is_receiver = |process: &Process| process.title().contains(" walreceiver");
                // These processes continue together with the other stopped ones.
                processes.filter(is_receiver).for_each(Process::pause);
            }
            Activity::BulkLoad => begin(cluster.node(primary), &[LOAD]),
        }
        Ok(running)
    }

    /// Ends the condition.
    pub fn end(mut self, cluster: &Cluster) -> Result<()> {
        match self.refusing.take() {
            Some((id, lines)) => change_hba(cluster.node(id), |text| text.replacen(&lines, "", 1)),
            None => Ok(()),
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        for (mut backup, folder) in self.backups.drain(..) {
            // pg_basebackup and its child process that receives WAL. They may have ended already.
            let group = i32::try_from(backup.id()).ok().and_then(Pid::from_raw);
            let _ = group.map(|group| kill_process_group(group, Signal::KILL));
            let _ = backup.wait();
            let _ = remove_folder(&folder); // goes with the cluster's folder at the latest
        }
    }
}

/// Takes a base backup of the primary, as ramd does for node `id`, which is down.
fn base_backup(cluster: &Cluster, id: u32, primary: u32) -> Result<(Child, PathBuf)> {
    let (node, source) = (cluster.node(id), cluster.node(primary));
    let name = format!("pgraft_{id}");
    let used = format!("SELECT active FROM pg_replication_slots WHERE slot_name = '{name}'");
    let mut session = source.session()?;
    wait_for("the slot is free", WALSENDER_GONE_AT_MOST, || {
        Ok((!session.is_true(&used)?).then_some(()))
    })?;
    let folder = cluster.folder().join(format!("clone-of-{id}"));
    remove_folder(&folder)?;
    let mut command = node.command(&node.postgres_program("pg_basebackup").display().to_string());
    command.args(["-d", &node.conninfo_to(source), "--slot", &name, "--no-sync", "-c", "fast"]);
    command.args(["-X", "stream", BACKUP_RATE, "-D"]).arg(&folder);
    // Its errors are expected: the faults cause them.
    command.process_group(0).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.spawn().map_err(Failure::while_doing("start pg_basebackup"))?;
    Ok((child, folder))
}

/// Replaces a server's `pg_hba.conf`, which it reads again if it runs.
fn change_hba(node: &Node, change: impl Fn(&str) -> String) -> Result<()> {
    let file = node.data().join("pg_hba.conf");
    let text = fs::read_to_string(&file).map_err(Failure::while_doing("read pg_hba.conf"))?;
    fs::write(&file, change(&text)).map_err(Failure::while_doing("write pg_hba.conf"))?;
    node.postmaster().into_iter().for_each(|postmaster| postmaster.signal(Signal::HUP));
    Ok(())
}
