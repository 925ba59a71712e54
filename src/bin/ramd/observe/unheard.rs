//! Finds a server that runs although Raft does not hear its node. A firewall may block the ports of
//! Raft and ramd, but not that of PostgreSQL.

use std::collections::BTreeSet;
use std::sync::mpsc::channel;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::Address;

use super::sql::{Client, Target, literal, query};
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::base::threads;

/// The longest silence of an idle source. A WAL receiver requests a reply after half of
/// `wal_receiver_timeout`, which is 30 s by default.
const SILENCE_SECONDS: u64 = 33;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

type Check = fn(&Daemon, u32, Address) -> Option<bool>;
/// Each check, and whether it proves that the server must not be given up.
const CHECKS: [(Check, bool); 3] = [(has_quorum, true), (sends_wal, true), (refuses_login, false)];

/// Returns a member whose server is in contact with a majority, or sends WAL to this one. Failing
/// that, it returns one whose server refuses the login, because that may belong to a majority, too.
/// The members in `heard` are left out.
pub fn alive(daemon: &Daemon, heard: &BTreeSet<u32>) -> Result<Option<u32>> {
    let members = daemon.state.get().members.into_iter();
    let others =
        members.filter(|it| it.id != daemon.pgraft.node_id.get() && !heard.contains(&it.id));
    let others = others.filter_map(|it| Some((it.id, Address::parse(&it.pg_address).ok()?)));
    // The checks run in parallel. A cascading standby disconnects from its source a few seconds
    // after Raft has lost contact with it, so the WAL stream has to be examined at once.
    let (sender, found) = channel();
    for (id, address) in others {
        for (shows_life, is_proof) in CHECKS {
            let (daemon, address, sender) = (daemon.clone(), address.clone(), sender.clone());
            let ask = move || {
                if shows_life(&daemon, id, address) == Some(true) {
                    let _ = sender.send((id, is_proof)); // another answer may have come first
                }
            };
            threads::spawn("ramd query", ask)?;
        }
    }
    drop(sender);
    let mut suspect = None;
    for (id, is_proof) in found {
        if is_proof {
            return Ok(Some(id));
        }
        suspect = Some(id);
    }
    Ok(suspect)
}

fn refuses_login(daemon: &Daemon, _: u32, address: Address) -> Option<bool> {
    let answer = query(&Target::member(daemon, &address), "", daemon.settings.probe_timeout);
    answer.err().map(|error| error.is_refused_login() || error.is_too_many_connections())
}

fn has_quorum(daemon: &Daemon, id: u32, address: Address) -> Option<bool> {
    let sql = format!(
        "SELECT 1 FROM pgraft_status() WHERE has_quorum AND (node_id, cluster_id) = ({id}, {})",
        literal(Some(&daemon.pgraft.cluster_id))
    );
    let rows = query(&Target::member(daemon, &address), &sql, daemon.settings.probe_timeout);
    Some(!rows.ok()?.is_empty())
}

/// Whether another message arrives from this source; `None` without a connection to it. The
/// connection alone proves nothing, because it outlasts a machine that has lost its power.
fn sends_wal(daemon: &Daemon, _: u32, source: Address) -> Option<bool> {
    let sql = format!(
        "SELECT last_msg_receipt_time FROM pg_stat_wal_receiver \
         WHERE status = 'streaming' AND (sender_host, sender_port) = ({}, {}) \
           AND last_msg_receipt_time > now() - interval '{SILENCE_SECONDS} s'",
        literal(Some(source.host())),
        source.port()
    );
    let (target, client) = (Target::local(daemon).ok()?, Client::default());
    let last_message = || client.query(&target, &sql, daemon.settings.probe_timeout).ok()?.pop();
    let (first, began) = (last_message()?, Instant::now());
    while began.elapsed().as_secs() < SILENCE_SECONDS {
        sleep(POLL_INTERVAL);
        if last_message()? != first {
            return Some(true);
        }
    }
    Some(false)
}
