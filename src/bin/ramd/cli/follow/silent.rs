//! Finds the standbys that have stopped answering. A standby also leaves its database for harmless
//! reasons, for example during each switchover, and its queries must go on then.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use pgraft::cluster::{Address, Ping};
use pgraft::net::probe::ping;

use crate::base::error::Error;
use crate::base::threads;
use crate::model::watch::Watch;

const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The pings in progress.
#[derive(Default)]
pub struct Pings(BTreeMap<Address, Receiver<Ping>>);

impl Pings {
    /// Returns those of the servers that have not answered an earlier ping. It never waits.
    pub fn silent(
        &mut self,
        servers: BTreeSet<Address>,
        watch: &Watch,
    ) -> Result<Vec<Address>, Error> {
        let (mut earlier, mut silent) = (std::mem::take(&mut self.0), Vec::new());
        for server in servers {
            let (asked, watch) = (server.clone(), watch.clone());
            let start = || threads::ask("pgraftctl", move || ask(&asked, &watch));
            let answer = earlier.remove(&server).map_or_else(start, Ok)?;
            match answer.try_recv() {
                Ok(Ping::NoResponse | Ping::Silent) => silent.push(server),
                Ok(Ping::Accept | Ping::Reject) => {}
                Err(_) => _ = self.0.insert(server, answer),
            }
        }
        Ok(silent)
    }
}

/// A server that the cluster lists gets no ping, because it may log each as a failed login.
fn ask(server: &Address, watch: &Watch) -> Ping {
    let listed = watch.standbys.iter().chain(&watch.primary).filter(|it| it.port == server.port());
    let mut found = listed.flat_map(|it| (&*it.host, it.port).to_socket_addrs()).flatten();
    match found.any(|it| server.host().parse() == Ok(it.ip())) {
        true => Ping::Accept,
        false => ping(server, SILENCE_MAX),
    }
}
