//! Clients without a pool. While a server does not answer them, ever more of them connect.

use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::Duration;

use crate::check::SOON;
use crate::{Node, Result, Session, wait_for};

/// More than the default of `max_connections`.
const CLIENTS_MAX: usize = 110;
/// The next client connects if the last one has no answer after this time.
const PATIENCE: Duration = Duration::from_millis(80);
const PAUSE: Duration = Duration::from_millis(500);

/// The clients of one server. No more connect after it has been dropped.
pub(super) struct Crowd {
    _is_wanted: Arc<()>,
}

impl Crowd {
    /// Each client logs in with the role `crowd`, and executes `sql`, which may fail.
    pub(super) fn start(node: &Node, sql: &'static str) -> Crowd {
        let (is_wanted, place) = (Arc::new(()), Arc::new(node.place.clone()));
        let crowd = Crowd { _is_wanted: is_wanted.clone() };
        spawn(move || {
            while Arc::strong_count(&is_wanted) > 1 {
                if Arc::strong_count(&place) > CLIENTS_MAX {
                    sleep(PAUSE);
                    continue;
                }
                let (place, (done, answer)) = (place.clone(), mpsc::channel());
                spawn(move || done.send(visit(&place.host, place.pg_port, sql).is_ok()));
                if answer.recv_timeout(PATIENCE).is_ok() {
                    sleep(PAUSE);
                }
            }
        });
        crowd
    }

    /// Fails unless such a client succeeds soon.
    pub(super) fn check(primary: &Node, sql: &str) -> Result<()> {
        let place = &primary.place;
        wait_for("a commit of a new client", SOON, || {
            visit(&place.host, place.pg_port, sql).map(Some)
        })
    }
}

fn visit(host: &str, port: u16, sql: &str) -> Result<()> {
    Ok(Session::connect_at(host, port, "crowd", "postgres")?.run(sql)?)
}
