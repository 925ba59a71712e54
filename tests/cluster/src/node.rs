//! A server: its files, configuration and processes.

use std::env::temp_dir;
use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::account::remove_folder;
use crate::check::SOON;
use crate::network::Namespace;
use crate::{Account, Failure, Install, Process, Result, Session, wait_for};

/// An idle machine needs a second, without recovery.
const START_AT_MOST: Duration = Duration::from_secs(60);
/// An idle machine needs some milliseconds.
const WORKER_AT_MOST: Duration = Duration::from_secs(10);
/// A fast shutdown checkpoints and lets standbys catch up.
const STOP_AT_MOST: Duration = Duration::from_secs(60);
/// The deadline for the shutdown of a server whose data is not needed.
const END_AT_MOST: Duration = Duration::from_secs(5);

/// The recommended settings.
const INSTALLED: &str = include_str!("../../../conf/postgresql.conf");
/// Whether a server has replayed the WAL in its own directory, or waits with that on purpose. A
/// standby accepts connections as soon as it is consistent, which may be an earlier state than a
/// test has seen before the restart.
const HAS_REPLAYED: &str = "\
    SELECT NOT pg_is_in_recovery() OR pg_last_wal_receive_lsn() IS NOT NULL
        OR EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'startup'
                      AND wait_event ~ '^Recovery(WalStream|RetrieveRetry|ApplyDelay|Pause)')";
/// A line of pg_hba.conf.
const REJECT_REPLICATION: &str = "host replication all all reject\n";
/// On Linux, `sun_path` has 108 bytes, including a zero at the end.
const SOCKET_PATH_MAX: usize = 107;

/// The files and addresses of a node.
#[derive(Clone, Debug)]
pub struct Place {
    /// The node id.
    pub id: u32,
    /// The folder with `data`, `raft`, `postgres.log` and `pgraft.conf`.
    pub folder: PathBuf,
    /// The address of both ports.
    pub host: String,
    /// The network namespace of the server; `None`: that of the test.
    pub namespace: Option<Namespace>,
    /// The port for clients.
    pub pg_port: u16,
    /// The port for Raft.
    pub raft_port: u16,
    /// `postgresql_shmem_key`.
    pub shmem_key: i32,
    /// The port for metrics, if enabled.
    pub metrics_port: Option<u16>,
}

impl Place {
    /// For files without a server.
    pub fn of_files(folder: &Path) -> Place {
        Place {
            id: 0,
            folder: folder.to_owned(),
            host: String::new(),
            namespace: None,
            pg_port: 0,
            raft_port: 0,
            shmem_key: 0,
            metrics_port: None,
        }
    }
}

/// The shutdown mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// SIGINT: disconnects clients, sends all WAL to the standbys, and writes a checkpoint.
    Fast,
    /// SIGQUIT: stops at once. The next start needs recovery.
    Immediate,
}

/// One server.
#[derive(Debug)]
pub struct Node {
    /// The files and addresses.
    pub place: Place,
    /// The PostgreSQL installation.
    pub install: Install,
    /// The account of the server.
    pub account: Account,
    /// The postmaster, if this value started it.
    child: Option<Child>,
    /// Environment variables of the server and its ramd.
    pub(crate) variables: Vec<(&'static str, PathBuf)>,
}

impl Node {
    /// A node at a place, where a server may run already. Creates and starts nothing.
    pub fn new(place: Place, install: &Install, account: &Account) -> Node {
        let (install, account) = (install.clone(), account.clone());
        Node { place, install, account, child: None, variables: Vec::new() }
    }

    /// Sets an environment variable of the server and its ramd for their next start.
    pub fn set_variable(&mut self, name: &'static str, value: &Path) {
        self.variables.retain(|(known, _)| *known != name);
        self.variables.push((name, value.to_owned()));
    }

    /// Makes the server and its ramd preload a library, in addition to others.
    pub(crate) fn add_preload(&mut self, library: &Path) {
        const NAME: &str = "LD_PRELOAD";
        let others = self.variables.iter().find(|(known, _)| *known == NAME);
        let mut all = others.map(|(_, value)| value.clone().into_os_string()).unwrap_or_default();
        all.push(if all.is_empty() { "" } else { ":" });
        all.push(library);
        self.set_variable(NAME, Path::new(&all));
    }

    /// The node id.
    pub fn id(&self) -> u32 {
        self.place.id
    }

    /// The data directory of PostgreSQL.
    pub fn data(&self) -> PathBuf {
        self.place.folder.join("data")
    }

    /// `raft_data_dir`.
    pub fn raft(&self) -> PathBuf {
        self.place.folder.join("raft")
    }

    /// The server's log file.
    pub fn log_file(&self) -> PathBuf {
        self.place.folder.join("postgres.log")
    }

    /// The node's pgraft.conf.
    pub fn conf_file(&self) -> PathBuf {
        self.place.folder.join("pgraft.conf")
    }

    /// The folder of the server's Unix socket: the node's folder, unless the path is too long.
    fn socket_folder(&self) -> PathBuf {
        let own = &self.place.folder;
        let socket = own.join(".s.PGSQL.65535");
        if socket.as_os_str().len() <= SOCKET_PATH_MAX { own.clone() } else { temp_dir() }
    }

    /// `host:port` of its Raft port.
    pub fn raft_address(&self) -> String {
        format!("{}:{}", self.place.host, self.place.raft_port)
    }

    /// `host:port` for clients.
    pub fn pg_address(&self) -> String {
        format!("{}:{}", self.place.host, self.place.pg_port)
    }

    /// The path of one of PostgreSQL's programs.
    pub fn postgres_program(&self, name: &str) -> PathBuf {
        self.install.program(name)
    }

    /// The server's log.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.log_file()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The last lines of the log.
    pub fn log_tail(&self, lines: usize) -> String {
        let log = self.log();
        let all: Vec<&str> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    // ---- creation ----

    /// Creates the data directory of a primary.
    pub fn init(&self) -> Result<()> {
        self.init_with("")
    }

    /// The same with more options of initdb, separated by spaces.
    pub(crate) fn init_with(&self, options: &str) -> Result<()> {
        self.account.make_folder(&self.place.folder)?;
        let data = self.data();
        let usual = format!("-U postgres -A trust -E UTF8 --no-locale -N {options} -D");
        let arguments = Vec::from_iter(usual.split_whitespace().chain([text(&data)?]));
        self.run_program("initdb", &arguments).map(drop)
    }

    /// Copies the data directory from that of a stopped server.
    pub fn copy_of(&self, data: &Path) -> Result<()> {
        self.account.make_folder(&self.place.folder)?;
        self.copy_folder(data, &self.data())
    }

    /// Copies a folder with its contents. `to` must not exist.
    pub fn copy_folder(&self, from: &Path, to: &Path) -> Result<()> {
        let arguments = ["--archive", "--reflink=auto", "-T", text(from)?, text(to)?];
        self.account.run("/bin/cp", &arguments).map(drop)
    }

    /// Creates the data directory of a streaming standby by pg_basebackup.
    pub fn base_backup(&self, primary: &Node) -> Result<()> {
        self.account.make_folder(&self.place.folder)?;
        remove_folder(&self.data())?;
        let (host, port) = (&primary.place.host, primary.place.pg_port.to_string());
        // On one machine each server needs its own directories for tablespaces.
        let sql = "SELECT pg_tablespace_location(oid) FROM pg_tablespace \
                   WHERE pg_tablespace_location(oid) LIKE '/%'";
        let mapping = |location: &str| {
            let own = self.place.folder.join(Path::new(location).file_name().unwrap_or_default());
            format!("--tablespace-mapping={location}={}", own.display())
        };
        let locations = primary.session()?.rows(sql)?;
        let mappings: Vec<String> =
            locations.iter().filter_map(|row| row[0].as_deref()).map(mapping).collect();
        let mappings: Vec<&str> = mappings.iter().map(String::as_str).collect();
        self.account.run(
            self.install.program("pg_basebackup"),
            &[
                ["-h", host, "-p", &port, "-U", "postgres", "-D", text(&self.data())?].as_slice(),
                &["-X", "stream", "-c", "fast", "--no-sync"],
                &mappings,
            ]
            .concat(),
        )?;
        self.follow(primary)
    }

    /// Configures the node as a streaming standby of that server. Needs a restart.
    pub fn follow(&self, primary: &Node) -> Result<()> {
        let line = format!("primary_conninfo = '{}'\n", self.conninfo_to(primary));
        self.account.write_file(&self.data().join("standby.conf"), &line)?;
        self.account.write_file(&self.data().join("standby.signal"), "")
    }

    /// The connection string of this node as a standby of `primary`.
    pub(crate) fn conninfo_to(&self, primary: &Node) -> String {
        let Place { host, pg_port, .. } = &primary.place;
        let id = self.place.id;
        format!("host={host} port={pg_port} user=postgres application_name=pgraft_{id}")
    }

    /// Allows all connections from these addresses, also for replication.
    pub(crate) fn trust(&self, addresses: &str) -> Result<()> {
        let file = self.data().join("pg_hba.conf");
        let mut text = fs::read_to_string(&file)
            .map_err(Failure::while_doing(format!("read \"{}\"", file.display())))?;
        let line = format!("host all,replication all {addresses} trust\n");
        if !text.ends_with(&line) {
            text.push_str(&line);
            self.account.write_file(&file, &text)?;
        }
        Ok(())
    }

    /// Rejects all replication connections, and ends the existing ones.
    pub fn reject_replication(&self) -> Result<()> {
        let file = self.data().join("pg_hba.conf");
        let rules = fs::read_to_string(&file).map_err(Failure::while_doing("read pg_hba.conf"))?;
        self.account.write_file(&file, &format!("{REJECT_REPLICATION}{rules}"))?;
        let mut session = self.session()?;
        let loaded = "SELECT pg_conf_load_time()";
        let before = session.value(loaded)?;
        session.run("SELECT pg_reload_conf()")?;
        // New sessions have the time at which the postmaster read its files.
        wait_for("the postmaster has read pg_hba.conf", SOON, || {
            Ok((self.session()?.value(loaded)? != before).then_some(()))
        })?;
        wait_for("no standby streams", SOON, || {
            session.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
            Ok(session.is_true("SELECT count(*) = 0 FROM pg_stat_replication")?.then_some(()))
        })
    }

    /// Accepts replication connections again, from the next start or reload on.
    pub fn accept_replication(&self) -> Result<()> {
        let file = self.data().join("pg_hba.conf");
        let rules = fs::read_to_string(&file).map_err(Failure::while_doing("read pg_hba.conf"))?;
        self.account.write_file(&file, &rules.replacen(REJECT_REPLICATION, "", 1))
    }

    /// The lines for postgresql.conf: addresses, the recommended settings if pgraft is preloaded,
    /// and `more`. All other settings have PostgreSQL's defaults.
    pub fn settings(&self, preload: bool, more: &str) -> String {
        let mut lines = vec![
            format!("listen_addresses = '{}'", self.place.host),
            format!("port = {}", self.place.pg_port),
            format!("unix_socket_directories = '{}'", self.socket_folder().display()),
            format!("cluster_name = 'node{}'", self.place.id),
            "log_line_prefix = '%m [%p] %b '".to_owned(),
        ];
        if preload {
            lines.push(INSTALLED.to_owned());
            lines.push(format!("pgraft.config_file = '{}'", self.conf_file().display()));
        }
        lines.push(more.to_owned());
        lines.join("\n")
    }

    /// Writes the server's settings for its next start.
    pub fn configure(&self, preload: bool, more: &str) -> Result<()> {
        let text = format!("{}\ninclude = 'standby.conf'\n", self.settings(preload, more));
        self.account.write_file(&self.data().join("node.conf"), &text)?;
        let standby = self.data().join("standby.conf");
        if !standby.exists() {
            self.account.write_file(&standby, "")?;
        }
        // The node.conf from the primary's base backup was replaced above.
        let main = self.data().join("postgresql.conf");
        let mut text = fs::read_to_string(&main)
            .map_err(Failure::while_doing(format!("read \"{}\"", main.display())))?;
        if !text.contains("\ninclude 'node.conf'") {
            text.push_str("\ninclude 'node.conf'\n");
            self.account.write_file(&main, &text)?;
        }
        Ok(())
    }

    /// Writes pgraft.conf with these peers and with the lines in `more`, which must not repeat
    /// keys. `failover`: whether pgraft manages the primary.
    pub fn configure_pgraft(&self, peers: &[String], failover: bool, more: &str) -> Result<()> {
        let metrics = self.place.metrics_port.map_or(String::new(), |port| {
            format!("\n# Metrics\nmetrics_enabled = true\nmetrics_port = {port}\n\n")
        });
        self.write_pgraft_conf(&format!(
            "# Raft Configuration\n\
             raft_node_id = {id}\n\
             raft_cluster_id = ram_cluster\n\
             raft_data_dir = {raft}\n\
             raft_log_level = info\n\
             \n\
             # Network Configuration\n\
             raft_port = {port}\n\
             raft_bind_address = {host}\n\
             raft_peer_addresses = {peers}\n\
             \n\
             # PostgreSQL Integration\n\
             postgresql_integration_enabled = {failover}\n\
             postgresql_shmem_key = {key}\n\
             postgresql_shmem_size = 1048576\n\
             {metrics}{more}",
            id = self.place.id,
            raft = self.raft().display(),
            port = self.place.raft_port,
            host = self.place.host,
            peers = peers.join(","),
            key = self.place.shmem_key,
        ))
    }

    /// Writes pgraft.conf as given.
    pub fn write_pgraft_conf(&self, text: &str) -> Result<()> {
        self.account.write_file(&self.conf_file(), text)
    }

    /// The text of pgraft.conf with other values of these settings.
    pub fn pgraft_conf_with(&self, changes: &[(&str, &str)]) -> Result<String> {
        let text = fs::read_to_string(self.conf_file())
            .map_err(Failure::while_doing(format!("read \"{}\"", self.conf_file().display())))?;
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        for (key, value) in changes {
            let start = format!("{key} =");
            lines.retain(|line| !line.starts_with(&start));
            lines.push(format!("{key} = {value}"));
        }
        Ok(lines.join("\n") + "\n")
    }

    // ---- processes ----

    /// The postmaster, if the server runs.
    pub fn postmaster(&self) -> Option<Process> {
        let text = fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        Process::in_folder(text.lines().next()?.trim().parse().ok()?, &self.data())
    }

    /// Whether the server runs.
    pub fn is_running(&self) -> bool {
        self.postmaster().is_some()
    }

    /// All processes of the server.
    pub fn processes(&self) -> Vec<Process> {
        Process::all_in_folder(&self.data())
    }

    /// The background worker of pgraft.
    pub fn worker(&self) -> Option<Process> {
        // The title of the postmaster is its command line, which may contain any word.
        let is_worker =
            |title: String| title.starts_with("postgres: ") && title.trim_end().ends_with("pgraft");
        self.processes().into_iter().find(|process| is_worker(process.title()))
    }

    /// Starts the server, unless it runs, and waits until it accepts connections.
    pub fn start(&mut self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        self.spawn()?;
        self.await_start()
    }

    /// Waits until the server accepts connections after `spawn`.
    pub fn await_start(&mut self) -> Result<()> {
        let id = self.place.id;
        let mut exited = None;
        let ready = wait_for(&format!("node {id} accepts connections"), START_AT_MOST, || {
            if let Some(status) = self.child.as_mut().and_then(|c| c.try_wait().ok().flatten()) {
                exited = Some(status);
                return Ok(Some(()));
            }
            Ok(self.says_ready().then_some(()))
        });
        if let Some(status) = exited {
            self.child = None;
            return Err(Failure::new(format!(
                "node {id} did not start ({status}), its log ends with:\n{}",
                self.log_tail(15),
            )));
        }
        ready.map_err(|failure| {
            Failure::new(format!("{failure}, its log ends with:\n{}", self.log_tail(15)))
        })?;
        self.await_start_of_worker();
        Ok(())
    }

    /// Waits for the worker, which starts after the server accepts connections. Some tests have no
    /// extension, refuse logins, or keep the worker from starting, so none of this is an error.
    fn await_start_of_worker(&self) {
        let Ok(mut session) = self.session() else { return };
        if !session.is_true("SELECT to_regproc('pgraft_status') IS NOT NULL").unwrap_or(false) {
            return;
        }
        let is_starting =
            "SELECT last_error = 'the pgraft worker is not running' FROM pgraft_status()";
        let _ = wait_for("the worker runs", WORKER_AT_MOST, || {
            Ok((!session.is_true(is_starting).unwrap_or(false)).then_some(()))
        });
    }

    /// Starts the postmaster and does not wait for it.
    pub fn spawn(&mut self) -> Result<()> {
        self.await_end_of_children()?;
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file())
            .map_err(Failure::while_doing(format!("open \"{}\"", self.log_file().display())))?;
        self.account.own(&self.log_file())?;
        let err = log.try_clone().map_err(Failure::while_doing("duplicate the log's handle"))?;
        // In a new session, Ctrl-C or a closed terminal do not stop the server.
        let mut command: Command = self.account.command("/usr/bin/setsid");
        command
            .arg(self.install.program("postgres"))
            .arg("-D")
            .arg(self.data())
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(err);
        let doing = format!("start node {}", self.place.id);
        let spawned = self.in_namespace(|| command.spawn())?;
        self.child = Some(spawned.map_err(Failure::while_doing(doing))?);
        Ok(())
    }

    /// Runs `what` in the network namespace of the server.
    pub(crate) fn in_namespace<T: Send>(&self, what: impl FnOnce() -> T + Send) -> Result<T> {
        match &self.place.namespace {
            Some(namespace) => namespace.enter(what),
            None => Ok(what()),
        }
    }

    /// Whether the server accepts connections, and has all the data that it had before.
    fn says_ready(&self) -> bool {
        let file = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        // The file of a killed postmaster has the status "ready" until the next one replaces it.
        let pid = file.lines().next().and_then(|line| line.trim().parse::<u32>().ok());
        if self.child.as_ref().is_some_and(|child| Some(child.id()) != pid) {
            return false;
        }
        let status = file.lines().nth(7).unwrap_or_default().trim();
        // The status of a standby does not tell how far it has got.
        let has_replayed = |mut session: Session| session.is_true(HAS_REPLAYED).unwrap_or(false);
        match status {
            "ready" if !self.data().join("standby.signal").exists() => true,
            "ready" | "standby" => self.session().is_ok_and(has_replayed),
            _ => false,
        }
    }

    /// Whether the server is shutting down.
    pub fn is_stopping(&self) -> bool {
        let file = fs::read_to_string(self.data().join("postmaster.pid")).unwrap_or_default();
        self.is_running() && file.lines().nth(7).is_some_and(|line| line.trim() == "stopping")
    }

    /// Stops the server, if it runs, and waits until it has ended.
    pub fn stop(&mut self, how: Stop) -> Result<()> {
        self.begin_stop(how);
        self.await_stop()
    }

    /// Starts the shutdown of the server and does not wait.
    pub fn begin_stop(&self, how: Stop) {
        if let Some(postmaster) = self.postmaster() {
            postmaster.signal(match how {
                Stop::Fast => Signal::INT,
                Stop::Immediate => Signal::QUIT,
            });
        }
    }

    /// Waits until the server has stopped.
    pub fn await_stop(&mut self) -> Result<()> {
        wait_for(&format!("node {} has stopped", self.place.id), STOP_AT_MOST, || {
            self.reap();
            Ok((!self.is_running()).then_some(()))
        })
    }

    /// Makes the server, if it runs, read its configuration again.
    pub fn reload(&self) {
        if let Some(postmaster) = self.postmaster() {
            postmaster.signal(Signal::HUP);
        }
    }

    /// SIGKILL to the postmaster only. Its children end by themselves.
    pub fn kill(&mut self) {
        if let Some(postmaster) = self.postmaster() {
            postmaster.kill();
        }
        if let Some(mut child) = self.child.take() {
            let _ = child.wait(); // the status of a killed process has no information
        }
    }

    /// SIGKILL to every process of the server at once.
    pub fn kill_all(&mut self) {
        // Stopped first, because each of them would react to the end of another.
        let processes = self.processes();
        processes.iter().for_each(|process| process.pause());
        processes.into_iter().for_each(Process::kill);
        self.kill();
    }

    /// The processes that serve clients which connected from that address.
    pub fn backends_of(&self, client: &str) -> Vec<Process> {
        let is_backend = |process: &Process| process.title().contains(&format!(" {client}("));
        self.processes().into_iter().filter(is_backend).collect()
    }

    /// SIGSTOP to every process of the server. Its connections stay open.
    pub fn pause(&self) {
        self.processes().into_iter().for_each(Process::pause);
    }

    /// SIGCONT to every process of the server.
    pub fn resume(&self) {
        self.processes().into_iter().for_each(Process::resume);
    }

    /// Waits for a postmaster that has ended, so that it does not stay a zombie.
    pub(crate) fn reap(&mut self) {
        if let Some(child) = &mut self.child
            && matches!(child.try_wait(), Ok(Some(_)))
        {
            self.child = None;
        }
    }

    /// Waits for the children of a killed postmaster, which still use its shared memory.
    pub(crate) fn await_end_of_children(&mut self) -> Result<()> {
        wait_for(
            &format!("node {}'s old processes have ended", self.place.id),
            STOP_AT_MOST,
            || {
                self.reap();
                Ok(self.processes().is_empty().then_some(()))
            },
        )?;
        // PostgreSQL refuses to start if a process has the pid in these files, even a zombie. The
        // files are stale, because no process uses the data directory.
        let socket = format!(".s.PGSQL.{}.lock", self.place.pg_port);
        for file in [self.data().join("postmaster.pid"), self.socket_folder().join(socket)] {
            match fs::remove_file(&file) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    let file = file.display();
                    return Err(Failure::new(format!("could not remove \"{file}\": {error}")));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Ends the server in any state. Its data may be lost.
    pub fn end(&mut self) {
        // ramd would restart the server.
        if let Err(failure) = self.end_ramd() {
            println!("{failure}");
        }
        self.resume();
        self.begin_stop(Stop::Immediate); // releases the shared memory
        let ended = wait_for("the server has ended", END_AT_MOST, || {
            self.reap();
            Ok(self.processes().is_empty().then_some(()))
        });
        if ended.is_err() {
            self.processes().into_iter().for_each(Process::kill);
        }
        if let Some(mut child) = self.child.take() {
            let _ = child.wait(); // the status has no information
        }
        self.remove_page();
    }

    /// Removes the shared memory segments that a killed worker and a killed postmaster leave, if no
    /// process uses them and their creator has ended.
    fn remove_page(&self) {
        let of_postgres = self.postgres_segment();
        let segments = fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default();
        for line in segments.lines().skip(1) {
            // key shmid perms size cpid lpid nattch ...
            let fields: Vec<i64> =
                line.split_whitespace().map(|field| field.parse().unwrap_or(-1)).collect();
            let [key, id, _, _, creator, _, attached, ..] = fields[..] else { continue };
            // Zombies have no working directory.
            let alive = fs::read_link(format!("/proc/{creator}/cwd")).is_ok();
            let ours = key == i64::from(self.place.shmem_key) || Some((key, id)) == of_postgres;
            if ours && attached == 0 && !alive {
                // Fails for segments of other users, which must stay.
                let _ = self.account.run("/usr/bin/ipcrm", &["--shmem-id", &id.to_string()]);
            }
        }
    }

    /// The key and the id of the postmaster's shared memory segment in postmaster.pid.
    fn postgres_segment(&self) -> Option<(i64, i64)> {
        let text = fs::read_to_string(self.data().join("postmaster.pid")).ok()?;
        let mut fields = text.lines().nth(6)?.split_whitespace();
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    }

    /// Runs a program of PostgreSQL as the servers' account and returns its output.
    pub fn run_program(&self, name: &str, arguments: &[&str]) -> Result<String> {
        self.account.run(self.install.program(name), arguments)
    }

    /// A command that runs as the servers' account.
    pub fn command(&self, program: &str) -> Command {
        self.account.command(program)
    }

    /// A connection as superuser, which no change of the primary holds or ends.
    pub fn session(&self) -> Result<Session> {
        Session::observe(&self.place.host, self.place.pg_port)
    }

    /// A connection as superuser, which is treated like that of any application.
    pub fn application(&self) -> Result<Session> {
        Session::connect_at(&self.place.host, self.place.pg_port, "postgres", "postgres")
    }
}

/// A path as text, for arguments of programs.
fn text(path: &Path) -> Result<&str> {
    path.to_str()
        .ok_or_else(|| Failure::new(format!("the path \"{}\" is not UTF-8", path.display())))
}
