//! `ramd --validate`, and the checks that every start repeats.

use pgraft::config::Config;
use pgraft::sys::libpq;
use serde_json::json;

use crate::act::standby::check_conninfo;
use crate::api;
use crate::base::error::{Error, Result};
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;
use crate::model::finding::Finding;
use crate::model::settings::lines;
use crate::observe::configuration::warnings;
use crate::observe::page::PageReader;
use crate::observe::server::Server;

/// Checks both configuration files and the files that they name. Prints warnings about settings of
/// PostgreSQL that do not suit a cluster.
pub fn run(settings: &Settings, prints: bool) -> Result<()> {
    let pgraft = Config::load(&settings.pgraft_config)?;
    check(settings, &pgraft)?;
    let mistakes = settings.mistakes(&pgraft);
    if !mistakes.is_empty() {
        return Err(Error::Mistakes(mistakes));
    }
    if let Err(error) = PageReader::new(settings, &pgraft).read()
        && error.is_of_other_server()
    {
        return Err(Error::PageOfOtherServer(error.to_string()));
    }
    pgraft.security.load(&settings.pgraft_config, &settings.data)?;
    if settings.http().is_some() {
        api::read_files(settings)?;
    }
    let server = Server::with_settings(settings, None);
    libpq::load(server.bin_directory())?;
    println!(
        "{} and {} are valid: node {} of cluster \"{}\"",
        settings.path.display(),
        settings.pgraft_config.display(),
        pgraft.node_id,
        pgraft.cluster_id,
    );
    let shared = StateFile::open(&settings.state)
        .map(|state| state.get().pgraft_settings)
        .unwrap_or_default();
    let pgraft = pgraft.with_shared(&shared);
    if prints {
        println!("{}", lines("ramd", &settings.values()));
        print!("{}", lines("pgraft", &json!(pgraft.values())));
    }
    for (key, value) in Config::contradictions(&settings.pgraft_config, &shared)? {
        eprintln!("warning: pgraft.conf has {key} = {value}, but the cluster's value counts");
    }
    pgraft.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
    for Finding { problem, advice, .. } in warnings(settings, &pgraft, &server)? {
        eprintln!("warning: {problem}; {advice}");
    }
    Ok(())
}

/// Checks settings that depend on each other in the two files.
pub fn check(settings: &Settings, pgraft: &Config) -> Result<()> {
    let key = settings.shmem_key.unwrap_or(pgraft.shmem_key);
    if key == 0 {
        return Err(Error::NoSharedMemoryKey(settings.pgraft_config.clone()));
    }
    if pgraft.shmem_key != key {
        return Err(Error::SharedMemoryKeys {
            ramd: (settings.path.clone(), key),
            pgraft: (settings.pgraft_config.clone(), pgraft.shmem_key),
        });
    }
    check_conninfo(settings, pgraft)
}
