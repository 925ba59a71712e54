//! Compares successive probes to find a standby at which the primary's WAL does not arrive.

use super::snapshot::ServerInfo;

const STREAM_NS_MAX: u64 = 5_000_000_000;
/// The time for a standby to connect, twice the default of `wal_retrieve_retry_interval`.
const CONNECT_NS_MAX: u64 = 10_000_000_000;
/// The time for a complete segment to be archived and restored.
const ARCHIVE_NS_MAX: u64 = 30_000_000_000;

#[derive(Default)]
pub struct Arrival {
    /// The end of the standby's WAL.
    end: u64,
    /// When `end` last moved, or was the end of the primary's WAL.
    had_all_ns: u64,
    /// When `end` last moved, was held by a delay, or was as late as an archive allows.
    had_segments_ns: u64,
    /// The replay position, and the last time that replay advanced or waited for the apply delay.
    replayed: (u64, u64),
}

impl Arrival {
    /// Sets [`ServerInfo::misses_wal`], [`ServerInfo::is_idle`] and
    /// [`ServerInfo::misses_segment`].
    pub fn judge(&mut self, info: &mut ServerInfo, primary_lsn: u64, now_ns: u64) {
        let end = info.received_lsn.max(info.lsn);
        let has_moved = std::mem::replace(&mut self.end, end) != end;
        if has_moved || end >= primary_lsn {
            self.had_all_ns = now_ns;
        }
        if info.is_delaying || info.lsn != self.replayed.0 {
            self.replayed = (info.lsn, now_ns);
        }
        // The replay stops before a record that ends in the segment that the primary still writes.
        let segment = |lsn: u64| lsn / info.segment_bytes.max(1);
        if has_moved
            || info.is_delaying
            || segment(end.saturating_sub(1)) + 1 >= segment(primary_lsn)
        {
            self.had_segments_ns = now_ns;
        }
        info.misses_wal = info.in_recovery && now_ns >= self.had_all_ns + STREAM_NS_MAX;
        info.is_idle = info.in_recovery && now_ns >= self.replayed.1 + CONNECT_NS_MAX;
        info.misses_segment = info.in_recovery && now_ns >= self.had_segments_ns + ARCHIVE_NS_MAX;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_lacks_nothing_while_it_waits_for_its_delay() {
        let mut arrival = Arrival::default();
        for (seconds, is_delaying, expected) in
            [(100, true, false), (200, true, false), (201, false, false), (300, false, true)]
        {
            let mut info = ServerInfo { in_recovery: true, is_delaying, ..ServerInfo::default() };
            arrival.judge(&mut info, 900, seconds * 1_000_000_000);
            assert_eq!([info.is_idle, info.misses_segment], [expected; 2], "{seconds}");
        }
    }

    #[test]
    fn only_a_complete_segment_is_expected_from_the_archive() {
        let mut arrival = Arrival::default();
        for (seconds, lsn, primary_lsn, expected) in [
            (100, 199, 199, (false, false)),
            (200, 199, 299, (true, false)),
            (201, 199, 300, (true, false)),
            (300, 199, 300, (true, true)),
            (301, 300, 400, (false, false)),
            (400, 300, 400, (true, true)),
        ] {
            let mut info =
                ServerInfo { in_recovery: true, lsn, segment_bytes: 100, ..ServerInfo::default() };
            arrival.judge(&mut info, primary_lsn, seconds * 1_000_000_000);
            assert_eq!((info.misses_wal, info.misses_segment), expected, "{seconds}");
        }
    }
}
