//! pgbench, run against one server for some seconds.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use pgraft_cluster::{Account, Cluster, Failure, Node, Process, Result};
use rustix::process::Signal;

/// pgbench is ended this long after its run time, in case the server hangs.
const GRACE_SECONDS: u32 = 30;
const TRANSACTIONS_AT_MOST: u32 = 900;

/// The pgbench program of the cluster's PostgreSQL installation, which runs as the servers'
/// account.
pub struct Pgbench {
    program: String,
    port: String,
    account: Account,
}

impl Pgbench {
    /// Creates a runner for this server.
    pub fn on(cluster: &Cluster, node: &Node) -> Result<Pgbench> {
        Ok(Pgbench {
            program: cluster.install().program("pgbench").display().to_string(),
            port: node.place.pg_port.to_string(),
            account: Account::choose()?,
        })
    }

    fn run(&self, at_most_seconds: u32, arguments: &[&str]) -> Result<String> {
        let at_most = at_most_seconds.to_string();
        let mut all = vec![at_most.as_str(), &self.program];
        all.extend(["-h", "127.0.0.1", "-p", &self.port, "-U", "postgres"]);
        all.extend(arguments);
        self.account.run("/usr/bin/timeout", &all)
    }

    /// Creates the tables of TPC-B.
    pub fn initialize(&self, scale: u32) -> Result<()> {
        self.run(120, &["--initialize", "--quiet", "-s", &scale.to_string()]).map(drop)
    }

    /// Runs TPC-B and returns the transactions per second. pgbench vacuums the small tables first.
    pub fn tpcb(&self, clients: u32, seconds: u32) -> Result<f64> {
        self.tps(clients, seconds, &[])
    }

    /// Runs prepared queries for single accounts. Returns their number per second.
    pub fn select(&self, clients: u32, seconds: u32) -> Result<f64> {
        self.tps(clients, seconds, &["-nS", "-j", "1"])
    }

    /// Starts pgbench with these arguments, and with `options` for its sessions. It creates
    /// `folder` for its log.
    pub fn start(&self, arguments: &str, options: &str, folder: PathBuf) -> Result<Running> {
        self.account.make_folder(&folder)?;
        let mut command = self.account.command(&self.program);
        command.args(["-h", "127.0.0.1", "-p", &self.port, "-U", "postgres", "--log"]);
        command.args(["-T", &TRANSACTIONS_AT_MOST.to_string()]).args(arguments.split(' '));
        command.arg("postgres").env("PGOPTIONS", options);
        let child = command.current_dir(&folder).stdout(Stdio::null()).spawn();
        Ok(Running { child: child.map_err(Failure::while_doing("start pgbench"))?, folder })
    }

    /// Runs the statement in this file with one client. Returns the transactions per second.
    pub fn statement(&self, file: &Path, seconds: u32) -> Result<f64> {
        self.tps(1, seconds, &["--no-vacuum", "-f", &file.display().to_string()])
    }

    /// Runs the statement in this file as a prepared statement. Returns the transactions per
    /// second. The latencies are written to files whose names begin with `prefix`, in a folder to
    /// which the servers' account can write.
    pub fn latencies(&self, file: &Path, clients: u32, seconds: u32, prefix: &Path) -> Result<f64> {
        let prefix = format!("--log-prefix={}", prefix.display());
        let file = file.display().to_string();
        // One thread serves all clients, because more threads would compete with the servers for
        // CPU time.
        let more = ["--no-vacuum", "--log", &prefix, "-f", &file, "-j", "1"];
        self.tps(clients, seconds, &more)
    }

    /// Runs the statements in this file a number of times with each client. The variable `n` is 0
    /// at first.
    pub fn transactions(&self, file: &Path, clients: u32, each: u32) -> Result<()> {
        let (clients, each) = (clients.to_string(), each.to_string());
        let file = file.display().to_string();
        let ours = ["-M", "prepared", "-j", "1", "-c", &clients, "-t", &each, "--no-vacuum"];
        self.run(TRANSACTIONS_AT_MOST, &[&ours[..], &["-D", "n=0", "-f", &file]].concat()).map(drop)
    }

    fn tps(&self, clients: u32, seconds: u32, more: &[&str]) -> Result<f64> {
        let (clients, time) = (clients.to_string(), seconds.to_string());
        let ours = ["-M", "prepared", "-c", &clients, "-j", &clients, "-T", &time];
        let output = self.run(seconds + GRACE_SECONDS, &[&ours, more].concat())?;
        let tps = output.lines().find_map(|line| line.strip_prefix("tps = "));
        tps.and_then(|rest| rest.split_whitespace().next()?.parse().ok())
            .ok_or_else(|| Failure::new(format!("pgbench printed no tps: {output}")))
    }
}

/// A pgbench in the background. It is killed when this is dropped.
pub struct Running {
    child: Child,
    folder: PathBuf,
}

impl Running {
    pub fn process(&self) -> Process {
        Process { pid: self.child.id() }
    }

    /// Ends the run. Returns the Unix time at which each transaction has ended, in ascending order.
    pub fn finish(mut self) -> Result<Vec<f64>> {
        self.process().resume();
        // pgbench takes this signal for the end of its time.
        self.process().signal(Signal::ALARM);
        if !self.child.wait().is_ok_and(|status| status.success()) {
            return Err(Failure::new("pgbench has failed"));
        }
        let mut ends =
            take_log(&self.folder, |fields| Some(fields.get(4)? + fields.get(5)? / 1e6))?;
        ends.sort_by(f64::total_cmp);
        Ok(ends)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

/// Returns a value for each transaction in pgbench's logs, and removes the logs. The fields are the
/// client, the transaction, its microseconds, the script, and its end in seconds and microseconds.
pub fn take_log(folder: &Path, value: impl Fn(&[f64]) -> Option<f64>) -> Result<Vec<f64>> {
    let doing = || Failure::while_doing(format!("read what pgbench wrote to {}", folder.display()));
    let fields = |line: &str| Vec::from_iter(line.split(' ').map_while(|it| it.parse().ok()));
    let mut values = Vec::new();
    for file in fs::read_dir(folder).map_err(doing())?.flatten() {
        let text = fs::read_to_string(file.path()).map_err(doing())?;
        values.extend(text.lines().filter_map(|line| value(&fields(line))));
        fs::remove_file(file.path()).map_err(doing())?;
    }
    if values.is_empty() {
        return Err(Failure::new("pgbench wrote no times"));
    }
    Ok(values)
}
