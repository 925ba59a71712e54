//! The steps of a change of the sites that has passed its checks.

use super::{Facts, HELD, Next, REPEAT, SiteChange, SiteView, Sites, Step, Until};
use crate::bugs::{self, Bug};
use crate::cluster::site::NO_WAL;
use crate::cluster::{Site, SiteRole};
use crate::lsn::Lsn;
use crate::repair::{caught, refuse};

/// The last timeline that a forced promotion skips. Two timelines of one number that begin at the
/// same LSN could not be told apart, and the other site may still run. So at least twenty numbers
/// are left for its failovers and for an interrupted drill. The result has a remainder modulo 30
/// that differs between the sites, so their forced promotions differ, too. The name of the other
/// site is empty after a detach.
fn last_skipped(used: u32, own: &str, other: &str) -> u32 {
    let remainder = match other {
        "" => own.bytes().map(u32::from).sum::<u32>() % 10,
        _ if own > other => 10,
        _ => 20,
    };
    (used + 20 - remainder).next_multiple_of(30) + remainder
}

/// Lets the leader of the standby site replay up to `lsn`. While its site has the role promoting,
/// it ends a pause and conflicting queries, and streams even if it otherwise uses only the archive.
fn await_replay(facts: &mut Facts, leader: &SiteView, lsn: Lsn) -> Next<()> {
    if Until::Replayed(lsn).holds(leader) {
        return Ok(());
    }
    let claim = leader.site.with_role(SiteRole::Promoting);
    facts.set(leader, claim.clone())?;
    let replayed = caught(facts.wait(&leader.servers, Until::Replayed(lsn)))?;
    let now = replayed.as_ref().unwrap_or(leader);
    let withdrawn = caught(facts.set(now, claim.with_role(SiteRole::Standby)))?;
    Ok(replayed.and(withdrawn)?)
}

impl Sites {
    pub(super) fn execute(&mut self, change: &SiteChange) -> Next<String> {
        let site = self.own.site.with_role(self.own.site.role);
        match *change {
            SiteChange::Promote { force } => self.promote(force),
            SiteChange::Demote { ref follow, archive_only, force } => {
                self.demote(!archive_only && (follow.is_some() || site.streams), force)
            }
            SiteChange::Drill => self.drill(),
            SiteChange::EndDrill => self.end_drill(),
            SiteChange::Detach => {
                let alone =
                    Site { other: String::new(), servers: Vec::new(), streams: false, ..site };
                self.facts.set(&self.own, alone).map(|()| "done".to_owned())
            }
        }
    }

    fn demote(&mut self, streams: bool, force: bool) -> Next<String> {
        let Sites { facts, own, other, .. } = self;
        let mut site = Site { streams, ..own.site.clone() };
        if let Ok(other) = other {
            // Otherwise, the other site could find this one promoted, and stop its own writes.
            let both_write = !other.site.follows() && !site.follows();
            site.generation = other.site.generation.max(site.generation + u64::from(both_write));
            let paired = Site {
                other: own.name.clone(),
                servers: own.servers.clone(),
                streams,
                generation: site.generation,
                ..other.site.with_role(other.site.role)
            };
            // The archive of this site would hide a history file of the other one with its own.
            let used = Some(own.used_timeline()).filter(|used| *used > other.used_timeline());
            let skipped = used.filter(|_| !other.site.follows()).map(|last| (0, last));
            facts.run(Step::Set(other.address.clone(), paired.into(), skipped))?;
            (site.other, site.servers) = (other.name.clone(), other.servers.clone());
        }
        let role = match site.role {
            SiteRole::Primary | SiteRole::Drill | SiteRole::Demoting => SiteRole::Demoting,
            SiteRole::Standby | SiteRole::Promoting => SiteRole::Standby,
        };
        facts.set(own, site.with_role(role))?;
        let now = facts.wait(&own.servers, Until::Demoted)?;
        if facts.holds_subscriptions {
            facts.run(Step::ReleaseSubscriptions)?;
        }
        if force && other.as_ref().is_ok_and(|other| !other.site.follows()) {
            facts.set(&now, Site { end: Some(NO_WAL), ..now.site.with_role(SiteRole::Standby) })?;
        }
        if let Some(other) = other.as_ref().ok().filter(|_| own.site.other.is_empty()) {
            facts.run(Step::Inherit(other.address.clone()))?;
        }
        Ok(format!("{} is a standby site", own.name))
    }

    fn promote(&mut self, force: bool) -> Next<String> {
        // This takes long if the last primary is lost, and the other site goes on meanwhile.
        if self.own.site.role == SiteRole::Demoting {
            self.own = self.facts.wait(&self.own.servers, Until::Demoted)?;
            self.plan_promotion(force)?;
        }
        let other = self.other.clone().ok().filter(|other| other.leads);
        let other = other.map(|other| self.stop_writes(&other, force)).transpose()?;
        let own = self.facts.wait(&self.own.servers, Until::Demoted)?;
        let may_lack_commits =
            (other.is_some() && self.obstacle().is_some()) || own.site.end.is_none();
        if may_lack_commits && !force {
            return refuse(format!("site {} has lost its last primary", own.name), REPEAT);
        }
        let held = self.prepare_subscriptions()?;
        let servers = other.as_ref().map_or(&own.site.servers, |other| &other.servers).clone();
        let claim = Site { servers, ..own.site.with_role(SiteRole::Promoting) };
        self.facts.set(&own, claim.clone())?;
        let promoted = caught(self.complete(&claim, other.is_some(), may_lack_commits, force))?;
        if promoted.is_err() {
            // The first failure says more, and the command can be repeated.
            let _ = caught(self.facts.set(&own, claim.with_role(SiteRole::Standby)))?;
        }
        Ok(promoted? + &held)
    }

    /// Holds the subscriptions of a detached site. At a paired site, ends a hold left from then.
    /// Returns a warning: a failure does not prevent the promotion, which may end an outage.
    fn prepare_subscriptions(&mut self) -> Next<String> {
        if self.facts.holds_subscriptions && !self.own.site.other.is_empty() {
            let released = caught(self.facts.run(Step::ReleaseSubscriptions))?;
            return Ok(released.map_or(HELD, |()| "").to_owned());
        } else if !self.own.shares_subscriptions {
            return Ok(String::new());
        }
        Ok(match caught(self.facts.run(Step::HoldSubscriptions))? {
            Ok(()) => HELD.to_owned(),
            Err(fault) => format!(
                "; WARNING: if the other site runs, disable the subscriptions here at once, \
                 because they could not be held: {}",
                fault.message
            ),
        })
    }

    /// Demotes the other site, once this one is near it.
    fn stop_writes(&mut self, other: &SiteView, force: bool) -> Next<SiteView> {
        let is_lossless = self.obstacle().is_none();
        let Sites { facts, own, .. } = self;
        if !other.site.follows() {
            if is_lossless {
                // This shortens the shutdown checkpoint, during which no site accepts writes.
                facts.run(Step::Checkpoint(other.address.clone()))?;
                let leader = facts.wait(&own.servers, Until::Leader)?;
                let replayed = caught(await_replay(facts, &leader, other.lsn))?;
                if !force {
                    replayed?;
                }
                let near = facts.wait(&own.servers, Until::Near(other.timeline, other.lsn))?;
                if near.site.role == SiteRole::Drill {
                    return refuse(format!("site {} has begun a drill meanwhile", own.name), "");
                }
            }
            facts.set(other, other.site.with_role(SiteRole::Demoting))?;
            facts.run(Step::Report(format!("site {} no longer accepts writes", other.name)))?;
        }
        // Without a primary, nothing there can commit, and the demotion takes long.
        facts.wait(&other.servers, if other.is_named { Until::Demoted } else { Until::Leader })
    }

    /// Each site records its claim before it reads the other, so two promotions never both succeed.
    /// `may_lack_commits`: it cannot be established that this site has all commits.
    fn complete(
        &mut self,
        claim: &Site,
        is_reached: bool,
        may_lack_commits: bool,
        force: bool,
    ) -> Next<String> {
        let needs_archive = force && self.may_need_archive();
        let Sites { facts, own, .. } = self;
        if needs_archive {
            facts.run(Step::AwaitArchive(own.servers.clone()))?;
            *own = facts.wait(&own.servers, Until::Leader)?;
        }
        let (mut generation, mut timeline) = (claim.generation, own.used_timeline());
        let (mut complete, mut end_of_other) = (None, None);
        // The link may have returned meanwhile.
        if is_reached || facts.ask(&claim.servers)?.is_ok_and(|other| other.leads) {
            let other = facts.wait(&claim.servers, Until::Leader)?;
            let has_no_primary = other.site.role == SiteRole::Demoting && !other.is_named;
            let is_stopped =
                other.site.role == SiteRole::Standby || (has_no_primary && may_lack_commits);
            if !is_stopped && !bugs::on(Bug::OtherSiteNotRead) {
                return refuse(format!("site {} is not a standby site now", other.name), REPEAT);
            }
            generation = generation.max(other.site.generation);
            timeline = timeline.max(other.used_timeline());
            if !may_lack_commits {
                let end =
                    if bugs::on(Bug::PromotionWithoutWal) { Some(NO_WAL) } else { other.site.end };
                complete = match caught(facts.wait(&own.servers, Until::Complete(end)))? {
                    Err(_) if force => None,
                    leader => Some(leader?),
                };
            } else if let Some(end) = other.known_end().filter(|end| end.timeline == own.timeline) {
                // Whatever else is lost, this is on its way.
                let _ = caught(facts.wait(&own.servers, Until::Near(end.timeline, Lsn(end.ends))))?;
            }
            end_of_other = other.site.end;
        }
        let (best, outcome) = match complete {
            Some(leader) => (leader, "nothing is lost".to_owned()),
            None => {
                // The other site may have been promoted without the knowledge of this one.
                // The generation also tells that site up to which time its commits are given up.
                generation = (generation + 1).max(facts.unix_ms.saturating_sub(1));
                let (best, _) = self.most_advanced()?;
                let used = timeline.max(self.own.used_timeline());
                timeline = last_skipped(used, &self.own.name, &claim.other);
                let outcome = match end_of_other {
                    _ if self.is_rival(&best) => {
                        "the commits that only the other site has are undone".to_owned()
                    }
                    Some(end) if best.has(end) => "it has all commits of the other site".to_owned(),
                    _ if best.has_not_followed() => {
                        "all commits of the other site since its promotion are lost".to_owned()
                    }
                    _ => format!("WAL of the other site after {} is lost", best.lsn),
                };
                (best, outcome)
            }
        };
        if !best.is_standby {
            return refuse(format!("node {} is not a standby yet", best.node), REPEAT);
        }
        self.check_drill_is_undone(&best)?;
        let promoted = Site { generation: generation + 1, ..claim.with_role(SiteRole::Primary) };
        let primary = Some((best.node, timeline + 1));
        self.facts.run(Step::Set(best.address, promoted.into(), primary))?;
        Ok(format!("{} is the primary site; {outcome}", self.own.name))
    }
}

#[cfg(test)]
mod tests {
    use super::last_skipped;

    #[test]
    fn forced_promotions_of_two_sites_differ_whatever_each_knows_of_the_other() {
        for (own, theirs) in (1..100).flat_map(|own| (1..100).map(move |theirs| (own, theirs))) {
            for [west, east] in [["west", "east"], ["", "east"], ["west", ""], ["", ""]] {
                let last = last_skipped(own, "east", west);
                assert!((own + 20..own + 50).contains(&last));
                assert_ne!(last, last_skipped(theirs, "west", east));
            }
        }
    }
}
