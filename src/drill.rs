//! The timelines of the drills of a standby site. Both sites have reserved their numbers, so
//! WAL on them is known to be that of a test, also before the log is known, and long afterwards.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::timeline_history::is_placeholder;

/// The file in the data directory. Each line has the first and the last timeline of a drill.
pub const FILE: &str = "pgraft.drill";

/// The timelines of all drills. A server may miss the end of one, and be down during the next.
#[derive(Clone, Debug, Default)]
pub struct Drill(pub Vec<RangeInclusive<u32>>);

impl Drill {
    /// The text of [`FILE`] with a new drill, or with a new end of the last one.
    pub fn text_with(&self, first: u32, last: u32) -> String {
        let earlier = self.0.iter().filter(|it| *it.start() != first).cloned();
        earlier.chain([first..=last]).map(|it| format!("{} {}\n", it.start(), it.end())).collect()
    }

    /// Reads the file of this data directory.
    pub fn of(data: &Path) -> Drill {
        let text = fs::read_to_string(data.join(FILE)).unwrap_or_default();
        let range = |(first, last): (&str, &str)| Some(first.parse().ok()?..=last.parse().ok()?);
        Drill(text.lines().filter_map(|line| range(line.split_once(' ')?)).collect())
    }

    /// Whether this timeline belongs to a drill.
    pub fn has(&self, timeline: u32) -> bool {
        self.0.iter().any(|timelines| timelines.contains(&timeline))
    }

    /// Whether a drill has written this file of a WAL directory. The placeholders for its
    /// timelines come from later promotions, and a restore needs them. `present` is the timeline
    /// of the server, or 0.
    pub fn has_written(&self, wal: &Path, name: &str, present: u32) -> bool {
        let is_placeholder = || {
            name.ends_with(".history")
                && fs::read_to_string(wal.join(name)).is_ok_and(|text| is_placeholder(&text))
        };
        let timeline = name.get(..8).and_then(|digits| u32::from_str_radix(digits, 16).ok());
        match !self.0.is_empty() && (name.ends_with(".partial") || is_placeholder()) {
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
        for (first, last) in [(3, 12), (30, 39), (30, 40)] {
            write(FILE, &Drill::of(data.path()).text_with(first, last));
        }
        assert_eq!(Drill::of(data.path()).0, [3..=12, 30..=40]);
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
