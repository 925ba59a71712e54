//! The local server as its files and processes show it, without a connection. A process belongs to
//! the server if its program is `postgres` and its working directory is the data directory. The pid
//! alone is not enough, because pids are reused.

use std::fs;
use std::io::ErrorKind::PermissionDenied;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft::sys::{self, own_pid};

use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::program::Program;
use crate::base::settings::Settings;

/// The socket directories of the servers that a major upgrade starts for itself begin with this.
pub const PRIVATE_SOCKETS: &str = "/tmp/pgraft-upgrade-";

#[derive(Clone, Debug)]
pub struct Server {
    data: PathBuf,
    /// The directory of PostgreSQL's programs. `None`: they are in `PATH`.
    bin: Option<PathBuf>,
}

/// The content of `postmaster.pid`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Postmaster {
    pub pid: i32,
    /// `None` until the server listens.
    pub port: Option<u16>,
    /// The first socket directory; may be empty.
    pub socket: String,
    /// The first address that the server listens on; may be empty or `*`.
    pub listen: String,
    /// Whether the server neither starts nor stops.
    pub is_ready: bool,
    pub is_stopping: bool,
}

impl Postmaster {
    /// The hosts at which local clients may reach the server in `data`: its socket, and its
    /// address.
    pub fn hosts(&self, data: &Path) -> Vec<String> {
        let socket = match self.socket.as_str() {
            "" => None,
            name if name.starts_with('@') => Some(name.to_owned()),
            // A relative path begins in the data directory.
            folder => Some(data.join(folder).display().to_string()),
        };
        let address = match self.listen.as_str() {
            "" => None,
            "*" | "0.0.0.0" => Some("127.0.0.1"),
            "::" => Some("::1"),
            address => Some(address),
        };
        socket.into_iter().chain(address.map(str::to_owned)).collect()
    }

    /// The lock file of the first Unix socket.
    pub fn socket_lock(&self, data: &Path) -> Option<PathBuf> {
        let name = format!(".s.PGSQL.{}.lock", self.port?);
        (!self.socket.is_empty()).then(|| data.join(&self.socket).join(name))
    }
}

impl Server {
    pub fn new(daemon: &Daemon) -> Server {
        Server::with_settings(&daemon.settings, daemon.state.get().bin_directory)
    }

    /// PostgreSQL's programs are searched in this order: the configured directory, the directory
    /// that the server was last started from, `last_bin`, ramd's own directory, `PATH`.
    pub fn with_settings(settings: &Settings, last_bin: Option<PathBuf>) -> Server {
        let data = settings.data.clone();
        let bin = settings.bin.clone().or_else(|| started_from(&data)).or(last_bin);
        Server { data, bin: bin.or_else(ramd_directory) }
    }

    /// A server without a ramd.
    pub fn in_directory(data: &Path) -> Server {
        Server { data: data.to_owned(), bin: None }
    }

    /// The same with these programs.
    pub fn with_programs(data: &Path, bin: &Path) -> Server {
        Server { data: data.to_owned(), bin: Some(bin.to_owned()) }
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn bin_directory(&self) -> Option<&Path> {
        self.bin.as_deref()
    }

    /// The path of one of PostgreSQL's programs.
    pub fn program(&self, name: &str) -> PathBuf {
        self.bin.as_ref().map_or_else(|| name.into(), |bin| bin.join(name))
    }

    /// `None`: no postmaster is running, or only one of an upgrade.
    pub fn postmaster(&self) -> Option<Postmaster> {
        self.any_postmaster().filter(|it| !it.socket.starts_with(PRIVATE_SOCKETS))
    }

    /// The postmaster that an upgrade has started for itself.
    pub fn private_postmaster(&self) -> Option<Postmaster> {
        self.any_postmaster().filter(|it| it.socket.starts_with(PRIVATE_SOCKETS))
    }

    fn any_postmaster(&self) -> Option<Postmaster> {
        let text = fs::read_to_string(self.data.join("postmaster.pid")).ok()?;
        parse_pid_file(&text).filter(|postmaster| self.owns(postmaster.pid))
    }

    /// All processes of the server.
    pub fn processes(&self) -> Vec<i32> {
        sys::processes().filter(|pid| self.owns(*pid)).collect()
    }

    /// Whether a process of the server waits for a lock, as its title shows.
    pub fn has_waiting_process(&self) -> bool {
        let title = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let waits = |title: String| title.trim_end_matches(['\0', ' ']).ends_with(" waiting");
        self.processes().into_iter().map(title).any(waits)
    }

    fn owns(&self, pid: i32) -> bool {
        pid != own_pid() && works_in(pid, &self.data) && runs_postgres(pid)
    }

    /// Whether the data directory is initialized.
    pub fn has_data(&self) -> bool {
        self.data.join("global/pg_control").exists()
    }

    /// Whether the server is a standby, or would start as one.
    pub fn is_standby(&self) -> std::io::Result<bool> {
        self.data().join("standby.signal").try_exists()
    }

    /// The major version of the data directory.
    pub fn data_version(&self) -> Option<String> {
        Some(fs::read_to_string(self.data.join("PG_VERSION")).ok()?.trim().to_owned())
    }
}

/// The major version of a program `postgres`, and its whole version.
pub fn major_of(program: &Path) -> Result<(String, String)> {
    let output = Program::new(program).arg("--version").output()?;
    // "postgres (PostgreSQL) 18.1"
    let version = output.split_whitespace().nth(2).unwrap_or_default();
    let major = version.split(|c: char| !c.is_ascii_digit()).next().unwrap_or_default();
    Ok((major.to_owned(), version.to_owned()))
}

/// Whether the working directory of the process is `folder`. A zombie has none. Paths are not
/// compared, because a server in a container may have another directory with the same path.
pub fn works_in(pid: i32, folder: &Path) -> bool {
    match identity(Path::new(&format!("/proc/{pid}/cwd"))) {
        Ok(cwd) => identity(folder).is_ok_and(|folder| folder == cwd),
        Err(error) if error.kind() == PermissionDenied && runs_postgres(pid) => {
            let family = sys::parent(pid).map(|parent| [pid, parent]);
            family.zip(segment_creator(folder)).is_some_and(|(pids, pid)| pids.contains(&pid))
        }
        Err(_) => false,
    }
}

/// Whether ramd may not look into the process, and its name does not rule out that it is a server.
/// Such a process belongs to another user, has changed its user, or has more capabilities.
pub fn may_be_hidden_server(pid: i32) -> bool {
    fs::metadata(format!("/proc/{pid}/cwd")).is_err_and(|error| error.kind() == PermissionDenied)
        && !fs::read_to_string(format!("/proc/{pid}/comm"))
            .is_ok_and(|name| !["postgres\n", "postmaster\n"].contains(&name.as_str()))
}

fn identity(path: &Path) -> std::io::Result<(u64, u64)> {
    fs::metadata(path).map(|meta| (meta.dev(), meta.ino()))
}

/// The process that has created the shared memory which `postmaster.pid` names, while that is in
/// use. The kernel tells this to everybody.
fn segment_creator(data: &Path) -> Option<i32> {
    let text = fs::read_to_string(data.join("postmaster.pid")).ok()?;
    // A copy of a running server's directory has its file, too.
    let is_own = identity(Path::new(text.lines().nth(1)?)).ok()? == identity(data).ok()?;
    let id = text.lines().nth(6)?.split_whitespace().nth(1).filter(|_| is_own)?;
    fs::read_to_string("/proc/sysvipc/shm").ok()?.lines().find_map(|line| {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, found, _, _, creator, _, users, ..] if found == id && users != "0" => {
                creator.parse().ok()
            }
            _ => None,
        }
    })
}

fn runs_postgres(pid: i32) -> bool {
    let Ok(program) = fs::read_link(format!("/proc/{pid}/exe")) else {
        return fs::read_to_string(format!("/proc/{pid}/comm"))
            .is_ok_and(|name| name == "postgres\n");
    };
    let name = program.file_name().unwrap_or_default();
    // An upgrade replaces the file of a running program.
    name == "postgres" || name == "postgres (deleted)"
}

/// The directory of the program in `postmaster.opts`.
fn started_from(data: &Path) -> Option<PathBuf> {
    let text = fs::read_to_string(data.join("postmaster.opts")).ok()?;
    // The arguments after the program are quoted.
    let program = text.split(" \"").next()?.trim();
    let folder = Path::new(program).parent()?;
    folder.join("pg_ctl").exists().then(|| folder.to_owned())
}

/// `make install` installs ramd beside PostgreSQL's programs.
fn ramd_directory() -> Option<PathBuf> {
    let folder = std::env::current_exe().ok()?.parent()?.to_owned();
    folder.join("pg_ctl").exists().then_some(folder)
}

/// Parses `postmaster.pid`. Its lines are pid, data directory, start time, port, socket directory,
/// listen address, shared memory, status (miscadmin.h).
pub fn parse_pid_file(text: &str) -> Option<Postmaster> {
    let line = |n: usize| text.lines().nth(n).unwrap_or_default().trim();
    Some(Postmaster {
        // The pid of a server in single-user mode is negative.
        pid: line(0).parse().ok().filter(|pid| *pid > 0)?,
        port: line(3).parse().ok().filter(|port| *port > 0),
        socket: line(4).to_owned(),
        listen: line(5).to_owned(),
        is_ready: line(7) == "ready",
        is_stopping: line(7) == "stopping",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_postgres_processes_in_the_data_directory_belong_to_the_server() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().to_owned();
        let server = Server { data: data.clone(), bin: None };
        let start = |program: &Path| {
            let mut command = std::process::Command::new(program);
            command.arg("600").current_dir(&data).spawn().unwrap()
        };
        let postgres = data.join("postgres");
        fs::copy("/bin/sleep", &postgres).unwrap();
        let (mut other, mut own) = (start(Path::new("/bin/sleep")), start(&postgres));
        let pid = own.id() as i32;
        assert!(works_in(other.id() as i32, &data));
        assert_eq!(server.processes(), [pid]);
        fs::remove_file(&postgres).unwrap();
        assert_eq!(server.processes(), [pid], "after an upgrade has replaced the program");
        for child in [&mut other, &mut own] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert!(server.processes().is_empty());
    }

    #[test]
    fn a_server_in_a_container_is_another_server_even_if_its_path_is_the_same() {
        let dir = tempfile::tempdir().unwrap();
        let (data, other) = (dir.path().join("data"), dir.path().join("other"));
        [&data, &other].into_iter().for_each(|folder| fs::create_dir(folder).unwrap());
        let postgres = dir.path().join("postgres");
        fs::copy("/bin/sleep", &postgres).unwrap();
        let script = format!(
            "mount --bind {} {1} && cd {1} && exec {2} 600",
            other.display(),
            data.display(),
            postgres.display()
        );
        let mut container = std::process::Command::new("unshare")
            // Other users than root need a user namespace for this.
            .args((!nix::unistd::geteuid().is_root()).then_some("--map-root-user"))
            .args(["--mount", "sh", "-c", &script])
            .spawn()
            .unwrap();
        let pid = container.id() as i32;
        while !runs_postgres(pid) {
            assert!(container.try_wait().unwrap().is_none(), "unshare failed");
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        let (works_in_other, processes) =
            (works_in(pid, &other), Server { data, bin: None }.processes());
        container.kill().unwrap();
        container.wait().unwrap();
        assert!(works_in_other);
        assert!(processes.is_empty());
    }

    #[test]
    fn an_incomplete_pid_file_has_no_port() {
        let text = "77\n/data\n1764251000\n5501\n/tmp\nlocalhost\n  20480001   3\nready   \n";
        let complete = parse_pid_file(text).unwrap();
        assert_eq!((complete.pid, complete.port), (77, Some(5501)));
        assert_eq!((complete.socket.as_str(), complete.listen.as_str()), ("/tmp", "localhost"));
        let incomplete = parse_pid_file("77\n/data\n1764251000\n").unwrap();
        assert_eq!((incomplete.pid, incomplete.port), (77, None));
        assert_eq!(parse_pid_file(""), None);
        assert_eq!(parse_pid_file("-77\n/data\n"), None);
    }
}
