//! The checks. The name of a check precedes the colon in its panic message, and docs/testing.md
//! lists the names.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use pgraft::cluster::SiteRole;
use pgraft::repair::Stage;
use pgraft::repair::site::SiteChange;

use super::World;
use super::rolling::Watch;
use super::server::{Directory, Record, Segment};
use super::site::NAMES;

/// What has been promised.
#[derive(Debug)]
pub struct Rules {
    /// The commits that wait for standbys, each with its server.
    pub waiting: Vec<(usize, Record)>,
    /// The segments that a server has had for the archive.
    pub segments: BTreeSet<Segment>,
    /// For each site, the data with which it was promoted.
    pub inherited: [Directory; 2],
    /// The timelines that were reserved for the drills of each site.
    pub drills: [Vec<RangeInclusive<u32>>; 2],
    pub restarts: [Watch; 2],
    /// The acknowledged commits that each site has to keep.
    commits: [Vec<Record>; 2],
    /// A person has given up those up to this time.
    given_up_ms: [u64; 2],
    /// A person has taken the risk that both sites accept writes.
    may_both_write: bool,
    /// When each site was last promoted by force.
    forced_ms: [u64; 2],
    /// The timelines that were begun, each with the record that precedes it.
    timelines: BTreeSet<(u32, Record)>,
}

impl Default for Rules {
    fn default() -> Rules {
        let inherited = [Directory::new(true), Directory::new(true)];
        let (waiting, segments, commits, given_up_ms, may_both_write) = Default::default();
        let (forced_ms, timelines, drills, restarts) = Default::default();
        Rules {
            waiting,
            segments,
            inherited,
            drills,
            restarts,
            commits,
            given_up_ms,
            may_both_write,
            forced_ms,
            timelines,
        }
    }
}

impl Rules {
    fn kept(&self, site: usize) -> impl Iterator<Item = Record> {
        self.commits[site]
            .iter()
            .copied()
            .filter(move |it| it.committed_ms > self.given_up_ms[site])
    }
}

impl World {
    pub(super) fn promise(&mut self, at: usize, commit: Record) {
        self.rules.commits[self.machines[at].site].push(commit);
        self.stats.commits += 1;
    }

    /// An asynchronous failover gives up the commits that the new primary lacks.
    pub(super) fn failed_over(&mut self, site: usize, primary: usize) {
        let data = &self.machines[primary].data;
        let lost = self.rules.kept(site).find(|commit| !data.holds(*commit));
        assert!(
            lost.is_none() || !self.is_synchronous,
            "an acknowledged synchronous commit stays: m{primary} lacks {lost:?}"
        );
        self.rules.commits[site].retain(|commit| data.holds(*commit));
    }

    /// Nothing can tell two timelines apart that have one number and begin at the same point.
    pub(super) fn check_timeline(&mut self, at: usize, timeline: u32) {
        let is_new = self.rules.timelines.insert((timeline, self.machines[at].data.last()));
        assert!(is_new, "no timeline begins twice at one point: m{at} begins {timeline}");
        let is_drill = self.logs[self.machines[at].site].site.role == SiteRole::Drill;
        assert!(
            is_drill || !self.rules.drills.iter().flatten().any(|it| it.contains(&timeline)),
            "the timelines of a drill belong to it alone: m{at} begins {timeline}"
        );
    }

    /// Checks a promotion, and records which commits a forced command has given up. The command
    /// was typed at `began_ms`.
    pub(super) fn commanded(
        &mut self,
        site: usize,
        change: &SiteChange,
        names_primary: bool,
        began_ms: u64,
    ) {
        let (log, rules) = (&self.logs[site], &mut self.rules);
        match *change {
            SiteChange::Demote { force: true, .. } => rules.given_up_ms[site] = u64::MAX,
            SiteChange::Drill if names_primary => {
                rules.inherited[site] = self.machines[log.named].data.clone()
            }
            // A person has promoted the other site meanwhile, without reaching this one.
            SiteChange::Promote { force: false }
                if names_primary
                    && rules.forced_ms[1 - site] >= began_ms
                    && !self.logs[1 - site].site.follows() =>
            {
                rules.may_both_write = true;
                rules.inherited[site] = self.machines[log.named].data.clone();
            }
            SiteChange::Promote { force } if names_primary => {
                let is_alone = self.logs[1 - site].site.follows();
                assert!(
                    is_alone || force,
                    "at most one site accepts writes unless forced: both may"
                );
                let data = &self.machines[log.named].data;
                assert!(
                    !data.last().is_of_drill || log.site.other.is_empty(),
                    "no site is promoted with a drill unless detached: m{}",
                    log.named
                );
                let both = [0, 1].map(|site| Vec::from_iter(rules.kept(site)));
                let lost = both.iter().flatten().find(|commit| !data.holds(**commit));
                assert!(
                    lost.is_none() || force,
                    "a site is promoted with all commits unless forced: m{} lacks {lost:?}",
                    log.named
                );
                let (held, others) = both.concat().into_iter().partition(|it| data.holds(*it));
                (rules.commits[site], rules.commits[1 - site]) = (held, others);
                rules.given_up_ms[site] = 0;
                let until = self.now_ms;
                rules.given_up_ms[1 - site] =
                    until.max(rules.given_up_ms[1 - site]) * u64::from(force);
                rules.may_both_write |= force;
                rules.forced_ms[site] = until * u64::from(force);
                rules.inherited[site] = data.clone();
            }
            _ => {}
        }
    }

    pub(super) fn check_fences(&mut self) {
        self.stats.checks += 1;
        self.rules.may_both_write &= self.logs.iter().all(|log| log.site.role == SiteRole::Primary);
        for machine in self.machines.iter().filter(|it| it.data.last().is_of_drill) {
            let timeline = machine.data.last().timeline;
            assert!(
                self.rules.drills[machine.site].iter().any(|it| it.contains(&timeline)),
                "the writes of a drill stay at its site: {} has timeline {timeline}",
                NAMES[machine.site]
            );
        }
        let primaries = self.logs.iter().filter(|log| log.site.role == SiteRole::Primary);
        let open = primaries.filter(|log| self.is_open(log.named)).count();
        assert!(
            open < 2 || self.rules.may_both_write,
            "at most one site accepts writes unless forced: both do"
        );
    }

    pub(super) fn check_start(&self, at: usize) {
        let data = &self.machines[at].data;
        assert!(!data.is_half_repaired(), "a half-repaired directory never starts: m{at}");
    }

    /// ramd begins an action with this name.
    pub(super) fn check_pause_is_kept(&mut self, at: usize, name: &str) {
        let could_know = std::mem::take(&mut self.ramd(at).could_know_pause);
        assert!(!(could_know && name == "start"), "ramd starts no server in a pause: m{at}");
    }

    /// A repair is about to remove the WAL of a server after `fork`.
    pub(super) fn check_loss(&mut self, at: usize, fork: usize) {
        self.stats.checks += 1;
        let is_last_copy = |commit: &Record| {
            let holds = |it: &usize| {
                let data = &self.machines[*it].data;
                data.holds(*commit) && data.torn_after.is_none_or(|fork| commit.lsn <= fork)
            };
            commit.lsn > fork && (0..self.machines.len()).filter(holds).eq([at])
        };
        let lost = (0..2).flat_map(|site| self.rules.kept(site)).find(is_last_copy);
        assert!(
            lost.is_none(),
            "the last copy of a commit stays unless forced: m{at} has {lost:?}"
        );
    }

    /// A server of a standby site is about to be repaired from the leader of its site.
    pub(super) fn check_leader_as_source(&self, at: usize, leader: usize) {
        let has_all =
            |one: usize, of: usize| self.machines[one].data.holds(self.machines[of].data.last());
        let primary = self.logs[1 - self.machines[at].site].named;
        let is_known = self.logs.iter().all(|log| !log.site.other.is_empty())
            && self.machines[at].log.site == self.logs[self.machines[at].site].site
            && self.is_open(primary)
            && self.reaches(at, primary);
        assert!(
            !is_known || !has_all(primary, at) || has_all(leader, at) || has_all(primary, leader),
            "no repair leads away from the primary: m{at} would follow m{leader}"
        );
    }

    pub(super) fn check_site_can_start(&self, at: usize) {
        let members = self.members(self.machines[at].site);
        let can_start = |at: &usize| {
            let machine = &self.machines[*at];
            machine.data.needs.is_none() && !machine.data.is_half_repaired()
        };
        assert!(
            members.len() == 1 || members.iter().any(can_start),
            "a site keeps one server that can start: m{at} was the last"
        );
    }

    /// Why the servers are not one primary with its standbys.
    pub(super) fn problem(&self) -> Option<String> {
        let mut writers = (0..self.logs.len()).filter(|site| !self.logs[*site].site.follows());
        let (Some(site), None, false) = (writers.next(), writers.next(), self.has_commands())
        else {
            return Some("there is not one primary site".to_owned());
        };
        if self.logs.iter().any(|log| log.is_restarting() || log.site.role == SiteRole::Drill) {
            return Some("a rolling restart or a drill goes on".to_owned());
        }
        let primary = self.logs[site].named;
        let timeline = self.machines[primary].data.last().timeline;
        let follows = |at: &usize| {
            let machine = &self.machines[*at];
            let is_idle = machine.progress.stage == Stage::None
                && machine.ramd.as_ref().is_some_and(|ramd| !ramd.is_busy());
            let streams = machine.is_receiving && machine.takes_clients();
            let has_wal = machine.data.last() == self.machines[primary].data.last();
            // It could neither follow the next timeline of the other site, nor be promoted.
            let has_later =
                machine.site != site && machine.data.histories.range(timeline + 1..).count() > 0;
            is_idle && !has_later && (self.is_open(*at) || (streams && has_wal))
        };
        let waits = |at: &usize| {
            let machine = &self.machines[*at];
            !machine.unarchived.is_empty() || (*at == primary && !machine.data.ready.is_empty())
        };
        let stray = (0..self.machines.len()).find(|at| !follows(at) || waits(at));
        stray.map(|at| format!("m{at} does not follow m{primary} of {}", NAMES[site]))
    }

    pub(super) fn check_end(&self) {
        let missing = self.rules.segments.difference(&self.archive).next();
        assert!(missing.is_none(), "the archive gets every segment: it lacks {missing:?}");
        let drill = self.archive.iter().find(|it| it.is_of_drill);
        assert!(drill.is_none(), "the archive gets nothing of a drill: it has {drill:?}");
        let data = &self.machines[0].data;
        let lost = (0..2).flat_map(|site| self.rules.kept(site)).find(|it| !data.holds(*it));
        assert!(lost.is_none(), "the last copy of a commit stays unless forced: {lost:?} is gone");
    }
}
