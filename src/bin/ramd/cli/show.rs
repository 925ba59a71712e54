//! The output of `pgraftctl status`.

use super::times::local;
use crate::model::cluster::Cluster;
use crate::report::screen;

pub fn status(cluster: &Cluster) -> String {
    let screen = screen::of(cluster, local);
    let lines = |lines: &[String]| String::from_iter(lines.iter().map(|line| text(line) + "\n"));
    let step = screen.next_step.map(|step| format!("-> {step}"));
    let rows = screen.rows.iter().map(|row| row.cells.each_ref().map(|cell| text(cell)));
    let paragraphs = [
        lines(&Vec::from_iter([screen.headline].into_iter().chain(step))),
        lines(&screen.losses),
        lines(&[screen.summary]),
        table(&Vec::from_iter([screen.head.map(str::to_owned)].into_iter().chain(rows))),
        lines(&screen.choices),
    ];
    let problems = Vec::from_iter(screen.problems.iter().map(|problem| format!("! {problem}")));
    let notes = screen.notes.iter().chain([&problems]).map(|it| lines(it));
    Vec::from_iter(paragraphs.into_iter().chain(notes).filter(|it| !it.is_empty())).join("\n")
}

fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let width = |column: usize| {
        rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default()
    };
    let widths: Vec<usize> = (0..N).map(width).collect();
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

pub fn lines(lines: &[String]) -> String {
    lines.iter().map(|line| text(line) + "\n").collect()
}

/// Control characters could change the terminal.
pub fn text(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_status_begins_with_the_verdict() {
        let cluster = json!({
            "verdict": { "text": "NO WRITES: db1 is stopped", "command": "pgraftctl start db1" },
            "scope": "ram", "pause": false, "synchronous_mode": true, "cluster_version": "1.0",
            "upgrade": { "version": "1.1", "waits_for": ["db1", "db2"] },
            "members": [
                { "id": 1, "name": "db1", "role": "leader", "state": "stopped", "host": "h",
                  "port": 5501 },
                { "id": 2, "name": "db\u{1b}[2J", "role": "replica", "state": "streaming",
                  "host": "::1", "port": 5502, "lag": 2048, "age_ms": 3100, "timeline": 3,
                  "version": 180_006, "pending_restart": true },
            ],
            "scheduled": [{ "name": "resume", "unix_ms": 0 }],
            "problems": ["db1 is stopped"],
        });
        let expected = "\
NO WRITES: db1 is stopped
-> pgraftctl start db1

cluster ram, version 1.0, automatic failover on, synchronous

ID  NAME    ROLE     STATE                       LAG              TIMELINE  VERSION  ADDRESS
1   db1     primary  stopped                     -                -         -        h:5501
2   db [2J  standby  streaming, restart pending  2.0 kB, 3 s ago  3         18.6     [::1]:5502

planned for TIME: resume

version 1.1 begins once pgraft 1.1 runs on db1, db2

! db1 is stopped
";
        let cluster = serde_json::from_value(cluster).unwrap();
        assert_eq!(status(&cluster), expected.replace("TIME:", &(local(0) + ":")));
    }
}
