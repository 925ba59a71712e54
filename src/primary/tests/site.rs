//! The leader of a standby site.

use super::*;
use crate::cluster::site::NO_WAL;
use crate::cluster::{RoleChange, Site, SiteRole, Version};

#[test]
fn a_server_with_more_wal_leads_a_site_whose_end_is_unknown() {
    for (end, lsn, moves) in [(None, 200, true), (None, 100, false), (Some(NO_WAL), 200, false)] {
        let mut cluster = Cluster::with_primary(1);
        cluster.set_role(1, Some(PgRole::Standby));
        cluster.state.site = Site { role: SiteRole::Standby, end, ..Site::default() };
        let report = cluster.nodes.get_mut(&id(3)).unwrap().report.as_mut().unwrap();
        (report.wal_lsn, report.record_lsn, report.at_end_of_wal) = (lsn, lsn, true);
        let action = crate::primary::site::lead(&cluster.observed(), 0);
        assert_eq!(action, moves.then_some(Action::TransferLeadership(id(3))), "{end:?}, {lsn}");
    }
}

#[test]
fn more_wal_on_a_foreign_timeline_moves_the_lead_only_before_the_leader_receives_any() {
    for (named, receiving, moves) in [(1, false, false), (2, true, false), (2, false, true)] {
        let mut cluster = Cluster::with_primary(named);
        cluster.set_role(named, Some(PgRole::Standby));
        cluster.state.site = Site { role: SiteRole::Standby, end: None, ..Site::default() };
        for (node, lsn) in [(1, 100), (2, 100), (3, 200)] {
            let report = cluster.nodes.get_mut(&id(node)).unwrap().report.as_mut().unwrap();
            (report.timeline, report.wal_lsn, report.record_lsn) = (11, lsn, lsn);
            report.receiving = receiving;
        }
        let action = crate::primary::site::lead(&cluster.observed(), 0);
        let has_moved = action == Some(Action::TransferLeadership(id(3)));
        assert_eq!(has_moved, moves, "{named}, {receiving}: {action:?}");
    }
}

#[test]
fn a_delayed_leader_gives_way_to_an_equally_advanced_standby_with_priority_zero() {
    for (is_delayed, lsn, moves) in [(true, 100, true), (true, 200, false), (false, 100, false)] {
        let mut cluster = Cluster::with_primary(1);
        cluster.set_role(1, Some(PgRole::Standby));
        cluster.state.version = Version::V1_3;
        for node in [2, 3].map(id) {
            cluster.apply(Command::SetRoles { node, changes: vec![RoleChange::Priority(0)] });
        }
        cluster.state.site = Site { role: SiteRole::Standby, ..Site::default() };
        let own = cluster.nodes.get_mut(&id(1)).unwrap().report.as_mut().unwrap();
        (own.wal_lsn, own.is_delayed) = (lsn, is_delayed);
        let action = crate::primary::site::lead(&cluster.observed(), 0);
        assert_eq!(action, moves.then_some(Action::TransferLeadership(id(2))), "{lsn}");
    }
}

#[test]
fn a_drill_ends_before_it_leaves_its_timelines() {
    for (role, timeline, ends) in
        [(SiteRole::Drill, 10, false), (SiteRole::Drill, 11, true), (SiteRole::Primary, 11, false)]
    {
        let mut cluster = Cluster::with_primary(1);
        cluster.state.site.role = role;
        let action = crate::primary::site::name_for_promotion(&cluster.observed(), id(2), timeline);
        let site = cluster.state.site.with_role(SiteRole::Demoting);
        let end = Action::Propose(Command::SetSite { site, primary: None });
        assert_eq!(action == end, ends, "{role:?}, {timeline}");
    }
}
