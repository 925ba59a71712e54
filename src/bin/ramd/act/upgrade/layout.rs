//! The paths of a server for each major version. Packages have the version in them, as in
//! `/var/lib/postgresql/17/main` and `/usr/pgsql-17/bin`, and so does the new server. Any other
//! directory keeps its path.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pgraft::postgresql_conf::parse_line;
use pgraft::repair::upgrade::Upgrade;
use serde::{Deserialize, Serialize};

use super::{refusal, upkeep};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{check_writable, entries, inner_links, link_target, read};
use crate::base::place::Place;
use crate::base::settings::{Settings, beside};
use crate::observe::configuration;
use crate::observe::server::{Server, major_of};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub major: u32,
    pub bin: PathBuf,
    pub data: PathBuf,
    /// `postgresql.conf`, if it is outside the data directory.
    pub config_file: Option<PathBuf>,
    pub log: PathBuf,
    /// `ramd_state_directory`
    pub state: PathBuf,
}

impl Layout {
    pub fn config_directory(&self) -> Option<&Path> {
        self.config_file.as_deref()?.parent()
    }

    /// `postgresql.conf`, wherever it is.
    pub fn main_file(&self) -> PathBuf {
        self.config_file.clone().unwrap_or_else(|| self.data.join("postgresql.conf"))
    }
}

/// The present layout of the server, and that for the new version.
pub fn choose(settings: &Settings, server: &Server, record: &Upgrade) -> Result<(Layout, Layout)> {
    let (from, to) = (record.from, record.to);
    let hint = "Set postgresql_bin_directory in ramd.conf.";
    let bin = server.bin_directory().ok_or_else(|| refusal("its programs are unknown", hint))?;
    let old = Layout {
        major: from,
        bin: bin.to_owned(),
        data: settings.data.clone(),
        config_file: settings.config_file.clone(),
        log: settings.server_log.clone(),
        state: settings.state.clone(),
    };
    if let Some(link) = inner_links(&old.data).pop() {
        let message = format!("link {link:?} leads into the data directory");
        return Err(refusal(message, "Move its target out of that directory."));
    }
    // The command line of ramd names its file.
    let may_move = |dir: &Path, next: &PathBuf| {
        !settings.path.starts_with(dir) && !dir.is_symlink() && can_take_place(dir, next)
    };
    let next = |dir: &Path| versioned(dir, from, to).filter(|next| may_move(dir, next));
    let data = next(&old.data).filter(|_| !Place::of(&old.data).is_fixed);
    let config = old.config_directory().and_then(next);
    for dir in data.iter().chain(&config) {
        if !entries(dir)?.is_empty() {
            let name = dir.file_name().unwrap_or_default().display();
            // Only Debian's packages create a database cluster by themselves.
            let hint = match config {
                Some(_) => format!(
                    "If the package has created a database cluster there, remove that, on Debian \
                     with `sudo pg_dropcluster --stop {to} {name}`."
                ),
                None => "The upgrade runs initdb itself. Stop any server in that directory, and \
                         move its files away."
                    .to_owned(),
            };
            return Err(refusal(format!("directory {dir:?} is not empty"), &hint));
        }
    }
    let data = data.unwrap_or(old.data.clone());
    let has_default_state = old.state == beside(&old.data, "ramd");
    let log = old.log.to_string_lossy().replace(&format!("-{from}-"), &format!("-{to}-"));
    let new = Layout {
        major: to,
        bin: programs(record, bin)?,
        config_file: old.config_file.as_ref().map(|file| match (&config, file.file_name()) {
            (Some(dir), Some(name)) => dir.join(name),
            _ => file.clone(),
        }),
        log: Some(log.into())
            .filter(|it: &PathBuf| check_writable(it).is_ok())
            .unwrap_or(old.log.clone()),
        state: if has_default_state { beside(&data, "ramd") } else { old.state.clone() },
        data,
    };
    let words = [&new.bin, &new.data, &old.data, &old.state, &old.main_file()];
    // pg_upgrade passes them through two shells.
    let is_plain =
        |path: &Path| path.to_str().is_some_and(|it| !it.contains(['\'', '"', '$', '`', '\\']));
    if let Some(path) = words.into_iter().find(|path| !is_plain(path)) {
        return Err(refusal(format!("pg_upgrade cannot use the path {path:?}"), ""));
    }
    Ok((old, new))
}

/// The path with the other version, if one of its parts is the version.
fn versioned(path: &Path, from: u32, to: u32) -> Option<PathBuf> {
    replace_part(path, |part| (part == from.to_string()).then(|| to.to_string()))
}

/// The path with the last part for which `next` has another one.
fn replace_part(path: &Path, next: impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    path.ancestors().find_map(|dir| {
        let other = dir.with_file_name(next(dir.file_name()?.to_str()?)?);
        Some(other.iter().chain(path.strip_prefix(dir).ok()?).collect())
    })
}

/// Whether `dir` can be renamed to `next`.
fn can_take_place(dir: &Path, next: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let parent = next.ancestors().skip(1).find(|it| it.exists());
    let is_usable = |parent: &Path| device(parent) == device(dir) && check_writable(parent).is_ok();
    parent.is_some_and(is_usable) && !Place::of(next).is_fixed
}

/// The directory of the new programs.
fn programs(record: &Upgrade, old: &Path) -> Result<PathBuf> {
    let (from, to) = (record.from.to_string(), record.to);
    let next = |part: &str| {
        let prefix = part.strip_suffix(&from).filter(|it| !it.ends_with(|c: char| c.is_numeric()));
        prefix.map(|prefix| format!("{prefix}{to}"))
    };
    let hint = format!("Install PostgreSQL {to} and pgraft for it, or use --bin-directory.");
    let bin = record.bin_directory.as_ref().map(PathBuf::from).or_else(|| replace_part(old, next));
    let bin =
        bin.ok_or_else(|| refusal(format!("the programs of version {to} are unknown"), &hint))?;
    let present = old.join("postgres");
    let owner = present.metadata().map_err(Error::file("access", &present))?.uid();
    for name in ["", "postgres", "pg_upgrade", "initdb", "pg_resetwal", pgraft::archive::PROGRAM] {
        let path = bin.join(name);
        let meta = path.metadata().map_err(|_| refusal(format!("{path:?} is missing"), &hint))?;
        // Whoever has the token must not make ramd run a program of their own.
        if ![0, owner].contains(&meta.uid()) || meta.mode() & 0o002 != 0 {
            let hint = "The new programs must belong to root, or to the owner of the old ones.";
            return Err(refusal(format!("other users can change {path:?}"), hint));
        }
    }
    match major_of(&bin.join("postgres"))? {
        (major, _) if major == to.to_string() => Ok(bin),
        (_, version) => Err(refusal(format!("{bin:?} has PostgreSQL {version}"), &hint)),
    }
}

/// The directories that a server of this version has in the tablespaces of `data`.
pub fn tablespaces(data: &Path, major: u32) -> Result<Vec<PathBuf>> {
    let (mut found, prefix) = (Vec::new(), format!("PG_{major}_"));
    for link in entries(&data.join("pg_tblspc"))? {
        let all = entries(&link.path())?.into_iter();
        let own = all.filter(|it| it.file_name().to_string_lossy().starts_with(&prefix));
        found.extend(own.map(|it| it.path()));
    }
    Ok(found)
}

/// The files beside those of PostgreSQL that have to get the new paths. Fails if ramd could not
/// change one.
pub fn foreign_files(
    daemon: &Daemon,
    server: &Server,
    [old, new]: [&Layout; 2],
) -> Result<Vec<PathBuf>> {
    let settings = &daemon.settings;
    let command = configuration::value(settings, server, "archive_command")?;
    let mut files = vec![settings.pgraft_config.clone()];
    files.extend(upkeep::files_of_pgbackrest(&command));
    let has_path = |file: &PathBuf| fs::read(file).is_ok_and(|it| translated(&it, old, new) != it);
    let is_outside = |file: &PathBuf| {
        !file.starts_with(&old.data)
            && old
                .config_directory()
                .is_none_or(|it| old.config_file == new.config_file || !file.starts_with(it))
    };
    files.retain(|file| is_outside(file) && has_path(file));
    for file in files.iter().chain([&settings.path]) {
        check_writable(file).map_err(|error| {
            let hint =
                "It has to get the paths of the new version. Let the server's user write it.";
            refusal(format!("could not write {file:?}: {error}"), hint)
        })?;
    }
    Ok(files)
}

/// A configuration file with the paths of the other layout. It may have any encoding.
pub fn translated(text: &[u8], from: &Layout, to: &Layout) -> Vec<u8> {
    let directories = from.config_directory().zip(to.config_directory());
    let paths = [(&*from.data, &*to.data), (&from.log, &to.log), (&from.bin, &to.bin)];
    let paths = paths.into_iter().chain(directories);
    let mut pairs = Vec::from_iter(paths.map(|(a, b)| [a, b].map(|it| it.display().to_string())));
    let paths_len = pairs.len();
    if directories.is_some_and(|(a, b)| a != b) {
        // Debian also has the version in the name of the cluster, and in that of its pid file.
        let name = from.data.file_name().unwrap_or_default().display();
        pairs.extend(
            ["/", "-"].map(|it| [from, to].map(|side| format!("{}{it}{name}", side.major))),
        );
    }
    let line = |line: &[u8]| {
        let name = parse_line(&String::from_utf8_lossy(line)).map(|(name, _)| name.to_owned());
        let is_of_debian =
            name.is_some_and(|it| ["cluster_name", "external_pid_file"].contains(&&*it));
        let (paths, names) = pairs.split_at(paths_len);
        let line = paths.iter().fold(line.to_vec(), |line, pair| replaced(&line, pair, b"._-"));
        names.iter().filter(|_| is_of_debian).fold(line, |line, pair| replaced(&line, pair, b""))
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(line).collect()
}

/// Replaces a word, unless it is part of a longer one. `letters` also belong to words.
fn replaced(mut text: &[u8], [from, to]: &[String; 2], letters: &[u8]) -> Vec<u8> {
    let is_letter = |it: &u8| it.is_ascii_alphanumeric() || letters.contains(it);
    let mut result = Vec::new();
    while let Some((first, rest)) = text.split_first() {
        let after =
            text.strip_prefix(from.as_bytes()).filter(|_| !result.last().is_some_and(is_letter));
        text = match after.filter(|after| !after.first().is_some_and(is_letter)) {
            Some(after) => {
                result.extend(to.as_bytes());
                after
            }
            None => {
                result.push(*first);
                rest
            }
        };
    }
    result
}

/// Changes the text of a file, which keeps its owner if its directory belongs to another one.
pub fn edit(file: &Path, change: impl Fn(&[u8]) -> Vec<u8>) -> Result<()> {
    let Some(text) = read(file)? else { return Ok(()) };
    let (next, file) = (change(&text), link_target(file));
    let meta = file.metadata().map_err(Error::file("access", &file))?;
    if next == text {
        Ok(())
    } else if file.parent().is_some_and(|dir| check_writable(dir).is_ok()) {
        Ok(pgraft::storage::replace_file(&file, next, meta.mode() & 0o777)?)
    } else {
        let written = fs::write(&file, next).and_then(|()| fs::File::open(&file)?.sync_all());
        written.map_err(Error::file("write", &file))
    }
}

/// `ramd.conf` for the other layout.
pub fn ramd_conf(text: &[u8], from: &Layout, to: &Layout) -> Vec<u8> {
    const KEY: &[u8] = b"postgresql_bin_directory";
    let states = [from, to].map(|it| it.state.display().to_string());
    let text = replaced(&translated(text, from, to), &states, b"._-");
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    let line = format!("postgresql_bin_directory = {:?}\n", to.bin);
    let (own, others): (Vec<_>, Vec<_>) =
        lines.partition(|it| it.trim_ascii_start().starts_with(KEY));
    let bin = to.bin.display().to_string();
    match own.iter().any(|it| String::from_utf8_lossy(it).contains(&bin)) {
        true => text.clone(),
        false => [others.concat().trim_ascii_end(), b"\n", line.as_bytes()].concat(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn debian(major: u32) -> Layout {
        Layout {
            major,
            bin: format!("/usr/lib/postgresql/{major}/bin").into(),
            data: format!("/var/lib/postgresql/{major}/main").into(),
            config_file: Some(format!("/etc/postgresql/{major}/main/postgresql.conf").into()),
            log: format!("/var/log/postgresql/postgresql-{major}-main.log").into(),
            state: format!("/var/lib/postgresql/{major}/main.ramd").into(),
        }
    }

    #[test]
    fn only_the_paths_of_the_server_get_the_new_version() {
        for (line, changes) in [
            ("data_directory = '/var/lib/postgresql/17/main'  # \u{e4}", true),
            ("hba_file = '/etc/postgresql/17/main/pg_hba.conf'", true),
            ("external_pid_file = '/var/run/postgresql/17-main.pid'", true),
            ("cluster_name = '17/main'", true),
            ("pg1-path=/var/lib/postgresql/17/main", true),
            ("archive_command = 'cp %p /archive/17/main/%f'", false),
            ("archive_command = 'pgbackrest --stanza=17-main archive-push %p'", false),
            ("archive_command = 'cp %p /var/lib/postgresql/17/main.archive/%f'", false),
            ("archive_command = 'cp %p /mnt/var/lib/postgresql/17/main/%f'", false),
        ] {
            let expected = if changes { line.replace("17", "18") } else { line.to_owned() };
            let next = translated(line.as_bytes(), &debian(17), &debian(18));
            assert_eq!(String::from_utf8_lossy(&next), expected);
            assert_eq!(translated(&next, &debian(18), &debian(17)), line.as_bytes());
        }
    }

    #[test]
    fn ramd_conf_names_the_new_programs() {
        let data = "postgresql_data_directory = /var/lib/postgresql/17/main";
        for bin in ["", "\npostgresql_bin_directory = /usr/lib/postgresql/17/bin/\n"] {
            let next = ramd_conf(format!("{data}{bin}").as_bytes(), &debian(17), &debian(18));
            assert_eq!(ramd_conf(&next, &debian(17), &debian(18)), next);
            let settings = Settings::for_tests(&String::from_utf8(next).unwrap());
            assert_eq!((settings.bin, settings.data), (Some(debian(18).bin), debian(18).data));
        }
    }

    #[test]
    fn the_last_part_with_the_version_changes() {
        let next = |path| versioned(Path::new(path), 17, 18);
        assert_eq!(next("/srv/17/pgsql/17/data"), Some("/srv/17/pgsql/18/data".into()));
        assert_eq!((next("/srv/17"), next("/srv/pg17/data")), (Some("/srv/18".into()), None));
    }
}
