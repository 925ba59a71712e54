//! Hands the server over from its own systemd unit to ramd's.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::refused;
use super::server::Server;
use crate::cli::Failure;

pub const RAMD: &str = "ramd.service";

/// Whether systemd manages this machine, as `sd_booted()` decides it. A container may have
/// `systemctl` although it does not.
pub fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Makes systemd read the files of its units again.
pub fn reload() -> Result<(), Failure> {
    run(Command::new("systemctl").arg("daemon-reload")).map(drop)
}

/// Fails if systemd has no file for the unit.
pub fn check_installed(unit: &str, hint: &str) -> Result<(), Failure> {
    let failure = |_| refused(format!("systemd has no unit {unit}"), hint);
    run(Command::new("systemctl").args(["cat", unit])).map(drop).map_err(failure)
}

/// Fails if ramd's unit could not start, or not as the user of the server.
pub fn check_unit(server: &Server) -> Result<(), Failure> {
    let hint = "Install the package pgraft, or copy conf/ramd.service and \
                conf/ramd-shutdown.service to /etc/systemd/system.";
    check_installed(RAMD, hint)?;
    let property = |name: &str| {
        run(Command::new("systemctl").args(["show", "--value", "-p", name, RAMD]))
            .map(|value| value.trim().to_owned())
    };
    let (state, user) = (property("LoadState")?, property("User")?);
    let (start, writable) = (property("ExecStart")?, property("ReadWritePaths")?);
    let program = start.split(' ').find_map(|word| word.strip_prefix("path="));
    let mut needed = writable.split(' ').chain(program).filter(|path| path.starts_with('/'));
    let problem = match needed.find(|path| !Path::new(path).exists()) {
        _ if state != "loaded" => format!("its state is \"{state}\""),
        Some(path) => format!("\"{path}\" does not exist"),
        None if ["", "root", &server.owner.name].contains(&user.as_str()) => return Ok(()),
        None => format!("its user is {user}, but that of the server {}", server.owner.name),
    };
    Err(refused(
        format!("{RAMD} cannot start: {problem}"),
        "Correct it with `systemctl edit ramd`.",
    ))
}

/// An addition to ramd's unit that waits for the server's disks. `tablespaces` are those that a
/// copy will create.
pub fn drop_in(server: &Server, tablespaces: &[PathBuf]) -> String {
    let own = fs::read_dir(server.data.join("pg_tblspc")).into_iter().flatten().flatten();
    let links = own.map(|entry| entry.path()).chain([server.data.join("pg_wal")]);
    let targets = links.filter_map(|link| fs::read_link(link).ok());
    let others: BTreeSet<PathBuf> = targets.chain(tablespaces.to_vec()).collect();
    let line = |dir: &PathBuf| format!("RequiresMountsFor={}\n", quoted(dir));
    "[Unit]\n".to_owned() + &String::from_iter([&server.data].into_iter().chain(&others).map(line))
}

fn quoted(path: &Path) -> String {
    let text = path.display().to_string().replace('%', "%%");
    if text.contains([' ', '"', '\'', '\\']) { format!("{text:?}") } else { text }
}

/// The systemd unit that has started the server until now. `None`: a user or another program has.
pub struct FormerUnit(Option<String>);

impl FormerUnit {
    pub fn of(server: &Server) -> FormerUnit {
        let groups = fs::read_to_string(format!("/proc/{}/cgroup", server.postmaster.pid));
        // A container without systemd may see a unit of its host.
        FormerUnit(groups.ok().filter(|_| is_running()).and_then(|groups| unit(&groups)))
    }

    /// Whether the unit is that of a program that has started the server, such as Patroni.
    pub fn is_of_other_program(&self) -> bool {
        self.0.as_ref().is_some_and(|unit| !unit.starts_with("postgres"))
    }

    /// Stops the server, also after the next start of the machine.
    pub fn stop(&self, server: &Server) -> Result<(), Failure> {
        self.systemctl(["stop"], ["disable", "--now"])?;
        // Another program, such as Patroni, may have started it in that unit.
        if Server::find(Some(&server.data)).is_ok() {
            let mut pg_ctl = server.program("pg_ctl");
            run(pg_ctl.args(["stop", "--mode=fast", "--timeout=600", "-D"]).arg(&server.data))?;
        }
        Ok(())
    }

    /// Undoes `stop`. Returns false if that is not possible.
    pub fn start(&self, server: &Server) -> bool {
        if self.0.is_some() {
            return self.systemctl(["start"], ["enable", "--now"]).is_ok();
        }
        // Unlike `start`, this uses the options of the previous start.
        let mut pg_ctl = server.program("pg_ctl");
        pg_ctl.arg("restart").arg("-D").arg(&server.data);
        run(pg_ctl.arg("-l").arg(server.data.join("postgres.log"))).is_ok()
    }

    /// Debian's units are not enabled themselves, because start.conf decides about them.
    fn systemctl(&self, debian: [&str; 1], other: [&str; 2]) -> Result<(), Failure> {
        let Some(unit) = &self.0 else { return Ok(()) };
        let arguments = if unit.contains('@') { &debian[..] } else { &other[..] };
        run(Command::new("systemctl").args(arguments).arg(unit)).map(drop)
    }
}

/// Starts a unit, now and whenever the machine starts.
pub fn enable(unit: &str) -> Result<(), Failure> {
    reload()?;
    run(Command::new("systemctl").args(["enable", "--now", unit])).map(drop)
}

/// Stops ramd, now and for later starts of the machine.
pub fn disable_ramd() -> Result<(), Failure> {
    run(Command::new("systemctl").args(["disable", "--now", RAMD])).map(drop)
}

/// How often systemd has started ramd again.
pub fn restarts() -> u32 {
    let output = run(Command::new("systemctl").args(["show", "--property=NRestarts", RAMD]));
    let count = output.ok().and_then(|text| text.trim().split_once('=')?.1.parse().ok());
    count.unwrap_or(0)
}

/// The unit in `/proc/PID/cgroup`, such as `0::/system.slice/postgresql-18.service`.
fn unit(groups: &str) -> Option<String> {
    let mut names = groups.lines().flat_map(|line| line.split('/'));
    names.find(|name| name.ends_with(".service") && !name.starts_with("user@")).map(str::to_owned)
}

/// Runs a program and returns its standard output.
pub fn run(command: &mut Command) -> Result<String, Failure> {
    let name = command.get_program().to_string_lossy().into_owned();
    // The terminal's Ctrl-C must not end a stop or a start of the server.
    let output = command.process_group(0).output();
    let output = output.map_err(|error| refused(format!("could not run {name}: {error}"), ""))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    let arguments = command.get_args().map(|argument| argument.to_string_lossy());
    let arguments = arguments.collect::<Vec<_>>().join(" ");
    Err(refused(format!("`{name} {arguments}` failed: {}", error.trim()), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_of_a_process_is_in_its_control_group() {
        let debian = "0::/system.slice/system-postgresql.slice/postgresql@17-main.service\n";
        assert_eq!(unit(debian).unwrap(), "postgresql@17-main.service");
        assert_eq!(unit("0::/system.slice/ramd.service\n").unwrap(), RAMD);
        assert_eq!(unit("0::/user.slice/user-0.slice/user@0.service/app.slice\n"), None);
        assert_eq!(unit("0::/\n"), None);
    }
}
