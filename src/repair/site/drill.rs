//! A drill: the standby site accepts writes for a test while the other site goes on, and gives them
//! up afterwards (docs/decisions/two-sites.md).

use super::plan::holds;
use super::{Next, REPEAT, SiteView, Sites, Step, Until};
use crate::bugs::{self, Bug};
use crate::cluster::SiteRole;
use crate::cluster::site::{DRILL_TIMELINES, NO_WAL};
use crate::repair::{caught, refuse};

impl Sites {
    pub(super) fn plan_drill(&self) -> Next<String> {
        let (own, name) = (&self.own, &self.own.name);
        if own.site.role == SiteRole::Promoting {
            let hint =
                "If a promotion or a drill was interrupted, first run `pgraftctl site demote`.";
            return refuse(format!("site {name} is being promoted"), hint);
        } else if own.site.role != SiteRole::Standby {
            return refuse(format!("site {name} is not a standby site"), "");
        } else if !own.roles.is_candidate() {
            let why = "the roles allow no running server here to be promoted";
            return refuse(why, "See `pgraftctl node`.");
        }
        // The end of the drill gives up all WAL that the other site lacks.
        let has_own_wal = own.site.end != Some(NO_WAL);
        let obstacle = match &self.other {
            Ok(other) if other.site.follows() => {
                Some(format!("site {} has no primary", other.name))
            }
            Ok(_) if has_own_wal => Some("a server of this site has not followed yet".to_owned()),
            _ => self.obstacle(),
        };
        match obstacle {
            Some(why) => {
                refuse(format!("a drill needs a site that follows the other, but {why}"), REPEAT)
            }
            None => Ok(format!(
                "let site {name} accept writes for a drill while site {} goes on; WARNING: they \
                 are undone at its end, so keep the clients of that site away",
                own.site.other
            )),
        }
    }

    pub(super) fn drill(&mut self) -> Next<String> {
        let (other, Sites { facts, own, .. }) = (self.other.clone()?, self);
        // The drill gets timelines of its own, by which its WAL is known for ever.
        let first = own.used_timeline().max(other.used_timeline()) + 1;
        let reserved = Some((0, first + DRILL_TIMELINES - 1));
        if !bugs::on(Bug::DrillNotReserved) {
            facts.run(Step::Set(
                other.address,
                other.site.with_role(SiteRole::Primary).into(),
                reserved,
            ))?;
        }
        if facts.wait(&other.servers, Until::Promoted)?.timeline >= first {
            return refuse(
                format!("site {} has got another primary meanwhile", other.name),
                REPEAT,
            );
        }
        let claim = own.site.with_role(SiteRole::Promoting);
        facts.set(own, claim.clone())?;
        let drill = claim.with_role(SiteRole::Drill).into();
        let begun =
            caught(facts.run(Step::Set(own.address.clone(), drill, Some((own.node, first)))))?;
        if begun.is_err() {
            // The first failure says more.
            let _ = caught(facts.set(own, claim.with_role(SiteRole::Standby)))?;
        }
        begun?;
        // A rewind cannot undo what is deleted before the first checkpoint of a new primary.
        let primary = facts.wait(&own.servers, Until::Promoted)?;
        facts.run(Step::Checkpoint(primary.address))?;
        Ok(format!("{} accepts writes for a drill", own.name))
    }

    /// Only a rewind from the other site undoes a drill. `--force` gives up commits, and must not
    /// also make those of a test real.
    pub(super) fn check_drill_is_undone(&self, server: &SiteView) -> Next<()> {
        let SiteView { name, site, .. } = &self.own;
        if !self.facts.drill.has(server.timeline)
            || site.other.is_empty()
            || bugs::on(Bug::DrillPromoted)
        {
            return Ok(());
        }
        refuse(
            format!(
                "site {name} still has the writes of a drill, which only site {} can undo",
                site.other
            ),
            "If that site is lost, restore a backup. Or keep these writes: run `pgraftctl site \
             detach`, promote this site by force, and make a new backup.",
        )
    }

    /// Ends the plan and the result of the end of a drill.
    fn unless_other_answers(&self) -> String {
        let other = &self.own.site.other;
        match self.other.as_ref().is_ok_and(|it| it.site.role == SiteRole::Primary) {
            true => String::new(),
            false => {
                format!("; WARNING: its writes stay until site {other} answers as the primary site")
            }
        }
    }

    pub(super) fn plan_end_of_drill(&self) -> Next<String> {
        let name = &self.own.name;
        match self.own.site.role {
            SiteRole::Drill => Ok(format!(
                "end the drill of site {name}, and undo its writes{}",
                self.unless_other_answers()
            )),
            SiteRole::Standby => holds(format!("site {name} is not in a drill")),
            _ => refuse(format!("site {name} is not in a drill"), ""),
        }
    }

    /// This does not need the other site. The servers are rewound when it answers.
    pub(super) fn end_drill(&mut self) -> Next<String> {
        let (warning, Sites { facts, own, .. }) = (self.unless_other_answers(), self);
        facts.set(own, own.site.with_role(SiteRole::Demoting))?;
        facts.wait(&own.servers, Until::Demoted)?;
        Ok(format!("{} is a standby site{warning}", own.name))
    }
}
