//! The thread that watches the other site. It measures the lag, and executes the steps of
//! [`pgraft::repair::site::upkeep`]. The reconciler makes those that change files.

use std::time::{Duration, Instant, SystemTime};

use pgraft::cluster::site::SITE_SLOT;
use pgraft::cluster::{Address, PgRole, Site, SiteRole, Version, WalPosition};
use pgraft::repair::site::addresses::{Listing, SiteAddresses};
use pgraft::repair::site::upkeep::{self, Own, Step};
use pgraft::repair::site::{PAIR_AGAIN, SiteView};

use super::{generation, is_replaced, set};
use crate::act::commands::{Commands, Ticket};
use crate::act::start_options::remove_histories;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::threads;
use crate::model::cluster::SiteLink;
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;
use crate::observe::site_lag::Lag;
use crate::observe::snapshot::Snapshot;
use crate::observe::sql::{Target, query};
use crate::observe::{histories, settings, site};

/// The interval at which the settings of the two sites are compared.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

struct Watch {
    daemon: Daemon,
    commands: Commands,
    lag: Lag,
    addresses: SiteAddresses,
    differences: Vec<String>,
    compare_at: Instant,
}

pub fn start(daemon: &Daemon, monitor: &Monitor, commands: &Commands) -> Result<()> {
    let (daemon, monitor) = (daemon.clone(), monitor.clone());
    let mut watch = Watch {
        daemon: daemon.clone(),
        commands: commands.clone(),
        lag: Lag::default(),
        addresses: daemon.state.get().site_addresses,
        differences: Vec::new(),
        compare_at: Instant::now(),
    };
    threads::spawn("ramd site", move || {
        while !daemon.is_exiting() {
            let link = watch.round(&monitor);
            *daemon.site_link() = SiteLink { differences: watch.differences.clone(), ..link };
            std::thread::sleep(daemon.settings.monitor_interval);
        }
    })
}

impl Watch {
    fn round(&mut self, monitor: &Monitor) -> SiteLink {
        let daemon = &self.daemon.clone();
        let (asked, ticket) = (SystemTime::now(), self.commands.actions.ticket(daemon));
        let (other, snapshot) = (generation::check(daemon), monitor.latest());
        let mut link = SiteLink::default();
        match &other {
            Ok(other) => link.other_role = Some(other.site.role),
            Err(Error::NoOtherSite) => {}
            Err(error) => {
                link.error = error.to_string();
                link.is_refused =
                    matches!(error, Error::Query { error, .. } if error.failure().is_refusal());
            }
        }
        let Ok(page) = &snapshot.page else { return link };
        let mut other = other.ok().filter(|other| other.leads);
        let own = page.member(page.node_id).and_then(|it| Address::parse(&it.pg_address).ok());
        if let Some(own) = own.as_ref().filter(|_| !page.site.other.is_empty()) {
            self.keep_listed(page, own, other.as_ref());
        }
        if let Some(other) = other.take_if(|it| is_replaced(daemon, &self.addresses.members, it)) {
            link.error = format!("{}. {PAIR_AGAIN}", other.describe_pairing());
        }
        let is_drill = |it: &SiteView| [page.site.role, it.site.role].contains(&SiteRole::Drill);
        let other = other.filter(|other| other.is_named && !is_drill(other));
        (link.lag_bytes, link.lag_seconds) = self.lag.measure(page, other.as_ref());
        link.diverged = self.lag.is_diverged(page, other.as_ref());
        let replay_age = snapshot.server.info.as_ref().and_then(|info| info.lag_seconds);
        link.lag_seconds = link.lag_seconds.or(replay_age.filter(|_| page.site.follows()));

        let Some((own, mut other)) = own.zip(other) else { return link };
        if page.site.follows()
            && Instant::now() >= self.compare_at
            && let Ok(found) = settings::differences(daemon, [&own, &other.address])
        {
            (self.differences, self.compare_at) = (found, Instant::now() + COMPARE_INTERVAL);
        }
        let mut facts = self.own(page, &snapshot);
        if facts.timeline.is_some_and(|own| own < other.timeline) && page.site.follows() {
            other.history =
                site::history(daemon, &other.address, other.timeline).unwrap_or_default();
        }
        if page.site.follows() {
            let real =
                WalPosition { timeline: other.timeline, lsn: 0, history: other.history.clone() };
            facts.histories = histories::before(&daemon.settings.data, asked, &real);
        }
        for step in upkeep::steps(&facts, &other) {
            // The next round repeats it.
            self.execute(step, [&own, &other.address], ticket)
                .unwrap_or_else(|it| log::debug!("{it}"));
        }
        link
    }

    fn own(&self, page: &Page, snapshot: &Snapshot) -> Own {
        let timeline = |id| page.presence(id).map_or(0, |presence| presence.timeline);
        let servers = page.members.iter().filter(|it| !page.is_witness(it.id));
        Own {
            site: page.site.clone(),
            // A login that hangs would stop this thread for long.
            leads: page.leader == page.node_id && snapshot.server.info.is_some(),
            timeline: (page.pg_role == Some(PgRole::Standby)).then(|| timeline(page.node_id)),
            histories: Vec::new(),
            positions: servers.map(|it| (timeline(it.id), it.wal_lsn)).collect(),
            may_give_up: page.cluster_version >= Some(Version::V1_3),
        }
    }

    fn execute(
        &self,
        step: Step,
        [own, other]: [&Address; 2],
        ticket: Option<Ticket>,
    ) -> Result<()> {
        let (daemon, data) = (&self.daemon, self.daemon.settings.data.clone());
        match step {
            Step::RemoveHistories(timelines) => {
                let ticket = ticket.ok_or(Error::Outdated)?;
                self.commands.edit(ticket, move || remove_histories(&data, &timelines))
            }
            Step::Set(site) => set(daemon, own, &site, None),
            Step::AdvanceSlot(lsn) => {
                let sql = format!("SELECT pg_replication_slot_advance('{SITE_SLOT}', '{lsn}')");
                let advanced =
                    query(&Target::member(daemon, other), &sql, daemon.settings.probe_timeout);
                advanced.map(drop).map_err(Error::query(other))
            }
        }
    }

    /// On the leader, corrects the addresses that the other site has of this one.
    fn keep_listed(&mut self, page: &Page, own: &Address, other: Option<&SiteView>) {
        let Watch { daemon, addresses, .. } = self;
        let members = page.members.iter().filter_map(|it| Address::parse(&it.pg_address).ok());
        addresses.observe(own, members.collect(), page.recovered_ms);
        let other = other.filter(|other| other.name == page.site.other && page.is_current());
        let listing = other.map(|other| addresses.judge(own, &page.site, &other.site));
        if let (Some(Listing::Outdated(servers)), Some(other)) = (&listing, other)
            && page.leader == page.node_id
        {
            let corrected =
                Site { servers: servers.clone(), ..other.site.with_role(other.site.role) };
            match set(daemon, &other.address, &corrected, None) {
                Ok(()) => addresses.listed_as = Some(own.clone()),
                Err(error) => log::debug!("{error}"),
            }
        }
        if let Err(error) = daemon.state.update(|state| state.site_addresses = addresses.clone()) {
            log::debug!("{error}");
        }
    }
}
