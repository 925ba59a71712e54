//! Keeps one PgBouncer at the primary. Each round compares PgBouncer with the cluster anew, so
//! either may restart at any time.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use pgraft::cluster::Address;
use pgraft::storage::replace_file;
use pgraft::sys::sockets;

use super::Files;
use super::console::{Console, Record, is_paused};
use super::guard::Guard;
use super::ini::{self, Route};
use super::silent::Pings;
use crate::base::error::Error;
use crate::cli::client::Client;
use crate::cli::watcher::{TIMEOUT_SECONDS, Watcher};
use crate::cli::{Exit, Failure};
use crate::model::watch::{State, Watch};

/// After this time without a primary, clients get errors instead of waiting.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The follower reports a failure if no node of its site has answered for this time.
const UNKNOWN_MAX: Duration = Duration::from_secs(10);
/// The intervals of the rounds while transactions end, during a pause, and otherwise.
const PAUSING_INTERVAL: Duration = Duration::from_millis(2);
const PAUSED_INTERVAL: Duration = Duration::from_millis(100);
const INTERVAL: Duration = Duration::from_secs(1);

pub struct Follower {
    files: Files,
    console: Console,
    guard: Guard,
    pings: Pings,
    /// The databases that lead to the primary.
    writable: Vec<String>,
    /// The databases that this follower or its predecessor has paused.
    paused: Vec<String>,
    /// When PgBouncer was last compared with a primary that was ready, and that state.
    pointed: Option<(Instant, Watch)>,
    /// The result of that comparison.
    outcome: Result<(), Failure>,
    /// Since when no primary is ready, and whether the last one has announced that.
    outage: Option<(Instant, bool)>,
}

impl Follower {
    pub fn new(files: Files, console: Console) -> Follower {
        let guard = Guard::new(&files);
        Follower {
            files,
            console,
            guard,
            pings: Pings::default(),
            writable: Vec::new(),
            paused: Vec::new(),
            pointed: None,
            outcome: Ok(()),
            outage: None,
        }
    }

    fn read(&self) -> Result<Vec<u8>, Error> {
        fs::read(&self.files.databases).map_err(Error::file("read", &self.files.databases))
    }

    fn watcher(&self, client: &Client, name: Option<&str>) -> Result<Watcher, Failure> {
        let cluster = ini::cluster(&self.read()?).ok_or_else(|| {
            Failure::refused(format!("\"{}\" names no cluster", self.files.databases.display()))
                .hint("Run this command again with --set-up DATABASE.")
        })?;
        Watcher::start(client, cluster, name)
    }

    pub fn point_once(mut self, client: &Client) -> Result<Exit, Failure> {
        let watch = await_primary(&mut self.watcher(client, None)?).ok_or_else(|| {
            Failure::new(Exit::NoAnswer, "no node knows a server that accepts writes")
        })?;
        self.point(&watch).map(|()| Exit::Success)
    }

    fn name(&self) -> String {
        let host = nix::unistd::gethostname().unwrap_or_default();
        let name = format!("pgbouncer@{:.64}:{}", host.to_string_lossy(), self.console.name());
        name.replace(|c: char| !c.is_ascii_alphanumeric() && !"@:.-".contains(c), "_")
    }

    /// Returns when the addresses of the nodes have changed.
    pub fn follow(&mut self, client: &Client) -> Result<(), Failure> {
        let (name, context) = (self.name(), self.files.context.clone());
        let former = fs::read(&context).unwrap_or_default();
        let mut watcher = self.watcher(client, Some(&name))?;
        // If it is unknown who has paused a database, its clients go on.
        let databases = self.read()?;
        self.paused = self.guard.left_paused().unwrap_or_else(|| ini::writable(&databases));
        log::info!("following as {name}");
        if !self.paused.is_empty() {
            // The first round resumes the clients, so it must know where they belong.
            await_primary(&mut watcher);
        }
        let (mut interval, mut last_error, mut known) =
            (Duration::ZERO, String::new(), Instant::now());
        while !self.paused.is_empty() || !fs::read(&context).is_ok_and(|now| now != former) {
            let mut watch = watcher.next(interval);
            if watch.state == State::Ready && watcher.doubts(&watch) {
                // After one failed login, PgBouncer refuses all clients of a database that runs.
                watch.state = State::None;
            }
            if watch.state != State::Unknown {
                known = Instant::now();
            }
            let is_unknown = known.elapsed() >= UNKNOWN_MAX;
            let mut outcome = self.round(&watch);
            let is_left = watch.is_standby_site
                && self.outage.is_some_and(|(since, _)| since.elapsed() >= PAUSE_MAX);
            if is_left || is_unknown {
                outcome = Err(Failure::refused("no node of the followed site knows a primary")
                    .hint("To follow another site or cluster, repeat --set-up with its --url."));
            }
            let is_pausing = watch.state == State::Leaving && matches!(outcome, Ok(false));
            if watch.state == State::Leaving && !is_pausing {
                // A PgBouncer that cannot be paused does not delay the switchover either.
                watcher.confirm_pause(watch.announcement);
            }
            interval = match self.paused.is_empty() {
                _ if is_pausing => PAUSING_INTERVAL,
                false => PAUSED_INTERVAL,
                true => INTERVAL,
            };
            watcher.set_failing(outcome.is_err());
            let error = outcome.err().map(|failure| failure.to_string()).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                log::warn!("{error}");
            }
            last_error = error;
        }
        Ok(())
    }

    /// Returns false while transactions run that a pause waits for.
    fn round(&mut self, watch: &Watch) -> Result<bool, Failure> {
        // In an upgrade, all ramds restart at the same time.
        let is_expected = self.outage.is_some_and(|(_, is_announced)| is_announced);
        let outcome = match watch.state {
            State::Ready => self.point(watch),
            state if self.pointed.is_some() && (state != State::Unknown || is_expected) => {
                let (since, is_announced) = self.outage.get_or_insert((Instant::now(), false));
                *is_announced |= watch.state == State::Leaving;
                if watch.is_upgrading {
                    *since = Instant::now();
                }
                if since.elapsed() < PAUSE_MAX {
                    return self.pause();
                }
                Ok(())
            }
            _ => Ok(()),
        };
        if watch.state == State::Ready {
            self.outage = None;
        }
        if !self.paused.is_empty() {
            self.console.resume(&self.paused)?;
            self.paused.clear();
            log::info!("the clients go on");
        }
        self.guard.tell(&self.paused).and(outcome).map(|()| true)
    }

    fn pause(&mut self) -> Result<bool, Failure> {
        let databases = self.console.databases(&self.writable)?;
        // A database that an administrator has paused is not noted, so it stays paused.
        let running =
            databases.iter().filter(|it| !is_paused(it)).map(|it| it.get("name").to_owned());
        let (running, is_new) = (Vec::from_iter(running), self.paused.is_empty());
        running.iter().for_each(|name| self.note_pause(name));
        self.guard.tell(&self.paused)?;
        running.iter().try_for_each(|name| self.console.begin_pause(name))?;
        if is_new && !running.is_empty() {
            log::info!("new transactions wait");
        }
        Ok(running.is_empty() && databases.iter().all(|it| it.get("current_connections") == "0"))
    }

    fn note_pause(&mut self, name: &str) {
        if !self.paused.iter().any(|known| known == name) {
            self.paused.push(name.to_owned());
        }
    }

    /// Makes the file and PgBouncer lead to the servers of `watch`.
    fn point(&mut self, watch: &Watch) -> Result<(), Failure> {
        let former = self.pointed.as_ref();
        if !former.is_some_and(|(at, to)| to == watch && at.elapsed() < INTERVAL) {
            self.pointed = Some((Instant::now(), watch.clone()));
            self.outcome = self.redirect(watch);
        }
        self.outcome.clone()
    }

    fn redirect(&mut self, watch: &Watch) -> Result<(), Failure> {
        let (old, path) = (self.read()?, &self.files.databases);
        let (new, routes) = ini::redirect(&old, watch)
            .ok_or_else(|| Failure::refused("the primary has no valid address"))?;
        if new != old {
            let mode = fs::metadata(path).map_err(Error::file("access", path))?.mode() & 0o777;
            replace_file(path, new, mode).map_err(Error::from)?;
        }
        self.writable = ini::writable(&old);
        let wrong = self.wrong(&routes)?;
        if wrong.is_empty() {
            return self.end_silent_connections(&routes, watch);
        }
        // PgBouncer keeps what it has read before an error in its configuration.
        if let Err(failure) = self.console.reload() {
            log::warn!("{failure}");
        }
        if let Some(route) = self.wrong(&routes)?.first() {
            return Err(Failure::refused(format!(
                "PgBouncer has not loaded database \"{}\"",
                route.name
            ))
            .hint("Its log names the error in its configuration."));
        }
        for Route { name, host, port } in &wrong {
            log::info!("database \"{name}\" leads to {host}, port {port}");
        }
        let mut moved = self.writable.clone();
        moved.retain(|name| wrong.iter().any(|route| route.name == *name));
        self.end_connections(&moved)
    }

    /// The routes that PgBouncer does not have.
    fn wrong(&mut self, routes: &[Route]) -> Result<Vec<Route>, Failure> {
        let databases = self.console.run("SHOW DATABASES")?;
        let has = |Route { name, host, port }: &Route| {
            let wanted = [name.as_str(), host, &port.to_string()];
            databases
                .iter()
                .any(|it| ["name", "host", "port"].map(|column| it.get(column)) == wanted)
        };
        Ok(routes.iter().filter(|route| !has(route)).cloned().collect())
    }

    /// The connections in use that began before the last change of their database.
    fn former_connections(&mut self) -> Result<Vec<Record>, Failure> {
        let mut all = self.console.run("SHOW SERVERS")?;
        all.retain(|it| it.get("close_needed") == "1" && it.get("state") == "active");
        Ok(all)
    }

    /// Ends the queries on standbys that hang, or have lost their network.
    fn end_silent_connections(&mut self, routes: &[Route], watch: &Watch) -> Result<(), Failure> {
        let server = |it: &Record| Address::new(it.get("addr"), it.get("port").parse().ok()?).ok();
        let mut old = self.former_connections()?;
        old.retain(|it| routes.iter().any(|route| route.name == it.get("database")));
        let silent = self.pings.silent(old.iter().filter_map(server).collect(), watch)?;
        old.retain(|it| server(it).is_some_and(|server| silent.contains(&server)));
        if !old.is_empty() {
            match sockets::shut_down(&self.console.socket(), &ports(&old)) {
                Ok(()) => log::info!("ended {} transactions on silent servers", old.len()),
                Err(error) => log::warn!("could not end connections to silent servers: {error}"),
            }
        }
        Ok(())
    }

    /// Ends the connections of these databases to the former primary. If that is silent, their
    /// clients would wait for a quarter of an hour, and the pool would have no room for others.
    fn end_connections(&mut self, moved: &[String]) -> Result<(), Failure> {
        let mut old = self.former_connections()?;
        old.retain(|it| moved.iter().any(|name| name == it.get("database")));
        let ports = ports(&old);
        if ports.is_empty() {
            return Ok(());
        }
        log::info!("ending {} transactions on the former primary", ports.len());
        let Err(error) = sockets::shut_down(&self.console.socket(), &ports) else { return Ok(()) };
        // A server that has announced its end answers, and ends these sessions itself.
        if self.outage.is_some_and(|(_, is_announced)| is_announced) {
            return Ok(());
        }
        log::warn!(
            "disconnecting all clients, because single connections cannot be ended: {error}"
        );
        for name in moved.iter().filter(|name| old.iter().any(|it| it.get("database") == *name)) {
            self.note_pause(name);
            self.guard.tell(&self.paused)?;
            self.console.kill(name)?;
        }
        Ok(())
    }
}

/// The local and the remote port of each connection.
fn ports(connections: &[Record]) -> Vec<(u16, u16)> {
    let of = |it: &Record| Some((it.get("local_port").parse().ok()?, it.get("port").parse().ok()?));
    connections.iter().filter_map(of).collect()
}

fn await_primary(watcher: &mut Watcher) -> Option<Watch> {
    let began = Instant::now();
    let watches = std::iter::repeat_with(|| watcher.next(INTERVAL));
    let mut watches = watches.take_while(|_| began.elapsed().as_secs() <= TIMEOUT_SECONDS);
    watches.find(|watch| watch.state == State::Ready)
}
