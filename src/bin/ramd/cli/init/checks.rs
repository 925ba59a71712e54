//! Finds the reasons for which `pgraftctl init` would fail, before it changes anything. A dry run
//! makes the same checks.

use std::net::{IpAddr, TcpListener, ToSocketAddrs};
use std::path::Path;

use pgraft::cluster::settings::slot_names;
use pgraft::cluster::site::HOLD_SUBSCRIPTIONS;
use pgraft::server::release::{LEFT_FILE, names_members};
use pgraft::sys::libpq::Connection;

use super::cluster::Cluster;
use super::server::{Facts, Method, Server};
use super::systemd::FormerUnit;
use super::{access, files, refused, sql_failure};
use crate::base::files::entries;
use crate::base::place::Place;
use crate::base::settings::beside;
use crate::cli::Failure;
use crate::observe::sql::first_value;

/// The default ports, which `pgraftctl init` does not change.
const RAFT_PORT: u16 = 7400;
const API_PORT: u16 = 8008;

/// Checks that the server can be a member of the cluster.
pub fn server(
    server: &Server,
    facts: &Facts,
    method: Method,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let version = facts.version;
    if !facts.has_pgraft {
        return Err(refused(
            format!("pgraft is not installed for PostgreSQL {version}"),
            format!("Install postgresql-{version}-pgraft-ha, or on Red Hat pgraft-ha_{version}."),
        ));
    }
    if method != Method::Create && cluster.version != version {
        return Err(refused(
            format!("this server has PostgreSQL {version}, the cluster {}", cluster.version),
            "Install the same major version.",
        ));
    }
    if method == Method::Create && server.data.join("pgraft.member").exists() {
        return Err(refused(
            "this server belongs to a cluster, which may have another primary",
            "Put back /etc/pgraft. To found a new cluster with its data, first make it a plain \
             server (docs/operations/lost.md).",
        ));
    }
    if method == Method::Copy {
        Place::of(&server.data).check()?;
    }
    for (name, value) in
        [("wal_level", "minimal"), ("max_wal_senders", "0"), ("hot_standby", "off")]
    {
        if facts.setting(name) == value {
            return Err(refused(
                format!("a member cannot have {name} = {value}"),
                "Each member becomes a standby at some time, and has standbys at others. Remove \
                 the setting, and restart PostgreSQL.",
            ));
        }
    }
    // A standby that was a member before still has pgraft's own value.
    let names = &facts.synchronous_standby_names;
    let is_replaced = method == Method::Create || cluster.is_quorum;
    if !(names.is_empty() || is_replaced || method == Method::Adopt && names_members(names)) {
        return Err(refused(
            "synchronous_standby_names is set, but the names of the standbys will change",
            "Remove the setting. pgraft chooses the synchronous standbys.",
        ));
    }
    // Its timeline may have the number of the primary's, and `restore_command` replaces the history
    // file that would show the difference. A failover could then choose it.
    if method == Method::Adopt && !facts.streams && has_run_alone(&server.data) {
        return Err(refused(
            "this server has left a cluster and has been a primary since, so it has WAL of its own",
            "Create an empty database with initdb, which a copy replaces. If it is a new standby \
             of such a server, wait until it streams.",
        ));
    }
    let lists = [facts.setting("synchronized_standby_slots"), &cluster.synchronized_standby_slots];
    if let Some(slot) = facts.former_slot()
        && lists.into_iter().flat_map(slot_names).any(|name| name.eq_ignore_ascii_case(slot))
    {
        return Err(refused(
            format!("synchronized_standby_slots names the slot \"{slot}\", which will be dropped"),
            "Subscribers would wait for it forever. On each server, remove the slots of all future \
             members from the setting with ALTER SYSTEM, and reload. pgraft adds their new slots.",
        ));
    }
    // This command resets `pgraft.hold_subscriptions`, which would start the subscriptions.
    if method == Method::Create && facts.subscribes && facts.setting(HOLD_SUBSCRIPTIONS) == "on" {
        return Err(refused(
            "this server has subscriptions that are held",
            format!(
                "If another server runs them, disable them here. Otherwise, run ALTER SYSTEM RESET \
                 {HOLD_SUBSCRIPTIONS}, and reload the configuration."
            ),
        ));
    }
    Ok(())
}

/// The other servers demand TLS. pgraft turns it on, unless the administrator has turned it off.
pub fn tls(local: &mut Connection) -> Result<(), Failure> {
    let sql = "SELECT coalesce(sourcefile, source) FROM pg_settings \
               WHERE (name, setting) = ('ssl', 'off') AND source <> 'default'";
    let rows = local.query(sql).map_err(|error| sql_failure("could not examine the server", error));
    first_value(rows?).map_or(Ok(()), |place| {
        Err(refused(
            format!("\"{place}\" sets ssl = off, but the servers connect to each other with TLS"),
            "Remove the setting, and reload PostgreSQL. A server without a certificate gets one.",
        ))
    })
}

/// Whether the server has been a primary since `pgraftctl leave`. A promotion removes
/// `standby.signal`, so the file is newer than `pgraft.left` in that case.
fn has_run_alone(data: &Path) -> bool {
    let modified = |name: &str| data.join(name).metadata().and_then(|it| it.modified()).ok();
    modified(LEFT_FILE).is_some_and(|left| modified("standby.signal").is_none_or(|at| at > left))
}

/// Checks that pgraft and ramd, which run as the user of the server, can use their directories.
pub fn directories(server: &Server, method: Method, cluster: &Cluster) -> Result<(), Failure> {
    let owner = &server.owner;
    for directory in files::directories(cluster) {
        access::check_directory(&directory, owner)?;
    }
    let state = beside(&server.data, "ramd");
    // ramd creates the copy and its own directory beside the data directory.
    let parent = server.data.parent().filter(|_| method == Method::Copy || !state.exists());
    access::check_directory(parent.unwrap_or(&state), owner)?;
    no_raft_state(Path::new(files::RAFT_DATA))
}

/// Fails if a node has used this `raft_data_dir`.
pub fn no_raft_state(directory: &Path) -> Result<(), Failure> {
    match entries(directory)?.is_empty() {
        true => Ok(()),
        false => Err(refused(
            format!("\"{}\" has the state of another node", directory.display()),
            "If that node has left its cluster, delete the contents of the directory.",
        )),
    }
}

/// Checks that no program has the ports, unless it stops together with the server.
pub fn ports(facts: &Facts, unit: &FormerUnit) -> Result<(), Failure> {
    for (port, user, becomes_free) in [
        (RAFT_PORT, "pgraft", facts.libraries.contains("pgraft")),
        // Patroni has the same port.
        (API_PORT, "ramd", unit.is_of_other_program()),
    ] {
        if !becomes_free && let Err(error) = TcpListener::bind(("0.0.0.0", port)) {
            return Err(refused(
                format!("{user} needs port {port}: {error}"),
                "Stop the program that listens on this port.",
            ));
        }
    }
    Ok(())
}

/// Checks the value of `--network`, if it is an IP address. Other words are host names or keywords
/// for pg_hba.conf.
pub fn network(text: &str) -> Result<(), Failure> {
    let (address, bits) = text.split_once('/').unwrap_or((text, ""));
    let bits_max = match address.parse() {
        Ok(IpAddr::V4(_)) => Some(32),
        Ok(IpAddr::V6(_)) => Some(128),
        Err(_) if bits.is_empty() => return Ok(()),
        Err(_) => None,
    };
    match bits.parse::<u8>().ok().zip(bits_max) {
        Some((bits, bits_max)) if bits <= bits_max => Ok(()),
        _ => Err(refused(
            format!("invalid network \"{text}\""),
            "Give one address and the length of its prefix, such as 10.0.0.0/16.",
        )),
    }
}

/// Whether no other machine reaches a server with these `listen_addresses`.
pub fn is_only_local(addresses: &str) -> bool {
    addresses.split(',').map(str::trim).filter(|host| !host.is_empty()).all(|host| {
        let resolved = (host != "*").then(|| (host, 0).to_socket_addrs().ok()).flatten();
        resolved.is_some_and(|mut all| all.all(|address| address.ip().is_loopback()))
    })
}

/// Errors in pg_hba.conf, and the lines that may keep the server from being a member.
const FILE_ERRORS: &str = "\
    SELECT name, setting, sourcefile LIKE '%/postgresql.auto.conf' AND name = 'listen_addresses', \
      format('line %s of %s sets %s to %L', sourceline, sourcefile, name, setting) \
    FROM (SELECT DISTINCT ON (name) * FROM pg_file_settings \
      WHERE sourcefile NOT LIKE '%/postgresql.auto.conf' OR $keeps_data \
      ORDER BY name, seqno DESC) latest \
    WHERE name = 'shared_preload_libraries' AND setting !~ 'pgraft' \
      OR name = 'listen_addresses' \
    UNION ALL \
    SELECT NULL, NULL, true, format('line %s of pg_hba.conf: %s', line_number, error) \
    FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL";

/// Checks PostgreSQL's configuration files. Until the changes are written, a setting counts only if
/// they will not override it.
pub fn configuration(
    local: &mut Connection,
    facts: &Facts,
    method: Method,
    are_changes_written: bool,
) -> Result<(), Failure> {
    let rows =
        local.query(&FILE_ERRORS.replace("$keeps_data", &(method != Method::Copy).to_string()));
    let rows = rows.map_err(|error| sql_failure("could not check the configuration", error))?;
    let error = |row: Vec<Option<String>>| {
        let [name, value, overrides_all, message] = row.try_into().ok()?;
        if name.as_deref() == Some("listen_addresses") && !is_only_local(&value?) {
            return None;
        }
        let is_kept = name.is_some_and(|name| files::keeps(facts, &name));
        message.filter(|_| are_changes_written || is_kept || overrides_all.as_deref() == Some("t"))
    };
    let errors: Vec<String> = rows.into_iter().filter_map(error).collect();
    match errors.is_empty() {
        true => Ok(()),
        false => Err(refused(
            errors.join("\n"),
            "A member needs a valid pg_hba.conf, pgraft in shared_preload_libraries, and an \
             address in listen_addresses that other servers reach. Correct the files, restart \
             PostgreSQL, and run the command again.",
        )),
    }
}

/// Fails if PostgreSQL does not accept the settings in its files.
pub fn settings(server: &Server, facts: &Facts) -> Result<(), Failure> {
    // To show any setting, PostgreSQL reads and checks all of them.
    let mut postgres = server.program("postgres");
    postgres.args(["-C", "port", "-D"]).arg(&server.data);
    let output = postgres.arg(format!("-cconfig_file={}", facts.config_file.display())).output();
    let output = output.map_err(|error| refused(format!("could not run postgres: {error}"), ""))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(refused(
        format!("PostgreSQL does not accept the new settings:\n{}", said.trim()),
        "Install what they need on this machine, or correct them.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_must_listen_on_more_than_loopback_addresses() {
        for local in ["", "localhost", "127.0.0.1,::1", "localhost, 127.0.1.1"] {
            assert!(is_only_local(local), "{local}");
        }
        for reachable in ["*", "0.0.0.0", "::", "localhost,10.0.0.2"] {
            assert!(!is_only_local(reachable), "{reachable}");
        }
    }

    #[test]
    fn a_network_is_an_address_with_a_prefix_or_a_name() {
        for valid in ["samenet", ".example.net", "10.0.0.0/16", "fd00::/64", "10.0.0.0 255.0.0.0"] {
            assert!(network(valid).is_ok(), "{valid}");
        }
        for invalid in ["10.0.0.1", "10.0.0.0/33", "db1/24", "10.0.0.0/16,10.1.0.0/16"] {
            assert!(network(invalid).is_err(), "{invalid}");
        }
    }
}
