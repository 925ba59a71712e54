//! The two sites in the state of the cluster.

use pgraft::cluster::SiteRole;

use super::findings::{DOCTOR, is_refused_login};
use super::status::Status;
use crate::model::cluster::SiteState;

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

    /// What is wrong between the sites, and the next command.
    pub fn problem(&self) -> Option<(String, &'static str)> {
        let (status, follows) = ("pgraftctl site status", self.follows());
        if !self.link.error.is_empty() {
            let next = match follows {
                _ if is_refused_login(&self.link.error) => DOCTOR,
                true => "pgraftctl site promote --dry-run",
                false => status,
            };
            return Some((
                format!("no contact with site {}: {}", self.other, self.link.error),
                next,
            ));
        }
        match (follows, self.link.other_role? == SiteRole::Primary) {
            // The advice for the former primary, or for its ramd, comes first.
            (true, false) if self.role == Some(SiteRole::Demoting) => {
                Some(("no site accepts writes; the primary here must restart first".to_owned(), ""))
            }
            (true, false) if self.link.diverged => Some((
                "no site accepts writes, and the sites are on different timelines".to_owned(),
                "pgraftctl site promote  # at the site whose commits are to stay; if that is \
                 refused, accept the loss: pgraftctl site promote --force",
            )),
            (true, false) => Some(("no site accepts writes".to_owned(), "pgraftctl site promote")),
            (false, true) => Some(("both sites are primary sites".to_owned(), status)),
            (true, _) if self.link.diverged => {
                Some(("this site does not follow the primary site".to_owned(), DOCTOR))
            }
            _ if self.link.diverged => {
                let problem = format!("site {} does not follow the primary site", self.other);
                Some((problem + "; see `pgraftctl status` there", status))
            }
            _ if self.role == Some(SiteRole::Promoting) => Some((
                "a promotion of this site has not ended".to_owned(),
                "pgraftctl site demote  # if it was interrupted",
            )),
            _ => None,
        }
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
            let (_, command) = site.problem().unwrap();
            assert!(command.starts_with("pgraftctl site promote"), "{command}");
            assert_eq!(command.ends_with("--force"), diverged, "{command}");
        }
    }
}
