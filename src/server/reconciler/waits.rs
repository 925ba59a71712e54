//! What the commits on a primary wait for. This also holds while no client commits.

use super::Server;
use crate::cluster::CommitWait;

/// A shorter time without progress is no wait.
const LONG_NS: u64 = 2_000_000_000;

/// What a primary knows about the standbys in its `synchronous_standby_names`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Quorum {
    /// Whether fewer of them stream than a commit needs.
    pub is_incomplete: bool,
    /// The end of the WAL that enough of them have.
    pub flushed_lsn: u64,
    /// The end of the WAL that enough of them have replayed.
    pub applied_lsn: u64,
    /// Whether `synchronous_commit` is `remote_apply` for the whole server.
    pub awaits_replay: bool,
    /// The end of the oldest commit that waits, and whether only for its replay.
    pub oldest_commit: Option<(u64, bool)>,
}

/// A position that is awaited, and since when it has been the same.
#[derive(Debug, Default)]
struct Stall(Option<(u64, u64)>);

impl Stall {
    fn lasts(&mut self, lsn: Option<u64>, now_ns: u64) -> bool {
        self.0 = lsn.map(|lsn| self.0.filter(|(same, _)| *same == lsn).unwrap_or((lsn, now_ns)));
        self.0.is_some_and(|(_, since_ns)| now_ns >= since_ns + LONG_NS)
    }
}

#[derive(Debug, Default)]
pub(super) struct Waits {
    flush: Stall,
    replay: Stall,
    commit: Stall,
}

impl Waits {
    pub(super) fn observe(&mut self, server: &Server) -> Option<CommitWait> {
        let Some(quorum) = server.synchronous.quorum.filter(|_| server.is_primary()) else {
            *self = Waits::default();
            return None;
        };
        let (now_ns, behind) =
            (server.now_ns, |lsn| Some(lsn).filter(|lsn| *lsn < server.record_lsn));
        let flush = self.flush.lasts(behind(quorum.flushed_lsn), now_ns);
        let replay = self.replay.lasts(behind(quorum.applied_lsn), now_ns);
        let commit = self.commit.lasts(quorum.oldest_commit.map(|(lsn, _)| lsn), now_ns);
        let is_received = quorum.oldest_commit.is_some_and(|(_, is_received)| is_received);
        match () {
            () if quorum.is_incomplete => Some(CommitWait::Standbys),
            () if flush || (commit && !is_received) => Some(CommitWait::Receipt),
            () if quorum.awaits_replay && (replay || commit) => Some(CommitWait::Replay),
            () => commit.then_some(CommitWait::ReplayOfSome),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::primary;
    use super::CommitWait::*;
    use super::*;

    #[test]
    fn commits_wait_if_the_standbys_are_missing_or_make_no_progress() {
        // A change of an idle primary whose last record is at 100, and the wait now and later.
        type Change = fn(&mut Quorum);
        let table: [(Change, _, _); 8] = [
            (|_| {}, None, None),
            (|it| it.is_incomplete = true, Some(Standbys), Some(Standbys)),
            (|it| it.flushed_lsn = 99, None, Some(Receipt)),
            (|it| it.applied_lsn = 99, None, None),
            (|it| (it.applied_lsn, it.awaits_replay) = (99, true), None, Some(Replay)),
            (|it| it.oldest_commit = Some((90, false)), None, Some(Receipt)),
            (|it| it.oldest_commit = Some((90, true)), None, Some(ReplayOfSome)),
            (
                |it| (it.oldest_commit, it.awaits_replay) = (Some((9, true)), true),
                None,
                Some(Replay),
            ),
        ];
        for (row, (change, now, later)) in table.into_iter().enumerate() {
            let (mut server, mut waits) =
                (Server { record_lsn: 100, ..primary() }, Waits::default());
            let quorum = Quorum { flushed_lsn: 120, applied_lsn: 120, ..Quorum::default() };
            change(server.synchronous.quorum.insert(quorum));
            assert_eq!(waits.observe(&server), now, "row {row}");
            server.now_ns += LONG_NS;
            assert_eq!(waits.observe(&server), later, "row {row}");
        }
    }

    #[test]
    fn a_standby_that_is_behind_but_advances_is_no_wait() {
        let (mut server, mut waits) = (Server { record_lsn: 100, ..primary() }, Waits::default());
        for flushed_lsn in 1..5 {
            server.synchronous.quorum = Some(Quorum { flushed_lsn, ..Quorum::default() });
            server.now_ns += LONG_NS;
            assert_eq!(waits.observe(&server), None);
        }
    }
}
