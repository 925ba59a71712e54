//! Reads `habits.txt`, the table of ordinary settings, objects and files.

use crate::random::Random;

const TABLE: &str = include_str!("habits.txt");
const KEYS: [&str; 12] = [
    "group",
    "initdb",
    "conf",
    "sql",
    "sh",
    "keeps",
    "pgraftctl",
    "busy",
    "crowd",
    "holds",
    "often",
    "since",
];

/// A paragraph of the table.
#[derive(Clone, Copy, Debug)]
pub struct Habit(&'static str);

impl Habit {
    /// All habits.
    pub fn all() -> Vec<Habit> {
        TABLE.split("\n\n").filter(|text| !text.starts_with('#')).map(Habit).collect()
    }

    /// Its name.
    pub fn name(self) -> &'static str {
        self.0.split([' ', '\n']).next().unwrap_or_default()
    }

    /// The values of a key.
    pub(super) fn lines(self, key: &'static str) -> impl Iterator<Item = &'static str> {
        assert!(KEYS.contains(&key));
        self.0
            .lines()
            .filter_map(move |line| line.trim_start().strip_prefix(key)?.strip_prefix(": "))
    }
}

/// About twelve habits, and at most one of each group.
pub(super) fn draw(random: &mut Random) -> Vec<Habit> {
    let (mut all, mut groups) = (Habit::all(), Vec::new());
    let count = all.len() as u64;
    all.retain(|habit| {
        let one_in = habit.lines("often").find_map(|number| number.parse().ok());
        let is_free = habit.lines("group").all(|group| !groups.contains(&group));
        let is_drawn = random.one_in(one_in.unwrap_or(count / 11)) && is_free;
        groups.extend(habit.lines("group").filter(|_| is_drawn));
        is_drawn
    });
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_the_table_has_a_known_key() {
        for habit in Habit::all() {
            let known: usize = KEYS.iter().map(|key| habit.lines(key).count()).sum();
            assert_eq!(known, habit.0.lines().count() - 1, "{}", habit.name());
        }
    }
}
