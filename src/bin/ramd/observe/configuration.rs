//! The settings in the server's configuration files, whether it runs or not.

use std::collections::BTreeSet;
use std::fs;

use pgraft::config::Config;
use pgraft::server::settings::{self, STANDBY_LIMITS, ServerSettings};

use super::control_data;
use super::in_force::REVOCATIONS;
use super::server::Server;
use crate::base::error::{Error, Result};
use crate::base::program::{Program, Running};
use crate::base::settings::Settings;
use crate::model::finding::Finding;
use crate::model::problem::found::Unsuitable;
use crate::model::settings::{Limit, Limits};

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

/// Reads several settings in parallel. Each needs a process, which delays the start of the server.
pub fn values<const N: usize>(
    settings: &Settings,
    server: &Server,
    names: [&str; N],
) -> [Result<String>; N] {
    names
        .map(|name| start(settings, server, name))
        .map(|program| Ok(program?.output()?.trim().to_owned()))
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
