//! pgbench, run against one server for some seconds.

use std::path::Path;

use pgraft_cluster::{Account, Cluster, Failure, Node, Result};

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

    /// Runs queries for single accounts, with this protocol and this value of `pgraft.read`.
    /// Returns their number per second.
    pub fn select(
        &self,
        protocol: &str,
        read: Option<&str>,
        clients: u32,
        seconds: u32,
    ) -> Result<f64> {
        let option = read.map_or(String::new(), |read| format!("-cpgraft.read={read}"));
        self.tps(
            clients,
            seconds,
            &["-nS", "-M", protocol, "-j", "1", &format!("dbname=postgres options='{option}'")],
        )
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
