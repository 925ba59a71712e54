//! `ramd --validate`.

use pgraft::config::Config;
use pgraft::sys::libpq;
use serde_json::json;

use crate::base::error::{Error, Result};
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;
use crate::inventory::preflight;
use crate::model::problem::Finding;
use crate::model::settings::lines;
use crate::observe::configuration::warnings;
use crate::observe::server::Server;

/// Checks both configuration files and the files that they name. Prints warnings about settings of
/// PostgreSQL that do not suit a cluster.
pub fn run(settings: &Settings, prints: bool) -> Result<()> {
    let pgraft = preflight::check(settings)?;
    let mistakes = settings.mistakes(&pgraft);
    if !mistakes.is_empty() {
        return Err(Error::Mistakes(mistakes));
    }
    pgraft.security.load(&settings.pgraft_config, &settings.data)?;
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
