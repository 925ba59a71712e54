//! The settings in the server's configuration files, whether it runs or not.

use std::collections::BTreeMap;
use std::process::Command;

use pgraft::config::Config;
use pgraft::server::settings::{self, STANDBY_LIMITS, ServerSettings};

use super::control_data::ControlData;
use super::server::Server;
use crate::base::error::{Error, Result};
use crate::base::settings::Settings;
use crate::model::settings::Limit;

/// The warnings that pgraft logs when the server starts.
pub fn warnings(settings: &Settings, pgraft: &Config, server: &Server) -> Result<Vec<String>> {
    if !server.has_data() {
        return Ok(Vec::new());
    }
    let value = |name: &str| value(settings, server, name);
    let is_on = |name: &str| Ok::<_, Error>(value(name)? == "on");
    let number = |name: &str| number(settings, server, name);
    let found = ServerSettings {
        hot_standby: is_on("hot_standby")?,
        hints_are_logged: is_on("wal_log_hints")? || has_checksums(settings, server)?,
        full_page_writes: is_on("full_page_writes")?,
        wal_keep_mb: number("wal_keep_size")?,
        wal_senders_max: number("max_wal_senders")?,
        slots_max: number("max_replication_slots")?,
        workers_max: number("max_worker_processes")?,
        parallel_workers_max: number("max_parallel_workers")?,
    };
    let mut warnings = Vec::new();
    if !loads_pgraft(settings, server)? {
        warnings.push("shared_preload_libraries does not contain pgraft; add it".to_owned());
    }
    // `peer_addresses` lists all first members, including this node.
    warnings.extend(settings::warnings(&found, pgraft.peer_addresses.len().saturating_sub(1)));
    Ok(warnings)
}

/// Whether the server will have pgraft when it starts the next time.
pub fn loads_pgraft(settings: &Settings, server: &Server) -> Result<bool> {
    Ok(value(settings, server, "shared_preload_libraries")?.contains("pgraft"))
}

/// All such settings by their names.
pub fn limits(
    settings: &Settings,
    server: &Server,
    control: &ControlData,
) -> Result<BTreeMap<&'static str, Limit>> {
    let limit = |(name, primary)| {
        Ok((name, Limit { configured: number(settings, server, name)?, primary }))
    };
    STANDBY_LIMITS.into_iter().zip(control.limits).map(limit).collect()
}

fn number(settings: &Settings, server: &Server, name: &str) -> Result<u32> {
    let number = value(settings, server, name)?.parse();
    number.map_err(|_| Error::ProgramOutput { program: "postgres -C" })
}

/// A setting in the configuration files, whether the server runs or not.
pub fn value(settings: &Settings, server: &Server, name: &str) -> Result<String> {
    let mut command = Command::new(server.program("postgres"));
    // root may run `postgres` only if `-C` is the first argument.
    command.args(["-C", name, "-D"]).arg(&settings.data);
    if let Some(file) = &settings.config_file {
        command.arg("-c").arg(format!("config_file={}", file.display()));
        // The file may name the data directory, but `settings` may be those of a copy.
        command.arg("-c").arg(format!("data_directory={}", settings.data.display()));
    }
    output(&mut command).map(|text| text.trim().to_owned())
}

fn has_checksums(settings: &Settings, server: &Server) -> Result<bool> {
    let mut command = Command::new(server.program("pg_controldata"));
    let text = output(command.env("LC_ALL", "C").arg("-D").arg(&settings.data))?;
    let version = text.lines().find_map(|line| line.strip_prefix("Data page checksum version:"));
    Ok(version.is_some_and(|version| version.trim() != "0"))
}

fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_owned();
    let output = command
        .output()
        .map_err(|error| Error::ProgramNotStarted { program: program.clone().into(), error })?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(Error::ProgramFailed {
            program: program.to_string_lossy().into_owned(),
            status: output.status,
            output: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        }),
    }
}
