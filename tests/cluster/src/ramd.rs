//! ramd of a node: its configuration, processes, log and persistent state.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::check::{SOON, await_version, equal};
use crate::{Cluster, Failure, Node, Result, wait_for};

/// The token for changes through the API of ramd.
pub const API_TOKEN: &str = "everybody-knows-this-token";
/// The offset of the API ports in a cluster's block of ports.
const API_PORTS: u16 = 32;

/// A new copy of a server takes some seconds on a busy machine.
const HEALTHY_AT_MOST: Duration = Duration::from_secs(90);

/// A running ramd. Dropping the value kills it and prints the end of its log.
#[derive(Debug)]
pub struct Ramd {
    /// The node id.
    pub id: u32,
    child: Option<Child>,
    log: PathBuf,
    is_quiet: bool,
}

impl Node {
    /// The node's ramd.conf.
    pub fn ramd_conf(&self) -> PathBuf {
        self.place.folder.join("ramd.conf")
    }

    /// The directory of ramd's persistent state.
    pub fn ramd_state(&self) -> PathBuf {
        self.place.folder.join("ramd")
    }

    /// The port of ramd's API.
    pub fn api_port(&self) -> u16 {
        self.place.pg_port + API_PORTS
    }

    /// `host:port` of the API. The host is that of the server, so that a partition affects both.
    pub fn api_address(&self) -> String {
        format!("{}:{}", self.place.host, self.api_port())
    }

    /// The URL of the API.
    pub fn api_url(&self) -> String {
        format!("http://{}", self.api_address())
    }

    /// The file with [`API_TOKEN`].
    pub fn token_file(&self) -> PathBuf {
        self.place.folder.join("token")
    }

    /// Writes ramd.conf with the required settings, short pauses after failures, and `more`.
    pub fn configure_ramd(&self, more: &str) -> Result<()> {
        let text = format!(
            "postgresql_data_directory = {data}\n\
             pgraft_config_file = {pgraft}\n\
             postgresql_log_file = {log}\n\
             ramd_state_directory = {state}\n\
             retry_interval_ms = 500\n\
             retry_interval_max_ms = 3000\n\
             ramd_log_level = debug\n\
             http_bind_address = {host}\n\
             http_port = {port}\n\
             http_token_file = {token}\n\
             {more}\n",
            data = self.data().display(),
            pgraft = self.conf_file().display(),
            log = self.log_file().display(),
            state = self.ramd_state().display(),
            host = self.place.host,
            port = self.api_port(),
            token = self.token_file().display(),
        );
        self.write_private("token", API_TOKEN)?;
        self.account.write_file(&self.ramd_conf(), &text)
    }

    /// Writes a postgresql.conf outside the data directory, for a node that has none yet. Returns
    /// the line of ramd.conf that names it.
    pub fn configure_outside(&self) -> Result<String> {
        let file = self.write_private("postgresql.conf", &self.settings(true, "fsync = off"))?;
        Ok(format!("postgresql_config_file = {}", file.display()))
    }

    /// Writes a file in the node's folder that only the server's account may read.
    pub fn write_private(&self, name: &str, text: &str) -> Result<PathBuf> {
        let file = self.place.folder.join(name);
        self.account.write_private(&file, text)?;
        Ok(file)
    }

    /// A command that runs ramd as the servers' account with this configuration file.
    fn ramd_command(&self, conf: &Path) -> Command {
        let mut command = self.account.command(self.install.program("ramd"));
        command.arg(format!("--config={}", conf.display()));
        // ramd starts the server, and must use the same wall clock.
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs ramd with these options until it exits.
    pub fn run_ramd(&self, options: &[&str]) -> Result<Output> {
        self.run_ramd_with(&self.ramd_conf(), options)
    }

    /// Runs ramd with another configuration file until it exits.
    pub fn run_ramd_with(&self, conf: &Path, options: &[&str]) -> Result<Output> {
        let mut command = self.ramd_command(conf);
        let output = self.in_namespace(|| command.args(options).output())?;
        output.map_err(Failure::while_doing("run ramd"))
    }

    /// Starts the node's ramd.
    pub fn start_ramd(&self) -> Result<Ramd> {
        self.start_ramd_with(&[])
    }

    /// Starts the node's ramd with options.
    pub fn start_ramd_with(&self, options: &[&str]) -> Result<Ramd> {
        self.start_ramd_in(Path::new("/"), options)
    }

    /// Starts the node's ramd with options and this working directory.
    pub fn start_ramd_in(&self, folder: &Path, options: &[&str]) -> Result<Ramd> {
        let log = self.place.folder.join("ramd.log");
        let file = OpenOptions::new().create(true).append(true).open(&log);
        let file = file.map_err(Failure::while_doing(format!("open \"{}\"", log.display())))?;
        let again = file.try_clone().map_err(Failure::while_doing("duplicate a handle"))?;
        let mut command = self.ramd_command(&self.ramd_conf());
        command.current_dir(folder);
        command.args(options).stdin(Stdio::null()).stdout(file).stderr(again);
        let child =
            self.in_namespace(|| command.spawn())?.map_err(Failure::while_doing("start ramd"))?;
        Ok(Ramd { id: self.id(), child: Some(child), log, is_quiet: false })
    }

    fn ramd_pid_file(&self) -> PathBuf {
        self.place.folder.join("ramd.pid")
    }

    /// The process of the ramd that runs in the background, if any.
    fn ramd_process(&self) -> Option<Pid> {
        let text = fs::read_to_string(self.ramd_pid_file()).ok()?;
        let pid: i32 = text.trim().parse().ok()?;
        // The pid of a killed ramd may now belong to the ramd of another node.
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let conf = self.ramd_conf().display().to_string();
        Pid::from_raw(pid).filter(|_| command.contains(&conf))
    }

    /// Ends the ramd in the background, and waits until it has ended.
    pub fn end_ramd(&self) -> Result<()> {
        let Some(pid) = self.ramd_process() else { return Ok(()) };
        let _ = kill_process(pid, Signal::TERM); // it may have ended already
        wait_for(&format!("ramd of node {} has ended", self.id()), Duration::from_secs(30), || {
            Ok(self.ramd_process().is_none().then_some(()))
        })
    }

    /// Runs `pgraftctl` with the API of this node. Returns its exit status and its output.
    pub fn pgraftctl(&self, arguments: &[&str]) -> Result<(i32, String)> {
        self.pgraftctl_with(&[], arguments)
    }

    /// The same with environment variables.
    pub fn pgraftctl_with(
        &self,
        variables: &[(&str, &str)],
        arguments: &[&str],
    ) -> Result<(i32, String)> {
        let output = self.pgraftctl_command(arguments).envs(variables.iter().copied()).output();
        let output = output.map_err(Failure::while_doing("run pgraftctl"))?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.code().unwrap_or(-1), String::from_utf8_lossy(&text).into_owned()))
    }

    /// The same for a test that does not wait for its end.
    pub fn pgraftctl_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.install.program("pgraftctl"));
        command.args(arguments).env("PGRAFT_URL", self.api_url());
        command.env("PGRAFT_TOKEN_FILE", self.token_file());
        command
    }

    /// Runs `pgraftctl` with arguments that must succeed.
    pub fn change(&self, arguments: &[&str]) -> Result<String> {
        let (code, text) = self.pgraftctl(arguments)?;
        println!("pgraftctl {}: {text}", arguments.join(" "));
        equal(code, 0, &format!("{arguments:?}: {text}"))?;
        Ok(text)
    }

    /// Repeats a command of `pgraftctl` until its output contains `part`.
    pub fn await_output(&self, arguments: &[&str], part: &str) -> Result<()> {
        wait_for(&format!("node {}: {arguments:?} says \"{part}\"", self.id()), SOON, || {
            let (_, text) = self.pgraftctl(arguments)?;
            if text.contains(part) { Ok(Some(())) } else { Err(Failure::new(text)) }
        })
    }

    /// Waits until `pgraftctl status` finds no problem in the cluster.
    pub fn await_healthy_cluster(&self) -> Result<()> {
        wait_for(&format!("node {} shows a healthy cluster", self.id()), HEALTHY_AT_MOST, || {
            let (code, text) = self.pgraftctl(&["status"])?;
            if code == 0 { Ok(Some(())) } else { Err(Failure::new(text)) }
        })
    }

    /// The lines of ramd's history, each a JSON object.
    pub fn ramd_history(&self) -> Vec<String> {
        let text = fs::read_to_string(self.ramd_state().join("history.jsonl")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// The number of events with this name in ramd's history that contain `part`.
    pub fn ramd_did(&self, name: &str, part: &str) -> usize {
        let name = format!("\"name\":\"{name}\"");
        let lines = self.ramd_history();
        lines.iter().filter(|line| line.contains(&name) && line.contains(part)).count()
    }

    /// ramd's persistent state.
    pub fn ramd_state_file(&self) -> String {
        fs::read_to_string(self.ramd_state().join("state.json")).unwrap_or_default()
    }

    /// The data directories that were replaced.
    pub fn old_data(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.place.folder).into_iter().flatten().flatten();
        let is_old = |path: &Path| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("data.old-"))
        };
        entries.map(|entry| entry.path()).filter(|path| is_old(path)).collect()
    }
}

impl Ramd {
    /// The process id.
    ///
    /// # Panics
    /// If ramd was killed.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("a ramd that was not killed").id()
    }

    /// Does not print the log at the end.
    pub fn quiet(mut self) -> Ramd {
        self.is_quiet = true;
        self
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill(); // it may have ended already
            let _ = child.wait(); // the status is not needed
        }
    }

    /// Sends SIGTERM and waits until ramd has ended. Returns whether its exit status was 0.
    pub fn terminate(&mut self) -> Result<bool> {
        let Some(mut child) = self.child.take() else { return Ok(false) };
        if let Some(pid) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM); // it may have ended already
        }
        let status = child.wait().map_err(Failure::while_doing("wait for ramd"))?;
        Ok(status.success())
    }

    /// Whether ramd runs.
    pub fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// The log of ramd.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Ramd {
    fn drop(&mut self) {
        self.kill();
        if self.is_quiet {
            return;
        }
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let end = lines[lines.len().saturating_sub(30)..].join("\n");
        println!("---- ramd of node {}, end of its log\n{end}", self.id);
    }
}

impl Cluster {
    /// Starts a ramd for each node.
    pub fn start_ramds(&self, more: &str) -> Result<Vec<Ramd>> {
        let urls: Vec<String> = self.nodes().iter().map(Node::api_url).collect();
        let more = format!("http_cluster_urls = \"{}\"\n{more}", urls.join(", "));
        let start = |node: &Node| {
            node.configure_ramd(&more)?;
            node.start_ramd()
        };
        self.nodes().iter().map(start).collect()
    }

    /// The same, and waits until the cluster is healthy and has all functions.
    pub fn start_healthy(&self, more: &str) -> Result<Vec<Ramd>> {
        let ramds = self.start_ramds(more)?;
        self.nodes().iter().try_for_each(await_version)?;
        self.node(1).await_healthy_cluster().map(|()| ramds)
    }

    /// Makes all servers ask the role `keeper` for its password. Returns the lines of ramd.conf
    /// with which ramd logs in as that role, with this password.
    pub fn require_password(&self, password: &str) -> Result<String> {
        for node in self.nodes() {
            let file = node.data().join("pg_hba.conf");
            let rules = fs::read_to_string(&file).map_err(Failure::while_doing("read a file"))?;
            let first = "local all keeper scram-sha-256\nhost all keeper all scram-sha-256";
            node.account.write_file(&file, &format!("{first}\n{rules}"))?;
            node.reload();
        }
        let file = self.node(1).write_private("passfile", &format!("*:*:*:keeper:{password}\n"))?;
        Ok(format!("postgresql_user = keeper\npostgresql_passfile = {}", file.display()))
    }

    /// Kills the server and its ramd, as in a power failure of the node.
    pub fn kill_node(&mut self, ramd: &mut Ramd) {
        // ramd would restart the server.
        ramd.kill();
        self.node_mut(ramd.id).kill_all();
    }
}
