//! Changes of `pgraft.conf` that would cut this node off from its cluster at its next start.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};

use pgraft::cluster::Address;
use pgraft::config::Config;
use pgraft::storage::Identity;

use super::Api;
use crate::model::finding::Finding;

/// Returns the first change of `pgraft.conf` that would cut this node off. An unreadable file is
/// reported by `check_pgraft_files`.
pub fn obstacle(api: &Api) -> Option<Finding> {
    let (daemon, snapshot) = (&api.daemon, api.monitor.latest());
    let page = snapshot.page.as_ref().ok()?;
    let new = Config::load(&daemon.settings.pgraft_config).ok()?;
    let (used, named) = (&daemon.current_pgraft_conf().data_dir, &new.data_dir);
    let has_node = |dir| Identity::load(dir).is_ok_and(|it| it.is_some());
    if has_node(used) && !has_node(named) {
        let problem = format!("raft_data_dir is now {named:?}, but its files are in {used:?}");
        return Some(Finding::new(problem, "Stop the server, and move the directory."));
    }
    if new.shmem_key == 0 {
        let problem = "postgresql_shmem_key is now 0, so ramd would not see this node";
        return Some(Finding::new(problem, "Remove the setting."));
    }
    let own = page.member(page.node_id).filter(|_| page.members.len() > 1)?;
    let known = Address::new(&own.host, own.port).ok()?;
    let next = new.advertise_address.as_ref().unwrap_or(&known);
    // If the node did not listen at its address before, something forwards the connections.
    (may_listen_at(&daemon.pgraft, &known) && !may_listen_at(&new, next)).then(|| {
        let problem = format!(
            "raft_bind_address and raft_port are now {} and {}, but the other nodes would connect \
             to {next}",
            new.bind_address, new.port
        );
        let advice = "Correct them, or raft_advertise_address. If that address is forwarded, stop \
                      and start the server instead.";
        Finding::new(problem, advice)
    })
}

/// The address of another machine may be translated to any address of this one.
fn may_listen_at(config: &Config, address: &Address) -> bool {
    let resolve = |host: &str| -> Vec<IpAddr> {
        (host, 0).to_socket_addrs().into_iter().flatten().map(|it| it.ip()).collect()
    };
    let mut local = resolve(address.host());
    local.retain(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let accepts = |ip: &IpAddr| ip.is_unspecified() || local.is_empty() || local.contains(ip);
    config.port == address.port() && resolve(&config.bind_address).iter().any(accepts)
}
