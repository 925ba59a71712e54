//! Servers that only the upgrade reaches. They read the configuration of the member, but have no
//! pgraft, no background workers, no archiving and no port.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{available_parallelism, sleep};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::repair::Control;
use pgraft::server::auto_conf;
use pgraft::sys::daemon::kill_with_parent;

use super::journal::{Journal, directory};
use super::layout::Layout;
use super::{TIMEOUT, refusal};
use crate::act::debian;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{entries, read, remove, remove_tree};
use crate::base::program::{Program, last_part};
use crate::observe::server::{PRIVATE_SOCKETS, Server};
use crate::observe::sql::{Target, query};
use crate::observe::{configuration, server_log};

/// Only the name of the socket has it.
const PORT: u16 = 50432;
const POLL_INTERVAL: Duration = Duration::from_millis(3);
/// The directory in which `pg_upgrade` leaves its logs after a failure.
const LOGS: &str = "pg_upgrade_output.d";

const SETTINGS: [&str; 15] = [
    "listen_addresses=",
    "ssl=off",
    // The workers of extensions would write meanwhile.
    "max_worker_processes=0",
    // WAL that is not archived stays.
    "archive_command=",
    "archive_library=",
    "synchronous_standby_names=",
    "synchronized_standby_slots=",
    "sync_replication_slots=off",
    "default_transaction_read_only=off",
    "statement_timeout=0",
    "transaction_timeout=0",
    "shared_buffers=64MB",
    "huge_pages=off",
    "logging_collector=off",
    "log_destination=stderr",
];
/// For a server that is thrown away, or written to disk as a whole.
const OF_NEW_SERVER: [&str; 3] = ["archive_mode=off", "fsync=off", "summarize_wal=off"];

/// The sockets and the settings of such servers.
pub struct Private<'a> {
    daemon: &'a Daemon,
    pub journal: &'a Journal,
    /// Only the server's user can enter it. The path of a socket must be short.
    sockets: PathBuf,
    libraries: String,
}

impl<'a> Private<'a> {
    pub fn new(daemon: &'a Daemon, journal: &'a Journal) -> Result<Private<'a>> {
        let all = configuration::value(&daemon.settings, &Server::new(daemon), LIBRARIES)?;
        let others = all.split(',').filter(|it| !it.trim_matches([' ', '"']).ends_with("pgraft"));
        let libraries = Vec::from_iter(others).join(",").replace(['"', '\''], "");
        let sockets = sockets(daemon, journal);
        remove_tree(&sockets)?;
        DirBuilder::new().mode(0o700).create(&sockets).map_err(Error::file("create", &sockets))?;
        let private = Private { daemon, journal, sockets, libraries };
        for (name, text) in [("hba", "local all all trust\n"), ("ident", "")] {
            let file = private.sockets.join(name);
            fs::write(&file, text).map_err(Error::file("write", &file))?;
        }
        Ok(private)
    }

    /// The settings on the command line of a server of this version.
    fn settings(&self, layout: &Layout, data: &Path) -> Vec<String> {
        let files = [
            ("config_file", self.journal.old.main_file()),
            ("data_directory", data.to_owned()),
            ("hba_file", self.sockets.join("hba")),
            ("ident_file", self.sockets.join("ident")),
            ("external_pid_file", self.sockets.join("pid")),
            ("unix_socket_directories", self.sockets.clone()),
        ];
        let is_new = data != self.journal.old.data;
        let more = OF_NEW_SERVER.into_iter().filter(|_| is_new);
        let more = more.chain((layout.major >= 18).then_some("io_method=sync"));
        (files.iter().map(|(name, path)| format!("{name}={}", path.display())))
            .chain(SETTINGS.into_iter().chain(more).map(str::to_owned))
            .chain([format!("{LIBRARIES}={}", self.libraries)])
            .collect()
    }

    /// A program of this version. It ends when the upgrade is given up.
    pub fn program(&self, layout: &Layout, name: &str) -> Program {
        let (daemon, id) = (self.daemon.clone(), self.journal.record.id);
        let guard = move || match &daemon.upgrade().1 {
            Some(now) if now.id != id || !now.phase.is_early() => {
                Err(refusal("the upgrade was aborted", ""))
            }
            _ => Ok(()),
        };
        let program = Program::client(&layout.bin.join(name), None).guarded_by(guard);
        let program = program.working_in(&directory(&self.daemon.settings));
        self.journal.old.config_file.iter().fold(program, |it, file| debian::environment(it, file))
    }

    /// Creates an empty database cluster like the old one.
    pub fn initdb(
        &self,
        layout: &Layout,
        data: &Path,
        wal: Option<&Path>,
        old: &Control,
    ) -> Result<()> {
        let is_shared = self.journal.old.data.metadata().is_ok_and(|it| it.mode() & 0o050 == 0o050);
        let options = [
            old.has_checksums.then_some("--data-checksums"),
            (!old.has_checksums && layout.major >= 18).then_some("--no-data-checksums"),
            is_shared.then_some("--allow-group-access"),
        ];
        // `pg_upgrade` copies the encoding and the locale.
        (self.program(layout, "initdb").arg("-D").arg(data))
            .args(["--no-sync", "--locale=C", "--encoding=UTF8", "-U", &self.journal.superuser])
            .arg(format!("--wal-segsize={}", old.segment_bytes >> 20))
            .args(options.into_iter().flatten())
            .args(wal.map(|wal| format!("--waldir={}", wal.display())))
            .run(self.daemon)?;
        let own = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"];
        own.iter().try_for_each(|name| remove(&data.join(name)))?;
        self.copy_altered(data)
    }

    /// Gives a server the settings of `ALTER SYSTEM`.
    pub fn copy_altered(&self, data: &Path) -> Result<()> {
        let text = read(&self.journal.old.data.join(auto_conf::FILE))?.unwrap_or_default();
        let file = data.join(auto_conf::FILE);
        fs::write(&file, text).map_err(Error::file("write", &file))
    }

    /// Starts a server, and waits until it accepts connections.
    pub fn start(&self, layout: &Layout, data: &Path) -> Result<Running> {
        let log = directory(&self.daemon.settings).join("server.log");
        let output = File::create(&log).map_err(Error::file("create", &log))?;
        let program = layout.bin.join("postgres");
        let mut command = Command::new(&program);
        command.arg("-D").arg(data).args(["-p", &PORT.to_string(), "-c", "autovacuum=off"]);
        command.args(self.settings(layout, data).iter().flat_map(|it| ["-c", it]));
        command.envs(self.journal.old.config_file.iter().flat_map(|it| debian::variables(it)));
        kill_with_parent(&mut command);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output).spawn();
        let child = child.map_err(|error| Error::ProgramNotStarted { program, error })?;
        let target = Target::private(&self.sockets, PORT, &self.journal.superuser);
        let (mut running, deadline) = (Running { child, target }, Instant::now() + TIMEOUT);
        while let Err(error) = query(&running.target, "SELECT", TIMEOUT) {
            if running.child.try_wait().is_ok_and(|it| it.is_some()) || Instant::now() >= deadline {
                let text = server_log::logged_since(&log, 0);
                let lines = text.lines().filter(|it| !it.contains("starting up"));
                let lines = Vec::from_iter(lines.map(server_log::without_prefix));
                let why = match lines[lines.len().saturating_sub(3)..].join("; ") {
                    why if why.is_empty() => error.to_string(),
                    why => why,
                };
                let message = format!("PostgreSQL {} does not start: {why}", layout.major);
                return Err(refusal(message, "Correct the setting, or install the library."));
            }
            sleep(POLL_INTERVAL);
        }
        Ok(running)
    }

    /// The options with which a client reaches the running server.
    pub fn login(&self) -> [String; 3] {
        let (host, user) = (self.sockets.display(), &self.journal.superuser);
        [format!("--host={host}"), format!("--port={PORT}"), format!("--username={user}")]
    }

    /// Runs `pg_upgrade` on two data directories.
    pub fn upgrade(&self, old_data: &Path, new_data: &Path) -> Result<()> {
        let Journal { old, new, superuser, .. } = self.journal;
        let options = |layout, data| {
            String::from_iter(self.settings(layout, data).iter().map(|it| format!(" -c '{it}'")))
        };
        let jobs = available_parallelism().map_or(1, usize::from).to_string();
        // Its own way to write the files to disk takes minutes.
        let ended = (self.program(new, "pg_upgrade").args(["--link", "--no-sync", "-j", &jobs]))
            .args(["-U", superuser, "-o", &options(old, old_data), "-O", &options(new, new_data)])
            .args(["-b".as_ref(), &*old.bin, "-d".as_ref(), old_data, "-D".as_ref(), new_data])
            .args(["-s".as_ref(), &*self.sockets])
            .run_with(self.daemon, Duration::MAX, last_part)?;
        if ended.status.success() {
            return remove_tree(&new_data.join(LOGS));
        }
        let (logs, kept) = (new_data.join(LOGS), directory(&self.daemon.settings).join(LOGS));
        let details = details(&logs);
        remove_tree(&kept)?;
        let _ = Program::new("cp".as_ref()).arg("-r").args([&logs, &kept]).output();
        let lines = Vec::from_iter(ended.stdout.lines().chain(ended.stderr.lines()));
        let failure = lines.rsplit(|it| it.ends_with(" ok")).next().unwrap_or_default();
        // The rest names files that are about to be removed.
        let failure = failure.iter().filter(|it| !it.contains(LOGS) && !it.starts_with("Failure,"));
        let words = details.iter().map(String::as_str).chain(failure.copied());
        let text = Vec::from_iter(words.flat_map(str::split_whitespace)).join(" ");
        Err(refusal(
            format!("pg_upgrade has failed: {text}"),
            &format!("Its logs are in {kept:?}."),
        ))
    }
}

const LIBRARIES: &str = "shared_preload_libraries";

impl Drop for Private<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.sockets); // the next attempt removes it
    }
}

pub fn sockets(daemon: &Daemon, journal: &Journal) -> PathBuf {
    format!("{PRIVATE_SOCKETS}{}-{}", journal.record.id, daemon.pgraft.node_id).into()
}

/// The objects that a check of `pg_upgrade` has listed, or the errors of its programs.
fn details(logs: &Path) -> Vec<String> {
    let list = |dir: &Path| entries(dir).unwrap_or_default().into_iter().map(|it| it.path());
    let files = list(logs).flat_map(|run| list(&run).chain(list(&run.join("log"))));
    let lines = files.flat_map(|file| {
        let is_list = file.extension().is_some_and(|it| it == "txt");
        let text = String::from_utf8_lossy(&fs::read(file).unwrap_or_default()).into_owned();
        let is_error =
            |line: &&str| is_list || line.contains(": error:") || line.contains("FATAL:");
        Vec::from_iter(text.lines().filter(is_error).map(|line| format!("{line};")))
    });
    lines.take(4).collect()
}

/// A private server. It is shut down when it is dropped.
pub struct Running {
    child: Child,
    pub target: Target,
}

impl Drop for Running {
    fn drop(&mut self) {
        // The caller reads the control file if it needs an orderly end.
        if self.child.try_wait().is_ok_and(|ended| ended.is_none()) {
            let _ = kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGINT);
        }
        let _ = self.child.wait();
    }
}
