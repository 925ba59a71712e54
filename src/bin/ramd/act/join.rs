//! The steps that create a new member (`--join`) from a copy of the primary. With `follow`, the
//! node founds a standby site instead. Each step can be repeated after an interruption.

use std::iter::once;
use std::net::UdpSocket;
use std::time::Duration;

use pgraft::cluster::{Address, StateCopy};
use pgraft::numbered::Numbered;
use pgraft::repair::Primary;
use pgraft::repair::site::addresses::reachable;
use pgraft::repair::site::{SiteChange, check_pairing};
use pgraft::shmem::NodeState;

use super::site::change;
use super::{new_directory, settings};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::model::state::KnownMember;
use crate::observe::primary::{self, PrimarySearch};
use crate::observe::server::Server;
use crate::observe::settings::common as common_settings;
use crate::observe::site;
use crate::observe::sql::{Client, Row, Target, first_value, query};
use crate::report::plan::OwnServers;

/// `pgraft_add_node()` waits for a majority.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Checks that a new member can be created, and records that this has begun. Does nothing if there
/// is a server, because it has joined before.
pub fn prepare(daemon: &Daemon, server: &Server) -> Result<()> {
    let settings = &daemon.settings;
    let Some(member) = settings.join.as_ref().or(settings.follow.as_ref()) else { return Ok(()) };
    if daemon.state.get().joining.is_some() {
        // The administrator may have named another member.
        return daemon.state.update(|state| state.joining = Some(member.to_string()));
    }
    // A member may wait for its copy after an upgrade.
    if server.has_data() || settings.data.join(pgraft::member_files::MARKER).exists() {
        return Ok(());
    }
    if !new_directory::is_unused(&settings.data)? {
        return Err(Error::JoinDirectoryNotEmpty(settings.data.clone()));
    }
    if settings.pgraft_config.starts_with(&settings.data) {
        return Err(Error::ConfigFileInDataDirectory(settings.pgraft_config.clone()));
    }
    // Errors must be found before the copy, which may take hours.
    daemon.pgraft.security.load(&settings.pgraft_config, &settings.data)?;
    raft_address(daemon, member)?;
    daemon.state.update(|state| state.joining = Some(member.to_string()))
}

/// The PostgreSQL address of a member that responds, or else of the one that the user has named.
pub fn member(daemon: &Daemon) -> Result<Address> {
    let named = daemon.state.get().joining.unwrap_or_default();
    let named = Address::parse(&named).map_err(|_| Error::JoinAddress(named.clone()))?;
    Ok(responding_member(daemon, &named).unwrap_or(named))
}

/// Gives the copy the settings that all nodes have.
pub fn adopt_settings(daemon: &Daemon, server: &Server, member: &Address) -> Result<()> {
    let common = common_settings(daemon, member)?;
    if server.postmaster().is_none() { settings::adopt(daemon, &common) } else { Ok(()) }
}

/// Starts pgraft on the running copy, and adds the node to the cluster.
pub fn enter(daemon: &Daemon, server: &Server, member: Address) -> Result<String> {
    check_peers(daemon)?;
    let state = start_pgraft(daemon)?;
    if founds_site(daemon) {
        let port =
            server.postmaster().and_then(|postmaster| postmaster.port).ok_or(Error::ServerDown)?;
        let own = Address::new(raft_address(daemon, &member)?.host(), port)
            .map_err(|_| Error::UnknownOwnAddress)?;
        let follow =
            SiteChange::Demote { follow: Some(member.clone()), archive_only: false, force: false };
        change(daemon, &OwnServers { addresses: vec![own], lack_logins: false }, &follow, &drop)?;
        // The demotion copies the settings only at its first attempt, which may have been
        // interrupted.
        settings::inherit(daemon, common_settings(daemon, &member)?)?;
    } else if state != Some(NodeState::Member) {
        let sql = format!(
            "SELECT pgraft_add_node('{}', {})",
            raft_address(daemon, &member)?,
            daemon.pgraft.node_id
        );
        execute(&Target::member(daemon, &member), &member.to_string(), &sql)?;
    }
    daemon.state.update(|state| state.joining = None)?;
    Ok(format!("added to the cluster through {member}"))
}

/// The first server that responds: `named`, or another member that an earlier attempt has found.
fn responding_member(daemon: &Daemon, named: &Address) -> Option<Address> {
    let others = daemon.state.get().members.into_iter();
    let others = others.filter(|it| it.id != daemon.pgraft.node_id.get());
    let others = others.filter_map(|it| Address::parse(&it.pg_address).ok());
    once(named.clone()).chain(others).find(|address| {
        query(&Target::member(daemon, address), "SELECT 1", daemon.settings.probe_timeout).is_ok()
    })
}

fn founds_site(daemon: &Daemon) -> bool {
    daemon.settings.follow.is_some() && daemon.settings.join.is_none()
}

pub fn find_primary(daemon: &Daemon, member: &Address) -> Result<Primary> {
    let view = site::ask(daemon, std::slice::from_ref(member));
    if founds_site(daemon) {
        let other = site::ask(daemon, &view?.servers)?;
        check_pairing(&daemon.pgraft.cluster_id, &other).map_err(Error::Refused)?;
        let found =
            primary::ask(daemon, &Client::default(), other.node, other.address, Some(other.name));
        return found.map_err(|reason| Error::NoPrimary(vec![(other.node, reason)]));
    }
    // Until `ALTER EXTENSION pgraft UPDATE`, the catalog may lack the function for sites.
    daemon
        .state
        .update(|state| state.site = view.map(|view| (&view.site).into()).unwrap_or_default())?;
    let sql = "SELECT node_id, pg_address FROM pgraft_get_nodes()";
    let rows = execute(&Target::member(daemon, member), &member.to_string(), sql)?;
    let known = |row: Row| {
        let mut columns = row.into_iter().flatten();
        let (id, pg_address) = (columns.next()?.parse().ok()?, columns.next()?);
        let pg_address = reachable(Address::parse(&pg_address).ok()?, member).to_string();
        Some(KnownMember { id, pg_address, ..KnownMember::default() })
    };
    let members = rows.into_iter().filter_map(known).collect();
    daemon.state.update(|state| state.members = members)?;
    PrimarySearch::default().find(daemon, None)
}

/// Fails if this node would form a new cluster. It does so if `raft_peer_addresses` is empty and
/// the data directory has no `pgraft.state`, as in a copy of a server with pgraft 1.2.
fn check_peers(daemon: &Daemon) -> Result<()> {
    let config = daemon.current_pgraft_conf();
    let has_state = StateCopy::load(&daemon.settings.data, &config.cluster_id).is_some();
    if founds_site(daemon) || has_state || !config.peer_addresses.is_empty() {
        return Ok(());
    }
    let why = "this node would form a cluster of its own, because raft_peer_addresses is empty";
    Err(Error::Refused((why, "Name a member there, and reload the server.").into()))
}

/// Starts pgraft on the new server and returns its state.
fn start_pgraft(daemon: &Daemon) -> Result<Option<NodeState>> {
    let target = Target::local(daemon)?;
    execute(&target, "new server", "SELECT pgraft_init(); SELECT pgraft_start()")?;
    let rows = execute(&target, "new server", "SELECT state FROM pgraft_status()")?;
    Ok(first_value(rows).and_then(|state| NodeState::from_name(&state)))
}

fn execute(target: &Target, server: &str, sql: &str) -> Result<Vec<Row>> {
    query(target, sql, TIMEOUT).map_err(Error::query(server))
}

/// The address at which other nodes reach this node's Raft port.
fn raft_address(daemon: &Daemon, member: &Address) -> Result<Address> {
    let config = &daemon.pgraft;
    if let Some(address) = &config.advertise_address {
        return Ok(address.clone());
    }
    let host = match config.bind_address.as_str() {
        "0.0.0.0" | "::" => own_address_towards(member).ok_or(Error::UnknownOwnAddress)?,
        bound => bound.to_owned(),
    };
    Address::new(&host, config.port).map_err(|_| Error::UnknownOwnAddress)
}

/// The source address of packets to the member. Connecting a UDP socket sends nothing.
fn own_address_towards(member: &Address) -> Option<String> {
    let any = if member.host().contains(':') { "[::]:0" } else { "0.0.0.0:0" };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect((member.host(), member.port())).ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}
