//! The timelines of the last drill of a standby site. Both sites have reserved their numbers, so
//! WAL on them is known to be that of a test, also before the log is known, and long afterwards.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::timeline_history::is_placeholder;

/// The file in the data directory with the first and the last timeline.
pub const FILE: &str = "pgraft.drill";

/// The timelines of the last drill. The default has none.
#[derive(Clone, Debug, Default)]
pub struct Drill(pub Option<RangeInclusive<u32>>);

impl Drill {
    /// The text of [`FILE`].
    pub fn text(first: u32, last: u32) -> String {
        format!("{first} {last}\n")
    }

    /// Reads the file of this data directory.
    pub fn of(data: &Path) -> Drill {
        let text = fs::read_to_string(data.join(FILE)).unwrap_or_default();
        let numbers = text.trim().split_once(' ');
        Drill(numbers.and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?)))
    }

    /// Whether this timeline belongs to the drill.
    pub fn has(&self, timeline: u32) -> bool {
        self.0.as_ref().is_some_and(|timelines| timelines.contains(&timeline))
    }

    /// Whether the drill has written this file of a WAL directory. The placeholders for its
    /// timelines come from later promotions, and a restore needs them. `present` is the timeline
    /// of the server, or 0.
    pub fn has_written(&self, wal: &Path, name: &str, present: u32) -> bool {
        let is_placeholder = || {
            name.ends_with(".history")
                && fs::read_to_string(wal.join(name)).is_ok_and(|text| is_placeholder(&text))
        };
        let timeline = name.get(..8).and_then(|digits| u32::from_str_radix(digits, 16).ok());
        match self.0.is_some() && (name.ends_with(".partial") || is_placeholder()) {
            true if self.has(present) => true,
            true if name.ends_with(".history") => false,
            _ => timeline.is_some_and(|timeline| self.has(timeline)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline_history::placeholder;

    #[test]
    fn only_the_files_of_the_drill_are_kept_from_the_archive() {
        let data = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| fs::write(data.path().join(name), text).unwrap();
        assert!(!Drill::of(data.path()).has(3));
        write(FILE, &Drill::text(3, 12));
        write("00000003.history", "1\t0/3000000\tno recovery target specified\n");
        write("00000002.history", &placeholder(2));
        write("00000004.history", &placeholder(4));
        // The file, and whether it is kept out during the drill and after a later promotion.
        for (name, expected) in [
            ("000000030000000000000003", [true, true]),
            ("00000003.history", [true, true]),
            ("000000010000000000000002", [false, false]),
            ("0000000D0000000000000003", [false, false]),
            ("000000010000000000000003.partial", [true, false]),
            ("00000002.history", [true, false]),
            ("00000004.history", [true, false]),
        ] {
            let has = |present| Drill::of(data.path()).has_written(data.path(), name, present);
            assert_eq!([3, 13].map(has), expected, "{name}");
        }
    }
}
