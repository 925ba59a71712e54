//! Watches the other site: has this one stop its writes if that one was promoted, measures the lag,
//! and keeps the addresses of both sites and the slot for this one up to date.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use pgraft::cluster::site::{GENERATION_FILE, SITE_SLOT};
use pgraft::cluster::{Address, PgRole, Site, SiteRole, StateCopy, Version};
use pgraft::lsn::Lsn;
use pgraft::repair::site::{PAIR_AGAIN, SiteView, end_after_following};
use pgraft::timeline_history::{file_name, is_placeholder, of_file_name};

use super::addresses::{Listing, is_replaced};
use crate::act::{control, site};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::{files, threads};
use crate::model::cluster::SiteLink;
use crate::model::event::Occurrence;
use crate::model::state::SiteAddresses;
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;
use crate::observe::server::Server;
use crate::observe::site::{ask_other, later_generation};
use crate::observe::sql::{Target, query};
use crate::observe::{primary, settings};

/// The slot advances by segments of the default size.
const STEP_BYTES: u64 = 16 << 20;
/// A server may be about to follow a timeline whose history it has just received.
const MARGIN: Duration = Duration::from_secs(1);
/// A standby site follows a new timeline within this time, unless it needs a repair.
const DIVERGED_AFTER: Duration = Duration::from_secs(5);
/// The interval at which the settings of the two sites are compared.
const COMPARE_INTERVAL: Duration = Duration::from_secs(10);

pub fn start(daemon: &Daemon, monitor: &Monitor) -> Result<()> {
    let (daemon, monitor, mut lag) = (daemon.clone(), monitor.clone(), Lag::default());
    let run = move || {
        let (mut differences, mut compare_at) = (Vec::new(), Instant::now());
        let mut addresses = daemon.state.get().site_addresses;
        while !daemon.is_exiting() {
            let asked = SystemTime::now();
            let (other, snapshot) = (check(&daemon), monitor.latest());
            let mut link = SiteLink::default();
            match &other {
                Ok(other) => link.other_role = Some(other.site.role),
                Err(Error::NoOtherSite) => {}
                Err(error) => {
                    let failure = if let Error::Query { error, .. } = &error {
                        Some(error.failure())
                    } else {
                        None
                    };
                    (link.error, link.is_refused) =
                        (error.to_string(), failure.is_some_and(|it| it.is_refusal()));
                }
            }
            if let Ok(page) = &snapshot.page {
                let mut other = other.ok().filter(|other| other.leads);
                let own =
                    page.member(page.node_id).and_then(|m| Address::parse(&m.pg_address).ok());
                if let Some(own) = own.as_ref().filter(|_| !page.site.other.is_empty()) {
                    keep_listed(&daemon, page, own, other.as_ref(), &mut addresses);
                }
                if let Some(other) =
                    other.take_if(|other| is_replaced(&daemon, &addresses.members, other))
                {
                    link.error = format!("{}. {PAIR_AGAIN}", other.describe_pairing());
                }
                let other = other.filter(|other| other.is_named);
                if let Some((own, other)) = own.zip(other.as_ref())
                    && page.site.follows()
                    && Instant::now() >= compare_at
                    && let Ok(found) = settings::differences(&daemon, [&own, &other.address])
                {
                    (differences, compare_at) = (found, Instant::now() + COMPARE_INTERVAL);
                }
                let own_timeline = page.presence(page.node_id).map_or(0, |own| own.timeline);
                if let Some(other) = other.as_ref().filter(|other| !other.site.follows())
                    && page.site.role == SiteRole::Standby
                    && page.pg_role == Some(PgRole::Standby)
                    && (1..=other.timeline).contains(&own_timeline)
                    && let Err(error) =
                        remove_later_histories(&daemon.settings.data, other.timeline, asked)
                            .and_then(|()| remove_false_placeholders(&daemon, own_timeline, other))
                {
                    log::warn!("{error}");
                }
                (link.lag_bytes, link.lag_seconds) = lag.measure(page, other.as_ref());
                link.diverged = lag.is_diverged(page, other.as_ref());
                let replay_age = snapshot.server.info.as_ref().and_then(|info| info.lag_seconds);
                link.lag_seconds = link.lag_seconds.or(replay_age.filter(|_| page.site.follows()));
                if let Some(other) = other
                    .filter(|other| page.leader == page.node_id && page.site.other == other.name)
                    // A login that hangs would stop this thread for long.
                    && snapshot.server.info.is_some()
                    && let Err(error) = maintain(&daemon, page, &other)
                {
                    log::debug!("{error}");
                }
            }
            *daemon.site_link() = SiteLink { differences: differences.clone(), ..link };
            std::thread::sleep(daemon.settings.monitor_interval);
        }
    };
    threads::spawn("ramd site", run)
}

/// Takes the standby site from `pgraft.state` if ramd knows of none. ramd's own state may be lost,
/// or the machine may have failed just after the sites were paired.
pub fn recall_pairing(daemon: &Daemon) -> Result<()> {
    let copy = StateCopy::load(&daemon.settings.data, &daemon.pgraft.cluster_id);
    daemon.state.update(|state| {
        if let Some(copy) =
            copy.filter(|it| state.site.other.is_empty() && !it.state.site.follows())
        {
            state.site.update(&copy.state.site, false);
        }
    })
}

/// Asks the other site, and tells pgraft if that was promoted later than this one. A file does so,
/// because it is there before the server starts.
pub fn check(daemon: &Daemon) -> Result<SiteView> {
    let (known, file) = (daemon.state.get().site, daemon.settings.data.join(GENERATION_FILE));
    let noted: Option<u64> =
        fs::read_to_string(&file).ok().and_then(|text| text.trim().parse().ok());
    if noted.is_some_and(|noted| noted <= known.generation || known.other.is_empty()) {
        let _ = fs::remove_file(&file); // another thread may have done that
    }
    let other = ask_other(daemon, &known);
    let later = match &other {
        Ok(other) => other.supersedes(&daemon.pgraft.cluster_id, known.follows, known.generation),
        Err(Error::NoOtherSite) => None,
        Err(_) if known.follows => None,
        // An error is ignored here, because the caller gets the error of the login.
        Err(_) => later_generation(daemon, &known).unwrap_or_default(),
    };
    let server = Server::new(daemon);
    if let Some(generation) = later.filter(|generation| Some(*generation) > noted)
        && server.has_data()
    {
        files::replace(&file, format!("{generation}\n"))?;
        daemon
            .history
            .change(Occurrence::Site { text: format!("site {} was promoted", known.other) });
        let _ = control::reload(&server); // a server that is down reads the file at its start
    }
    other
}

/// Removes the history files of timelines after `timeline` that existed before the time `asked`.
/// A server that was rewound gets them again from one that is not yet. With them, it would neither
/// follow the next timeline of that site, nor be promoted.
pub fn remove_later_histories(data: &Path, timeline: u32, asked: SystemTime) -> Result<()> {
    for file in files::entries(&data.join("pg_wal"))? {
        let is_later = file.file_name().to_str().and_then(of_file_name) > Some(timeline);
        let is_old =
            || file.metadata().and_then(|meta| meta.modified()).is_ok_and(|at| at + MARGIN < asked);
        if is_later && is_old() {
            files::remove(&file.path())?;
        }
    }
    Ok(())
}

/// Removes the placeholders for timelines after `own` that the other site has used. A drill leaves
/// them, and a WAL receiver does not fetch a history file that seems to exist.
fn remove_false_placeholders(daemon: &Daemon, own: u32, other: &SiteView) -> Result<()> {
    if own == other.timeline {
        return Ok(());
    }
    let history = primary::history(daemon, &other.address, other.timeline).unwrap_or_default();
    let used = history.iter().map(|switch| switch.timeline).chain([other.timeline]);
    used.filter(|timeline| *timeline > own)
        .map(|timeline| daemon.settings.data.join("pg_wal").join(file_name(timeline)))
        .filter(|path| matches!(files::read_text(path), Ok(Some(text)) if is_placeholder(&text)))
        .try_for_each(|path| files::remove(&path))
}

/// On the leader, corrects the addresses that the other site has of this one.
fn keep_listed(
    daemon: &Daemon,
    page: &Page,
    own: &Address,
    other: Option<&SiteView>,
    addresses: &mut SiteAddresses,
) {
    let members = page.members.iter().filter_map(|it| Address::parse(&it.pg_address).ok());
    addresses.observe(own, members.collect(), page.recovered_ms);
    let other = other.filter(|other| other.name == page.site.other && page.is_current());
    let listing = other.map(|other| addresses.judge(own, &(&page.site).into(), &other.site));
    if let (Some(Listing::Outdated(servers)), Some(other)) = (&listing, other)
        && page.leader == page.node_id
    {
        let corrected = Site { servers: servers.clone(), ..other.site.with_role(other.site.role) };
        match site::set(daemon, &other.address, &corrected, None) {
            Ok(()) => addresses.listed_as = Some(own.clone()),
            Err(error) => log::debug!("{error}"),
        }
    }
    if let Err(error) = daemon.state.update(|state| state.site_addresses = addresses.clone()) {
        log::debug!("{error}");
    }
}

fn maintain(daemon: &Daemon, page: &Page, other: &SiteView) -> Result<()> {
    let site = &page.site;
    // A change would disturb a move of the role.
    if !matches!(
        (site.role, other.site.role),
        (SiteRole::Standby, SiteRole::Primary) | (SiteRole::Primary, SiteRole::Standby)
    ) {
        return Ok(());
    }
    let own = page.member(page.node_id).and_then(|own| Address::parse(&own.pg_address).ok());
    let follows =
        |id| page.presence(id).is_some_and(|presence| presence.timeline == other.timeline);
    let all_follow =
        page.members.iter().all(|member| follows(member.id) || page.is_witness(member.id));
    let may_give_up = all_follow && page.cluster_version >= Some(Version::V1_3);
    let end = if may_give_up { end_after_following(site, other.timeline) } else { site.end };
    if let Some(own) = own.filter(|_| (&site.servers, site.end) != (&other.servers, end)) {
        // With the primary first, the WAL receiver does not wait for a lost one.
        let next = Site { servers: other.servers.clone(), end, ..site.with_role(site.role) };
        site::set(daemon, &own, &next, None)?;
    }
    // The next leader of this site may be any of these.
    let needed = page.members.iter().filter(|it| follows(it.id)).map(|it| it.wal_lsn).min();
    if let Some((needed, Lsn(kept))) = needed.zip(other.kept_lsn)
        && needed / STEP_BYTES > kept / STEP_BYTES
    {
        let sql = format!("SELECT pg_replication_slot_advance('{SITE_SLOT}', '{}')", Lsn(needed));
        let advanced =
            query(&Target::member(daemon, &other.address), &sql, daemon.settings.probe_timeout);
        advanced.map_err(Error::query(&other.address))?;
    }
    Ok(())
}

/// The positions are timelines and LSNs.
#[derive(Default)]
struct Lag {
    follows: bool,
    /// The last known positions of the primary site and of the standby site.
    written: (u32, u64),
    received: (u32, u64),
    /// A position of the primary site with its time, which stays until the standby site is there.
    mark: Option<((u32, u64), Instant)>,
    /// Since when the two timelines differ.
    apart_since: Option<Instant>,
}

impl Lag {
    /// After [`Lag::measure`].
    fn is_diverged(&mut self, page: &Page, other: Option<&SiteView>) -> bool {
        let is_apart = other.is_some() && page.site.streams && self.received.0 != self.written.0;
        self.apart_since = is_apart.then(|| self.apart_since.unwrap_or_else(Instant::now));
        self.apart_since.is_some_and(|since| since.elapsed() >= DIVERGED_AFTER)
    }

    fn measure(&mut self, page: &Page, other: Option<&SiteView>) -> (Option<u64>, Option<f64>) {
        if self.follows != page.site.follows() || page.site.other.is_empty() {
            *self = Lag { follows: page.site.follows(), ..Lag::default() };
        }
        let (own, others) = match self.follows {
            true => (&mut self.received, &mut self.written),
            false => (&mut self.written, &mut self.received),
        };
        if let Some((named, presence)) = page
            .member(page.primary_id)
            .zip(page.presence(page.primary_id))
            .filter(|(named, _)| named.wal_lsn != 0)
        {
            *own = (presence.timeline, named.wal_lsn);
        }
        if let Some(other) = other {
            *others = (other.timeline, other.lsn.0);
            // A later timeline, such as that of a drill, has none of the primary's WAL.
            let has = |mark| mark <= self.received && self.received.0 <= self.written.0;
            if self.mark.is_none_or(|(mark, _)| has(mark)) {
                self.mark = Some((self.written, Instant::now()));
            }
        }
        self.mark
            .filter(|_| self.received.1 != 0)
            .map(|(_, at)| {
                (self.written.1.saturating_sub(self.received.1), at.elapsed().as_secs_f64())
            })
            .unzip()
    }
}
