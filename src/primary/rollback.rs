//! Recognizes a primary whose whole machine was rolled back to a snapshot, or is an older clone.
//! Unlike in [`crate::older_copy`], only the other nodes remember how much WAL it had.

use crate::cluster::{PgRole, Primary, ServerReport, WalPositions};

/// Returns a WAL position that a standby has replayed, if the primary now reports less WAL. The
/// report may be outdated, so the caller must check the present position of the server.
///
/// Neither of a standby's two positions is enough. The primary also reports WAL that a crash may
/// lose, and the standby may have another timeline of the same number.
pub fn missing_wal<'a>(
    named: Primary,
    own: &ServerReport,
    standbys: impl Iterator<Item = &'a WalPositions>,
) -> Option<u64> {
    let writes = own.pg_role == Some(PgRole::Primary) && own.timeline == named.timeline;
    standbys
        .filter(|it| it.epoch == named.epoch && it.own_timeline == named.timeline)
        .filter(|it| !it.is_incomplete)
        .map(|it| it.own_lsn.min(it.primary_lsn))
        .max()
        .filter(|lsn| writes && *lsn > own.wal_lsn.max(own.record_lsn))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::NodeId;

    #[test]
    fn only_wal_that_the_primary_has_reported_and_a_standby_has_replayed_is_missing() {
        let named = Primary { node: NodeId::new(1).unwrap(), epoch: 3, timeline: 2 };
        type Change = fn(&mut ServerReport, &mut WalPositions);
        let cases: [(&str, Change, Option<u64>); 9] = [
            ("a rollback", |_, _| {}, Some(80)),
            ("a crash has lost unflushed WAL", |_, it| it.own_lsn = 50, None),
            ("the standby reports sooner", |_, it| it.primary_lsn = 50, None),
            ("a new record is not flushed yet", |own, _| own.record_lsn = 80, None),
            ("a restore", |own, _| own.timeline = 3, None),
            ("crash recovery", |own, _| own.pg_role = None, None),
            ("a standby that has diverged", |_, it| it.own_timeline = 1, None),
            ("a standby that was down", |_, it| it.epoch = 2, None),
            ("a standby that only needs that WAL", |_, it| it.is_incomplete = true, None),
        ];
        for (what, change, missing) in cases {
            let (mut own, mut it) = (ServerReport::default(), WalPositions::default());
            (own.pg_role, own.timeline, own.wal_lsn) = (Some(PgRole::Primary), 2, 50);
            (it.epoch, it.primary_lsn, it.own_timeline, it.own_lsn) = (3, 80, 2, 90);
            change(&mut own, &mut it);
            assert_eq!(missing_wal(named, &own, [it].iter()), missing, "{what}");
        }
    }
}
