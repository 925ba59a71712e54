//! Tests of ramd's decisions. In a script, a line with `>` describes a case, and the steps that
//! ramd takes follow it. `UPDATE_EXPECT=1 cargo test --test repair` rewrites those: commit the
//! result only if you can explain the difference.

mod all_answers;
mod archive;
mod policy;
mod recovery;
mod server;
mod sites;
mod turn;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::Path;

use pgraft::repair::{Fault, Known};

/// The words of a case: `name`, or `name=value`. Values that are separated by commas are the
/// answers to a step in turn, and the last one stays.
struct Case {
    words: BTreeMap<String, Vec<String>>,
    unused: Vec<String>,
    steps: Vec<String>,
}

impl Case {
    fn new(line: &str) -> Case {
        let word = |word: &str| {
            let (name, values) = word.split_once('=').unwrap_or((word, "yes"));
            (name.to_owned(), values.split(',').map(str::to_owned).collect())
        };
        let words: BTreeMap<_, _> = line.split_whitespace().map(word).collect();
        Case { unused: words.keys().cloned().collect(), words, steps: Vec::new() }
    }

    fn all(&mut self, name: &str) -> Vec<String> {
        self.unused.retain(|word| word != name);
        self.words.get(name).cloned().unwrap_or_default()
    }

    fn value(&mut self, name: &str) -> Option<String> {
        let first = self.all(name).into_iter().next()?;
        self.words.get_mut(name).filter(|values| values.len() > 1).map(|values| values.remove(0));
        Some(first)
    }

    fn has(&mut self, name: &str) -> bool {
        self.value(name).is_some()
    }

    /// Notes a step. Returns the word that the case has for it, which fails if it is `fails`.
    fn step(&mut self, text: &str) -> Known<Option<String>> {
        let name = text.trim_start_matches("ask ").split([' ', '(']).next().unwrap_or_default();
        let value = self.value(name);
        self.steps.push(value.iter().fold(text.to_owned(), |text, is| format!("{text}: {is}")));
        match value.as_deref() {
            Some("fails") => Err(fault(&format!("{name} has failed"))),
            _ => Ok(value),
        }
    }
}

fn fault(message: &str) -> Fault {
    (message, "").into()
}

fn result(result: Known<impl Debug>) -> String {
    result.map_or_else(|fault| format!("failed: {}", fault.message), |done| format!("{done:?}"))
}

/// Plays each case of a script, and compares the steps and the result.
fn check_script(name: &str, play: impl Fn(&mut Case) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/repair").join(name);
    let (expected, mut played) = (fs::read_to_string(&path).unwrap(), String::new());
    for line in expected.lines().filter(|line| !line.starts_with("  ")) {
        played += &format!("{line}\n");
        if let Some(words) = line.strip_prefix('>') {
            let mut case = Case::new(words);
            let result = play(&mut case);
            assert!(case.unused.is_empty(), "{line}: {:?} has no effect", case.unused);
            played.extend(case.steps.iter().map(|step| format!("  {step}\n")));
            played += &format!("  = {result}\n");
        }
    }
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        return fs::write(path, played).unwrap();
    }
    for (number, (played, expected)) in (1..).zip(played.lines().zip(expected.lines())) {
        assert_eq!(played, expected, "{name}:{number}");
    }
    assert_eq!(played, expected);
}
