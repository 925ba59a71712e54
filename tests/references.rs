//! Generates the reference pages of the manual, and fails if they are stale. Everything below the
//! marker of a page is generated; `UPDATE_EXPECT=1 cargo test documented` rewrites it.
#![cfg(feature = "ramd")]

mod pages;

use std::os::unix::process::CommandExt;
use std::process::Command;

use pages::{check, markdown, table};
use pgraft::cluster::PgRole;
use pgraft::shmem::{Counter, MemberView, PeerCounters, Standing, StatusPage, View};

/// The keys of a sample file, by section. Unit tests compare the samples with the code.
fn settings(sample: &str) -> String {
    let mut sections: Vec<(String, Vec<[String; 3]>)> = Vec::new();
    for paragraph in sample.split("\n\n").skip(1) {
        let (comments, keys): (Vec<_>, Vec<_>) =
            paragraph.lines().partition(|line| line.starts_with("# "));
        let comment = comments.iter().map(|line| &line[2..]).collect::<Vec<_>>().join(" ");
        if keys.is_empty() {
            // A heading is one line; a longer comment repeats what the manual says elsewhere.
            let heading = comment.split(" (").next().unwrap_or_default().to_owned();
            sections.extend((comments.len() == 1).then_some((heading, Vec::new())));
            continue;
        }
        let cells = |line: &&str| {
            let (key, value) = line.trim_start_matches('#').split_once('=').expect(line);
            // If the comment names the default, the value is only an example.
            let default = match value.trim() {
                _ if comment.contains("Required.") => "required".to_owned(),
                _ if comment.contains("Default:") => "see meaning".to_owned(),
                "" => "none".to_owned(),
                value => format!("`{value}`"),
            };
            (format!("`{}`", key.trim()), default)
        };
        let (keys, defaults): (Vec<_>, Vec<_>) = keys.iter().map(cells).unzip();
        let meaning = markdown(&comment.replace(" Required.", ""));
        let (_, rows) = sections.last_mut().expect("a heading");
        rows.push([keys.join("<br>"), defaults.join("<br>"), meaning]);
    }
    let section =
        |(name, rows)| format!("\n### {name}\n") + &table(["key", "default", "meaning"], rows);
    sections.into_iter().map(section).collect()
}

#[test]
fn the_keys_of_both_configuration_files_are_documented() {
    let pgraft = settings(include_str!("../conf/pgraft.conf"));
    check("docs/configuration.md", "conf/pgraft.conf", &pgraft);
    check("docs/ramd.md", "conf/ramd.conf", &settings(include_str!("../conf/ramd.conf")));
}

/// The output of `--help` for one command.
struct Help(String);

impl Help {
    fn of(command: &[&str]) -> Help {
        let mut program = Command::new(env!("CARGO_BIN_EXE_ramd"));
        let output = program.arg0("pgraftctl").args(command).arg("--help").output().expect("ramd");
        assert!(output.status.success(), "{command:?}: {output:?}");
        Help(String::from_utf8(output.stdout).expect("UTF-8"))
    }

    /// The names and descriptions below a heading such as `Options:`. A description follows its
    /// name on the same line, or on further lines with a deeper indentation.
    fn entries(&self, heading: &str) -> Vec<[String; 2]> {
        let lines = self.0.lines().skip_while(|line| *line != heading).skip(1);
        let lines = lines.filter(|line| !line.trim().is_empty());
        let mut entries: Vec<[String; 2]> = Vec::new();
        for line in lines.take_while(|line| line.starts_with(' ')) {
            let (is_continued, line) = (line.starts_with("        "), line.trim());
            let (name, text) = line.split_once("  ").unwrap_or((line, ""));
            match entries.last_mut() {
                Some([_, description]) if is_continued => *description += &format!(" {line}"),
                _ => entries.push([name.to_owned(), text.to_owned()]),
            }
        }
        entries.retain(|[name, _]| name != "help" && name != "-h, --help");
        entries.into_iter().map(|[name, text]| [name, without_values(text.trim())]).collect()
    }
}

/// clap shows the present value of an environment variable.
fn without_values(description: &str) -> String {
    let Some((before, rest)) = description.split_once("[env: ") else { return description.into() };
    let (variable, rest) = rest.split_once('=').expect("a value");
    format!("{before}[env: {variable} ]{}", rest.split_once(']').expect("an end").1)
}

fn options(entries: impl IntoIterator<Item = [String; 2]>) -> String {
    let row = |[name, text]: [String; 2]| {
        [
            format!("`{name}`"),
            markdown(&text).replace(" ]", "]").replace('[', "(").replace(']', ")"),
        ]
    };
    table(["option", "meaning"], entries.into_iter().map(row))
}

/// A section for this command, or for each of its subcommands.
fn commands(command: &[&str], common: &[[String; 2]]) -> String {
    let help = Help::of(command);
    let subcommands = help.entries("Commands:");
    let section = |[name, _]: &[String; 2]| commands(&[command, &[name]].concat(), common);
    let sections = String::from_iter(subcommands.iter().map(section));
    // `upgrade` has both.
    if !sections.is_empty() && !help.0.contains("--json") {
        return sections;
    }
    let (about, rest) = help.0.split_once("\n\nUsage: ").expect("the usage");
    let about = markdown(&about.replace("\n\n", ". ").replace("..", "."));
    let usage = rest.lines().next().unwrap_or_default();
    let own = [help.entries("Arguments:"), help.entries("Options:")].concat().into_iter();
    let own = options(own.filter(|entry| !entry[1].is_empty() && !common.contains(entry)));
    let (name, about) = (command.join(" "), about.trim_end_matches('.'));
    format!("\n## {name}\n\n{about}.\n\n    {usage}\n{own}{sections}")
}

#[test]
fn the_commands_of_pgraftctl_are_documented() {
    // This command has no options of its own.
    let common = Help::of(&["join"]).entries("Options:");
    let head = "\n## Common options\n\nMost commands have these options.\n";
    let text = head.to_owned() + &options(common.clone()) + &commands(&[], &common);
    check("docs/pgraftctl.md", "pgraftctl --help", &text);
}

#[test]
fn the_metrics_of_pgraft_are_documented() {
    // A primary with a certificate and a synchronous standby has all optional metrics.
    let standby = MemberView {
        id: 2,
        wal_lsn: 1,
        reachable: Some(true),
        matched: Some(1),
        counters: PeerCounters { round_trip_us: 1, ..PeerCounters::default() },
        ..MemberView::default()
    };
    let view = View {
        node_id: 1,
        pg_role: Some(PgRole::Primary),
        members: vec![standby],
        standbys_needed: Some(1),
        standings: vec![Standing::default()],
        ..View::default()
    };
    let page = StatusPage::private();
    page.open(1, 1);
    page.beat(1);
    page.add(Counter::CertificateNotAfter, 1);

    let (metrics, code) =
        (pgraft::metrics::metrics(&view, page, 1), include_str!("../src/metrics/mod.rs"));
    check("docs/metrics.md", "src/metrics", &pages::metrics(&metrics, code, "pgraft_"));
}
