//! Logs in at other servers as a standby and as ramd would have to after a failover.

use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use pgraft::cluster::{Address, Ping};
use pgraft::conninfo::Conninfo;
use pgraft::net::probe::ping;
use pgraft::shmem::MemberView;

use super::after_restart::{is_remote, local_addresses};
use crate::act::standby;
use crate::base::daemon::Daemon;
use crate::base::error::SqlError;
use crate::model::checks::{self, Attempt, LoginFailure, Refusal};
use crate::model::problem::{Finding, found};
use crate::observe::page::Page;
use crate::observe::recovery::local_value;
use crate::observe::server::Server;
use crate::observe::sql::{Target, query};

/// For one login or connection. A slower server does not count as one that refuses.
pub const TIMEOUT: Duration = Duration::from_millis(500);

/// A login that says nothing, as at a busy server, leaves the result of the `last` one.
pub fn attempt(daemon: &Daemon, last: Attempt, address: &Address) -> Attempt {
    let as_standby = refusal(address, || as_standby(daemon, address));
    let as_ramd = match &as_standby {
        Some(it) if matches!(it.failure, LoginFailure::CutOff | LoginFailure::Closed) => {
            as_standby.clone()
        }
        _ => refusal(address, || as_ramd(daemon, address)),
    };
    let [as_standby, as_ramd] =
        [(as_standby, last.as_standby), (as_ramd, last.as_ramd)].map(|(now, last)| {
            if now.as_ref().is_some_and(|it| it.failure.is_transient()) { last } else { now }
        });
    Attempt { node_id: last.node_id, age_ms: 0, as_standby, as_ramd }
}

/// Why a login fails twice in a row. The server may just have begun to start or to stop.
pub fn refusal(address: &Address, login: impl Fn() -> Result<(), SqlError>) -> Option<Refusal> {
    let error = match login().err()? {
        SqlError::Timeout => SqlError::Timeout,
        _ => login().err()?,
    };
    let failure = match error.failure() {
        LoginFailure::Timeout | LoginFailure::Closed if is_cut_off(address) => LoginFailure::CutOff,
        LoginFailure::Closed => match ping(address, TIMEOUT) {
            // libpq has given up, although the server answers.
            Ping::Accept => LoginFailure::Password,
            Ping::Reject => LoginFailure::Starting,
            Ping::Silent => LoginFailure::Timeout,
            Ping::NoResponse => LoginFailure::Closed,
        },
        failure => failure,
    };
    Some(Refusal { failure, message: error.to_string() })
}

pub fn as_ramd(daemon: &Daemon, address: &Address) -> Result<(), SqlError> {
    query(&Target::member(daemon, address), "SELECT 1", TIMEOUT).map(drop)
}

/// Connects as this node's WAL receiver would.
pub fn as_standby(daemon: &Daemon, address: &Address) -> Result<(), SqlError> {
    let target = Target::for_replication(daemon, address, standby_login(daemon)?);
    match query(&target, "IDENTIFY_SYSTEM", TIMEOUT) {
        // A standby that restarts frees its WAL sender, and a switchover counts the senders itself.
        // But the server has refused the connection before it has checked the password.
        Err(busy) if busy.is_too_many_connections() => {
            let other = refusal(address, || for_slots(daemon, address));
            match other.filter(|it| it.failure == LoginFailure::Password) {
                Some(_) => for_slots(daemon, address),
                None => Err(busy),
            }
        }
        outcome => outcome.map(drop),
    }
}

/// Connects as this node does when it copies failover slots.
pub fn for_slots(daemon: &Daemon, address: &Address) -> Result<(), SqlError> {
    let target = Target::for_slots(daemon, address, standby_login(daemon)?);
    query(&target, "SELECT FROM pg_replication_slots", TIMEOUT).map(drop)
}

fn standby_login(daemon: &Daemon) -> Result<Conninfo, SqlError> {
    standby::base_conninfo(daemon, &daemon.settings.data)
        .map_err(|error| SqlError::Local(error.to_string()))
}

/// Reports a server that does not listen at its address, although `listen_addresses` names it.
/// PostgreSQL skips an address that the machine does not have at the start.
pub fn missing_address(daemon: &Daemon, page: &Page) -> Option<Finding> {
    let address = Address::parse(&page.member(page.node_id)?.pg_address).ok()?;
    let (own, postmaster) = (local_addresses(address.host()), Server::new(daemon).postmaster()?);
    let is_closed = || connections_fail(&address, |error| error == ErrorKind::ConnectionRefused);
    if own.is_empty() || postmaster.port != Some(address.port()) || !is_closed() {
        return None;
    }
    let list = local_value(daemon, "SHOW listen_addresses").ok()?;
    let mut named = list.split(',').flat_map(|host| local_addresses(host.trim()));
    named.any(|ip| own.contains(&ip)).then(|| found::MissingAddress(&page.node_name, &address))
}

/// Whether the network keeps this node from making a new connection to pgraft on `member`. Without
/// one, it could neither follow that member nor confirm its commits. A refusal counts only if the
/// member is connected, or if it is otherwise known that it `listens`.
pub fn is_raft_port_closed(member: &MemberView, listens: bool) -> bool {
    let listens = listens || member.proof.is_some();
    let counts = |error| listens || error != ErrorKind::ConnectionRefused;
    is_remote(&member.host)
        && Address::new(&member.host, member.port).is_ok_and(|it| connections_fail(&it, counts))
}

/// Whether TCP connections to this address get no answer. A server that is only slow or stopped
/// does not cause that, because its kernel still accepts or refuses them.
fn is_cut_off(address: &Address) -> bool {
    connections_fail(address, |error| error != ErrorKind::ConnectionRefused)
}

/// Whether a TCP connection to each IP address of this host fails with an error that `counts`.
fn connections_fail(address: &Address, counts: impl Fn(ErrorKind) -> bool) -> bool {
    let fails =
        |target| TcpStream::connect_timeout(&target, TIMEOUT).is_err_and(|it| counts(it.kind()));
    (address.host(), address.port()).to_socket_addrs().is_ok_and(|mut all| all.all(fails))
}

/// Whether the server of node `to` refuses the logins of another node several times in a row. A
/// single failure may be temporary. `ask` returns the answer of that other node, if it gives one.
/// With `since`, a success counts only if it is from after that time.
pub fn keeps_refusing(
    to: u32,
    since: Option<Instant>,
    ask: impl Fn() -> Option<checks::Readiness>,
) -> bool {
    let again = || {
        std::thread::sleep(checks::INTERVAL);
        ask()
    };
    let is_outdated = |answer: &checks::Readiness| {
        let limit_ms = since.map(|since| since.elapsed().as_millis() as u64);
        limit_ms.is_some_and(|limit_ms| answer.age_ms.is_none_or(|ms| ms > limit_ms))
    };
    let first = ask().and_then(|answer| if is_outdated(&answer) { again() } else { Some(answer) });
    let mut answers = std::iter::once(first).chain(std::iter::repeat_with(again)).take(3);
    answers.all(|answer| answer.is_some_and(|it| it.refused_by.contains(&to)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_from_before_the_restart_is_asked_for_again() {
        for (age_ms, expected) in [(Some(0), 1), (Some(60_000), 2), (None, 2)] {
            let asked = std::cell::Cell::new(0);
            let ask = || {
                asked.set(asked.get() + 1);
                Some(checks::Readiness { age_ms, ..Default::default() })
            };
            assert!(!keeps_refusing(2, Some(Instant::now()), ask));
            assert_eq!(asked.get(), expected, "{age_ms:?}");
        }
    }
}
