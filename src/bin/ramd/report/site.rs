//! The two sites in the state of the cluster, and in the metrics.

use pgraft::cluster::SiteRole;
use pgraft::metrics::Metric;

use super::status::Status;
use crate::model::cluster::{SiteLink, SiteState};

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
        let writes = self.link.other_role.map(|role| role == SiteRole::Primary);
        match (self.follows(), writes) {
            _ if !self.link.error.is_empty() => Some((
                format!("no contact with site {}: {}", self.other, self.link.error),
                if self.follows() {
                    "pgraftctl site promote --dry-run"
                } else {
                    "pgraftctl site status"
                },
            )),
            (true, Some(false)) => {
                Some(("no site accepts writes".to_owned(), "pgraftctl site promote"))
            }
            (false, Some(true)) => {
                Some(("both sites are primary sites".to_owned(), "pgraftctl site status"))
            }
            _ => None,
        }
    }

    pub fn metrics(&self) -> impl Iterator<Item = Metric> + use<> {
        let SiteLink { lag_bytes, lag_seconds, .. } = &self.link;
        let bytes = "Known WAL of the primary site that the standby site lacks";
        let seconds = "Time since the standby site was last known to have all WAL";
        [
            Some(Metric::flag(
                "ramd_site_standby",
                self.follows(),
                "Whether this is the standby site",
            )),
            Some(Metric::flag(
                "ramd_site_problem",
                self.problem().is_some(),
                "Whether the sites lack contact, or have one role",
            )),
            lag_bytes.map(|lag| Metric::gauge("ramd_site_lag_bytes", lag as f64, bytes)),
            lag_seconds.map(|lag| Metric::gauge("ramd_site_lag_seconds", lag, seconds)),
        ]
        .into_iter()
        .flatten()
    }
}
