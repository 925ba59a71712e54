//! Asks the servers of either site what their log says about both. ramd has the same role there,
//! because both sites have the same data.

use std::net::{TcpStream, ToSocketAddrs};
use std::sync::mpsc::channel;
use std::time::Duration;

use pgraft::cluster::site::SERVERS_MAX;
use pgraft::cluster::{Address, Impairment, Roles, Site, SiteRole, Source, Switch};
use pgraft::lsn::Lsn;
use pgraft::numbered::Numbered;
use pgraft::repair::site::SiteView;
use pgraft::repair::site::addresses::reachable;
use pgraft::site_proof;
use pgraft::sys::random_bytes;
use pgraft::text::hex;
use pgraft::timeline_history;

use super::control_data;
use super::server::Server;
use super::sql::{Row, Target, first_value, query};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError, UNDEFINED_FUNCTION};
use crate::base::threads;
use crate::model::state::KnownSite;

/// For a server that has just responded.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The lease is checked before the state is read, so the state has every completed change.
const SQL: &str = "\
    SELECT pgraft_is_leader(); \
    SELECT t.*, cluster_id, node_id, (SELECT system_identifier FROM pg_control_system()), \
        (SELECT string_agg(pg_address, ',' ORDER BY n.node_id <> s.primary_id, n.node_id) \
            FROM pgraft_get_nodes() n), \
        node_id = primary_id, pg_is_in_recovery(), \
        (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint, \
        (SELECT restart_lsn - '0/0' FROM pg_replication_slots WHERE slot_name = 'pgraft_site'), \
        EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'logical'), \
        failover_priority, (extract(epoch FROM apply_delay) * 1000)::bigint, replicate_from, \
        s.last_error, pg_last_wal_replay_lsn(), current_setting('restore_command') <> '' \
    FROM pgraft_get_site() t, pgraft_status() s LEFT JOIN \
        (SELECT node_id, failover_priority, apply_delay, replicate_from FROM pgraft_get_roles()) r \
        USING (node_id)";

/// The answer of the leader among these servers, or else the latest one.
pub fn ask(daemon: &Daemon, servers: &[Address]) -> Result<SiteView> {
    let (first, others) = servers.split_first().ok_or(Error::NoOtherSite)?;
    let mut best = ask_one(daemon, first);
    let is_final = |answer: &Result<SiteView>| answer.as_ref().is_ok_and(|view| view.leads);
    if is_final(&best) {
        return best;
    }
    let (sender, answers) = channel();
    for address in others {
        let (daemon, address, sender) = (daemon.clone(), address.clone(), sender.clone());
        // The receiver is gone once the leader has answered.
        threads::spawn("ramd query", move || drop(sender.send(ask_one(&daemon, &address))))?;
    }
    drop(sender);
    for view in answers.into_iter().flatten() {
        if view.leads {
            return Ok(view);
        }
        if !best.as_ref().is_ok_and(|best| best.site.serial >= view.site.serial) {
            best = Ok(view);
        }
    }
    best
}

/// The history of a timeline that the server at an address has.
pub fn history(daemon: &Daemon, address: &Address, timeline: u32) -> Result<Vec<Switch>> {
    if timeline <= 1 {
        return Ok(Vec::new());
    }
    let file = timeline_history::file_name(timeline);
    let sql = format!("SELECT pg_read_file('pg_wal/{file}')");
    let rows = query(&Target::member(daemon, address), &sql, HISTORY_TIMEOUT)
        .map_err(Error::query(address))?;
    timeline_history::parse(&first_value(rows).unwrap_or_default())
        .ok_or(Error::TimelineHistory { file })
}

/// Answers [`pgraft::repair::Question::SiteHasOtherServer`].
pub fn has_other_server(daemon: &Daemon) -> bool {
    let members = daemon.state.get().members.into_iter();
    let others = members.filter(|member| member.id != daemon.pgraft.node_id.get());
    let servers = Vec::from_iter(others.filter_map(|it| Address::parse(&it.pg_address).ok()));
    servers.is_empty()
        || ask(daemon, &servers).is_ok()
        || servers.iter().any(|server| is_locked(daemon, server))
}

/// Whether the server takes connections, but its logins hang or are refused. A lost primary may
/// have locked a catalog, or the other site has changed the password. Its data is then assumed to
/// be intact.
fn is_locked(daemon: &Daemon, server: &Address) -> bool {
    let timeout = daemon.settings.probe_timeout;
    let mut sockets = (server.host(), server.port()).to_socket_addrs().into_iter().flatten();
    sockets.any(|socket| TcpStream::connect_timeout(&socket, timeout).is_ok())
        && match query(&Target::member(daemon, server), "SELECT 1", timeout) {
            Ok(_) | Err(SqlError::Timeout) => true,
            Err(error) => error.is_too_many_connections() || error.is_refused_login(),
        }
}

/// [`ask`], with what the server tells about timelines and subscriptions.
pub fn ask_with_history(daemon: &Daemon, servers: &[Address]) -> Result<SiteView> {
    let view = ask(daemon, servers)?;
    let history = history(daemon, &view.address, view.timeline).unwrap_or_default();
    let target = Target::member(daemon, &view.address);
    let last = match query(&target, "SELECT pgraft_last_timeline()", daemon.settings.probe_timeout)
    {
        // The extension is older than 1.3.
        Err(SqlError::Server { sqlstate, .. }) if sqlstate == UNDEFINED_FUNCTION => None,
        rows => first_value(rows.map_err(Error::query(&view.address))?),
    };
    let last_timeline = last.and_then(|text| text.parse().ok()).unwrap_or(0);
    // If the query fails, assume that there are subscriptions.
    let enabled = "SELECT 1 FROM pg_subscription WHERE subenabled LIMIT 1";
    let shares_subscriptions = view.site.follows()
        && view.site.other.is_empty()
        && !query(&target, enabled, daemon.settings.probe_timeout).is_ok_and(|it| it.is_empty());
    Ok(SiteView { history, last_timeline, shares_subscriptions, ..view })
}

/// The servers of the site that has this one, once it has proven that it has the same data as this
/// site. Until then it could be anybody's, and does not get the password.
pub fn proven_servers(daemon: &Daemon, server: &Address) -> Result<Vec<Address>> {
    let (nonce, challenge) = nonce_and_challenge(daemon)?;
    let (target, timeout) =
        (Target::member(daemon, server).for_stranger(), daemon.settings.probe_timeout);
    let answer = query(&target, &format!("SELECT pgraft_prove_site('{challenge}')"), timeout);
    let hint = match answer {
        Err(SqlError::NoConnection(_) | SqlError::Timeout) => {
            "Check that it runs. If it needs a cleartext password, set \"follow\" in ramd.conf."
        }
        _ => "That needs the extension of pgraft 1.3 there. Or set \"follow\" in ramd.conf.",
    };
    let why = match answer.map(first_value).as_ref().map(|text| text.as_ref()?.split_once(' ')) {
        Ok(Some((servers, proof))) if proof == site_proof::of(&nonce, &challenge, servers) => {
            return Ok(addresses(servers).into_iter().map(|own| reachable(own, server)).collect());
        }
        Ok(_) => "it holds another database cluster".to_owned(),
        Err(error) => error.to_string(),
    };
    let why = format!("{server} has not proven that it is a site of this cluster: {why}");
    Err(Error::Refused((why, hint).into()))
}

/// A later generation of the paired site, if one of its servers proves that without a login.
pub fn later_generation(daemon: &Daemon, known: &KnownSite) -> Result<Option<u64>> {
    let (nonce, challenge) = nonce_and_challenge(daemon)?;
    let (question, timeout) =
        (site_proof::question(&nonce, &challenge), daemon.settings.probe_timeout);
    let (sender, answers) = channel();
    for address in addresses(&known.servers) {
        let (target, sender) = (Target::for_question(&address, &question), sender.clone());
        threads::spawn("ramd query", move || drop(sender.send(query(&target, "", timeout))))?;
    }
    drop(sender);
    let sites = [known.other.as_str(), &daemon.pgraft.cluster_id];
    Ok(answers.into_iter().find_map(|answer| {
        let Err(SqlError::Server { message, .. }) = answer else { return None };
        site_proof::generation_in(&nonce, &challenge, sites, &message)
            .filter(|generation| *generation > known.generation)
    }))
}

fn nonce_and_challenge(daemon: &Daemon) -> Result<(String, String)> {
    let nonce = control_data::read(&Server::new(daemon))?.nonce;
    if nonce.is_empty() {
        return Err(Error::ProgramOutput { program: "pg_controldata" });
    }
    Ok((nonce, hex(&random_bytes::<16>().map_err(Error::system("get random bytes"))?)))
}

/// The answer of the site that this one is paired with.
pub fn ask_other(daemon: &Daemon, known: &KnownSite) -> Result<SiteView> {
    let servers = addresses(&known.servers);
    let is_paired = |view: &SiteView| view.is_paired(&daemon.pgraft.cluster_id, &known.other);
    let view = ask(daemon, &servers)?;
    match is_paired(&view) {
        true if !view.leads => {
            // The leader of the other site may be a new member that `known.servers` lacks.
            let new = view.servers.iter().filter(|it| !servers.contains(it)).cloned();
            let leader = ask(daemon, &Vec::from_iter(new)).ok();
            Ok(leader.filter(|it| it.leads && is_paired(it)).unwrap_or(view))
        }
        true => Ok(view),
        // A server that has restarted knows of the pairing only when its site has a leader.
        false if !view.leads && view.name == known.other => Err(Error::SiteWithoutLeader),
        false => Err(Error::NotPaired(view.name)),
    }
}

fn ask_one(daemon: &Daemon, address: &Address) -> Result<SiteView> {
    let rows = query(&Target::member(daemon, address), SQL, daemon.settings.probe_timeout);
    let no_member = || SqlError::Local("it is not a member of a cluster".to_owned());
    rows.and_then(|rows| parse(&rows.concat(), address).ok_or_else(no_member))
        .map_err(Error::query(address))
}

fn parse(row: &Row, address: &Address) -> Option<SiteView> {
    let row: Vec<&str> = row.iter().map(|value| value.as_deref().unwrap_or_default()).collect();
    let ([leads, role, serial, generation, other, others, streams], rest) =
        row.split_first_chunk()?;
    let ([end_timeline, end, timeline, lsn], rest) = rest.split_first_chunk()?;
    let ([name, node, system, servers, is_named, is_standby, replayed, kept, logical], rest) =
        rest.split_first_chunk()?;
    let [priority, delay_ms, source, error, replayed_lsn, has_archive] = *rest else { return None };
    let end = end_timeline
        .parse()
        .ok()
        .zip(end.parse().ok())
        .map(|(timeline, ends)| Switch { timeline, ends });
    Some(SiteView {
        address: address.clone(),
        node: node.parse().ok()?,
        name: (*name).to_owned(),
        system_identifier: system.parse().ok()?,
        leads: *leads == "t",
        is_named: *is_named == "t",
        is_standby: *is_standby == "t",
        site: Site {
            role: SiteRole::from_name(role)?,
            serial: serial.parse().ok()?,
            generation: generation.parse().ok()?,
            other: (*other).to_owned(),
            servers: addresses(others),
            streams: *streams == "t",
            end,
        },
        servers: addresses(servers).into_iter().map(|own| reachable(own, address)).collect(),
        timeline: timeline.parse().ok()?,
        lsn: Lsn(lsn.parse().ok()?),
        replayed_lsn: Lsn::parse(replayed_lsn),
        history: Vec::new(),
        last_timeline: 0,
        replayed_unix_ms: replayed.parse().ok(),
        kept_lsn: kept.parse().ok().map(Lsn),
        has_logical_slots: *logical == "t",
        shares_subscriptions: false,
        has_failed_disk: error.contains(Impairment::DiskFailed.name()),
        has_other_partner: false,
        has_archive: has_archive == "t",
        roles: Roles {
            priority: priority.parse().unwrap_or(0),
            delay_ms: delay_ms.parse().unwrap_or(0),
            source: Source::parse(source).unwrap_or(Source::Primary),
            ..Roles::default()
        },
    })
}

fn addresses(list: &str) -> Vec<Address> {
    list.split(',').filter_map(|server| Address::parse(server).ok()).take(SERVERS_MAX).collect()
}
