//! Changes of the configuration that would fail the next start or cut this node off at it.

use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use pgraft::cluster::{Address, PgRole};
use pgraft::config::Config;
use pgraft::node::host::directory::fits;
use pgraft::storage::Identity;

use super::{Api, settings};
use crate::act::settings::ledger;
use crate::base::daemon::Daemon;
use crate::model::finding::Finding;
use crate::observe::configuration;
use crate::observe::page::Page;
use crate::observe::recovery::local_value;
use crate::observe::server::Server;

/// Returns the first such change. An unreadable `pgraft.conf` is reported by `check_pgraft_files`.
pub fn obstacle(api: &Api) -> Option<Finding> {
    let (daemon, snapshot) = (&api.daemon, api.monitor.latest());
    let page = snapshot.page.as_ref().ok()?;
    let new = Config::load(&daemon.settings.pgraft_config).ok()?;
    let own = of_node(&daemon.current_pgraft_conf().data_dir, &new);
    let own = own.or_else(|| of_prepared_transactions(daemon, page)).or_else(|| of_slots(daemon));
    own.or_else(|| {
        let own = page.member(page.node_id).filter(|_| page.members.len() > 1)?;
        of_deleted_files(page, &new.data_dir)
            .or_else(|| of_standby(daemon, page))
            .or_else(|| of_address(api, page, &Address::new(&own.host, own.port).ok()?, &new))
    })
}

/// `used` is the present `raft_data_dir`.
fn of_node(used: &Path, new: &Config) -> Option<Finding> {
    let named = new.data_dir.as_path();
    let identity = |dir| Identity::load(dir).ok().flatten();
    let inode = |dir: &Path| dir.metadata().ok().map(|it| (it.dev(), it.ino()));
    // A copy would lack what the node has stored since.
    if identity(used).is_some() && inode(used) != inode(named) {
        let problem = format!("raft_data_dir is now {named:?}, but its files are in {used:?}");
        return Some(Finding::new(problem, "Stop the server, and move the directory."));
    }
    if let Some(Err(why)) = identity(named).map(|identity| fits(&identity, new)) {
        let problem = format!("pgraft would not start, because {}", why.message);
        return Some(Finding::new(problem, why.hint));
    }
    let problem = "postgresql_shmem_key is now 0, so ramd would not see this node";
    (new.shmem_key == 0).then(|| Finding::new(problem, "Remove the setting."))
}

/// A node does not notice that its open files were deleted.
fn of_deleted_files(page: &Page, named: &Path) -> Option<Finding> {
    (page.is_member() && matches!(Identity::load(named), Ok(None))).then(|| {
        let problem = format!("raft_data_dir {named:?} has lost its files");
        Finding::new(problem, "See docs/troubleshooting.md#replace-raft_data_dir.")
    })
}

/// A value on trial would be taken back after failed starts. ramd raises any other one.
fn of_prepared_transactions(daemon: &Daemon, page: &Page) -> Option<Finding> {
    const NAME: &str = "max_prepared_transactions";
    if page.pg_role != Some(PgRole::Primary) || !ledger(daemon).proven.contains_key(NAME) {
        return None;
    }
    let open = local_value(daemon, "SELECT count(*) FROM pg_prepared_xacts").ok()?;
    let (open, limit): (u32, u32) = (open.parse().ok()?, setting(daemon, NAME)?.parse().ok()?);
    (open > limit).then(|| {
        let problem = format!("{NAME} is now {limit}, but the prepared transactions need {open}");
        Finding::new(problem, "Run COMMIT PREPARED or ROLLBACK PREPARED for them, or raise it.")
    })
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
    let problem = if all.parse::<u32>().ok()? > limit {
        format!("max_replication_slots is now {limit}, but the slots of this server need {all}")
    } else if logical != "0" && setting(daemon, "wal_level")? != "logical" {
        "wal_level is no longer logical, but this server has logical slots".to_owned()
    } else {
        return None;
    };
    Some(Finding::new(problem, "Raise it again, or drop the slots that nobody needs."))
}

fn of_standby(daemon: &Daemon, page: &Page) -> Option<Finding> {
    // In a standby site, ramd turns the setting on.
    let is_standby = page.pg_role == Some(PgRole::Standby) && !page.site.follows();
    let problem = "hot_standby is off, so this standby would accept no connections";
    (is_standby && setting(daemon, "hot_standby")? == "off")
        .then(|| Finding::new(problem, "Turn it on."))
}

/// `known` is the address of this node in the log.
fn of_address(api: &Api, page: &Page, known: &Address, new: &Config) -> Option<Finding> {
    let (daemon, next) = (&api.daemon, new.advertise_address.as_ref().unwrap_or(known));
    // Debian gives the name of a machine a loopback address, but only on that machine.
    let has_remote_members = || page.members.iter().any(|it| is_remote(&it.host));
    let accepts = |list: &str| {
        let hosts = || list.split(',').map(str::trim);
        hosts().any(|host| may_accept(host, next))
            && (hosts().any(|host| host == "*" || is_remote(host)) || !has_remote_members())
    };
    let accepts_now = || local_value(daemon, "SHOW listen_addresses").is_ok_and(|it| accepts(&it));
    if let Some(list) = setting(daemon, "listen_addresses").filter(|list| !accepts(list))
        && (next.host() != known.host() || (accepts_now() && !is_taken_back_on_failure(api)))
    {
        let host = next.host();
        let problem =
            format!("the other servers would connect to {host}, but listen_addresses is '{list}'");
        return Some(Finding::new(problem, "Correct it, or raft_advertise_address."));
    }
    // If the node did not listen at its address before, something forwards the connections.
    (may_listen_at(&daemon.pgraft, known) && !may_listen_at(new, next)).then(|| {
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

/// Whether `listen_addresses` comes from the log, so that the node takes a bad value back.
fn is_taken_back_on_failure(api: &Api) -> bool {
    let shared = settings::read(api).unwrap_or_default().cluster;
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
    let mut local = resolve(address.host());
    local.retain(|ip| UdpSocket::bind((*ip, 0)).is_ok());
    let accepts = |ip: &IpAddr| ip.is_unspecified() || local.is_empty() || local.contains(ip);
    bound == "*" || resolve(bound).iter().any(accepts)
}

/// Whether a host has an address that other machines can reach.
pub fn is_remote(host: &str) -> bool {
    resolve(host).iter().any(|ip| !ip.is_loopback())
}

fn resolve(host: &str) -> Vec<IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|it| it.ip()).collect()
}
