//! Collects facts from this node's files, from the servers and from the other ramds. Nothing here
//! changes a server.
//!
//! - here: the state of the cluster, and the [`Inventory`] for a request
//! - `rounds`, `logins`, `databases`: what the nodes try all the time
//! - `moves`, `rolling`: what ramd keeps in the Raft log about a former primary and a restart
//! - `servers`: the questions to the servers about a new primary
//! - `doctor`, `connections`, `after_restart`, `repairs`, `other_files`, `preflight`, `settings`:
//!   what a node finds out about itself on request
//! - `peers`, `followers`, `chart`: the other ramds, the programs that watch this node, the lag

pub mod after_restart;
pub mod chart;
mod connections;
mod databases;
pub mod doctor;
pub mod followers;
pub mod logins;
mod moves;
mod other_files;
pub mod peers;
pub mod preflight;
pub mod repairs;
pub mod rolling;
pub mod rounds;
pub mod servers;
pub mod settings;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pgraft::sys::now_boottime_ns;
use serde::de::DeserializeOwned;

use crate::base::api_client::Access;
use crate::base::clock::unix_ms;
use crate::base::daemon::Daemon;
use crate::base::threads;
use crate::model::answer::{ApiError, Envelope, Events, LogLine};
use crate::model::checks::{self, Readiness};
use crate::model::cluster::{Cluster, Restarting};
use crate::model::event::{Event, Moment};
use crate::model::moves::{MOVES_PATH, Moves};
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;
use crate::observe::sql::{Client, Row, Target};
use crate::report::inventory::Inventory;
use crate::report::status::Status;
use crate::report::timeline::{self, NodeEvent};
use peers::Peers;

/// What a ramd knows by itself, for the other ramds.
pub const VIEW_PATH: &str = "/api/v1/view";

/// Cheap to clone.
#[derive(Clone)]
pub struct Collector {
    pub daemon: Daemon,
    pub monitor: Monitor,
    pub peers: Peers,
    pub rounds: Arc<rounds::Rounds>,
    pub followers: Arc<followers::Followers>,
    pub chart: Arc<chart::Chart>,
    /// How far the rolling restart is.
    pub restart: Arc<Mutex<Option<Restarting>>>,
    /// For pgraft's log. One request at a time uses the server.
    logs: Arc<Client>,
}

impl Collector {
    pub fn new(daemon: &Daemon, monitor: &Monitor) -> Collector {
        Collector {
            daemon: daemon.clone(),
            monitor: monitor.clone(),
            peers: Peers::new(&daemon.settings),
            rounds: Arc::default(),
            followers: Arc::default(),
            chart: Arc::default(),
            restart: Arc::default(),
            logs: Arc::default(),
        }
    }

    /// The time is read last, so that a window for commits that has just ended counts as closed.
    pub fn status(&self) -> Status {
        let snapshot = self.monitor.latest();
        let activity = self.daemon.activity();
        let page = self.monitor.read_page();
        let stand_in = Page::of_stand_in(self.daemon.stand_in_page);
        let keeps_vote = stand_in.is_some() || (page.is_ok() && self.daemon.settings.stand_in);
        Status {
            checks: self.rounds.results(),
            snapshot,
            page,
            stand_in,
            keeps_vote,
            activity,
            site_link: self.daemon.site_link().clone(),
            upgrade: self.daemon.upgrade().1.clone(),
            unix_ms: unix_ms(),
            now_ns: now_boottime_ns(),
        }
    }

    /// What this node knows by itself.
    pub fn view(&self, status: &Status) -> Cluster {
        let restart = *threads::lock(&self.restart);
        Cluster { followers: self.followers.all(), restart, ..Cluster::seen_by(status) }
    }

    /// What this node and the others know, with the URL of each node that answers.
    fn views(&self, status: &Status) -> (Cluster, Vec<(String, Cluster)>) {
        let mut own = self.view(status);
        let hosts = own.members.iter().filter_map(|member| member.host.as_deref());
        let urls = self.daemon.settings.cluster_urls(hosts);
        let others = self.ask(urls, (VIEW_PATH, Access::Open), peers::WAIT_MAX);
        own.reported_by.tls_refusals = self.peers.refusals(VIEW_PATH);
        (own, others)
    }

    pub fn ask<T: DeserializeOwned>(
        &self,
        urls: Vec<String>,
        route: (&str, Access),
        wait_max: Duration,
    ) -> Vec<(String, T)> {
        let typed = |(url, json)| Some((url, serde_json::from_value(json).ok()?));
        self.peers.ask(urls, route, wait_max).into_iter().filter_map(typed).collect()
    }

    /// The state of the cluster, merged from the reports of all nodes.
    pub fn cluster(&self) -> Cluster {
        let (own, others) = self.views(&self.status());
        own.merge(others)
    }

    /// The facts that every plan needs.
    pub fn inventory(&self) -> Inventory {
        let (status, state) = (self.status(), self.daemon.state.get());
        let (own, others) = self.views(&status);
        Inventory {
            cluster: own.merge(others),
            status,
            file: (*self.daemon.current_pgraft_conf()).clone(),
            shared: state.pgraft_settings,
            is_copy_requested: state.progress.copy_requested,
            servers: Default::default(),
            nodes: Default::default(),
            other_site: None,
            own: Vec::new(),
        }
    }

    /// Has all nodes that answer repeat their checks.
    pub fn ask_nodes(&self, inventory: &mut Inventory) {
        let (facts, own) = (self.clone(), inventory.status.snapshot.node_id);
        let local = threads::ask("ramd query", move || rounds::readiness(&facts));
        let others = inventory.cluster.members.iter().filter(|it| it.id != own);
        let urls = others.filter_map(|it| it.api_url.clone()).collect();
        let answers = self.ask::<Readiness>(urls, (checks::PATH, Access::Open), peers::TIMEOUT);
        let all = answers.into_iter().map(|(_, it)| it).chain(local.into_iter().flatten());
        inventory.nodes = all.map(|it| (it.node_id, it)).collect();
    }

    /// The changes of the primary, and the last `count` events of each node, in plain words.
    /// `shown` returns what the client may know of an event.
    pub fn timeline(&self, count: usize, shown: fn(Event) -> Event) -> Vec<Moment> {
        let status = self.status();
        let (own, others) = self.views(&status);
        let own_id = own.reported_by.node_id;
        let cluster = own.merge(others);
        let others = || cluster.members.iter().filter(|it| it.id != own_id);
        let urls = Vec::from_iter(others().filter_map(|it| it.api_url.clone()));
        let own_events = self.daemon.history.latest(count).into_iter();
        let mut events: Vec<NodeEvent> = own_events.map(|event| (own_id, event)).collect();
        let route = (&*format!("/api/v1/history?limit={count}"), Access::Details);
        for (url, answer) in self.ask::<Envelope<Events>>(urls.clone(), route, peers::WAIT_MAX) {
            let node = others().find(|it| it.api_url.as_ref() == Some(&url)).map(|it| it.id);
            let theirs = answer.data.events.into_iter().map(|timed| timed.event);
            events.extend(theirs.filter_map(|event| Some((node?, event))));
        }
        // A node that was down, or is being repaired, may not know the latest changes.
        let theirs = self.ask::<Envelope<Moves>>(urls, (MOVES_PATH, Access::Open), peers::WAIT_MAX);
        let all = theirs.into_iter().map(|(_, it)| it.data);
        let latest = all.chain([self.moves()]).max_by_key(Moves::rank).unwrap_or_default();
        let events = events.into_iter().map(|(node, event)| (node, shown(event))).collect();
        let members = cluster.members.iter().chain(&cluster.witnesses);
        timeline::tell(events, &latest.moves, &members.map(|it| (it.id, it.name.clone())).collect())
    }

    /// The end of pgraft's log, which is in the shared memory of the server.
    pub fn log(&self, lines: usize) -> Result<Vec<LogLine>, ApiError> {
        const TIMEOUT: Duration = Duration::from_secs(5);
        let line = |row: &Row| {
            let text = |n: usize| row.get(n).cloned().flatten().unwrap_or_default();
            LogLine { unix_ms: text(0).parse().unwrap_or(0), level: text(1), message: text(2) }
        };
        let sql = format!(
            "SELECT (extract(epoch FROM logged_at) * 1000)::bigint, level, message \
             FROM pgraft_get_logs({lines})"
        );
        let rows = self.logs.query(&Target::local(&self.daemon)?, &sql, TIMEOUT);
        let rows = rows.map_err(|error| ApiError::new(503, "no_server", error.to_string()))?;
        Ok(rows.iter().map(line).collect())
    }

    /// The changes of the primary that this node knows.
    pub fn moves(&self) -> Moves {
        let snapshot = self.monitor.latest();
        let has_quorum = snapshot.page.as_ref().is_ok_and(|page| page.has_quorum);
        Moves { moves: snapshot.moves.to_vec(), is_current: has_quorum }
    }
}
