//! The two sites in the state of the cluster.

use pgraft::cluster::SiteRole;

use super::advice::DOCTOR;
use super::status::Status;
use crate::model::cluster::SiteState;
use crate::model::problem::{Finding, found};

impl SiteState {
    /// `None` for a cluster without another site.
    pub fn of(status: &Status) -> Option<SiteState> {
        let site = &status.page.as_ref().ok().or(status.stand_in.as_ref())?.site;
        (site.follows() || !site.other.is_empty()).then(|| SiteState {
            role: Some(site.role),
            generation: site.generation,
            other: site.other.clone(),
            streams: site.streams,
            link: status.site_link.clone(),
        })
    }

    /// What is wrong between the sites.
    pub fn problem(&self) -> Option<Finding> {
        if self.role == Some(SiteRole::Drill) {
            return Some(found::InDrill());
        } else if self.link.other_role == Some(SiteRole::Drill) {
            return Some(found::OtherSiteInDrill(&self.other));
        } else if !self.link.error.is_empty() {
            let next = match self.follows() {
                _ if self.link.is_refused => DOCTOR,
                true => "pgraftctl site promote --dry-run",
                false => "pgraftctl site status",
            };
            return Some(found::NoSiteContact(&self.other, &self.link.error, next));
        }
        Some(match (self.follows(), self.link.other_role? == SiteRole::Primary) {
            // The advice for the former primary, or for its ramd, comes first.
            (true, false) if self.role == Some(SiteRole::Demoting) => found::SiteDemoting(),
            (true, false) if self.link.diverged => found::SitesDiverged(),
            (true, false) => found::NoPrimarySite(),
            (false, true) => found::TwoPrimarySites(),
            (true, _) if self.link.diverged => found::SiteDoesNotFollow(),
            _ if self.link.diverged => found::OtherSiteDoesNotFollow(&self.other),
            _ => (self.role == Some(SiteRole::Promoting)).then(found::SitePromoting)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn force_is_offered_only_if_two_standby_sites_are_on_different_timelines() {
        for diverged in [false, true] {
            let mut site = SiteState { role: Some(SiteRole::Standby), ..SiteState::default() };
            (site.link.other_role, site.link.diverged) = (Some(SiteRole::Standby), diverged);
            let command = site.problem().unwrap().command;
            assert!(command.starts_with("pgraftctl site promote"), "{command}");
            assert_eq!(command.ends_with("--force"), diverged, "{command}");
        }
    }
}
