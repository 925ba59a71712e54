//! The settings in the server's configuration files, whether it runs or not.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::SystemTime;

use pgraft::config::Config;
use pgraft::config_files::{Syntax, with_included};
use pgraft::server::auto_conf;
use pgraft::server::settings::{self, STANDBY_LIMITS, ServerSettings};

use super::control_data;
use super::in_force::REVOCATIONS;
use super::server::Server;
use crate::base::error::{Error, Result};
use crate::base::program::{Program, Running};
use crate::base::settings::Settings;
use crate::base::threads::lock;
use crate::model::problem::{Finding, found::Unsuitable};
use crate::model::settings::{Limit, Limits};

/// The values by [`Files::key`].
static KNOWN: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());
const KNOWN_MAX: usize = 1000;

/// The warnings that pgraft logs when the server starts.
pub fn warnings(settings: &Settings, pgraft: &Config, server: &Server) -> Result<Vec<Finding>> {
    if !server.has_data() {
        return Ok(Vec::new());
    }
    let names = [
        "hot_standby",
        "wal_log_hints",
        "full_page_writes",
        "wal_keep_size",
        "max_wal_senders",
        "max_replication_slots",
        "max_worker_processes",
        "max_parallel_workers",
    ];
    let [hot, hints, pages, kept, senders, slots, workers, parallel] =
        values(settings, server, names);
    let found = ServerSettings {
        hot_standby: hot? == "on",
        hints_are_logged: hints? == "on" || control_data::read(server)?.has_checksums,
        full_page_writes: pages? == "on",
        wal_keep_mb: number(kept?)?,
        wal_senders_max: number(senders?)?,
        slots_max: number(slots?)?,
        workers_max: number(workers?)?,
        parallel_workers_max: number(parallel?)?,
    };
    let mut warnings = Vec::new();
    if !loads_pgraft(settings, server)? {
        warnings.push(Unsuitable("shared_preload_libraries does not contain pgraft", "add it"));
    }
    // `peer_addresses` lists all first members, including this node.
    let unsuitable = settings::warnings(&found, pgraft.peer_addresses.len().saturating_sub(1));
    warnings.extend(unsuitable.into_iter().map(|[problem, advice]| Unsuitable(problem, advice)));
    Ok(warnings)
}

/// Whether the server will have pgraft when it starts the next time.
pub fn loads_pgraft(settings: &Settings, server: &Server) -> Result<bool> {
    Ok(value(settings, server, "shared_preload_libraries")?.contains("pgraft"))
}

/// A checksum of the lists of revoked certificates, whatever their files are called. `None` if the
/// server has none that can be read.
pub fn revocations(settings: &Settings, server: &Server) -> Option<u32> {
    let path =
        |name: Result<String>| Some(server.data().join(name.ok().filter(|it| !it.is_empty())?));
    let [file, directory] = values(settings, server, REVOCATIONS).map(path);
    let listed = directory.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let files = file.into_iter().chain(listed.map(|entry| entry.path()));
    // Each list counts once, although `openssl rehash` adds a link to it.
    let lists = BTreeSet::from_iter(files.filter_map(|path| fs::read(path).ok()));
    (!lists.is_empty()).then(|| lists.iter().fold(0, |sum, it| crc32c::crc32c_append(sum, it)))
}

pub fn limits(settings: &Settings, server: &Server) -> Result<Limits> {
    let limit = |((name, value), primary): ((&str, Result<String>), u32)| {
        Ok((name.to_owned(), Limit { configured: number(value?)?, primary }))
    };
    let values = STANDBY_LIMITS.into_iter().zip(values(settings, server, STANDBY_LIMITS));
    values.zip(control_data::read(server)?.limits).map(limit).collect()
}

fn number(value: String) -> Result<u32> {
    value.parse().map_err(|_| Error::ProgramOutput { program: "postgres -C" })
}

/// Reads several settings. Each needs a process, so a value is kept until a line with its name
/// changes. After any other change, one process checks the files again.
pub fn values<const N: usize>(
    settings: &Settings,
    server: &Server,
    names: [&str; N],
) -> [Result<String>; N] {
    let files = Files::read(settings, server);
    let known = |name| lock(&KNOWN).get(&files.key(name)).cloned();
    let output = |program: Result<Running>| Ok(program?.output()?.trim().to_owned());
    let (mut found, is_checked) = (Vec::new(), known("").is_some());
    // An error in the files has to show in all values, so each then gets its process.
    let may_be_known = is_checked
        || names.first().is_some_and(|first| {
            let is_valid =
                output(start(settings, server, first)).map(|it| found.push((*first, it))).is_ok();
            found.extend(is_valid.then(|| ("", String::new())));
            is_valid
        });
    let first = found.first().cloned();
    let value = |name| match &first {
        Some((first, value)) if *first == name => Some(value.clone()),
        _ => known(name).filter(|_| may_be_known),
    };
    let begun = names.map(|name| (name, value(name).ok_or_else(|| start(settings, server, name))));
    let values = begun.map(|(name, value)| {
        value.or_else(|program| {
            output(program).inspect(|it: &String| found.push((name, it.clone())))
        })
    });
    if !found.is_empty() && files == Files::read(settings, server) {
        let mut all = lock(&KNOWN);
        if all.len() >= KNOWN_MAX {
            all.clear();
        }
        all.extend(found.into_iter().map(|(name, value)| (files.key(name), value)));
    }
    values
}

/// What determines the answers of `postgres -C`.
#[derive(PartialEq)]
struct Files {
    program: (PathBuf, Option<SystemTime>),
    /// Each file with its contents, if it can be read.
    contents: Vec<(PathBuf, Option<Vec<u8>>)>,
}

impl Files {
    fn read(settings: &Settings, server: &Server) -> Files {
        let program = server.program("postgres");
        let modified = program.metadata().and_then(|meta| meta.modified()).ok();
        let paths =
            main_files(settings).into_iter().flat_map(|it| with_included(it, Syntax::Settings));
        let contents =
            paths.map(|path| (fs::read(&path).ok(), path)).map(|(text, path)| (path, text));
        Files { program: (program, modified), contents: contents.collect() }
    }

    /// Identifies the lines that may concern this setting, and all lines for an empty name.
    fn key(&self, name: &str) -> u64 {
        let mut hasher = DefaultHasher::new();
        (name, &self.program).hash(&mut hasher);
        for (path, text) in &self.contents {
            let concerns = |line: &&[u8]| begins_with(line, name) || begins_with(line, "include");
            (path, text.is_some(), Vec::from_iter(lines(text).filter(concerns))).hash(&mut hasher);
        }
        hasher.finish()
    }
}

fn lines(text: &Option<Vec<u8>>) -> impl Iterator<Item = &[u8]> {
    text.iter().flat_map(|text| text.split(|byte| *byte == b'\n'))
}

fn begins_with(line: &[u8], word: &str) -> bool {
    let first = line.trim_ascii_start().get(..word.len());
    first.is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
}

/// The values of those settings whose lines contain `part`. The others need no process.
pub fn values_with<'a>(
    settings: &Settings,
    server: &Server,
    names: &[&'a str],
    part: &str,
) -> Vec<(&'a str, String)> {
    let files = Files::read(settings, server);
    let is_set = |name: &&&str| {
        let mut all = files.contents.iter().flat_map(|(_, text)| lines(text));
        all.any(|line| begins_with(line, name) && String::from_utf8_lossy(line).contains(part))
    };
    let read = |name: &&'a str| Some((*name, value(settings, server, name).ok()?));
    names.iter().filter(is_set).filter_map(read).collect()
}

/// `postgresql.conf` and `postgresql.auto.conf`, in the order in which the server reads them.
pub fn main_files(Settings { data, config_file, .. }: &Settings) -> [PathBuf; 2] {
    let main = config_file.clone().unwrap_or_else(|| data.join("postgresql.conf"));
    [main, data.join(auto_conf::FILE)]
}

/// A setting in the configuration files, whether the server runs or not.
pub fn value(settings: &Settings, server: &Server, name: &str) -> Result<String> {
    let [value] = values(settings, server, [name]);
    value
}

/// A setting in the configuration files, ignoring `postgresql.auto.conf`. To hide that file,
/// `postgres -C` is given the state directory as its data directory.
pub fn unaltered_value(settings: &Settings, server: &Server, name: &str) -> Result<String> {
    let config_file = settings.config_file.clone().or(Some(settings.data.join("postgresql.conf")));
    value(&Settings { data: settings.state.clone(), config_file, ..settings.clone() }, server, name)
}

fn start(settings: &Settings, server: &Server, name: &str) -> Result<Running> {
    // root may run `postgres` only if `-C` is the first argument.
    let program = Program::new(&server.program("postgres")).args(["-C", name, "-D"]);
    // The file may name the data directory, but `settings` may be those of a copy.
    let files = settings.config_file.iter().flat_map(|file| {
        [("config_file", file), ("data_directory", &settings.data)]
            .map(|(name, path)| format!("-c{name}={}", path.display()))
    });
    program.arg(&settings.data).args(files).start()
}
