//! Changes of the configuration that would fail the next start or cut this node off at it.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use pgraft::cluster::{Address, PgRole};
use pgraft::config::Config;
use pgraft::node::host::directory::fits;
use pgraft::storage::Identity;

use super::{Collector, settings};
use crate::act::settings::ledger;
use crate::base::daemon::Daemon;
use crate::model::problem::{Finding, found, quoted};
use crate::observe::configuration;
use crate::observe::page::Page;
use crate::observe::recovery::local_value;
use crate::observe::server::Server;

/// Returns the first such change. An unreadable `pgraft.conf` is reported by `check_pgraft_files`.
pub fn obstacle(facts: &Collector) -> Option<Finding> {
    let (daemon, snapshot) = (&facts.daemon, facts.monitor.latest());
    let page = snapshot.page.as_ref().ok()?;
    let new = Config::load(&daemon.settings.pgraft_config).ok()?;
    let own = of_node(&daemon.current_pgraft_conf().data_dir, &new);
    let own = own.or_else(|| of_prepared_transactions(daemon, page)).or_else(|| of_slots(daemon));
    own.or_else(|| {
        let own = page.member(page.node_id).filter(|_| page.members.len() > 1)?;
        of_deleted_files(page, &new.data_dir)
            .or_else(|| of_standby(daemon, page))
            .or_else(|| of_address(facts, page, &Address::new(&own.host, own.port).ok()?, &new))
    })
}

/// `used` is the present `raft_data_dir`.
fn of_node(used: &Path, new: &Config) -> Option<Finding> {
    let named = new.data_dir.as_path();
    let identity = |dir| Identity::load(dir).ok().flatten();
    let inode = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
    // A copy would lack what the node has stored since.
    if identity(used).is_some() && inode(used) != inode(named) {
        return Some(found::MovedRaftDirectory(quoted(named), quoted(used)));
    }
    if let Some(Err(why)) = identity(named).map(|identity| fits(&identity, new)) {
        return Some(found::OtherIdentity(why.message, why.hint));
    }
    (new.shmem_key == 0).then(found::NoSharedMemory)
}

/// A node does not notice that its open files were deleted.
fn of_deleted_files(page: &Page, named: &Path) -> Option<Finding> {
    (page.is_member() && matches!(Identity::load(named), Ok(None)))
        .then(|| found::EmptyRaftDirectory(quoted(named)))
}

/// A value on trial would be taken back after failed starts. ramd raises any other one.
fn of_prepared_transactions(daemon: &Daemon, page: &Page) -> Option<Finding> {
    const NAME: &str = "max_prepared_transactions";
    if page.pg_role != Some(PgRole::Primary) || !ledger(daemon).proven.contains_key(NAME) {
        return None;
    }
    let open = local_value(daemon, "SELECT count(*) FROM pg_prepared_xacts").ok()?;
    let (open, limit): (u32, u32) = (open.parse().ok()?, setting(daemon, NAME)?.parse().ok()?);
    (open > limit).then(|| found::FewPrepared(limit, open))
}

/// PostgreSQL does not start with slots that its settings do not allow.
fn of_slots(daemon: &Daemon) -> Option<Finding> {
    // Since PostgreSQL 19, `wal_level = replica` allows logical slots.
    const SQL: &str = "\
        SELECT count(*) || ' ' || count(*) FILTER (WHERE slot_type = 'logical' \
          AND current_setting('server_version_num')::int < 190000) \
        FROM pg_replication_slots WHERE NOT temporary";
    let counts = local_value(daemon, SQL).ok()?;
    let (all, logical) = counts.split_once(' ')?;
    let limit: u32 = setting(daemon, "max_replication_slots")?.parse().ok()?;
    if all.parse::<u32>().ok()? > limit {
        return Some(found::FewSlots(limit, all));
    }
    (logical != "0" && setting(daemon, "wal_level")? != "logical").then(found::LowWalLevel)
}

fn of_standby(daemon: &Daemon, page: &Page) -> Option<Finding> {
    // In a standby site, ramd turns the setting on.
    let is_standby = page.pg_role == Some(PgRole::Standby) && !page.site.follows();
    (is_standby && setting(daemon, "hot_standby")? == "off").then(found::NoHotStandby)
}

/// `known` is the address of this node in the log.
fn of_address(facts: &Collector, page: &Page, known: &Address, new: &Config) -> Option<Finding> {
    let (daemon, next) = (&facts.daemon, new.advertise_address.as_ref().unwrap_or(known));
    // Debian gives the name of a machine a loopback address, but only on that machine.
    let has_remote_members = || page.members.iter().any(|it| is_remote(&it.host));
    let accepts = |list: &str| {
        let hosts = || list.split(',').map(str::trim);
        hosts().any(|host| may_accept(host, next))
            && (hosts().any(|host| host == "*" || is_remote(host)) || !has_remote_members())
    };
    let accepts_now = || local_value(daemon, "SHOW listen_addresses").is_ok_and(|it| accepts(&it));
    if let Some(list) = setting(daemon, "listen_addresses").filter(|list| !accepts(list))
        && (next.host() != known.host() || (accepts_now() && !is_taken_back_on_failure(facts)))
    {
        return Some(found::OtherListenAddress(next.host(), list));
    }
    // If the node did not listen at its address before, something forwards the connections.
    (may_listen_at(&daemon.pgraft, known) && !may_listen_at(new, next))
        .then(|| found::OtherRaftAddress(&new.bind_address, new.port, next))
}

/// Whether `listen_addresses` comes from the log, so that the node takes a bad value back.
fn is_taken_back_on_failure(facts: &Collector) -> bool {
    let shared = settings::read(facts).unwrap_or_default().cluster;
    shared.iter().any(|it| it.name == "listen_addresses" && it.value.is_some())
}

/// The value of a setting of PostgreSQL in the configuration files of the server.
fn setting(daemon: &Daemon, name: &str) -> Option<String> {
    configuration::value(&daemon.settings, &Server::new(daemon), name).ok()
}

fn may_listen_at(config: &Config, address: &Address) -> bool {
    config.port == address.port() && may_accept(&config.bind_address, address)
}

/// The address of another machine may be translated to any address of this one.
fn may_accept(bound: &str, address: &Address) -> bool {
    let local = local_addresses(address.host());
    let accepts = |ip: &IpAddr| ip.is_unspecified() || local.is_empty() || local.contains(ip);
    bound == "*" || resolve(bound).iter().any(accepts)
}

/// The addresses of a host that this machine has.
pub fn local_addresses(host: &str) -> Vec<IpAddr> {
    resolve(host).into_iter().filter(|ip| UdpSocket::bind((*ip, 0)).is_ok()).collect()
}

/// Whether a host has an address that other machines can reach.
pub fn is_remote(host: &str) -> bool {
    resolve(host).iter().any(|ip| !ip.is_loopback())
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|it| it.ip()).collect()
}
