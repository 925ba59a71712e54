//! The beginnings of some stories of `make soak`, and whether its administrator knows all commands.

use std::path::Path;
use std::process::Command;

use pgraft_cluster::soak::{COMMANDS, Shape, Story, Wishes};
use pgraft_cluster::{Account, Install, repetitions};

/// The commands that `--help` lists after these words, each with all its words.
fn commands(pgraftctl: &Path, words: &[&str]) -> Vec<String> {
    let help = Command::new(pgraftctl).args(words).arg("--help").output().unwrap().stdout;
    let help = String::from_utf8(help).unwrap();
    let Some((_, list)) = help.split_once("\nCommands:\n") else { return vec![words.join(" ")] };
    let names = list.lines().map_while(|line| line.split_whitespace().next());
    let names = names.filter(|name| *name != "help");
    names.flat_map(|name| commands(pgraftctl, &[words, &[name]].concat())).collect()
}

#[test]
fn the_administrator_knows_every_command() {
    let install = Install::find(&Account::choose().unwrap()).unwrap();
    let mut commands = commands(&install.program("pgraftctl"), &[]);
    assert!(commands.iter().any(|command| command == "site promote"), "{commands:?}");
    commands.retain(|command| {
        !COMMANDS.iter().any(|known| format!("{} ", known.text).starts_with(&format!("{command} ")))
    });
    assert!(commands.is_empty(), "add {commands:?} to tests/cluster/src/soak/commands.rs");
}

/// Plays the first story that ends with a restore from the WAL archive. The seed names its folder.
fn play(shape: Shape, first_seed: u64) {
    let wishes = Wishes { shape: Some(shape), ..Wishes::default() };
    let mut story =
        (first_seed..).map(|seed| Story::draw(seed, &wishes)).find(Story::is_restored).unwrap();
    story.rounds.truncate(repetitions(2, usize::MAX));
    story.play().unwrap_or_else(|failure| panic!("seed {}: {failure}", story.seed));
}

#[test]
fn a_story_of_servers_finds_no_fault() {
    play(Shape::Servers, 1);
}

#[test]
fn a_story_with_a_witness_finds_no_fault() {
    play(Shape::Witness, 100);
}
