//! Runs Patroni on the servers of a cluster. Each node has its own member of etcd, as each node of
//! pgraft has its own member of Raft.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use pgraft_cluster::{Cluster, Failure, Node, Result, fetch_tool, http, wait_for};
use rustix::process::{Pid, WaitOptions, getpid, set_child_subreaper, waitpid};
use serde_json::json;

use crate::daemons::Daemons;
use crate::etcd::{DIE_WITH_PARENT, Etcd, SETPRIV};

const READY_AT_MOST: Duration = Duration::from_secs(60);
/// The offset of etcd's ports in a cluster's block of ports.
const ETCD_PORTS: u16 = 48;

/// The settings of Patroni that decide the time of a failover, in seconds.
#[derive(Clone, Copy)]
pub struct Settings {
    pub name: &'static str,
    ttl: u64,
    pub loop_wait: u64,
    retry_timeout: u64,
    primary_start_timeout: u64,
}

/// Patroni restarts a crashed server, and fails over only if that takes five minutes.
pub const DEFAULT: Settings = Settings {
    name: "default",
    ttl: 30,
    loop_wait: 10,
    retry_timeout: 10,
    primary_start_timeout: 300,
};

/// The lowest values that Patroni accepts. It replaces a crashed server at once.
pub const FASTEST: Settings =
    Settings { name: "fastest", ttl: 20, loop_wait: 1, retry_timeout: 3, primary_start_timeout: 0 };

/// Returns the folder of the programs `patroni` and `etcd`, and downloads them the first time.
pub fn fetch() -> Result<PathBuf> {
    fetch_tool("fetch-patroni", &[]).map(PathBuf::from)
}

/// The same folder, if an earlier benchmark has downloaded them.
pub fn installed() -> Option<PathBuf> {
    let mut programs = std::fs::read_dir(".pg/python").ok()?.flatten();
    programs.any(|it| it.file_name().to_string_lossy().starts_with("patroni")).then(fetch)?.ok()
}

/// Patroni and etcd on all nodes. They are killed when the value is dropped.
pub struct Patroni {
    /// The versions of both, as they print them.
    pub versions: String,
    program: PathBuf,
    /// In the order of the nodes.
    daemons: Vec<Child>,
    etcd: Etcd,
    /// Its end stops [`reap_servers`].
    _reaper: Sender<()>,
}

impl Drop for Patroni {
    fn drop(&mut self) {
        self.daemons.iter_mut().for_each(crate::etcd::kill);
        let _ = set_child_subreaper(None); // it succeeded before
    }
}

impl Patroni {
    /// Starts etcd and Patroni for a cluster whose servers are stopped. Patroni starts the servers.
    pub fn start_all(cluster: &Cluster, programs: &Path, settings: Settings) -> Result<Patroni> {
        let first = cluster.node(1);
        let etcd_port = first.place.pg_port + ETCD_PORTS;
        let etcd = Etcd::start(&programs.join("etcd"), cluster.folder(), etcd_port)?;
        let etcd = etcd.ok_or_else(|| Failure::new("could not run etcd"))?;
        let program = programs.join("patroni");
        let version = first.account.run(&program, &["--version"])?;
        let versions = format!("{} with {}", version.trim(), etcd.version);
        let (_reaper, stopped) = channel();
        let mut patroni = Patroni { versions, program, daemons: Vec::new(), etcd, _reaper };
        // Patroni takes a zombie for a running postmaster, and the init process of a container may
        // leave zombies for seconds. So the benchmark adopts the postmasters, and waits for them.
        set_child_subreaper(Some(getpid())).map_err(Failure::while_doing("adopt processes"))?;
        std::thread::spawn(move || reap_servers(&stopped));
        for node in cluster.nodes() {
            node.write_private("patroni.yml", &configuration(node, &patroni.etcd, settings))?;
            patroni.daemons.push(patroni.spawn(node)?);
            // The standbys need a leader when they start.
            wait_for("Patroni has a primary", READY_AT_MOST, || {
                Ok((http::get(&first.api_address(), "/primary")?.status == 200).then_some(()))
            })?;
        }
        Ok(patroni)
    }

    /// Runs `patronictl` without its questions.
    fn control(&self, node: &Node, command: &[&str]) -> Result<()> {
        let file = node.place.folder.join("patroni.yml").display().to_string();
        let arguments = [&["-c", &file], command, &["--force"]].concat();
        node.account.run(self.program.with_file_name("patronictl"), &arguments).map(drop)
    }

    fn spawn(&self, node: &Node) -> Result<Child> {
        let folder = &node.place.folder;
        let log = || {
            let file = OpenOptions::new().create(true).append(true).open(node.log_file());
            file.map_err(Failure::while_doing("open the log of the server"))
        };
        let mut command = node.command(SETPRIV);
        command.args(DIE_WITH_PARENT).arg(&self.program).arg(folder.join("patroni.yml"));
        // The server inherits the log.
        command.stdout(log()?).stderr(log()?);
        command.spawn().map_err(Failure::while_doing("start Patroni"))
    }
}

impl Daemons for Patroni {
    fn switch_over(&self, from: &Node, to: u32) -> Result<()> {
        self.control(from, &["switchover", "--candidate", &format!("node{to}")])
    }

    fn reinit(&self, primary: &Node, standby: u32) -> Result<()> {
        self.control(primary, &["reinit", "bench", &format!("node{standby}")])
    }

    fn kill(&mut self, node: &Node) {
        let index = node.id() as usize - 1;
        crate::etcd::kill(&mut self.daemons[index]);
        self.etcd.kill(index);
    }

    fn start(&mut self, node: &Node) -> Result<()> {
        let index = node.id() as usize - 1;
        self.etcd.restart(index)?;
        self.daemons[index] = self.spawn(node)?;
        Ok(())
    }
}

/// Waits for the adopted processes of servers that have ended, until the channel closes.
fn reap_servers(stopped: &Receiver<()>) {
    let read = |file: String| std::fs::read_to_string(file).unwrap_or_default();
    while stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout) {
        for pid in read(format!("/proc/self/task/{}/children", std::process::id())).split(' ') {
            if read(format!("/proc/{pid}/stat")).contains(" (postgres) Z ")
                && let Some(pid) = pid.parse().ok().and_then(Pid::from_raw)
            {
                let _ = waitpid(Some(pid), WaitOptions::NOHANG); // the status is not needed
            }
        }
    }
}

/// The text of patroni.yml. JSON is valid YAML.
fn configuration(node: &Node, etcd: &Etcd, settings: Settings) -> String {
    let user = json!({ "username": "postgres" });
    let parameters = json!({ "wal_keep_size": "3GB", "max_connections": 600 });
    json!({
        "scope": "bench",
        "name": format!("node{}", node.id()),
        "restapi": { "listen": node.api_address(), "connect_address": node.api_address() },
        "etcd3": { "hosts": etcd.addresses() },
        "bootstrap": {
            "dcs": {
                "ttl": settings.ttl,
                "loop_wait": settings.loop_wait,
                "retry_timeout": settings.retry_timeout,
                "primary_start_timeout": settings.primary_start_timeout,
                // A former primary must become a standby again for the next repetition.
                "postgresql": { "use_pg_rewind": true, "parameters": parameters },
            },
        },
        "postgresql": {
            "listen": node.pg_address(),
            "connect_address": node.pg_address(),
            "data_dir": node.data(),
            "bin_dir": node.install.bin,
            "pgpass": node.place.folder.join("pgpass"),
            "authentication": { "superuser": user, "replication": user },
            "parameters": { "unix_socket_directories": "" },
        },
        // A watchdog would reset this machine after a kill.
        "watchdog": { "mode": "off" },
    })
    .to_string()
}
