//! What a change of the sites would do, or why it is refused.

use pgraft::cluster::SiteRole;
use pgraft::lsn::Lsn;

use super::{Sites, has_all, refuse};
use crate::base::clock::iso8601;
use crate::base::error::{Error, Result};
use crate::model::change::SiteChange;
use crate::observe::settings;
use crate::observe::site::SiteView;

const FORCE: &str =
    "Make sure that its servers are down, or that no client reaches them. Then add --force.";

/// Fails unless the cluster with this name can be the second site of `other`.
pub fn check_pairing(name: &str, other: &SiteView) -> Result<()> {
    let theirs = &other.name;
    if theirs == name {
        return refuse(
            format!("both clusters have the name \"{name}\""),
            "Each site needs its own raft_cluster_id.",
        );
    }
    if !["", name].contains(&&*other.site.other) {
        return refuse(
            format!("site {theirs} is paired with site {}", other.site.other),
            "Run `pgraftctl site detach` there.",
        );
    }
    Ok(())
}

impl Sites<'_> {
    /// What the change would do, or why it is refused.
    pub fn plan(&self) -> Result<String> {
        let name = &self.own.name;
        match *self.change {
            SiteChange::Promote { force } => Ok(self.plan_promotion(force)? + &self.differences()),
            SiteChange::Demote { force, .. } => self.plan_demotion(force),
            SiteChange::Detach if self.own.site.other.is_empty() => Err(Error::NoOtherSite),
            SiteChange::Detach => Ok(format!(
                "make site {name} forget site {}, so that neither checks the other",
                self.own.site.other
            )),
        }
    }

    /// A warning about the settings that change for the applications with a promotion.
    fn differences(&self) -> String {
        let now = self.other.as_ref().ok().and_then(|other| {
            settings::differences(self.daemon, [&self.own.address, &other.address]).ok()
        });
        match now.unwrap_or_else(|| self.daemon.site_link().differences.clone()).join(", ") {
            names if names.is_empty() => names,
            names => format!("; WARNING: the sites differ in {names}"),
        }
    }

    fn plan_promotion(&self, force: bool) -> Result<String> {
        let (own, name) = (&self.own, &self.own.name);
        if !own.site.follows() {
            return refuse(format!("site {name} is the primary site already"), "");
        }
        if !own.is_candidate {
            return refuse(
                "the roles allow no running server here to be promoted",
                "See `pgraftctl node`.",
            );
        }
        let why = match &self.other {
            Err(error @ Error::NotPaired(_)) => {
                return refuse(
                    error.to_string(),
                    "To use this cluster by itself, run `pgraftctl site detach`.",
                );
            }
            Err(error) => format!("the other site does not answer ({error})"),
            Ok(other) if !other.leads => format!("site {} has no leader", other.name),
            Ok(other) if other.site.role == SiteRole::Promoting => {
                return refuse(
                    format!("site {} is being promoted", other.name),
                    "If that was interrupted, run `pgraftctl site demote` there.",
                );
            }
            Ok(other) if other.site.role == SiteRole::Standby && other.site.end.is_none() => {
                format!("site {} has lost its last primary", other.name)
            }
            Ok(other) if force && other.site.role == SiteRole::Standby && !has_all(own, other) => {
                format!("site {} has more WAL", other.name)
            }
            Ok(other) => {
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
            .daemon
            .site_link()
            .lag_bytes
            .map_or(String::new(), |bytes| format!(" (at least {bytes} bytes)"));
        let (best, silent) = self.most_advanced();
        let mut loss = format!("its WAL after {}{known} is lost{time}", Lsn(best.lsn));
        for server in silent {
            loss += &format!("; WARNING: {server} may have more, so start it first if you can");
        }
        if force {
            Ok(format!("promote site {name} although {why}; {loss}"))
        } else {
            refuse(format!("{why}; with a promotion, {loss}"), FORCE)
        }
    }

    fn plan_demotion(&self, force: bool) -> Result<String> {
        let (own, name) = (&self.own, &self.own.name);
        let is_new = matches!(self.change, SiteChange::Demote { follow: Some(_), .. });
        let other = match &self.other {
            Ok(other) => other,
            Err(_) if force && !is_new => {
                return Ok(format!("make {name} a standby site, without a check"));
            }
            Err(error) => {
                return refuse(
                    error.to_string(),
                    "Name one of its servers with --follow, or use --force to do without a check.",
                );
            }
        };
        let theirs = &other.name;
        check_pairing(name, other)?;
        if other.system_identifier != own.system_identifier {
            return refuse(format!("site {theirs} holds another database cluster"), "");
        }
        let writes = !own.site.follows() && own.is_named;
        if writes && !other.site.follows() && other.site.generation <= own.site.generation && !force
        {
            return refuse(
                format!("both sites accept writes, and those of site {name} would be undone"),
                "If you want that, add --force.",
            );
        }
        let warning = if other.site.follows() {
            "; WARNING: no site accepts writes until one is promoted"
        } else {
            ""
        };
        Ok(format!("make site {name} follow site {theirs}{warning}"))
    }
}
