//! Timeline history files such as `pg_wal/00000002.history`, and placeholders for unused timelines.
//!
//! A promotion begins the first timeline above the server's own that has no history file, neither
//! in `pg_wal` nor in the WAL archive (src/backend/access/transam/timeline.c, findNewestTimeLine).
//! pgraft's log assigns a timeline to each promotion, so that no two promotions begin the same one.
//! Lower numbers that were never used get a placeholder, a history that no server can follow. If
//! the archive has a history file of the assigned timeline, the promotion begins a later one, which
//! the leader then records in the log.
//!
//! A standby fetches the history file of each timeline up to that of its primary, so placeholders
//! stay after the promotion. If the promotion did not happen, they are removed before recovery
//! starts: PostgreSQL would choose the newest placeholder as the target and refuse to start.

use crate::bugs::{self, Bug};
use crate::cluster::{SWITCHES_MAX, Switch};
use crate::lsn::Lsn;

/// The longest history file that is read: a thousand lines with long reasons.
pub const HISTORY_BYTES_MAX: u64 = 512 << 10;

/// The environment variable with the latest timeline that ramd lets a starting standby follow,
/// even if that skips received WAL.
pub const CHECKED_VARIABLE: &str = "PGRAFT_CHECKED_TIMELINE";

/// The file in the data directory in which ramd notes the last timeline in the WAL archive, while
/// that is later than the primary's.
pub const ARCHIVED_FILE: &str = "pgraft.archived_timeline";

const MARK: &str = "# pgraft: placeholder";

/// The name of a timeline's history file in `pg_wal`.
pub fn file_name(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// The timeline whose history file has this name.
pub fn of_file_name(name: &str) -> Option<u32> {
    let digits = name.strip_suffix(".history")?;
    let upper = |b: u8| b.is_ascii_digit() || (b'A'..=b'F').contains(&b);
    if digits.len() != 8 || !digits.bytes().all(upper) {
        return None;
    }
    u32::from_str_radix(digits, 16).ok()
}

/// The content of a placeholder. Barman refuses a file without a switch. This one lies before all
/// WAL, so no server follows it. An archive may get it again, and accepts only the same content.
pub fn placeholder(timeline: u32) -> String {
    format!("{MARK}\n1\t0/1\ttimeline {timeline} was never used\n")
}

/// Whether this is the content of a placeholder.
pub fn is_placeholder(text: &str) -> bool {
    text.starts_with(MARK)
}

/// Whether the last switch in this history was made at a recovery target. PostgreSQL writes the
/// reason in English (src/backend/access/transam/xlogrecovery.c, getRecoveryStopReason).
pub fn ends_at_target(text: &str) -> bool {
    let reason = text.lines().rev().find_map(|line| line.splitn(3, '\t').nth(2)).unwrap_or("");
    ["before ", "after ", "at restore point ", "reached consistency"]
        .iter()
        .any(|begin| reason.starts_with(begin))
}

/// The placeholders of promotions that did not happen: those above every real history file and
/// above `current`. `files` has the timeline of each history file, and whether it is a placeholder.
pub fn stray(files: &[(u32, bool)], current: u32) -> Vec<u32> {
    let real = files.iter().filter(|(_, placeholder)| !placeholder).map(|&(number, _)| number);
    let newest = real.chain([current]).max().unwrap_or(current);
    let stray = files.iter().filter(|&&(number, placeholder)| placeholder && number > newest);
    stray.map(|&(number, _)| number).collect()
}

/// The placeholders at `timeline` and above. They must be removed before a promotion to `timeline`.
/// `files` has the timeline of each history file, and whether it is a placeholder.
pub fn placeholders_from(files: &[(u32, bool)], timeline: u32) -> Vec<u32> {
    let found = files.iter().filter(|&&(number, placeholder)| placeholder && number >= timeline);
    found.map(|&(number, _)| number).collect()
}

/// The timelines between `current` and `next` without a history file, which need a placeholder.
pub fn gaps(files: &[(u32, bool)], current: u32, next: u32) -> Vec<u32> {
    if bugs::on(Bug::NoPlaceholders) {
        return Vec::new();
    }
    (current + 1..next).filter(|number| files.iter().all(|(known, _)| known != number)).collect()
}

/// The failover that has undone changes which a consumer of logical decoding has received, if any.
/// The consumer asks for the changes after `start_lsn`. Its slot is older than each switch that it
/// has not confirmed, so a later `start_lsn` is from a timeline that was left, unless the consumer
/// has `started_on` a later timeline since.
pub fn switch_behind(
    history: &[Switch],
    confirmed_lsn: u64,
    started_on: u32,
    start_lsn: u64,
) -> Option<Switch> {
    let is_ahead = |switch: &&Switch| switch.timeline >= started_on && switch.ends >= confirmed_lsn;
    history.iter().find(is_ahead).copied().filter(|switch| start_lsn > switch.ends)
}

/// Parses a history file as PostgreSQL does. `None` if it is invalid, or longer than a position can
/// be.
pub fn parse(text: &str) -> Option<Vec<Switch>> {
    let mut switches: Vec<Switch> = Vec::new();
    for line in text.lines().map(str::trim_start) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut fields = line.split_ascii_whitespace();
        let timeline = fields.next()?.parse().ok()?;
        let Lsn(ends) = Lsn::parse(fields.next()?)?;
        let increases = switches.last().is_none_or(|last| last.timeline < timeline);
        if timeline == 0 || !increases || switches.len() == SWITCHES_MAX {
            return None;
        }
        switches.push(Switch { timeline, ends });
    }
    Some(switches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_reason_tells_a_restore_from_a_promotion() {
        let promotion = "1\t0/3000000\tno recovery target specified\n";
        for target in ["before 2026-12-24 18:00:00+00", "after LSN 0/5", "at restore point \"a\""] {
            // PostgreSQL adds an empty line after some reasons.
            let restore = format!("2\t0/4000000\t{target}\n\n");
            assert!(ends_at_target(&format!("{promotion}\n{restore}")));
            assert!(!ends_at_target(&format!("{restore}{promotion}")));
        }
        assert!(!ends_at_target("") && !ends_at_target(&placeholder(2)));
    }
    use proptest::prelude::*;

    #[test]
    fn a_history_is_parsed() {
        let text = "1\t0/3000148\tno recovery target specified\n\n# a comment\n\
                    2\tA/1C0000F0\tbefore 2000-01-01 00:00:00+00\n";
        let want = [(1, 0x300_0148), (2, 0xA_1C00_00F0)];
        let want = want.map(|(timeline, ends)| Switch { timeline, ends });
        assert_eq!(parse(text), Some(want.to_vec()));
        assert_eq!(parse(""), Some(vec![]));
        assert_eq!(parse(&placeholder(2)), Some(vec![Switch { timeline: 1, ends: 1 }]));
    }

    #[test]
    fn an_invalid_history_is_refused() {
        for text in ["1", "1 3000148", "x 0/1", "1 0/x", "1 0/123456789", "2 0/1\n1 0/2", "0 0/1"] {
            assert_eq!(parse(text), None, "{text}");
        }
        let long: String = (1..=SWITCHES_MAX + 1).map(|n| format!("{n} 0/{n:X}\n")).collect();
        assert_eq!(parse(&long), None);
    }

    #[test]
    fn a_consumer_must_not_start_after_a_switch_that_it_has_not_passed() {
        let history = [(1, 100), (2, 200)].map(|(timeline, ends)| Switch { timeline, ends });
        // The position of the slot, its last timeline, the start, and the switch that is behind.
        for (confirmed_lsn, started_on, start_lsn, behind) in [
            (50, 0, 0, None),
            (50, 0, 100, None),
            (50, 0, 101, Some(100)),
            (100, 1, 900, Some(100)),
            (50, 2, 150, None),
            (50, 2, 201, Some(200)),
            (101, 0, 200, None),
            (101, 0, 201, Some(200)),
            (50, 3, 900, None),
            (201, 0, 900, None),
        ] {
            let found = switch_behind(&history, confirmed_lsn, started_on, start_lsn);
            assert_eq!(found.map(|it| it.ends), behind, "{confirmed_lsn} {started_on} {start_lsn}");
        }
    }

    #[test]
    fn file_names_are_those_of_postgresql() {
        assert_eq!(file_name(26), "0000001A.history");
        assert_eq!(of_file_name("0000001A.history"), Some(26));
        for name in ["0000001a.history", "1A.history", "0000001A.history.ready", "000000+1.history"]
        {
            assert_eq!(of_file_name(name), None, "{name}");
        }
    }

    #[test]
    fn placeholders_above_the_newest_timeline_are_stray() {
        assert!(is_placeholder(&placeholder(2)));
        assert!(!is_placeholder("1\t0/1\tx"));
        assert_eq!(stray(&[(2, true), (3, true)], 1), [2, 3]);
        assert_eq!(stray(&[(2, true), (3, false), (4, true)], 1), [4]);
        assert_eq!(stray(&[(2, true)], 3), [0; 0]);
    }

    #[test]
    fn a_promotion_reserves_the_timelines_below_its_own() {
        let files = [(2, false), (4, true), (6, true), (7, false)];
        assert_eq!(gaps(&files, 2, 6), [3, 5]);
        assert_eq!(placeholders_from(&files, 6), [6]);
        assert_eq!(gaps(&files, 2, 3), [0; 0]);
    }

    proptest! {
        #[test]
        fn garbage_never_panics(text in ".{0,200}") {
            let _ = (parse(&text), of_file_name(&text));
        }

        #[test]
        fn text_that_resembles_a_history_never_panics(text in "[0-9A-F/ \t\n#]{0,100}") {
            let _ = parse(&text);
        }
    }
}
