//! What conf/ramd.service must allow beyond its defaults, so that the server works as before.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::server::{Facts, Server};

const POSTGRESQL_HOME: &str = "/var/lib/postgresql";
/// The unit allows these itself, or they are no files.
const ALLOWED: [&str; 6] = [
    POSTGRESQL_HOME,
    "/var/log/postgresql",
    "/run/postgresql",
    "/var/run/postgresql",
    "/tmp",
    "/dev",
];
/// The settings with programs that run in the sandbox.
const COMMANDS: [&str; 4] =
    ["archive_command", "restore_command", "archive_cleanup_command", "recovery_end_command"];
/// Other settings with places to which the server writes.
const PLACES: [&str; 4] = [
    "log_directory",
    "unix_socket_directories",
    "external_pid_file",
    "basic_archive.archive_directory",
];

/// The sections of a drop-in file for the unit. `tablespaces` are those that a copy will create.
pub fn drop_in(server: &Server, facts: &Facts, tablespaces: &[PathBuf]) -> String {
    let own = fs::read_dir(server.data.join("pg_tblspc")).into_iter().flatten().flatten();
    let links = own.map(|entry| entry.path()).chain([server.data.join("pg_wal")]);
    let targets = links.filter_map(|link| fs::read_link(link).ok());
    let data: BTreeSet<PathBuf> = targets.chain(tablespaces.to_vec()).collect();
    let values = COMMANDS.iter().chain(&PLACES).filter_map(|name| facts.settings.get(*name));
    let named: Vec<&Path> = values.flat_map(|value| absolute_paths(value)).collect();
    let written = named.iter().filter_map(|path| writable_directory(path, server));
    // ramd renames the data directory, so it needs the parent.
    let all = server.data.parent().into_iter().chain(data.iter().map(PathBuf::as_path));
    let mut all: BTreeSet<&Path> = all.chain(written).collect();
    all.retain(|dir| !ALLOWED.iter().any(|allowed| dir.starts_with(allowed)));
    let mut text = "[Unit]\n".to_owned();
    for dir in [&server.data].into_iter().chain(&data) {
        text += &format!("RequiresMountsFor={}\n", quoted("", dir));
    }
    text += "[Service]\n";
    if all.iter().chain(&named).any(|path| path.starts_with("/home")) {
        text += "ProtectHome=read-only\n";
    }
    // With the minus sign, systemd ignores a directory that does not exist.
    all.iter().fold(text, |text, dir| text + &format!("ReadWritePaths={}\n", quoted("-", dir)))
}

/// What the administrator has to check, because a program may write anywhere; may be empty.
pub fn warning(facts: &Facts) -> String {
    let is_set = |name: &&str| {
        facts.settings.get(*name).is_some_and(|value| !["", "(disabled)"].contains(&value.as_str()))
    };
    let warning = |name| {
        format!(
            "warning: {name} can write only to the directories in ReadWritePaths of ramd.service. \
             Add others with `systemctl edit ramd` before you continue.\n"
        )
    };
    COMMANDS.into_iter().filter(is_set).map(warning).collect()
}

fn absolute_paths(value: &str) -> impl Iterator<Item = &Path> {
    let words = value.split(|c: char| c.is_whitespace() || "'\"=,;<>|&()".contains(c));
    words.filter(|word| word.starts_with('/')).map(Path::new)
}

/// The directory that has or will have this file, if the user of the server may write to it.
fn writable_directory<'a>(path: &'a Path, server: &Server) -> Option<&'a Path> {
    let dir = path.ancestors().find(|dir| dir.is_dir())?;
    let meta = fs::metadata(dir).ok()?;
    (meta.uid() == server.owner.uid.as_raw() || meta.mode() & 0o022 != 0).then_some(dir)
}

fn quoted(prefix: &str, path: &Path) -> String {
    let text = format!("{prefix}{}", path.display()).replace('%', "%%");
    if text.contains([' ', '"', '\'', '\\']) { format!("{text:?}") } else { text }
}
