//! Changes the roles of the two sites (docs/decisions/two-sites.md). Each change can be repeated
//! after an interruption. In between, at most one site accepts writes.

pub mod addresses;
mod change;
mod drill;
mod plan;
pub mod upkeep;

use std::time::Duration;

pub use plan::check_pairing;

use super::{Answers, Known, has_diverged, refuse};
use crate::bugs::{self, Bug};
use crate::cluster::ranking::{self, Contender, Occasion};
use crate::cluster::site::NO_WAL;
use crate::cluster::{Address, Roles, Site, SiteRole, Switch, WalPosition};
use crate::drill::Drill;
use crate::lsn::Lsn;

type Next<T> = super::Next<T, Step>;

const REPEAT: &str = "See `pgraftctl site status` at both sites, and repeat the command.";
const REPEAT_OR_FORCE: &str = "See `pgraftctl site status` at both sites, and repeat the command. \
    If it fails again while all servers are running, promote the other site, or add --force to \
    give up the missing WAL.";
const HELD: &str = "; WARNING: subscriptions are held here, because the other site may run them: \
    if it does not, run `pgraftctl config unset pgraft.hold_subscriptions`";
/// The advice if the other site is paired with another cluster that has the name of this one.
pub const PAIR_AGAIN: &str = "If this cluster was given up or is a copy, stop it. Otherwise run \
    `pgraftctl site demote --follow HOST:PORT` at the standby site";

/// What a user requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteChange {
    /// This site accepts the writes.
    Promote {
        /// Also if WAL of the other site is lost.
        force: bool,
    },
    /// This site follows the other one.
    Demote {
        /// A server of the other site; `None`: the log knows it, or there is only its archive.
        follow: Option<Address>,
        /// It does not stream.
        archive_only: bool,
        /// Also without an answer of the other site, or if this undoes writes.
        force: bool,
    },
    /// This site forgets the other one.
    Detach,
    /// This standby site accepts writes for a test, while the other one goes on.
    Drill,
    /// It gives these writes up, and follows again.
    EndDrill,
}

/// What a server says about both sites.
#[derive(Clone, Debug)]
pub struct SiteView {
    /// Where it was asked.
    pub address: Address,
    /// The id of its node.
    pub node: u32,
    /// `raft_cluster_id`.
    pub name: String,
    /// Identifies the database cluster.
    pub system_identifier: i64,
    /// Whether its node has the lease as Raft leader. Other answers may be outdated.
    pub leads: bool,
    /// Whether it is the primary, or the leader of a standby site.
    pub is_named: bool,
    /// Whether it is in recovery.
    pub is_standby: bool,
    /// What its log says.
    pub site: Site,
    /// The servers of its own cluster, the named one first.
    pub servers: Vec<Address>,
    /// The timeline at the end of its WAL.
    pub timeline: u32,
    /// The end of its WAL.
    pub lsn: Lsn,
    /// How far it has replayed that WAL; `None` if unknown.
    pub replayed_lsn: Option<Lsn>,
    /// The history of that timeline; empty if unknown.
    pub history: Vec<Switch>,
    /// The highest timeline that its log has assigned; 0 if unknown.
    pub last_timeline: u32,
    /// The time of the last commit that it has replayed.
    pub replayed_unix_ms: Option<u64>,
    /// The oldest WAL that it keeps for the other site.
    pub kept_lsn: Option<Lsn>,
    /// Whether it has logical replication slots.
    pub has_logical_slots: bool,
    /// Whether its site is detached, and may have subscriptions that the other site runs, too.
    pub shares_subscriptions: bool,
    /// Whether its data directory or a tablespace has failed, so that it would not start again.
    pub has_failed_disk: bool,
    /// Whether its site is paired with another cluster that has the name of the one that asks.
    pub has_other_partner: bool,
    /// Whether it has a `restore_command`.
    pub has_archive: bool,
    /// The roles of its node that concern a promotion.
    pub roles: Roles,
}

impl SiteView {
    /// Whether this is the site `other`, and names the site `own` as its other one.
    pub fn is_paired(&self, own: &str, other: &str) -> bool {
        self.name == other && self.site.other == own
    }

    /// Whether the other site may be rewound or copied from this server.
    pub fn is_source(&self) -> bool {
        self.site.role != SiteRole::Drill || bugs::on(Bug::DrillFollowed)
    }

    /// The message for a cluster that has the name of this site's partner, but not its addresses.
    pub fn describe_pairing(&self) -> String {
        let (name, other, servers) = (&self.name, &self.site.other, self.site.server_list());
        format!("site {name} is paired with another cluster named {other}, at {servers}")
    }

    /// The generation that deposes the site `own`, if this one was promoted later. If both were
    /// promoted by force, their names decide. `follows` also holds in a drill.
    pub fn supersedes(&self, own: &str, follows: bool, generation: u64) -> Option<u64> {
        let is_tie = !follows && self.leads && self.site.generation == generation && generation > 0;
        let theirs = self.site.generation + u64::from(is_tie && self.name.as_str() < own);
        (self.site.role == SiteRole::Primary && theirs > generation).then_some(theirs)
    }

    /// The highest timeline that a server of its site may have begun.
    fn used_timeline(&self) -> u32 {
        self.timeline.max(self.last_timeline)
    }

    /// Whether the other site has a primary on whose timeline this one is not.
    fn cannot_reach(&self, other: &SiteView) -> bool {
        Until::Named.holds(other) && !other.site.follows() && self.timeline != other.timeline
    }

    /// Whether each site has WAL that the other can never follow.
    fn has_forked(&self, other: &SiteView) -> bool {
        let [own, theirs] = [self, other].map(|view| WalPosition {
            timeline: view.timeline,
            lsn: view.lsn.0,
            history: view.history.clone(),
        });
        has_diverged(&own, &theirs) && has_diverged(&theirs, &own)
    }

    /// Whether the server has the WAL of a site up to its end.
    fn has(&self, end: Switch) -> bool {
        let present = Switch { timeline: self.timeline, ends: self.lsn.0 };
        let mut ends = self.history.iter().chain([&present]);
        end == NO_WAL || ends.any(|it| it.timeline == end.timeline && it.ends >= end.ends)
    }

    /// The recorded end of its site's WAL. If a demoted site has none, that of this server's WAL.
    fn known_end(&self) -> Option<Switch> {
        let present = Switch { timeline: self.timeline, ends: self.lsn.0 };
        self.site.end.or(self.has_no_end().then_some(present))
    }

    /// Whether its site was demoted without its last primary.
    fn has_no_end(&self) -> bool {
        self.site.role == SiteRole::Standby && self.site.end.is_none()
    }

    /// Whether the server is still on the timeline that its own site has written.
    fn has_not_followed(&self) -> bool {
        self.site.end.is_some_and(|end| end.timeline == self.timeline)
    }

    /// Whether this standby site has all that both have written.
    fn has_all(&self, end_of_other: Option<Switch>) -> bool {
        self.site.end.is_none_or(|end| self.has(end))
            && end_of_other.is_some_and(|end| self.has(end))
    }
}

/// The end of the WAL that a standby site has written, once all its servers are on this timeline of
/// the primary site: none has WAL of its own site any more, unless that has the same number.
pub fn end_after_following(site: &Site, timeline: u32) -> Option<Switch> {
    site.end.filter(|end| end.timeline == timeline).or(site.follows().then_some(NO_WAL))
}

/// The facts of one attempt.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The servers of this site.
    pub servers: Vec<Address>,
    /// The time at which the last step began, in milliseconds since 1970.
    pub unix_ms: u64,
    /// `follow` in `ramd.conf`.
    pub trusted: Option<Address>,
    /// The known WAL of the primary site that the standby site lacks.
    pub lag_bytes: Option<u64>,
    /// The settings in which the sites differed when both last answered.
    pub last_differences: Vec<String>,
    /// Whether the log of this site has the setting `pgraft.hold_subscriptions`.
    pub holds_subscriptions: bool,
    /// Whether this server has a `restore_command`.
    pub has_archive: bool,
    /// The timelines of the drills of this site.
    pub drill: Drill,
    /// For [`Step::Ask`] and [`Step::Await`].
    pub views: Answers<SiteView>,
    /// For [`Step::Prove`].
    pub proofs: Answers<Vec<Address>>,
    /// For [`Step::Compare`].
    pub differences: Answers<Vec<String>>,
    /// For all other steps.
    pub outcomes: Answers<()>,
}

/// A step of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Get the answer of the leader among these servers, or else the latest one.
    Ask(Vec<Address>),
    /// Ask until the leader's answer has this condition, or the time is over.
    Await(Vec<Address>, Until),
    /// Get the servers of a site once this one has proven that it has the same data.
    Prove(Address),
    /// Get the settings in which a server here and one there differ.
    Compare([Address; 2]),
    /// Run `CHECKPOINT`.
    Checkpoint(Address),
    /// Write to the log of the site that has this server, perhaps with a primary and its timeline.
    /// With node 0, the primary site skips the timelines up to that one.
    Set(Address, Box<Site>, Option<(u32, u32)>),
    /// Copy the settings of this server's site, unless this site has some.
    Inherit(Address),
    /// Turn `pgraft.hold_subscriptions` on at this site, and wait until its servers apply it.
    HoldSubscriptions,
    /// Remove `pgraft.hold_subscriptions` from the settings of this site.
    ReleaseSubscriptions,
    /// Wait until the leader among these servers has restored the archived WAL.
    AwaitArchive(Vec<Address>),
    /// Tell the user.
    Report(String),
}

/// What a change waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    /// The site has a leader.
    Leader,
    /// Its leader is the named server.
    Named,
    /// That server is no standby.
    Promoted,
    /// It is not being demoted, and its named server answers.
    Demoted,
    /// It has received WAL up to here, or does not stream.
    Near(u32, Lsn),
    /// Its leader has replayed WAL up to this position, or its replay position is unknown.
    Replayed(Lsn),
    /// It has all WAL of both sites. That of the other one ends here.
    Complete(Option<Switch>),
}

impl Until {
    /// Whether the wait is over.
    pub fn holds(self, now: &SiteView) -> bool {
        now.leads
            && match self {
                Until::Leader => true,
                Until::Named => now.is_named,
                Until::Promoted => now.is_named && !now.is_standby,
                Until::Demoted => now.is_named && now.site.role != SiteRole::Demoting,
                Until::Near(timeline, lsn) => {
                    now.timeline == timeline && (now.lsn >= lsn || !now.site.streams)
                }
                Until::Replayed(lsn) => now.replayed_lsn.is_none_or(|replayed| replayed >= lsn),
                Until::Complete(end) => now.has_all(end),
            }
    }

    /// The limit: for the restart of a primary, or for an election or WAL that is on its way.
    pub fn timeout(self) -> Duration {
        Duration::from_secs(match self {
            Until::Demoted | Until::Promoted => 120,
            Until::Named => 5,
            _ => 15,
        })
    }
}

/// What a change would do, or why it is refused.
pub fn plan(change: &SiteChange, facts: &Facts) -> Next<String> {
    Sites::read(change, facts.clone())?.plan(change)
}

/// The next step of a change. Its result is a sentence.
pub fn next(change: &SiteChange, facts: &Facts) -> Next<String> {
    let mut sites = Sites::read(change, facts.clone())?;
    sites.plan(change)?;
    sites.execute(change)
}

/// Both sites as they were when a change was checked.
struct Sites {
    facts: Facts,
    own: SiteView,
    other: Known<SiteView>,
    /// The cluster that answers for the other site is not paired with this one.
    is_stranger: bool,
}

impl Facts {
    fn ask(&mut self, servers: &[Address]) -> Next<Known<SiteView>> {
        self.views.to(Step::Ask(servers.to_vec()))
    }

    fn wait(&mut self, servers: &[Address], until: Until) -> Next<SiteView> {
        let view = self.views.to(Step::Await(servers.to_vec(), until))??;
        let what = match until {
            _ if until.holds(&view) => return Ok(view),
            Until::Leader | Until::Named => "the site has a leader",
            Until::Promoted => &format!("site {} has a primary", view.name),
            Until::Demoted => {
                &format!("ramd has restarted the primary of site {} as a standby", view.name)
            }
            Until::Near(..) => "this site has caught up; nothing was changed",
            Until::Replayed(_) => "this site has replayed the WAL; the other one still writes",
            Until::Complete(_) => "this site has all WAL; no site accepts writes",
        };
        // The missing WAL may belong to an abandoned timeline, so that no server can send it.
        let hint = if matches!(until, Until::Complete(_)) { REPEAT_OR_FORCE } else { REPEAT };
        refuse(format!("timed out waiting until {what}"), hint)
    }

    fn run(&mut self, step: Step) -> Next<()> {
        Ok(self.outcomes.to(step)??)
    }

    fn set(&mut self, on: &SiteView, site: Site) -> Next<()> {
        self.run(Step::Set(on.address.clone(), site.into(), None))
    }
}

impl Sites {
    fn read(change: &SiteChange, mut facts: Facts) -> Next<Sites> {
        let (mut own, mut is_stranger) =
            (facts.wait(&facts.servers.clone(), Until::Leader)?, false);
        let mut other = if let SiteChange::Demote { follow: Some(server), .. } = change {
            // Whoever has the token of the API may name any host.
            let is_known =
                facts.trusted.as_ref() == Some(server) || own.site.servers.contains(server);
            let servers = match is_known {
                true => facts.ask(std::slice::from_ref(server))?.map(|view| view.servers),
                false => Ok(facts.proofs.to(Step::Prove(server.clone()))??),
            };
            servers.map_or_else(|fault| Ok(Err(fault)), |servers| facts.ask(&servers))?
        } else {
            facts.ask(&own.site.servers)?.and_then(|view| {
                is_stranger = !view.is_paired(&own.name, &own.site.other);
                let refusal =
                    (format!("cluster \"{}\" is not paired with this one", view.name), "");
                if is_stranger { Err(refusal.into()) } else { Ok(view) }
            })
        };
        // A site that answers during an election is not lost.
        if let Some(view) = other.as_ref().ok().filter(|view| !Until::Named.holds(view)) {
            other = facts.views.to(Step::Await(view.servers.clone(), Until::Named))?.or(other);
        }
        // Nodes that were given up, or a copy for tests, must not change the other site.
        if let (SiteChange::Promote { .. } | SiteChange::Demote { follow: None, .. }, Ok(other)) =
            (change, &other)
            && other.has_other_partner
        {
            return refuse(other.describe_pairing(), &format!("{PAIR_AGAIN}."));
        }
        // This site may be about to follow a new primary there.
        if let (SiteChange::Promote { force }, Ok(other)) = (change, &other)
            && own.site.follows()
            && own.cannot_reach(other)
            && !(*force && own.has_forked(other))
        {
            let until = Until::Near(other.timeline, Lsn(0));
            own = facts.views.to(Step::Await(own.servers.clone(), until))??;
        }
        Ok(Sites { facts, own, other, is_stranger })
    }

    /// Whether the archive may have WAL that no server of the other site can send.
    fn may_need_archive(&self) -> bool {
        let can_send_all = |other: &SiteView| Until::Named.holds(other) && !other.has_no_end();
        (self.facts.has_archive || self.own.has_archive)
            && !self.other.as_ref().is_ok_and(can_send_all)
    }

    /// Whether the promotion of this server would undo commits of the other site, which answers.
    fn is_rival(&self, server: &SiteView) -> bool {
        let is_known = |view: &SiteView| view.timeline == 1 || !view.history.is_empty();
        let is_other = |other: &SiteView| is_known(other) && server.has_forked(other);
        is_known(server) && self.other.as_ref().is_ok_and(is_other)
    }

    /// The candidate with the most WAL, and warnings of servers that may have more. A former
    /// leader may have more WAL than the present one. If the other site answers, a server with
    /// other commits comes first, because ramd has kept those for the user's decision. The
    /// timelines of all servers count as used.
    fn most_advanced(&mut self) -> Next<(SiteView, Vec<String>)> {
        let (mut able, mut excluded, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
        for server in &self.own.servers {
            match self.facts.ask(std::slice::from_ref(server))? {
                // A former primary would go on with its timeline, which the other site may have.
                Ok(view) if view.is_standby && view.roles.is_candidate() => able.push(view),
                Ok(view) if view.is_standby => excluded.push(view),
                _ => warnings.push(format!("{server} may have more, so start it first if you can")),
            }
        }
        let timelines = able.iter().chain(&excluded).map(|view| view.timeline);
        self.own.last_timeline = timelines.fold(self.own.last_timeline, u32::max);
        let contenders = able.iter().map(|view| Contender {
            node: view.node,
            epoch: (u64::from(self.is_rival(view)) << 32) + u64::from(view.timeline),
            lsn: view.lsn.0,
            leads: view.leads,
            ..Contender::default()
        });
        let best = ranking::best(Occasion::Failover, contenders);
        let best = able.into_iter().find(|view| Some(view.node) == best);
        let best = best.unwrap_or_else(|| self.own.clone());
        excluded.retain(|view| (view.timeline, view.lsn) > (best.timeline, best.lsn));
        warnings.extend(excluded.iter().map(|SiteView { node, .. }| {
            format!(
                "node {node} has more, so first let it be promoted with `pgraftctl node {node} \
                 --failover-priority 1 --apply-delay 0 --replicate-from primary`"
            )
        }));
        Ok((best, warnings))
    }
}
