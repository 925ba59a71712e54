//! The doctor's checks of the connections that this node needs after a failover.

use pgraft::cluster::Address;

use super::doctor::TIMEOUT;
use super::logins::{is_cut_off, is_raft_port_closed};
use super::{Api, forecast};
use crate::base::daemon::Daemon;
use crate::base::error::SqlError;
use crate::base::threads;
use crate::model::finding::Finding;
use crate::model::state::KnownMember;
use crate::observe::sql::{Target, query};
use crate::report::status::Status;

const NETWORK: &str = "Check the network and the firewalls.";

/// After a failover, this server must be able to connect to any other one, for replication and
/// `pg_rewind`.
pub fn within_site(api: &Api, status: &Status) -> Vec<Finding> {
    let own = status.snapshot.node_id;
    let others = status.snapshot.known_members.iter().filter(|member| member.id != own);
    // The state of the cluster says which servers are down.
    let others =
        others.filter(|member| !status.page().is_ok_and(|page| page.has_stand_in(member.id)));
    let has_slots = status.page().is_ok_and(|page| page.ready_slots(page.primary_id) > 0);
    let begin = |member: &KnownMember| {
        let (daemon, address) = (api.daemon.clone(), Address::parse(&member.pg_address).ok()?);
        let name = format!("the server of {}", member.name);
        let check = move || {
            let for_slots = || has_slots.then(|| login_for_slots(&daemon, &address, &name))?;
            login(&daemon, &address, &name, true).or_else(for_slots)
        };
        threads::ask("ramd query", check).ok()
    };
    let logins = Vec::from_iter(others.filter_map(|member| Some((member, begin(member)?))));
    let servers = logins.into_iter().filter_map(|(member, login)| {
        login.recv().ok()?.or_else(|| raft_link(api, status, member.id, &member.name))
    });
    let page = status.page().ok();
    let witnesses =
        page.iter().flat_map(|page| page.members.iter().filter(|it| page.is_witness(it.id)));
    let witnesses = witnesses.filter_map(|it| raft_link(api, status, it.id, &it.name));
    servers.chain(witnesses).collect()
}

/// After a failover at either site, any server may have to follow any server of the other one.
pub fn to_other_site(api: &Api, status: &Status) -> Vec<Finding> {
    let Ok(site) = status.page().map(|page| &page.site) else { return Vec::new() };
    let begin = |address: &Address| {
        let (daemon, address, streams) = (api.daemon.clone(), address.clone(), site.streams);
        let name = format!("{address} at site {}", site.other);
        threads::ask("ramd query", move || login(&daemon, &address, &name, streams)).ok()
    };
    let logins = Vec::from_iter(site.servers.iter().filter_map(begin));
    logins.into_iter().filter_map(|login| login.recv().ok()?).collect()
}

/// Reports a server that refuses the login of ramd. `streams`: replication is checked, too.
fn login(daemon: &Daemon, address: &Address, name: &str, streams: bool) -> Option<Finding> {
    let as_standby = || streams.then(|| forecast::log_in_as_standby(daemon, address, TIMEOUT));
    let as_ramd = query(&Target::member(daemon, address), "SELECT 1", TIMEOUT);
    let error = as_ramd.err().or_else(|| as_standby()?.err())?;
    let problem = format!("this node cannot connect to {name}: {error}");
    let advice = match advice_on_login(&error) {
        Some(advice) => advice,
        None if is_cut_off(address) => NETWORK,
        None => "Start that server, or allow the connection in its pg_hba.conf and its firewall.",
    };
    Some(Finding::new(problem, advice))
}

/// Reports a server from which this one could not copy failover slots.
fn login_for_slots(daemon: &Daemon, address: &Address, name: &str) -> Option<Finding> {
    let sql = "SELECT FROM pg_replication_slots";
    let error = forecast::query_as_standby(daemon, address, sql, TIMEOUT).err()?;
    Some(Finding::new(
        format!("this node cannot copy failover slots from {name}: {error}"),
        "Let the role of the standbys connect to that database and read pg_replication_slots, or \
         set another dbname in replication_conninfo.",
    ))
}

/// Reports a Raft connection between this node and another that could not be made. `pgraftctl
/// status` does not show that, because it has only the leader's view of the present connections.
fn raft_link(api: &Api, status: &Status, node: u32, name: &str) -> Option<Finding> {
    let (page, cluster) = (status.page().ok()?, api.cluster());
    let member = page.member(node)?;
    let mut all = cluster.members.iter().chain(&cluster.witnesses);
    let answers_leader = all.any(|it| it.id == node && it.reachable == Some(true));
    let problem = if is_raft_port_closed(member, answers_leader) {
        let address = Address::new(&member.host, member.port).ok()?;
        format!("this node cannot reach pgraft on {name} at {address}")
    } else if page.is_witness(node) && answers_leader && member.reachable == Some(false) {
        // A witness has no ramd that would report it.
        format!("{name} cannot reach pgraft on this node")
    } else {
        return None;
    };
    Some(Finding::new(problem, NETWORK))
}

/// The advice if the role of ramd lacks a privilege.
pub const ROLE_SQL: &str =
    "Run conf/role.sql on the primary. For another role, see docs/ramd.md#privileges.";

pub fn advice_on_login(error: &SqlError) -> Option<&'static str> {
    const PASSWORD: &str = "Correct the password in the passfile of this node, or that of the \
                            role, which may have expired. Run SET synchronous_commit = local \
                            before ALTER ROLE.";
    if error.is_too_many_connections() {
        return Some("End some sessions on that server, or raise its limit on connections.");
    }
    if matches!(error, SqlError::Server { sqlstate, .. } if sqlstate == "57P03") {
        return Some("That server is starting or stopping. If this persists, see its log.");
    }
    if matches!(error, SqlError::Server { sqlstate, .. } if sqlstate == "42501") {
        return Some(ROLE_SQL);
    }
    error.concerns_password().then_some(PASSWORD)
}
