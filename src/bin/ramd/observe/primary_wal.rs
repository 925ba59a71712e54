//! The last known end of the primary's WAL. A lost primary reports nothing any more.

use super::page::Page;
use super::snapshot::ServerStatus;

/// For this long, a probe returns the position that a former primary has told the WAL receiver.
const MESSAGE_AGE_NS: u64 = 2_000_000_000;

#[derive(Clone, Copy, Debug, Default)]
pub struct PrimaryWal {
    /// The primary and its epoch. The page has a new primary a moment before its epoch and WAL.
    of: (u32, u64),
    /// Earlier probes may be about another primary.
    probes_from_ns: u64,
    lsn: u64,
}

impl PrimaryWal {
    /// Returns the last primary and the end of its WAL.
    pub fn observe(&mut self, page: Option<&Page>, own: &ServerStatus, now_ns: u64) -> (u32, u64) {
        if let Some(page) = page.filter(|page| page.primary_id != 0) {
            let of = (page.primary_id, page.epoch);
            if of != self.of {
                let probes_from_ns = if self.of.0 == 0 { 0 } else { now_ns + MESSAGE_AGE_NS };
                *self = PrimaryWal { of, probes_from_ns, lsn: 0 };
            }
            let reported = page.member(page.primary_id).map_or(0, |primary| primary.wal_lsn);
            let info = own.info.as_ref().filter(|_| own.probed_ns >= self.probes_from_ns);
            let told = info.filter(|info| info.streaming).map_or(0, |info| info.primary_lsn);
            self.lsn = self.lsn.max(reported).max(page.primary_lsn).max(told);
        }
        (self.of.0, self.lsn)
    }
}

#[cfg(test)]
mod tests {
    use pgraft::shmem::{Fence, View};

    use super::*;
    use crate::observe::snapshot::ServerInfo;

    #[test]
    fn a_position_is_kept_until_there_is_another_primary() {
        let mut known = PrimaryWal::default();
        for (seconds, (primary_id, epoch, primary_lsn), told, expected, case) in [
            (0, (2, 2, 800), 900, (2, 900), "the WAL receiver knows more"),
            (1, (2, 2, 0), 0, (2, 900), "the primary is lost"),
            (2, (0, 0, 0), 0, (2, 900), "the server starts"),
            (3, (1, 2, 800), 0, (1, 800), "the page is being written"),
            (3, (1, 3, 500), 0, (1, 500), "it is complete"),
            (4, (1, 3, 500), 900, (1, 500), "a message of the former primary"),
            (5, (1, 3, 500), 600, (1, 600), "one of the new primary"),
        ] {
            let view = View { epoch, primary_lsn, ..View::default() };
            let page = Page { view, fence: Fence::default(), primary_id };
            let info =
                Some(ServerInfo { primary_lsn: told, streaming: true, ..Default::default() });
            let probed_ns = seconds * 1_000_000_000;
            let own = ServerStatus { info, probed_ns, ..ServerStatus::default() };
            assert_eq!(known.observe(Some(&page), &own, probed_ns), expected, "{case}");
        }
    }
}
