//! `pgraft-witness`: a node that votes and has no server (docs/operations/witness.md). After an
//! error it exits, and its service manager starts it again.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use pgraft::cluster::Failure;
use pgraft::config::{Config, ConfigError};
use pgraft::node::host::directory::{create_identity, load_identity};
use pgraft::node::host::endpoint::{Endpoint, Listen};
use pgraft::node::host::serverless::Serverless;
use pgraft::node::storage_failure;
use pgraft::security::Security;
use pgraft::shmem::{Counter, StatusPage};
use pgraft::storage::prepare_location;
use pgraft::sys::now_boottime_ns;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::base::logging;
use crate::cli::options::Witness;

/// The interval of checks for signals.
const INTERVAL: Duration = Duration::from_millis(200);

pub fn main(options: &Witness) -> ExitCode {
    if let Some(setup) = &options.command {
        return setup.run();
    }
    run(options).map_or_else(
        |message| {
            eprintln!("pgraft-witness: {message}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn run(options: &Witness) -> Result<(), String> {
    let page = StatusPage::private();
    let (mut config, security) = load(&options.config, page, false)?;
    if options.validate {
        println!("{} is valid", config.path.display());
        return Ok(());
    }
    let mut signals = Signals::new([SIGTERM, SIGINT, SIGHUP])
        .map_err(|error| format!("could not handle signals: {error}"))?;
    prepare_directory(&config)?;
    let mut node = Serverless::start(config.clone(), security, page).map_err(explain)?;
    let mut endpoint = Endpoint::new(page);
    let mut logged = String::new();
    loop {
        endpoint.keep(Listen::of(&config), now_boottime_ns());
        if !node.wait(INTERVAL)? {
            node.stop();
            let (_, security) = load(&config.path, page, false)?;
            node = Serverless::start(config.clone(), security, page).map_err(explain)?;
        }
        // There is no `pgraft_status()` that would show it.
        let problem = page.view().map_or(String::new(), |view| view.last_error);
        if problem != logged && !problem.is_empty() {
            log::warn!("{problem}");
        }
        logged = problem;
        match signals.pending().next() {
            None => {}
            Some(SIGHUP) => match load(&config.path, page, true) {
                Ok((new, security)) => {
                    config = config.reloaded_with_warning(new);
                    node.reload(config.clone(), security);
                    endpoint.reload();
                }
                Err(error) => log::error!("the former settings stay in force: {error}"),
            },
            Some(_) => {
                node.stop();
                return Ok(());
            }
        }
    }
}

/// Reads `pgraft.conf` and the files that it names. `pgraft.token` is beside it.
fn load(path: &Path, page: &StatusPage, is_reload: bool) -> Result<(Config, Security), String> {
    let explain = |error: ConfigError| with_hint(&error.to_string(), &error.hint());
    let config = Config::load(path).map_err(explain)?;
    if config.peer_addresses.is_empty() {
        return Err(with_hint(
            "a witness needs raft_peer_addresses",
            "List the servers of the cluster.",
        ));
    }
    let dir = path.parent().unwrap_or(path);
    let security =
        if is_reload { config.next_security(dir) } else { config.security.load(path, dir) };
    let security = security.map_err(explain)?;
    let not_after = security.certificate.as_ref().and_then(|own| own.not_after());
    page.set(Counter::CertificateNotAfter, not_after.unwrap_or(0));
    logging::start(config.log_level);
    config.warnings().iter().for_each(|warning| log::warn!("{warning}"));
    Ok((config, security))
}

fn prepare_directory(config: &Config) -> Result<(), String> {
    let dir = &config.data_dir;
    let warnings = prepare_location(dir).map_err(|error| explain(storage_failure(&error)))?;
    warnings.iter().for_each(|warning| log::warn!("{warning}"));
    match load_identity(dir).map_err(explain)? {
        None => create_identity(config, None).map_err(explain),
        Some(identity) if identity.system_identifier.is_none() => Ok(()),
        Some(_) => Err(with_hint(
            &format!("directory \"{}\" belongs to a PostgreSQL server", dir.display()),
            "Give the witness its own raft_node_id and raft_data_dir.",
        )),
    }
}

fn explain(failure: Failure) -> String {
    with_hint(&failure.message, &failure.hint)
}

fn with_hint(message: &str, hint: &str) -> String {
    if hint.is_empty() { message.to_owned() } else { format!("{message}\nhint: {hint}") }
}
