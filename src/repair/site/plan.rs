//! What a change of the sites would do, or why it is refused.

use super::{HELD, Next, SiteChange, SiteView, Sites, Step};
use crate::calendar::iso8601;
use crate::cluster::site::NO_WAL;
use crate::cluster::{SiteRole, Switch};
use crate::repair::{Cause, Fault, Known, refuse};

const FORCE: &str =
    "Make sure that its servers are down, or that no client reaches them. Then add --force.";

/// Fails unless the cluster with this name can be the second site of `other`.
pub fn check_pairing(name: &str, other: &SiteView) -> Known<()> {
    let (theirs, paired) = (&other.name, other.site.other.as_str());
    let refusal = if theirs == name {
        (
            format!("both clusters have the name \"{name}\""),
            "Each site needs its own raft_cluster_id.",
        )
    } else if !["", name].contains(&paired) {
        (
            format!("site {theirs} is paired with site {paired}"),
            "Run `pgraftctl site detach` there.",
        )
    } else {
        return Ok(());
    };
    Err(refusal.into())
}

/// Refuses a change whose result holds already.
pub(super) fn holds(message: String) -> Next<String> {
    Err(Fault::of(Cause::Holds, message).into())
}

impl Sites {
    pub(super) fn plan(&mut self, change: &SiteChange) -> Next<String> {
        let (name, other) = (&self.own.name, &self.own.site.other);
        let is_drill = |it: &&SiteView| it.site.role == SiteRole::Drill;
        let drill = [&self.own].into_iter().chain(&self.other).find(is_drill);
        match *change {
            SiteChange::EndDrill => self.plan_end_of_drill(),
            // The site of the drill may be lost for good.
            SiteChange::Detach if self.own.site.role != SiteRole::Drill && !other.is_empty() => Ok(
                format!("make site {name} forget site {other}, so that neither checks the other"),
            ),
            SiteChange::Drill if self.own.site.role == SiteRole::Drill => {
                holds(format!("site {name} is in a drill"))
            }
            _ if let Some(SiteView { name, .. }) = drill => refuse(
                format!("site {name} is in a drill"),
                "Run `pgraftctl site drill --end` there.",
            ),
            SiteChange::Drill => self.plan_drill(),
            SiteChange::Promote { force } => Ok(self.plan_promotion(force)? + &self.differences()?),
            SiteChange::Demote { ref follow, force, .. } => {
                self.plan_demotion(follow.is_some(), force)
            }
            SiteChange::Detach => holds("no server of another site is known".to_owned()),
        }
    }

    /// A warning about the settings that change for the applications with a promotion.
    fn differences(&mut self) -> Next<String> {
        let compare =
            |other: &SiteView| Step::Compare([&self.own, other].map(|on| on.address.clone()));
        let now = self.other.as_ref().ok().map(|other| self.facts.differences.to(compare(other)));
        let now = now.transpose()?.and_then(Result::ok);
        Ok(match now.as_ref().unwrap_or(&self.facts.last_differences).join(", ") {
            names if names.is_empty() => names,
            names => format!("; WARNING: the sites differ in {names}"),
        })
    }

    /// A site that was demoted without its last primary, if neither site accepts writes.
    fn without_end(&self) -> Option<&SiteView> {
        let other = self.other.as_ref().ok().filter(|other| other.leads && other.site.follows())?;
        [other, &self.own].into_iter().find(|site| site.has_no_end())
    }

    /// Why a promotion might lose commits, however long it waits for WAL.
    pub(super) fn obstacle(&self) -> Option<String> {
        let (own, other) = match &self.other {
            Ok(other) => (&self.own, other),
            Err(fault) => {
                return Some(format!("the other site does not answer ({})", fault.message));
            }
        };
        let theirs = &other.name;
        // This site will never get WAL that its timeline has left behind.
        let is_passed =
            |end: Switch| !own.has(end) && (end.timeline < own.timeline || !other.site.follows());
        let has_more = |site: &&SiteView| site.has_no_end() || site.site.end.is_some_and(is_passed);
        Some(if !other.leads {
            format!("site {theirs} has no leader that answers")
        } else if !other.is_named && other.site.role != SiteRole::Standby {
            format!("site {theirs} has no primary")
        } else if let Some(site) = self.without_end() {
            format!("site {} has lost its last primary, or it returned too late", site.name)
        } else if own.cannot_reach(other) || own.has_forked(other) {
            format!("this site does not follow timeline {} of site {theirs}", other.timeline)
        } else {
            let name = &[other, own].into_iter().find(has_more)?.name;
            format!("a server of site {name} has not followed yet, and may have other commits")
        })
    }

    pub(super) fn plan_promotion(&mut self, force: bool) -> Next<String> {
        let (own, name) = (&self.own, self.own.name.clone());
        if !own.site.follows() {
            let why = format!("site {name} is the primary site already");
            let hint = "To keep the other site from taking over, run `pgraftctl site detach`.";
            // Otherwise the other site may accept writes, too.
            let is_followed = self.other.as_ref().is_ok_and(|other| other.site.follows());
            return if is_followed { holds(why) } else { refuse(why, hint) };
        }
        self.check_drill_is_undone(own)?;
        if !own.roles.is_candidate() {
            return refuse(
                "the roles allow no running server here to be promoted",
                "See `pgraftctl node`.",
            );
        }
        match &self.other {
            Err(fault) if self.is_stranger => {
                return refuse(
                    &fault.message,
                    "To use this cluster by itself, run `pgraftctl site detach`.",
                );
            }
            Ok(other) if other.leads && other.site.role == SiteRole::Promoting => {
                return refuse(
                    format!("site {} is being promoted", other.name),
                    "If that was interrupted, run `pgraftctl site demote` there.",
                );
            }
            Ok(other) if other.has_failed_disk && !other.is_standby && !force => {
                return refuse(
                    format!("a disk of the primary of site {} has failed", other.name),
                    "It would not restart as a standby. Run `pgraftctl switchover` there. If no \
                     standby can take over, run `pgraftctl stop` there, and then add --force here.",
                );
            }
            _ => {}
        }
        let why = match (self.obstacle(), &self.other) {
            (Some(why), _) => why,
            (None, Ok(other))
                if force
                    && other.site.role == SiteRole::Standby
                    && !own.has_all(other.site.end) =>
            {
                format!("site {} has more WAL", other.name)
            }
            (None, other) => {
                let other = other.clone()?;
                let warning = "; WARNING: logical slots do not move";
                let slots = if other.has_logical_slots { warning } else { "" };
                return Ok(format!(
                    "move the writes from site {} to site {name} without data loss{slots}",
                    other.name
                ));
            }
        };
        let time = own
            .replayed_unix_ms
            .map_or(String::new(), |ms| format!("; the last commit here is from {}", iso8601(ms)));
        let known = self
            .facts
            .lag_bytes
            .filter(|bytes| *bytes > 0)
            .map_or(String::new(), |bytes| format!(" (at least {bytes} bytes)"));
        let (best, warnings) = self.most_advanced()?;
        let mut loss = match &self.other {
            Ok(other) if self.is_rival(&best) => {
                format!("the commits that only site {} has are undone", other.name)
            }
            Ok(other)
                if !other.site.follows() && other.is_named && best.timeline == other.timeline =>
            {
                "the commits that only that server has are lost".to_owned()
            }
            Ok(other) if self.without_end().is_some() && best.timeline == other.timeline => {
                "any commits that no running server has are lost".to_owned()
            }
            _ if best.has_not_followed() => {
                format!("all its commits since its promotion are lost{time}")
            }
            _ if self.may_need_archive() => {
                format!("its WAL after {} is lost, unless the archive has it{time}", best.lsn)
            }
            _ => format!("its WAL after {}{known} is lost{time}", best.lsn),
        };
        for warning in warnings {
            loss += &format!("; WARNING: {warning}");
        }
        if force {
            let held = if self.own.shares_subscriptions { HELD } else { "" };
            Ok(format!("promote site {name} although {why}; {loss}{held}"))
        } else {
            let answers = self.other.as_ref().is_ok_and(|other| other.leads);
            let hint = if self.without_end().is_some() {
                "Start that server if you can, and then add --force."
            } else if self.own.site.other.is_empty() {
                "Make sure that no other site accepts writes. If you accept the loss, add --force."
            } else if answers {
                "If this lasts, and you accept the loss, add --force."
            } else {
                FORCE
            };
            refuse(format!("{why}; with a promotion, {loss}"), hint)
        }
    }

    fn plan_demotion(&self, is_new: bool, force: bool) -> Next<String> {
        let (own, name) = (&self.own, &self.own.name);
        let other = match &self.other {
            Ok(other) => other,
            // An interrupted promotion has accepted no writes.
            Err(_) if (force || own.site.role == SiteRole::Promoting) && !is_new => {
                return Ok(format!("make {name} a standby site, without a check"));
            }
            Err(fault) => {
                return refuse(
                    &fault.message,
                    "Name one of its servers with --follow, or use --force to do without a check.",
                );
            }
        };
        let theirs = &other.name;
        check_pairing(name, other)?;
        if other.system_identifier != own.system_identifier {
            return refuse(format!("site {theirs} holds another database cluster"), "");
        }
        // In a failover, the leader is not named yet. A new cluster of standbys has no timeline.
        let writes = !own.site.follows() && (own.is_named || own.last_timeline > 0);
        if writes && !other.site.follows() && !force {
            return refuse(
                format!("both sites accept writes, and those of site {name} would be undone"),
                "If you want that, add --force.",
            );
        }
        // A repaired server would stream the wrong WAL from one that is not repaired yet.
        let is_known = !own.history.is_empty() && !other.history.is_empty();
        if is_new && is_known && own.timeline == other.timeline && own.history != other.history {
            return refuse(
                format!("each site has begun a timeline {} of its own", own.timeline),
                "First run `pgraftctl switchover` at the other site.",
            );
        }
        let warning = if other.site.follows() {
            "; WARNING: no site accepts writes until one is promoted"
        } else if force {
            "; WARNING: commits that only this site has are undone"
        } else if own.has_forked(other) && own.site.end.is_some_and(|end| end != NO_WAL) {
            "; WARNING: if this site has commits from after the other's promotion, it follows only \
             with --force, which undoes them"
        } else {
            ""
        };
        Ok(format!("make site {name} follow site {theirs}{warning}"))
    }
}
