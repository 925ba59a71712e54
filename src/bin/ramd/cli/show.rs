//! The output of `pgraftctl status`.

use pgraft::lsn::Lsn;
use pgraft::size;

use super::times::local;
use crate::model::cluster::Cluster;
use crate::model::member::{Member, Role};
use crate::report::roles;
use crate::report::successor::QUORUM_LOSS;
use crate::report::verdict::next_step;

/// Servers are asked once a second.
const OLD_MS: u64 = 2000;

/// The verdict, the members, and the problems.
pub fn status(cluster: &Cluster) -> String {
    let mut out = text(&cluster.verdict.text) + "\n";
    out.extend(next_step(cluster).map(|step| format!("-> {}\n", text(&step))));
    out += &format!(
        "\ncluster {}{}, automatic failover {}, {}\n\n",
        text(&cluster.scope),
        cluster
            .cluster_version
            .as_ref()
            .map_or(String::new(), |version| format!(", version {version}")),
        match cluster.pause {
            true => "PAUSED",
            false if cluster.lacks_integration() => "off",
            false if cluster.members.iter().any(|it| it.failover_is_off) => "off",
            false => "on",
        },
        cluster.mode()
    );
    out += &members(cluster);
    out += &choices(cluster);
    out.extend(super::site::summary(cluster).map(|line| format!("\n{line}")));
    let roles: String = roles::summary(cluster).iter().map(|line| text(line) + "\n").collect();
    out.extend((!roles.is_empty()).then(|| format!("\n{roles}")));
    if !cluster.followers.is_empty() {
        let names = Vec::from_iter(
            cluster
                .followers
                .iter()
                .map(|it| text(&it.name) + if it.is_silent { " (silent)" } else { "" }),
        );
        out += &format!("\nfollowers: {}\n", names.join(", "));
    }
    for change in &cluster.scheduled {
        let to = change.candidate.as_ref().map_or(String::new(), |to| format!(" to {to}"));
        out += &format!("\nplanned for {}: {}{to}\n", local(change.unix_ms), text(&change.name));
    }
    if let Some(upgrade) = &cluster.upgrade {
        let (version, nodes) = (&upgrade.version, text(&upgrade.waits_for.join(", ")));
        out += &format!("\nversion {version} begins once pgraft {version} runs on {nodes}\n");
    }
    let own = &cluster.reported_by;
    let is_shown = |error: &&String| cluster.findings.iter().any(|it| it.problem.contains(*error));
    // ramd keeps the error of its last action, also if the node has long been working again.
    let has_problem = cluster.problems.iter().any(|problem| problem.contains(&own.name));
    let error = Some(&own.activity.last_error)
        .filter(|error| has_problem && !error.is_empty() && !is_shown(error));
    let error = error.map(|error| format!("{}: {error}", own.name));
    let problems: Vec<String> =
        cluster.problems.iter().chain(&error).map(|line| text(line)).collect();
    if !problems.is_empty() {
        out += &format!("\n! {}\n", problems.join("\n! "));
    }
    out
}

/// What each standby has, while the primary is lost.
fn choices(cluster: &Cluster) -> String {
    let is_lost = !cluster.is_standby_site()
        && cluster.verdict.node_id.is_none()
        && cluster.members.iter().any(|member| member.is_primary() && !member.is_up());
    let standbys = || cluster.members.iter().filter(|member| is_lost && member.is_standby());
    let most = standbys().filter_map(Member::shared_wal_end).max();
    let line = |member: &Member| {
        let end = member.shared_wal_end()?;
        // Without a majority here, the primary may still be committing.
        let known = cluster.primary_location.filter(|_| cluster.has_quorum);
        let loss = match known.map(|known| known.max(most.unwrap_or(0)) - end) {
            Some(0) if !cluster.verdict.command.contains(QUORUM_LOSS) => {
                "nothing that is known".to_owned()
            }
            None | Some(0) => "an unknown amount".to_owned(),
            Some(lost) => format!("at least {}", size::format(lost)),
        };
        let wal = if Some(end) == most { "the most WAL," } else { "WAL" };
        let (name, end) = (text(&member.name), Lsn(end));
        let unless = most.filter(|most| *most > end.0).map_or(String::new(), |most| {
            format!(", unless it can fetch {} from another standby", size::format(most - end.0))
        });
        Some(format!("{name} has {wal} up to {end}; a failover to it loses {loss}{unless}\n"))
    };
    let lines: String = standbys().filter_map(line).collect();
    let down = cluster.members.iter().filter(|it| !it.is_primary() && !it.has_known_wal());
    let down: String =
        down.map(|member| format!("{} may have more\n", text(&member.name))).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}{down}") }
}

/// A table of the members. `-` is an unknown value.
fn members(cluster: &Cluster) -> String {
    const HEAD: [&str; 8] =
        ["ID", "NAME", "ROLE", "STATE", "LAG", "TIMELINE", "VERSION", "ADDRESS"];
    let mut rows = vec![HEAD.map(str::to_owned)];
    for member in cluster.members.iter().chain(&cluster.witnesses) {
        let address = match (&member.host, member.port) {
            (Some(host), Some(port)) if host.contains(':') => format!("[{host}]:{port}"),
            (Some(host), Some(port)) => format!("{host}:{port}"),
            _ => "-".to_owned(),
        };
        let role = match member.role {
            Role::Leader if cluster.is_standby_site() => "site leader",
            Role::Leader | Role::Primary => "primary",
            Role::Replica => "standby",
            Role::QuorumStandby => "sync standby",
            Role::Deposed => "former primary",
            Role::Witness => "witness",
            Role::Unknown => "unknown",
        };
        let restart = if member.pending_restart == Some(true) { ", restart pending" } else { "" };
        rows.push([
            member.id.to_string(),
            text(&member.name),
            role.to_owned(),
            member.repair.as_deref().map_or(member.state.to_string(), text) + restart,
            member.lag.map_or("-".to_owned(), size::format) + &age(member.age_ms),
            member.timeline.map_or("-".to_owned(), |timeline| timeline.to_string()),
            member.version.map_or("-".to_owned(), |number| version(number.into())),
            address,
        ]);
    }
    table(&rows)
}

/// The age of what a server has said, unless it is as young as usual.
fn age(ms: Option<u64>) -> String {
    ms.filter(|ms| *ms >= OLD_MS).map_or(String::new(), |ms| format!(", {} s ago", ms / 1000))
}

/// `server_version_num` as people write it.
pub fn version(number: u64) -> String {
    format!("{}.{}", number / 10_000, number % 10_000)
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

    #[test]
    fn the_last_error_of_ramd_is_shown_only_while_its_node_has_a_problem() {
        let mut cluster = Cluster::default();
        cluster.reported_by.name = "db1".to_owned();
        cluster.reported_by.activity.last_error = "no space".to_owned();
        for (problem, is_shown) in [("db1 is stopped", true), ("db2 is stopped", false)] {
            cluster.problems = vec![problem.to_owned()];
            assert_eq!(status(&cluster).contains("db1: no space"), is_shown, "{problem}");
        }
    }
}
