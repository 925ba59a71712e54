//! Scenarios: each test controls a small simulated cluster without random faults. The simulator's
//! checks are active.

mod auto;
mod failover;
mod forming;
mod impostors;
mod leadership;
mod membership;
mod remote_write;
mod roles;
mod serverless;
mod settings;
mod sites;
mod slots;
mod snapshots;
mod store;
mod strangers;
mod upgrades;

use pgraft::cluster::AdminRequest;
use pgraft_simulation::{Mix, World, address, id};

fn add(node: u32) -> AdminRequest {
    AdminRequest::AddNode { node: id(node), address: address(node) }
}

fn remove(node: u32) -> AdminRequest {
    AdminRequest::RemoveNode { node: id(node), force: false }
}

fn force_remove(node: u32) -> AdminRequest {
    AdminRequest::RemoveNode { node: id(node), force: true }
}

fn transfer_to(node: u32) -> AdminRequest {
    AdminRequest::TransferLeadership { node: id(node) }
}

/// Nodes 1, 2 and 3, a second after the first election.
fn three(seed: u64) -> World {
    three_with(seed, Mix::calm())
}

fn three_with(seed: u64, mix: Mix) -> World {
    let mut world = World::with_cluster(seed, mix, &[1, 2, 3]);
    world.run_ms(1000);
    world
}

/// The leader and the two other nodes of three.
fn roles(world: &World) -> (u32, u32, u32) {
    let leader = world.leader().expect("a leader");
    let others: Vec<u32> = (1..=3).filter(|node| *node != leader).collect();
    (leader, others[0], others[1])
}
