//! Finds the timeline of an abandoned promotion, or of a site that has lost its role, in the WAL
//! archive. A restore would follow it, and lose the later commits of the primary.

use std::sync::atomic::Ordering::Relaxed;

use pgraft::cluster::SiteRole;

use super::archive;
use super::monitor::Monitor;
use super::server::Server;
use super::sql::{Target, first_value, query};
use crate::base::daemon::Daemon;
use crate::base::error::SqlError;

/// The timeline that a restore would follow, if it is later than `timeline`.
pub fn in_archive(daemon: &Daemon, timeline: u32) -> Option<u32> {
    archive::later_timelines(daemon, &Server::new(daemon), timeline).last().map(|it| it.timeline)
}

/// Keeps [`Daemon::abandoned_timeline`] up to date.
#[derive(Default)]
pub struct Watch {
    /// The epoch and the other site's role when a search last found no later timeline.
    settled: Option<(u64, Option<SiteRole>)>,
}

impl Watch {
    /// Searches the archive only if the log has assigned a later timeline than that of this
    /// primary, or the other site may have begun one.
    pub fn run(&mut self, daemon: &Daemon, monitor: &Monitor) {
        let snapshot = monitor.latest();
        let page = snapshot.page.as_ref().ok().filter(|it| it.primary_id == snapshot.node_id);
        // The archive has only the timelines of the other site.
        let page = page.filter(|it| it.site.role != SiteRole::Drill);
        let other_role = daemon.site_link().other_role;
        let now = page.map(|page| (page.epoch, other_role)).filter(|it| self.settled != Some(*it));
        let info = snapshot.server.info.as_ref().filter(|info| !info.in_recovery);
        let found = now.zip(info).and_then(|(now, info)| {
            let is_expected = last_assigned(daemon)? > info.timeline;
            let may_exist = is_expected || other_role.is_some();
            let found = may_exist.then(|| in_archive(daemon, info.timeline)).flatten();
            self.settled = (found.is_none() && !is_expected).then_some(now);
            found
        });
        daemon.abandoned_timeline.store(found.unwrap_or(0), Relaxed);
    }
}

/// 0 if the extension is older than 1.3, or ramd may not ask.
fn last_assigned(daemon: &Daemon) -> Option<u32> {
    let (target, timeout) = (Target::local(daemon).ok()?, daemon.settings.probe_timeout);
    match query(&target, "SELECT pgraft_last_timeline()", timeout) {
        Err(SqlError::Server { sqlstate, .. }) if sqlstate.starts_with("42") => Some(0),
        rows => first_value(rows.ok()?)?.parse().ok(),
    }
}
