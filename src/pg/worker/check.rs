//! Checks whether this server works with its configuration: the postmaster reloads it without an
//! error, and accepts the logins that the cluster needs. A second admin worker tries these, so that
//! the commands of a failover never wait for them.

use std::collections::BTreeSet;
use std::fs;

use crate::cluster::Address;
use crate::config::{Config, LOGINS_FILE};
use crate::conninfo::{Conninfo, NOT_FOR_SOCKETS};
use crate::pg::admin::{AdminProcess, Lane};
use crate::pg::postmaster::reload_errors;
use crate::pg::{facts, shared};
use crate::server::reconciler::{AdminCommand, Failures, NO_CHECK, Server, parameters};
use crate::server::settings::shortages;
use crate::sys;

/// The time limit for starting a background worker, and for its logins.
const LIMIT_NS: u64 = 9_000_000_000;

/// A check in progress.
pub(super) struct Check {
    logins: Vec<AdminCommand>,
    process: Result<AdminProcess, String>,
    until_ns: u64,
    /// The number of other members.
    others: usize,
}

impl Check {
    pub(super) fn start(
        config: &Config,
        server: &Server,
        others: usize,
        skipped: &BTreeSet<String>,
    ) -> Result<Check, String> {
        reload_errors::collect()
            .map_err(|error| format!("could not check the settings: {error}"))?;
        let logins =
            logins(config, server).into_iter().filter(|(name, _)| !skipped.contains(*name));
        let command = |(name, alternatives): (&str, Vec<Conninfo>)| AdminCommand::Login {
            name: name.to_owned(),
            conninfos: Vec::from_iter(alternatives.iter().map(Conninfo::to_string)).join("\n"),
        };
        let logins: Vec<AdminCommand> = logins.map(command).collect();
        let process = AdminProcess::start(Lane::Logins, &logins);
        Ok(Check { logins, process, until_ns: server.now_ns + LIMIT_NS, others })
    }

    /// The result; `None` while it goes on.
    pub(super) fn outcome(&mut self) -> Option<Failures> {
        if self.process.is_err() {
            self.process = AdminProcess::start(Lane::Logins, &self.logins);
        }
        let errors = match self.process.as_ref().map(AdminProcess::outcome) {
            Ok(Some(outcome)) => outcome.err().unwrap_or_default(),
            _ if sys::now_boottime_ns() < self.until_ns => return None,
            Ok(None) => "a new process of the server hangs".to_owned(),
            Err(why) => why.clone(),
        };
        // The error of a login begins with its name.
        let of_login = |line: &str| match line.split_once(" has failed: ") {
            Some((name, _)) => (name.to_owned(), line.to_owned()),
            None => (NO_CHECK.to_owned(), line.to_owned()),
        };
        let mut failures: Failures = errors.lines().map(of_login).collect();
        match reload_errors::take() {
            // Each error is reported with the text of the first one, which is usually the cause.
            Ok(lines) => failures.extend(lines.iter().map(|line| (line.clone(), lines[0].clone()))),
            Err(error) => _ = failures.insert(NO_CHECK.to_owned(), error.to_string()),
        }
        let shortages = shortages(&facts::settings(), self.others);
        failures
            .extend(shortages.into_iter().map(|(name, text)| (name.to_owned(), text.join("; "))));
        Some(failures)
    }
}

/// Each login by its name, with the connections of which one must succeed. They are made as other
/// members would make them, at the address that those know.
fn logins(config: &Config, server: &Server) -> Vec<(&'static str, Vec<Conninfo>)> {
    let at = |base: &Conninfo, host: &str| {
        let is_socket = host.starts_with(['/', '@']);
        let base = base.clone().without(if is_socket { &NOT_FOR_SOCKETS } else { &[] });
        let port = facts::port().to_string();
        base.with("host", host).with("port", &port).with("application_name", "pgraft check")
    };
    let replication = parameters(server).unwrap_or_default();
    let of_ramd = fs::read_to_string(config.data_dir.join(LOGINS_FILE)).ok();
    let of_ramd = of_ramd.and_then(|text| Conninfo::parse(text.trim_end()).ok());
    let by_default = Conninfo::default().with("dbname", "postgres");
    let member = of_ramd.clone().unwrap_or_else(|| replication.clone().and(&by_default));
    let local = of_ramd.unwrap_or(by_default);
    let first = |setting| {
        let list = facts::setting_named(setting);
        list.split(',').next().unwrap_or_default().trim_matches([' ', '"']).to_owned()
    };
    let listening = match first(c"listen_addresses").as_str() {
        "*" | "0.0.0.0" | "::" => "localhost".to_owned(),
        address => address.to_owned(),
    };
    let hosts = local.get("host").map(|host| vec![host.to_owned()]);
    let hosts = hosts.unwrap_or_else(|| vec![first(c"unix_socket_directories"), listening]);
    let hosts = hosts.iter().filter(|host| !host.is_empty());
    let mut logins = vec![("a local login", hosts.map(|host| at(&local, host)).collect())];
    let members = shared::get_or_raise().page().view().map(|view| view.members).unwrap_or_default();
    let own = members.iter().find(|member| member.id == config.node_id.get());
    if let Some(address) = own.and_then(|own| Address::parse(&own.pg_address).ok()) {
        let from_afar = |base| server.settings.protection.apply(at(base, address.host()));
        logins.push(("the login of a member", vec![from_afar(&member)]));
        let standby = from_afar(&replication).with("replication", "true");
        logins.push(("the login of a standby", vec![standby]));
    }
    logins
}
