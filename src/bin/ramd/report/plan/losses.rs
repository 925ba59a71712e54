//! What a change would destroy. Each loss completes the sentence "this destroys ...". It has no
//! number that changes often, because a user confirms it.

use std::collections::BTreeMap;

use pgraft::cluster::{PgRole, keeps_wal};
use pgraft::shmem::MemberView;

use super::name;
use crate::observe::page::Page;

/// The usable persistent slots of a server by their names, without those of pgraft.
pub type Slots = BTreeMap<String, Slot>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Slot {
    /// The OID of its database; `None` for a physical slot.
    pub database: Option<u32>,
    /// The oldest WAL that it keeps, if it keeps any.
    pub restart_lsn: Option<u64>,
}

/// The slots of a primary of which its successor has no usable copy.
pub fn of_slots(slots: &Slots, copies: &Slots) -> Vec<String> {
    let loss = |(name, slot): (&String, &Slot)| {
        let copy = copies.get(name).filter(|copy| copy.database == slot.database);
        match (copy, slot.database, slot.restart_lsn) {
            (None, Some(_), _) => Some(format!("logical slot {name}")),
            (None, None, _) => Some(format!("physical slot {name}")),
            // A new copy of the server has no WAL from before its beginning.
            (Some(copy), None, Some(needed))
                if !copy.restart_lsn.is_some_and(|lsn| keeps_wal(lsn, needed)) =>
            {
                Some(format!("WAL that physical slot {name} still needs"))
            }
            _ => None,
        }
    };
    slots.iter().filter_map(loss).collect()
}

/// No standby has the rows of unlogged tables, and a primary loses them when it becomes a standby.
pub fn of_unlogged_tables(databases: &[String]) -> Vec<String> {
    databases.iter().map(|it| format!("the rows of unlogged tables in database {it}")).collect()
}

/// The loss if a primary does not say what it has.
pub fn unknown(primary: &str) -> String {
    format!("any slots and unlogged rows of {primary}, whose server does not tell which it has")
}

/// The WAL of a standby that a repair would remove, as after the restore of an earlier state on the
/// primary. The WAL of a former primary was given up when it was replaced.
pub fn of_standby(page: &Page, standby: &MemberView) -> Option<String> {
    let is_standby = standby.pg_role == Some(PgRole::Standby) && standby.id != page.primary_id;
    let timeline = |id| page.presence(id).map(|it| it.timeline).filter(|it| *it != 0);
    let (own, theirs) = (timeline(standby.id)?, timeline(page.primary_id));
    let may_differ = match page.branch_lsn_of(standby.id) {
        Some(branch) => standby.wal_lsn > branch,
        // The log learns of the timeline of a restore a moment after the restore has ended.
        None => theirs.is_some() || page.has_foreign_timeline(standby.id),
    };
    // The log of a standby site does not have the timelines of the other site.
    (is_standby && !page.site.follows() && Some(own) != theirs && may_differ)
        .then(|| format!("the WAL of {} that the primary lacks", name(standby)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::samples::{page_of, primary};
    use pgraft::shmem::{Presence, Standing};

    #[test]
    fn a_slot_is_lost_unless_its_copy_can_take_its_place() {
        let logical = |database| Slot { database: Some(database), restart_lsn: Some(1) };
        let physical = |restart_lsn| Slot { database: None, restart_lsn };
        let (early, late) = (Some(1 << 24), Some(2 << 24));
        let wal = Some("WAL that physical slot s still needs");
        for (slot, copy, expected) in [
            (logical(5), Some(logical(5)), None),
            (logical(5), None, Some("logical slot s")),
            (logical(5), Some(logical(6)), Some("logical slot s")),
            (logical(5), Some(physical(early)), Some("logical slot s")),
            (physical(late), Some(physical(early)), None),
            (physical(None), Some(physical(late)), None),
            (physical(None), None, Some("physical slot s")),
            (physical(early), Some(physical(late)), wal),
            (physical(early), Some(physical(None)), wal),
        ] {
            let named = |slot: Option<Slot>| Slots::from_iter(slot.map(|it| ("s".to_owned(), it)));
            let lost = of_slots(&named(Some(slot.clone())), &named(copy.clone()));
            assert_eq!(lost, Vec::from_iter(expected), "{slot:?} and {copy:?}");
        }
    }

    #[test]
    fn only_a_standby_that_may_have_passed_the_fork_loses_wal() {
        use PgRole::{Primary, Standby};
        // The role, the timeline and the WAL of node 2, and the fork in the log.
        for (role, timeline, lsn, fork, is_lost) in [
            (Standby, 2, 200, 0, false),
            (Standby, 1, 100, 100, false),
            (Standby, 1, 200, 100, true),
            (Standby, 1, 200, 0, true),
            (Primary, 1, 200, 100, false),
        ] {
            let mut status = primary();
            let page = page_of(&mut status);
            let presence = |(id, timeline)| Presence { id, timeline, ..Presence::default() };
            page.view.presences = [(1, 2), (2, timeline)].map(presence).into();
            page.view.standings = [1, 2].map(|id| Standing { id, ..Standing::default() }).into();
            page.view.branch_lsns = vec![0, fork];
            (page.view.members[1].pg_role, page.view.members[1].wal_lsn) = (Some(role), lsn);
            let loss = of_standby(page, &page.members[1]);
            assert_eq!(loss.is_some(), is_lost, "{role:?} at {timeline}, {lsn} and {fork}");
        }
    }
}
