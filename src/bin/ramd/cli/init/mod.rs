//! `pgraftctl init`: configures pgraft and ramd for the PostgreSQL server of this machine, and
//! creates a cluster, or joins one (docs/operations/install.md).
//!
//! - `plan` — what will be done, and the part that can be undone
//! - `checks` — the reasons to refuse a plan; `requirements` are those of the databases to copy
//! - `start` — the part that continues if the command is repeated
//! - `server` — finds the server, and decides what happens to its data
//! - `contents` — whether the server has data
//! - `cluster` — the cluster to join
//! - `join_string` — the join code, and what a member gives for it
//! - `secrets` — the administrator's own secrets
//! - `files` — the configuration files
//! - `access` — users, and what they may write
//! - `service` — starts ramd, with or without systemd
//! - `systemd` — the units
//! - `witness`, `witness_service` — the same for `pgraft-witness init`

pub(super) mod access;
mod checks;
mod cluster;
mod contents;
mod files;
mod join_string;
mod plan;
mod requirements;
mod secrets;
pub(super) mod server;
mod service;
mod start;
pub(super) mod systemd;
pub mod witness;
mod witness_service;

use std::fmt::Display;
use std::io::{IsTerminal, stdin};
use std::path::{Path, PathBuf};

use clap::Args;
use pgraft::cluster::Address;
use pgraft::sys::libpq::QueryError;
use serde_json::json;

use super::change::confirm;
use super::{Exit, Failure, Mode, interrupt, output, print};
use join_string::JoinCode;
use plan::Plan;

const INTERRUPTED: &str =
    "waiting until ramd runs; a second interrupt may leave PostgreSQL stopped";

#[derive(Args, Debug)]
pub struct Options {
    /// Join a cluster. `pgraftctl init` prints codes on each of its members. -: read the code from
    /// the standard input.
    #[arg(long, value_name = "CODE", value_parser = join_string, conflicts_with = "cluster")]
    join: Option<JoinCode>,
    /// Found a second site with the name in --cluster. The code is that of --join at the first one.
    #[arg(long, value_name = "CODE", value_parser = join_string, conflicts_with = "join")]
    follow: Option<JoinCode>,
    /// The name of the new cluster. Default: pgraft.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// The name of this node. Default: the name of the host.
    #[arg(long)]
    name: Option<String>,
    /// The host name or IP address at which the other servers reach this one. Default: the name of
    /// the host if it has an address in the network, else the IP address.
    #[arg(long, value_name = "HOST", value_parser = host)]
    address: Option<String>,
    /// The network of all servers for pg_hba.conf, such as 10.0.0.0/16. Default: samenet, all
    /// networks to which this server is connected.
    #[arg(long, value_name = "CIDR")]
    network: Option<String>,
    /// The data directory of the server, if several are running.
    #[arg(long, value_name = "DIRECTORY")]
    data_directory: Option<PathBuf>,
    /// Print one JSON document, also after an error.
    #[arg(long)]
    json: bool,
    /// With --json: print so many join codes for servers, and as many for witnesses.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, requires = "json")]
    #[arg(value_parser = clap::value_parser!(u8).range(..=9))]
    join_codes: u8,
    #[command(flatten)]
    mode: Mode,
}

impl Options {
    fn cluster(&self) -> &str {
        self.cluster.as_deref().unwrap_or("pgraft")
    }
}

fn host(text: &str) -> Result<String, String> {
    let text = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let address = Address::new(text, 7400).map_err(|error| error.to_string())?;
    Ok(address.host().to_owned())
}

fn join_string(text: &str) -> Result<JoinCode, String> {
    if text != "-" {
        return text.parse();
    }
    if stdin().is_terminal() {
        eprint!("The join code: ");
    }
    let mut line = String::new();
    stdin().read_line(&mut line).map_err(|error| error.to_string())?;
    line.parse()
}

fn refused(message: impl Display, hint: impl Display) -> Failure {
    Failure::new(Exit::Refused, message.to_string()).hint(hint)
}

fn sql_failure(action: &str, error: QueryError) -> Failure {
    refused(format!("{action}: {}", error.message), error.hint)
}

pub fn run(options: &Options) -> Result<Exit, Failure> {
    if systemd::is_running() && !access::is_root() {
        return Err(refused("only root can configure a server for systemd", "Use sudo."));
    }
    access::ignore_umask();
    if Path::new(files::PGRAFT_CONF).exists() {
        if !Path::new(files::SECRET).exists() {
            return Err(refused(
                format!("this server is configured already: \"{}\" exists", files::PGRAFT_CONF),
                "`pgraftctl init` does not change a configuration that it has not written.",
            ));
        }
        if let Some(join) = options.join.as_ref().or(options.follow.as_ref()) {
            start::check_cluster(join, options.follow.as_ref().map(|_| options.cluster()))?;
        }
        notice!("This server is configured already. Its files stay as they are.");
        let not_applied = start::not_applied(options)?;
        if !not_applied.is_empty() {
            notice!("These options are not applied: {}.", not_applied.join(", "));
        }
        output::changed(!start::is_complete()?);
        // The command would wait for its start.
        if start::is_stopped_by_user()? && start::is_complete()? {
            print("Its server was stopped by `pgraftctl stop`.\n");
            output::report(json!({ "not_applied": not_applied }));
            return Ok(Exit::Success);
        }
        if !options.mode.dry_run {
            start::run(None, false)?;
        }
        return invite(options, false, &not_applied);
    }
    let plan = Plan::new(options)?;
    print(&plan.text()?);
    if options.mode.dry_run {
        output::changed(true);
        output::report(json!({ "has_data": plan.has_data() }));
        return Ok(Exit::Success);
    }
    if !options.mode.yes {
        confirm("make these changes, and restart PostgreSQL")?;
    }
    let former_slot = interrupt::defer(INTERRUPTED, || {
        let former_slot = plan.execute()?;
        output::changed(true);
        start::ramd().map(|()| former_slot)
    })?;
    start::run(former_slot, options.join.is_some())?;
    invite(options, options.join.is_some(), &[])
}

/// Ends the output. A program gets join codes only if it asks for them, because it may log them.
fn invite(options: &Options, has_joined: bool, not_applied: &[&str]) -> Result<Exit, Failure> {
    let count = if options.mode.dry_run { 0 } else { options.join_codes };
    let codes = |is_for_witness| {
        (0..count).map(|_| start::join_code(is_for_witness)).collect::<Result<Vec<_>, _>>()
    };
    let (servers, witnesses) = (codes(false)?, codes(true)?);
    output::report(
        json!({ "not_applied": not_applied, "join_codes": servers, "witness_codes": witnesses }),
    );
    if !options.json && !options.mode.dry_run && !has_joined {
        print(&start::invitation()?);
    }
    Ok(Exit::Success)
}
