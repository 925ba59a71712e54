//! The log of a site, and what its leader does: the failover of `pgraft::primary` in one step.

use pgraft::cluster::site::{DRILL_TIMELINES, NO_WAL};
use pgraft::cluster::{Roles, Site, SiteRole, Switch};
use pgraft::lsn::Lsn;
use pgraft::repair::Known;
use pgraft::repair::rolling::Restart;
use pgraft::repair::site::SiteView;

use super::server::Record;
use super::{World, address, fails, machine_at, require};

pub const NAMES: [&str; 2] = ["east", "west"];
/// The time that a demoted primary gets to restart as a standby.
const DEMOTION_MS: u64 = 90_000;

/// The state that the log of a site describes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Log {
    pub site: Site,
    /// The primary, or the leader of a standby site.
    pub named: usize,
    /// The timelines that it has assigned since the site was promoted, with their first records.
    timelines: Vec<(u32, Option<Record>)>,
    /// Only the named server is known to have the commits of the other site.
    is_unconfirmed: bool,
    /// No timeline up to this one may be assigned.
    reserved: u32,
    /// The end of the pause of automatic failover.
    pub pause: Option<u64>,
    /// The last rolling restart.
    pub restart: Restart,
    /// When the role has changed.
    since_ms: u64,
}

impl Log {
    pub fn new(named: usize, site: usize) -> Log {
        let role = [SiteRole::Primary, SiteRole::Standby][site];
        let site = Site { role, end: (site == 1).then_some(NO_WAL), ..Site::default() };
        let first = Record { lsn: 1, timeline: 1, ..Record::default() };
        Log { site, named, timelines: vec![(1, Some(first))], ..Log::default() }
    }

    pub fn is_restarting(&self) -> bool {
        self.restart.task().is_some()
    }

    fn last_timeline(&self) -> u32 {
        self.timeline().0.max(self.reserved)
    }

    pub fn timeline(&self) -> (u32, Option<Record>) {
        *self.timelines.last().expect("a timeline")
    }
}

impl World {
    pub(super) fn pair(&mut self) {
        if self.logs.len() == 1 {
            return;
        }
        for site in 0..2 {
            let servers = self.members(1 - site).into_iter().map(address).collect();
            let own = &mut self.logs[site].site;
            (own.other, own.servers, own.streams) = (NAMES[1 - site].to_owned(), servers, true);
        }
    }

    /// A node votes by its server, or by ramd in its place.
    fn votes(&self, at: usize) -> bool {
        let machine = &self.machines[at];
        !machine.is_cut && (machine.takes_clients() || machine.ramd.is_some())
    }

    pub(super) fn has_majority(&self, site: usize) -> bool {
        let members = self.members(site);
        members.iter().filter(|at| self.votes(**at)).count() >= members.len().div_ceil(2)
    }

    /// Whether a node is among a majority, and so has the present log.
    pub(super) fn is_current(&self, at: usize) -> bool {
        self.votes(at) && self.has_majority(self.machines[at].site)
    }

    /// Whether the fence of a server lets commits pass.
    pub(super) fn is_open(&self, at: usize) -> bool {
        let (machine, log) = (&self.machines[at], &self.logs[self.machines[at].site]);
        (log.named == at
            && !log.site.follows()
            && machine.takes_clients()
            && !machine.data.is_standby)
            && log.timeline().1.is_some()
            && !self.is_superseded(at)
            && self.is_current(at)
    }

    fn is_superseded(&self, at: usize) -> bool {
        let (machine, site) = (&self.machines[at], &self.logs[self.machines[at].site].site);
        machine.data.other_generation > site.generation && !site.other.is_empty()
    }

    /// The servers of a site that the leader hears, the named one first.
    fn heard(&self, site: usize) -> Vec<usize> {
        let mut heard = self.members(site);
        heard.retain(|at| self.machines[*at].takes_clients() && self.is_current(*at));
        heard.sort_by_key(|at| *at != self.logs[site].named);
        heard
    }

    /// One tick of the leader.
    pub(super) fn lead(&mut self, site: usize) {
        self.logs[site].pause.take_if(|ends| *ends <= self.now_ms);
        let (before, heard) = (self.logs[site].clone(), self.heard(site));
        let noted = heard.iter().filter(|at| self.is_superseded(**at));
        let generation = noted.map(|at| self.machines[*at].data.other_generation).max();
        match (before.site.role, generation) {
            _ if heard.is_empty() || self.random.coin() => {}
            (role, Some(generation)) => {
                let role = if before.site.follows() { role } else { SiteRole::Demoting };
                self.change(site, Site { generation, ..before.site.with_role(role) });
            }
            (SiteRole::Primary | SiteRole::Drill, _) => self.keep_primary(site, &heard),
            (SiteRole::Demoting, _) => self.record_end(site),
            _ => self.keep_leader(site, heard),
        }
        let log = self.logs[site].clone();
        if log != before {
            self.note(|| format!("{} names m{}; {:?}", NAMES[site], log.named, log.timeline()));
        }
        for at in self.members(site) {
            if self.is_current(at) && self.machines[at].log != log {
                self.machines[at].log = log.clone();
            }
        }
    }

    fn keep_primary(&mut self, site: usize, heard: &[usize]) {
        let Log { named, is_unconfirmed, .. } = self.logs[site];
        let ((timeline, first), data) = (self.logs[site].timeline(), &self.machines[named].data);
        match (heard[0] == named, data.is_standby, first) {
            (true, true, None) => {
                self.check_timeline(named, timeline);
                let first = self.write_on(named, timeline, 0);
                (self.machines[named].data.is_standby, self.machines[named].is_receiving) =
                    (false, false);
                *self.logs[site].timelines.last_mut().expect("a timeline") =
                    (timeline, Some(first));
                let data = &mut self.machines[named].data;
                data.histories.insert(timeline, data.timeline());
                self.stats.promotions += 1;
            }
            (true, false, Some(first)) => {
                self.logs[site].is_unconfirmed &= !self.is_confirmed(named, first);
            }
            _ if is_unconfirmed && heard[0] != named => {}
            _ if self.logs[site].pause.is_some() => {}
            _ => self.fail_over(site, heard),
        }
    }

    /// Names the server with the most WAL, if enough answer that one has each synchronous commit.
    fn fail_over(&mut self, site: usize, heard: &[usize]) {
        let log = &self.logs[site];
        let rank = |at: &&usize| {
            let data = &self.machines[**at].data;
            let on = |(_, first): &(u32, Option<Record>)| first.is_some_and(|it| data.holds(it));
            let epoch = log.timelines.iter().rposition(on);
            // A server on a timeline that the log does not know counts only up to the first one.
            let is_known = epoch.is_some() || self.could_follow(site, **at);
            is_known.then_some((epoch, data.last().timeline, data.wal.len()))
        };
        let answers = heard.iter().filter(|at| rank(at).is_some()).count();
        let Some(&best) = heard.iter().max_by_key(rank).filter(|at| rank(at).is_some()) else {
            return;
        };
        if self.is_synchronous && answers < self.members(site).len() - self.standbys_needed(site) {
            return;
        }
        if !self.machines[best].data.is_standby {
            return;
        }
        self.check_role_is_kept(site);
        self.name(best);
    }

    /// Returns whether a standby has all WAL of this primary, and takes over.
    pub(super) fn switch_over(&mut self, at: usize) -> bool {
        let machine = &self.machines[at];
        let has_all = |it: &usize| {
            let other = &self.machines[*it];
            other.is_fit_standby() && other.data.holds(machine.data.last())
        };
        let next = self.members(machine.site).into_iter().find(has_all);
        next.filter(|_| self.is_open(at)).map(|next| self.name(next)).is_some()
    }

    fn name(&mut self, primary: usize) {
        let site = self.machines[primary].site;
        let latest = self.latest_timeline(site);
        let log = &mut self.logs[site];
        // The timelines of a drill are reserved for it.
        let last =
            if log.site.role == SiteRole::Drill { log.timeline().0 } else { log.last_timeline() };
        let timeline = last.max(latest) + 1;
        if log.site.role == SiteRole::Drill && timeline > log.reserved {
            let end = log.site.with_role(SiteRole::Demoting);
            return self.change(site, end);
        }
        log.named = primary;
        log.timelines.push((timeline, None));
        self.failed_over(site, primary);
    }

    /// Whether all WAL of a server is from before the promotion of its site.
    fn could_follow(&self, site: usize, at: usize) -> bool {
        self.rules.inherited[site].holds(self.machines[at].data.last())
    }

    fn latest_timeline(&self, site: usize) -> u32 {
        let timelines =
            self.heard(site).into_iter().map(|at| self.machines[at].data.last().timeline);
        timelines.max().unwrap_or(0)
    }

    /// Only the last primary knows where the WAL of its site ends, once it is a standby.
    fn record_end(&mut self, site: usize) {
        let log = &self.logs[site];
        let Record { timeline, lsn, .. } = self.machines[log.named].data.last();
        let end = Some(Switch { timeline, ends: lsn as u64 })
            .filter(|_| self.machines[log.named].is_fit_standby());
        if end.is_some() || self.now_ms > log.since_ms + DEMOTION_MS {
            let next = log.site.with_role(SiteRole::Standby);
            self.change(site, Site { end: next.end.or(end), ..next });
        }
    }

    fn keep_leader(&mut self, site: usize, mut fit: Vec<usize>) {
        fit.retain(|at| self.machines[*at].data.is_standby);
        let log = &self.logs[site];
        let position = |at: usize| {
            let Record { timeline, lsn, .. } = self.machines[at].data.last();
            (timeline, lsn as u64)
        };
        let has_last_wal = |at: &&usize| {
            log.site.end.is_some_and(|end| {
                position(log.named) < (end.timeline, end.ends)
                    && (position(**at).0 == end.timeline && position(**at).1 >= end.ends)
            })
        };
        if let Some(&last) = fit.iter().find(has_last_wal) {
            self.logs[site].named = last;
        } else if !fit.is_empty() && fit[0] != log.named {
            self.random.shuffle(&mut fit);
            fit.sort_by_key(|at| self.machines[*at].data.last().timeline);
            self.logs[site].named = fit[fit.len() - 1];
        }
    }

    fn change(&mut self, site: usize, next: Site) {
        self.note(|| format!("{} is {:?}", NAMES[site], (next.role, next.generation, next.end)));
        let log = &mut self.logs[site];
        if next.role != log.site.role {
            log.since_ms = self.now_ms;
        }
        log.site = next;
    }

    /// `pgraft_set_site()` on a server.
    pub(super) fn set_site(
        &mut self,
        at: usize,
        next: Site,
        primary: Option<(u32, u32)>,
    ) -> Known<()> {
        let site = self.machines[at].site;
        require(self.is_current(at), "there is no leader")?;
        let now = &self.logs[site].site;
        let gives_up = next.end == Some(NO_WAL) && now.role == SiteRole::Standby;
        let end = if gives_up { next.end } else { now.with_role(next.role).end }
            .filter(|_| next.follows());
        let next = Site { end, ..next };
        if next == *now {
            return Ok(());
        }
        let named = primary.filter(|(node, _)| *node != 0);
        require(now.allows(&next, named.is_some()), "the site cannot make this change")?;
        if let Some((0, last)) = primary {
            self.logs[site].reserved = self.logs[site].reserved.max(last);
        } else if let Some((node, timeline)) = primary {
            let is_free = timeline > self.latest_timeline(site);
            require(is_free || next.role != SiteRole::Drill, "the timeline is in use")?;
            let timelines = vec![(timeline.max(self.latest_timeline(site) + 1), None)];
            let log = &mut self.logs[site];
            (log.named, log.timelines) = (node as usize - 1, timelines);
            log.is_unconfirmed = self.is_synchronous;
            if next.role == SiteRole::Drill {
                log.reserved = log.timeline().0 + DRILL_TIMELINES - 1;
                self.rules.drills[site].push(log.timeline().0..=log.reserved);
            }
        }
        self.change(site, next);
        Ok(())
    }

    /// What `observe::site::ask` returns.
    pub(super) fn ask(&self, from: usize, servers: &[pgraft::cluster::Address]) -> Known<SiteView> {
        let answers = servers.iter().map(machine_at).filter(|at| self.reaches(from, *at));
        let views = answers.map(|at| self.view(at));
        views.max_by_key(|view| (view.leads, view.site.serial)).map_or(fails("no answer"), Ok)
    }

    fn view(&self, at: usize) -> SiteView {
        let machine = &self.machines[at];
        let log = if self.is_current(at) { &self.logs[machine.site] } else { &machine.log };
        let mut servers = self.members(machine.site);
        servers.sort_by_key(|at| *at != log.named);
        let Record { timeline, lsn, .. } = machine.data.last();
        SiteView {
            address: address(at),
            node: at as u32 + 1,
            name: NAMES[machine.site].to_owned(),
            system_identifier: 0,
            leads: self.heard(machine.site).first() == Some(&at),
            is_named: log.named == at,
            is_standby: machine.data.is_standby,
            site: log.site.clone(),
            servers: servers.into_iter().map(address).collect(),
            timeline,
            lsn: Lsn(lsn as u64),
            replayed_lsn: Some(Lsn(lsn as u64)),
            history: machine.data.position().history,
            last_timeline: log.last_timeline(),
            replayed_unix_ms: None,
            kept_lsn: None,
            has_logical_slots: false,
            shares_subscriptions: false,
            has_failed_disk: false,
            has_other_partner: false,
            has_archive: false,
            roles: Roles::default(),
        }
    }
}
