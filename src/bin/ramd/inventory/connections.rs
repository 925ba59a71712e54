//! The doctor's checks of the connections that this node needs after a failover.

use pgraft::cluster::Address;
use pgraft::shmem::MemberView;

use super::{Collector, logins};
use crate::base::daemon::Daemon;
use crate::base::threads;
use crate::model::checks::{LoginFailure, Refusal};
use crate::model::member::State;
use crate::model::problem::{Finding, found};
use crate::model::state::KnownMember;
use crate::report::inventory::Inventory;

/// After a failover, this server must be able to connect to any other one, for replication and
/// `pg_rewind`.
pub fn within_site(Collector { daemon, .. }: &Collector, inventory: &Inventory) -> Vec<Finding> {
    let Inventory { status, cluster, .. } = inventory;
    let page = status.page().ok();
    let has_slots = page.is_some_and(|page| page.ready_slots(page.primary_id) > 0);
    let check = |KnownMember { id, name, pg_address, .. }: &KnownMember| {
        // The state of the cluster says which servers are down.
        let is_down = cluster.member(*id).is_some_and(|it| {
            it.state == State::Stopped || (it.state == State::Unreachable && cluster.has_quorum)
        });
        let address = Address::parse(pg_address)
            .ok()
            .filter(|_| *id != status.snapshot.node_id && !is_down)?;
        let for_slots =
            || lasting(logins::refusal(&address, || logins::for_slots(daemon, &address)));
        login(daemon, &address, &format!("the server of {name}"), true)
            .or_else(|| Some(found::NoSlotLogin(name, has_slots.then(for_slots)??.message)))
            .or_else(|| raft_link(inventory, page?.member(*id)?))
    };
    let servers = threads::map("ramd query", &status.snapshot.known_members, check);
    let witnesses = cluster.witnesses.iter().map(|it| raft_link(inventory, page?.member(it.id)?));
    servers.into_iter().chain(witnesses).flatten().collect()
}

/// After a failover at either site, any server may have to follow any server of the other one.
pub fn to_other_site(Collector { daemon, .. }: &Collector, inventory: &Inventory) -> Vec<Finding> {
    let Ok(site) = inventory.status.page().map(|page| &page.site) else { return Vec::new() };
    let check = |address: &Address| {
        login(daemon, address, &format!("{address} at site {}", site.other), site.streams)
    };
    threads::map("ramd query", &site.servers, check).into_iter().flatten().collect()
}

/// Reports a server that refuses the login of ramd. `streams`: replication is checked, too.
fn login(daemon: &Daemon, address: &Address, name: &str, streams: bool) -> Option<Finding> {
    let as_standby =
        || streams.then(|| logins::refusal(address, || logins::as_standby(daemon, address)))?;
    let refusal =
        lasting(logins::refusal(address, || logins::as_ramd(daemon, address)).or_else(as_standby))?;
    Some(found::NoConnection(name, refusal.message, refusal.failure.advice()))
}

/// A server that is only slow accepts the login in the end, or its state says that it hangs.
fn lasting(refusal: Option<Refusal>) -> Option<Refusal> {
    refusal.filter(|it| it.failure != LoginFailure::Timeout)
}

/// Reports a Raft connection between this node and another that could not be made. `pgraftctl
/// status` does not show that, because it has only the leader's view of the present connections.
fn raft_link(Inventory { cluster, .. }: &Inventory, member: &MemberView) -> Option<Finding> {
    let mut all = cluster.members.iter().chain(&cluster.witnesses);
    let answers_leader = all.any(|it| it.id == member.id && it.reachable == Some(true));
    if logins::is_raft_port_closed(member, answers_leader) {
        return Some(found::NoRaftConnection(
            &member.name,
            Address::new(&member.host, member.port).ok()?,
        ));
    }
    // A witness has no ramd that would report it.
    let is_witness = cluster.witnesses.iter().any(|it| it.id == member.id);
    (is_witness && answers_leader && member.reachable == Some(false))
        .then(|| found::NoWitnessConnection(&member.name))
}
