//! Changes the roles of the two sites (docs/decisions/two-sites.md). Each change can be repeated
//! after an interruption. In between, at most one site accepts writes.

mod plan;
pub mod watch;

pub use plan::check_pairing;

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::ranking::{self, Contender, Occasion};
use pgraft::cluster::{Address, Site, SiteRole};
use pgraft::lsn::Lsn;

use super::settings::inherit;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result, SqlError};
use crate::model::change::SiteChange;
use crate::observe::settings::{common, in_log};
use crate::observe::site::{SiteView, ask, ask_other, proven_servers};
use crate::observe::sql::{Target, literal, query};

/// For an election, or for WAL that is on its way.
const SHORT: Duration = Duration::from_secs(15);
/// For a checkpoint, or for the restart of a primary.
const LONG: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A forced promotion leaves so many timelines to failovers of the other site, which may still run.
const SKIPPED_TIMELINES: u32 = 10;

/// The SQLSTATE of a change that another one has overtaken, for example a new order of the servers.
const OUTDATED: &str = "55000";
const ATTEMPTS_MAX: u32 = 3;
const REPEAT: &str = "See `pgraftctl site status` at both sites, and repeat the command.";

/// Both sites as they were when a change was checked.
pub struct Sites<'a> {
    daemon: &'a Daemon,
    change: &'a SiteChange,
    own: SiteView,
    other: Result<SiteView>,
}

fn refuse<T>(why: impl Into<String>, hint: &'static str) -> Result<T> {
    Err(Error::SiteRefused { why: why.into(), hint })
}

/// Checks a change, and makes it. `servers` are those of this cluster. `report` gets each step.
pub fn change(
    daemon: &Daemon,
    servers: &[Address],
    change: &SiteChange,
    report: &dyn Fn(String),
) -> Result<String> {
    let attempt = || Sites::read(daemon, servers, change)?.execute(report);
    for _ in 1..ATTEMPTS_MAX {
        match attempt() {
            Err(Error::Query { error: SqlError::Server { sqlstate, .. }, .. })
                if sqlstate == OUTDATED => {}
            outcome => return outcome,
        }
    }
    attempt()
}

/// Writes to the log of the site that has this server. `primary` is a node and a timeline.
pub fn set(
    daemon: &Daemon,
    server: &Address,
    site: &Site,
    primary: Option<(u32, u32)>,
) -> Result<()> {
    let (Site { serial, generation, streams, .. }, (node, timeline)) =
        (site, primary.unwrap_or_default());
    let [role, other, servers] =
        [site.role.name(), &site.other, &site.server_list()].map(|text| literal(Some(text)));
    let sql = format!(
        "SELECT pgraft_set_site({role}, {serial}, {generation}, {other}, {servers}, {streams}, \
         {node}, {timeline})"
    );
    execute(daemon, server, &sql)
}

fn execute(daemon: &Daemon, server: &Address, sql: &str) -> Result<()> {
    query(&Target::member(daemon, server), sql, LONG).map(drop).map_err(Error::query(server))
}

/// Waits until the leader among these servers has an answer for which `holds`.
fn wait(
    daemon: &Daemon,
    servers: &[Address],
    limit: Duration,
    what: &str,
    holds: impl Fn(&SiteView) -> bool,
) -> Result<SiteView> {
    let deadline = Instant::now() + limit;
    loop {
        match ask(daemon, servers) {
            Ok(view) if view.leads && holds(&view) => return Ok(view),
            answer if Instant::now() >= deadline || daemon.is_exiting() => {
                return answer
                    .and_then(|_| refuse(format!("timed out waiting until {what}"), REPEAT));
            }
            _ => sleep(POLL_INTERVAL),
        }
    }
}

fn leader(daemon: &Daemon, servers: &[Address]) -> Result<SiteView> {
    wait(daemon, servers, SHORT, "the site has a leader", |_| true)
}

/// Whether a standby site has all that both have written. Its own WAL counts until it has followed
/// another timeline.
fn has_all(own: &SiteView, other: &SiteView) -> bool {
    own.site.end.is_none_or(|end| own.timeline != end.timeline || own.lsn >= end.ends)
        && other.site.end.is_some_and(|end| (own.timeline, own.lsn) >= (end.timeline, end.ends))
}

impl<'a> Sites<'a> {
    /// `servers` are those of this cluster.
    pub fn read(
        daemon: &'a Daemon,
        servers: &[Address],
        change: &'a SiteChange,
    ) -> Result<Sites<'a>> {
        let own = leader(daemon, servers)?;
        let other = match change {
            SiteChange::Demote { follow: Some(server), .. } => {
                // Whoever has the token of the API may name any host.
                let is_known = daemon.settings.follow.as_ref() == Some(server)
                    || own.site.servers.contains(server);
                let servers = match is_known {
                    true => ask(daemon, std::slice::from_ref(server)).map(|view| view.servers),
                    false => Ok(proven_servers(daemon, server)?),
                };
                servers.and_then(|servers| ask(daemon, &servers))
            }
            _ => ask_other(daemon, &(&own.site).into()),
        };
        // A site that answers during an election is not lost.
        let other = other.map(|view| {
            if view.leads { view } else { leader(daemon, &view.servers).unwrap_or(view) }
        });
        Ok(Sites { daemon, change, own, other })
    }

    fn execute(self, report: &dyn Fn(String)) -> Result<String> {
        self.plan()?;
        let Sites { daemon, own, .. } = &self;
        match *self.change {
            SiteChange::Promote { force } => self.promote(force, report),
            SiteChange::Demote { ref follow, archive_only, .. } => {
                self.demote(!archive_only && (follow.is_some() || own.site.streams))
            }
            SiteChange::Detach => {
                let alone = Site {
                    other: String::new(),
                    servers: Vec::new(),
                    streams: false,
                    ..own.site.with_role(own.site.role)
                };
                set(daemon, &own.address, &alone, None).map(|()| "done".to_owned())
            }
        }
    }

    fn demote(&self, streams: bool) -> Result<String> {
        let Sites { daemon, own, .. } = self;
        let mut site = Site { streams, ..own.site.clone() };
        if let Ok(other) = &self.other {
            let paired = Site {
                other: own.name.clone(),
                servers: own.servers.clone(),
                streams,
                ..other.site.with_role(other.site.role)
            };
            // Otherwise, the other site could find this one promoted, and stop its own writes.
            site.generation = paired
                .generation
                .max(site.generation + u64::from(!other.site.follows() && !site.follows()));
            set(daemon, &other.address, &Site { generation: site.generation, ..paired }, None)?;
            (site.other, site.servers) = (other.name.clone(), other.servers.clone());
        }
        let role = match site.role {
            SiteRole::Primary | SiteRole::Demoting => SiteRole::Demoting,
            SiteRole::Standby | SiteRole::Promoting => SiteRole::Standby,
        };
        set(daemon, &own.address, &site.with_role(role), None)?;
        self.await_standby(own)?;
        let is_new = own.site.other.is_empty()
            && in_log(daemon).is_some_and(|(settings, _)| settings.all().next().is_none());
        if let Some(other) = self.other.as_ref().ok().filter(|_| is_new) {
            inherit(daemon, common(daemon, &other.address)?)?;
        }
        Ok(format!("{} is a standby site", own.name))
    }

    fn await_standby(&self, of: &SiteView) -> Result<SiteView> {
        let what = format!("ramd has restarted the primary of site {} as a standby", of.name);
        wait(self.daemon, &of.servers, LONG, &what, |now| {
            now.is_named && now.site.role != SiteRole::Demoting
        })
    }

    fn promote(&self, force: bool, report: &dyn Fn(String)) -> Result<String> {
        let daemon = self.daemon;
        let other = self.other.as_ref().ok().filter(|other| other.leads);
        let other = other.map(|other| self.stop_writes(other, report)).transpose()?;
        let own = self.await_standby(&self.own)?;
        let servers = other.as_ref().map_or(&own.site.servers, |other| &other.servers).clone();
        let claim = Site { servers, ..own.site.with_role(SiteRole::Promoting) };
        set(daemon, &own.address, &claim, None)?;
        let promoted = self.complete(&claim, other.is_some(), force);
        if promoted.is_err()
            && let Err(error) = set(daemon, &own.address, &claim.with_role(SiteRole::Standby), None)
        {
            log::warn!("{error}");
        }
        promoted
    }

    /// Demotes the other site, once this one is near it.
    fn stop_writes(&self, other: &SiteView, report: &dyn Fn(String)) -> Result<SiteView> {
        let Sites { daemon, own, .. } = self;
        if !other.site.follows() {
            // This shortens the shutdown checkpoint, during which no site accepts writes.
            execute(daemon, &other.address, "CHECKPOINT")?;
            let is_near = |now: &SiteView| {
                now.timeline == other.timeline && (now.lsn >= other.lsn || !now.site.streams)
            };
            let what = "this site has caught up; nothing was changed";
            wait(daemon, &own.servers, SHORT, what, is_near)?;
            set(daemon, &other.address, &other.site.with_role(SiteRole::Demoting), None)?;
            report(format!("site {} no longer accepts writes", other.name));
        }
        self.await_standby(other)
    }

    /// Each site records its claim before it reads the other, so two promotions never both succeed.
    fn complete(&self, claim: &Site, is_reached: bool, force: bool) -> Result<String> {
        let Sites { daemon, own, .. } = self;
        let (mut generation, mut timeline) = (claim.generation, own.timeline);
        let mut complete = None;
        // The link may have returned meanwhile.
        if is_reached || ask(daemon, &claim.servers).is_ok_and(|other| other.leads) {
            let other = leader(daemon, &claim.servers)?;
            if other.site.role != SiteRole::Standby {
                return refuse(format!("site {} is not a standby site now", other.name), REPEAT);
            }
            (generation, timeline) =
                (generation.max(other.site.generation), timeline.max(other.timeline));
            let what = "this site has all WAL; no site accepts writes";
            match wait(daemon, &own.servers, SHORT, what, |now| has_all(now, &other)) {
                Ok(leader) => complete = Some(leader),
                Err(error) if !force => return Err(error),
                Err(_) => {}
            }
        }
        let (best, outcome) = match complete {
            Some(leader) => (leader, "nothing is lost".to_owned()),
            None => {
                // The other site may have been promoted without the knowledge of this one.
                (generation, timeline) = (generation + 1, timeline + SKIPPED_TIMELINES);
                let (best, _) = self.most_advanced();
                let outcome = format!("WAL of the other site after {} is lost", Lsn(best.lsn));
                (best, outcome)
            }
        };
        let promoted = Site { generation: generation + 1, ..claim.with_role(SiteRole::Primary) };
        set(daemon, &best.address, &promoted, Some((best.node, timeline + 1)))?;
        Ok(format!("{} is the primary site; {outcome}", own.name))
    }

    /// The candidate with the most WAL, and the servers that do not answer. A former leader may
    /// have more WAL than the present one.
    fn most_advanced(&self) -> (SiteView, Vec<&Address>) {
        let (mut able, mut silent) = (Vec::new(), Vec::new());
        for server in &self.own.servers {
            match ask(self.daemon, std::slice::from_ref(server)) {
                Ok(view) => able.extend(view.is_candidate.then_some(view)),
                Err(_) => silent.push(server),
            }
        }
        let contenders = able.iter().map(|view| Contender {
            node: view.node,
            epoch: view.timeline.into(),
            lsn: view.lsn,
            leads: view.leads,
            ..Contender::default()
        });
        let best = ranking::best(Occasion::Failover, contenders);
        let best = able.into_iter().find(|view| Some(view.node) == best);
        (best.unwrap_or_else(|| self.own.clone()), silent)
    }
}
