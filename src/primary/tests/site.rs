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
    for (last, ends) in [(2, false), (9, false), (10, true)] {
        let mut cluster = Cluster::with_primary(1);
        cluster.state.version = Version::V1_4;
        cluster.state.site.role = SiteRole::Drill;
        cluster.apply(Command::ReserveTimelines { last });
        let now = cluster.observed();
        assert_eq!(crate::primary::site::must_follow(&now), ends, "{last}");
        if ends {
            let site = now.cluster.site.with_role(SiteRole::Demoting);
            let end = Action::Propose(Command::SetSite { site, primary: None });
            assert_eq!(crate::primary::site::lead(&now, 0), Some(end));
        }
    }
}
