//! Which servers would refuse this node as their standby. Only a node itself can try its login and
//! see its files, so the ramd that plans a switchover asks the others.

use std::io::ErrorKind;
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use pgraft::cluster::{Address, Ping};
use pgraft::net::probe::ping;
use pgraft::shmem::MemberView;

use super::Api;
use super::after_restart::is_remote;
use super::forecast::{log_in_as_standby, query_as_standby};
use super::other_files::obstacle_to_copy;
use crate::act::control::check_restart;
use crate::base::daemon::Daemon;
use crate::base::error::SqlError;
use crate::base::threads;
use crate::model::logins::{INTERVAL, Logins};
use crate::model::state::KnownMember;
use crate::observe::page::Page;
use crate::observe::server::Server;
use crate::observe::unloaded;
use crate::report::status::Status;

/// Less than the time for which a ramd waits for the others.
const TIMEOUT: Duration = Duration::from_millis(500);

pub fn own(api: &Api) -> Logins {
    static LAST: Mutex<Option<(Instant, Logins)>> = Mutex::new(None);
    let mut last = threads::lock(&LAST);
    last.take_if(|(at, _)| at.elapsed() >= INTERVAL);
    let try_now = || {
        let logins = try_all(api);
        (Instant::now(), logins)
    };
    last.get_or_insert_with(try_now).1.clone()
}

fn try_all(api: &Api) -> Logins {
    /// The latest result of [`check_restart`], which on a busy machine outlasts each request.
    static CANNOT_START: AtomicBool = AtomicBool::new(false);
    static CANNOT_BE_COPIED: AtomicBool = AtomicBool::new(false);
    static CHECKING: Mutex<()> = Mutex::new(());
    let began = Instant::now();
    let (node_id, status) = (api.daemon.pgraft.node_id.get(), Status::now(api));
    let begin = |member: &KnownMember| {
        let (daemon, address) = (api.daemon.clone(), Address::parse(&member.pg_address).ok()?);
        let view = status.page().ok().and_then(|page| page.member(member.id)).cloned();
        let ask = move || {
            let runs = |it: &MemberView| it.reachable == Some(true) && it.pg_role.is_some();
            view.as_ref().is_some_and(|it| is_raft_port_closed(it, false))
                || is_refused(&daemon, &address, view.as_ref().is_some_and(runs))
        };
        Some((member.id, threads::ask("ramd query", ask).ok()?))
    };
    let members = api.daemon.state.get().members;
    let attempts = Vec::from_iter(members.iter().filter(|it| it.id != node_id).filter_map(begin));
    let daemon = api.daemon.clone();
    let check = move || {
        // Each check starts several processes, which would slow a check that still runs.
        if let Ok(_alone) = CHECKING.try_lock() {
            CANNOT_START.store(check_restart(&daemon, &Server::new(&daemon)).is_err(), Relaxed);
            CANNOT_BE_COPIED.store(obstacle_to_copy(&daemon.settings.data).is_some(), Relaxed);
        }
    };
    let start = threads::ask("ramd check", check);
    let has_unloaded_files = !unloaded::files(&api.daemon, TIMEOUT).is_empty();
    let refused = attempts.iter().filter(|(_, outcome)| outcome.recv() == Ok(true));
    let (refused_by, custom_settings) =
        (refused.map(|(id, _)| *id).collect(), unloaded::custom_settings(&api.daemon));
    let _ = start.map(|end| end.recv_timeout(TIMEOUT.saturating_sub(began.elapsed())));
    let page = status.page().ok();
    let is_missed =
        |page: &Page, it: &MemberView| page.is_witness(it.id) && it.reachable == Some(false);
    let missed = page.iter().flat_map(|page| page.members.iter().filter(|it| is_missed(page, it)));
    let missed_witnesses = missed.map(|it| it.id).collect();
    Logins {
        node_id,
        refused_by,
        cannot_start: CANNOT_START.load(Relaxed),
        cannot_be_copied: CANNOT_BE_COPIED.load(Relaxed),
        has_unloaded_files,
        custom_settings,
        missed_witnesses,
    }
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

/// A server that is starting does not count, because the answer is still used after its start. A
/// closed port counts only if pgraft reports that the server `runs`.
fn is_refused(daemon: &Daemon, address: &Address, runs: bool) -> bool {
    let fails = || match log_in_as_standby(daemon, address, TIMEOUT) {
        // A standby that restarts frees its WAL sender, and a switchover counts the senders itself.
        // But the server has refused the connection before it has checked the password.
        Err(error) if error.is_too_many_connections() => {
            query_as_standby(daemon, address, "SELECT 1", TIMEOUT)
                .is_err_and(|error| error.concerns_password())
        }
        outcome => outcome.is_err_and(|error| error != SqlError::Timeout),
    };
    let counts = |answer| answer == Ping::Accept || (runs && answer != Ping::Reject);
    is_cut_off(address) || fails() && counts(ping(address, TIMEOUT)) && fails()
}

/// Whether TCP connections to this address get no answer. A server that is only slow or stopped
/// does not cause that, because its kernel still accepts or refuses them.
pub fn is_cut_off(address: &Address) -> bool {
    connections_fail(address, |error| error != ErrorKind::ConnectionRefused)
}

/// Whether a TCP connection to each IP address of this host fails with an error that `counts`.
fn connections_fail(address: &Address, counts: impl Fn(ErrorKind) -> bool) -> bool {
    let fails =
        |target| TcpStream::connect_timeout(&target, TIMEOUT).is_err_and(|it| counts(it.kind()));
    (address.host(), address.port()).to_socket_addrs().is_ok_and(|mut all| all.all(fails))
}
