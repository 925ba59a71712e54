//! Runs PostgreSQL's programs. They are killed when ramd exits or is killed, so that two ramds
//! never work on one data directory.

use std::ffi::OsStr;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::Receiver;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::sys::daemon::kill_with_parent;

use super::daemon::Daemon;
use super::error::{Error, Result};
use super::process_group::ProcessGroup;
use super::threads;
use super::watch::Watch;

/// How much of a program's output is kept, from its end.
const OUTPUT_BYTES_MAX: usize = 8 << 10;
/// How many lines of it an error message quotes.
const QUOTED_LINES_MAX: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time without progress after which a program is given up if its source hangs.
const WITHOUT_SOURCE_MAX: Duration = Duration::from_secs(10);
/// After a program has ended, a server that it started may keep its output open.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// A program with its arguments and environment.
pub struct Program {
    path: PathBuf,
    command: Command,
    /// Whether the server from which it reads answers.
    source: Option<Box<dyn Fn() -> bool>>,
    /// An error of this check ends the program.
    guard: Option<Box<dyn FnMut() -> Result<()>>>,
    may_start_services: bool,
    may_finish: bool,
    /// The program is killed if a subprocess makes no progress for this long.
    command_timeout: Option<Duration>,
}

impl Program {
    pub fn new(path: &Path) -> Program {
        let mut command = Command::new(path);
        command.current_dir("/");
        Program {
            path: path.to_owned(),
            command,
            source: None,
            guard: None,
            may_start_services: false,
            may_finish: false,
            command_timeout: None,
        }
    }

    /// A shell command of the user, to which arguments are appended.
    pub fn shell(command: &str) -> Program {
        let shell = Program::new(Path::new("/bin/sh")).args([
            "-c",
            &format!("exec {command} \"$@\""),
            "sh",
        ]);
        Program { path: command.split_whitespace().next().unwrap_or_default().into(), ..shell }
    }

    pub fn working_in(mut self, directory: &Path) -> Program {
        self.command.current_dir(directory);
        self
    }

    /// A program that connects to a server. ramd's environment does not influence the connection,
    /// except for libpq's SSL variables.
    pub fn client(path: &Path, passfile: Option<&Path>) -> Program {
        let mut program = Program::new(path).untranslated();
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            if text.starts_with("PG") && !text.starts_with("PGSSL") {
                program.command.env_remove(&name);
            }
        }
        if let Some(passfile) = passfile {
            program.command.env("PGPASSFILE", passfile);
        }
        program.command.env("PGCONNECT_TIMEOUT", "10");
        program
    }

    /// Passes the password in the environment, because all users can read arguments.
    pub fn password(mut self, password: Option<&str>) -> Program {
        if let Some(password) = password {
            self.command.env("PGPASSWORD", password);
        }
        self
    }

    /// Sets the check of the source. Without an answer, a stalled program is killed earlier.
    pub fn needs(self, answers: impl Fn() -> bool + 'static) -> Program {
        Program { source: Some(Box::new(answers)), ..self }
    }

    /// Kills the program as soon as `guard` fails.
    pub fn guarded_by(self, guard: impl FnMut() -> Result<()> + 'static) -> Program {
        Program { guard: Some(Box::new(guard)), ..self }
    }

    /// Kills the program if a command that it runs makes no progress for this time. 0: no limit.
    pub fn command_timeout(self, timeout: Duration) -> Program {
        Program { command_timeout: Some(timeout).filter(|it| !it.is_zero()), ..self }
    }

    /// The processes that the program starts may outlast it, unless it is killed.
    pub fn may_start_services(self) -> Program {
        Program { may_start_services: true, ..self }
    }

    /// Lets the program continue while ramd shuts down. It is killed when the ramd process ends.
    pub fn may_finish(self) -> Program {
        Program { may_finish: true, ..self }
    }

    pub fn env(mut self, name: &str, value: &str) -> Program {
        self.command.env(name, value);
        self
    }

    pub fn arg(mut self, argument: impl AsRef<OsStr>) -> Program {
        self.command.arg(argument);
        self
    }

    pub fn args<A: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = A>) -> Program {
        self.command.args(arguments);
        self
    }

    /// With English messages, because ramd parses the output.
    pub fn untranslated(mut self) -> Program {
        self.command.env("LC_ALL", "C");
        self
    }

    /// Returns the standard output of a program that only reads a file, and so ends at once.
    pub fn output(self) -> Result<String> {
        self.start()?.output()
    }

    /// Like [`Program::output`], but does not wait for the program to end.
    pub fn start(mut self) -> Result<Running> {
        Ok(Running { child: self.spawn()?, program: self.name() })
    }

    fn spawn(&mut self) -> Result<Child> {
        kill_with_parent(&mut self.command);
        self.command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = self.command.spawn();
        child.map_err(|error| Error::ProgramNotStarted { program: self.path.clone(), error })
    }

    fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Runs the program and returns its standard output. It is killed when ramd exits, or if it
    /// makes no progress.
    pub fn run(self, daemon: &Daemon) -> Result<String> {
        self.run_with(daemon, Duration::MAX, last_part)?.output()
    }

    /// Runs the program and kills it after `timeout`. `read` reads its standard output meanwhile.
    pub fn run_with<T: Default + Send + 'static>(
        mut self,
        daemon: &Daemon,
        timeout: Duration,
        read: impl FnOnce(ChildStdout) -> T + Send + 'static,
    ) -> Result<Ended<T>> {
        let mut group =
            ProcessGroup::of(&mut self.command).map_err(Error::system("start a shell"))?;
        let (started, mut child) = (Instant::now(), self.spawn()?);
        let stdout = read_in_thread(child.stdout.take(), read);
        let stderr = child.stderr.take().map(|pipe| Progress(pipe, daemon.clone()));
        let stderr = read_in_thread(stderr, last_part);
        let mut watch = Watch::new(child.id().cast_signed());
        let (status, timed_out) = loop {
            if let Err(error) = self.check_progress(daemon, &mut watch) {
                watch.kill();
                child.wait().map_err(Error::system("wait for a program"))?;
                return Err(error);
            }
            let timed_out = started.elapsed() >= timeout;
            let must_end = !self.may_finish && daemon.is_exiting();
            if timed_out || must_end {
                // Fails only if the program has already ended.
                let _ = child.kill();
            }
            match child.try_wait().map_err(Error::system("wait for a program"))? {
                Some(_) if must_end => return Err(Error::Exiting),
                Some(status) => break (status, timed_out),
                None => sleep(POLL_INTERVAL),
            }
        };
        if self.may_start_services && !timed_out {
            group.release();
        }
        drop(group);
        let (stdout, stderr) = (received(stdout), received(stderr));
        Ok(Ended { program: self.name(), status, timed_out, stdout, stderr })
    }

    /// Fails if the running program is to be killed.
    fn check_progress(&mut self, daemon: &Daemon, watch: &mut Watch) -> Result<()> {
        if let Some(idle) = watch.idle(|| daemon.activity().progress)
            && (idle >= daemon.settings.stall_timeout
                || self.command_timeout.is_some_and(|timeout| idle >= timeout)
                    && !watch.commands().is_empty()
                || idle >= WITHOUT_SOURCE_MAX
                    && self.source.as_ref().is_some_and(|answers| !answers()))
        {
            return Err(Error::ProgramStalled { program: self.name(), seconds: idle.as_secs() });
        }
        self.guard.as_mut().map_or(Ok(()), |guard| guard())
    }
}

/// A program that [`Program::start`] has started.
pub struct Running {
    program: String,
    child: Child,
}

impl Running {
    /// Waits for the program to end, and returns its standard output.
    pub fn output(self) -> Result<String> {
        let ended = self.child.wait_with_output().map_err(Error::system("wait for a program"))?;
        let [stdout, stderr] = [ended.stdout, ended.stderr].map(|bytes| last_part(&bytes[..]));
        let (program, status) = (self.program, ended.status);
        Ended { program, status, timed_out: false, stdout, stderr }.output()
    }
}

/// A program that has ended.
pub struct Ended<T> {
    program: String,
    pub status: ExitStatus,
    pub timed_out: bool,
    pub stdout: T,
    /// The end of its standard error.
    pub stderr: String,
}

impl Ended<String> {
    /// Its standard output, if it has succeeded.
    pub fn output(self) -> Result<String> {
        match self.status.success() {
            true => Ok(self.stdout),
            // pgBackRest and Barman report errors there.
            false if self.stderr.is_empty() => {
                Err(Ended { stderr: self.stdout.clone(), ..self }.error())
            }
            false => Err(self.error()),
        }
    }
}

impl<T> Ended<T> {
    /// The error of a program that wrote its messages to standard error.
    pub fn error(self) -> Error {
        let lines =
            self.stderr.lines().filter(|line| !line.trim().is_empty() && !line.ends_with(COPIED));
        let lines: Vec<&str> = lines.collect();
        let output = lines[lines.len().saturating_sub(QUOTED_LINES_MAX)..].join("; ");
        Error::ProgramFailed { program: self.program, status: self.status, output }
    }
}

/// The end of a line of `pg_rewind --progress`.
const COPIED: &str = "%) copied";

/// Publishes the progress that a program writes to this pipe.
struct Progress(ChildStderr, Daemon);

impl Read for Progress {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let bytes = self.0.read(buffer)?;
        if let Some((before, _)) = String::from_utf8_lossy(&buffer[..bytes]).rsplit_once(COPIED)
            && let Some((_, percent)) = before.rsplit_once('(')
        {
            self.1.set_progress(format!("{percent} %"));
        }
        Ok(bytes)
    }
}

/// Reads a pipe in a thread, because a program blocks when its pipe is full.
fn read_in_thread<P: Read + Send + 'static, T: Send + 'static>(
    pipe: Option<P>,
    read: impl FnOnce(P) -> T + Send + 'static,
) -> Option<Receiver<T>> {
    let pipe = pipe?;
    threads::ask("ramd reader", move || read(pipe)).inspect_err(|error| log::warn!("{error}")).ok()
}

/// The end of the output.
pub fn last_part(mut pipe: impl Read) -> String {
    let mut kept = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(bytes @ 1..) = pipe.read(&mut buffer) {
        kept.extend_from_slice(&buffer[..bytes]);
        if kept.len() > 2 * OUTPUT_BYTES_MAX {
            kept.drain(..kept.len() - OUTPUT_BYTES_MAX);
        }
    }
    String::from_utf8_lossy(&kept).into_owned()
}

fn received<T: Default>(output: Option<Receiver<T>>) -> T {
    output.and_then(|output| output.recv_timeout(OUTPUT_TIMEOUT).ok()).unwrap_or_default()
}
