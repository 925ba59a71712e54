//! Shows what every node finds about itself, and compares the nodes.

use std::collections::BTreeMap;
use std::fmt::Display;

use pgraft::cluster::settings::{AUTH_FILES, SHARED_KEYS};
use pgraft::server::settings::STANDBY_LIMITS;
use serde_json::{Value, json};

use super::client::Client;
use super::servers::client_of;
use super::{Connection, Exit, Failure, pretty, print};
use crate::base::clock::unix_ms;
use crate::model::member::Member;

/// Larger differences between clocks make logs and histories hard to read.
const CLOCK_MS_MAX: i64 = 1000;

/// A node waits up to 5 s for each server that does not answer.
const TIMEOUT_SECONDS: u64 = 60;

const UPDATE: &str = "Install the same packages on all nodes, and run pgraftctl restart --all.";

/// What a node reports about itself.
struct Report {
    node: String,
    asked_unix_ms: i64,
    answered_unix_ms: i64,
    data: Value,
}

impl Report {
    fn read(client: &Client, member: &Member) -> Result<Report, Failure> {
        let own = client_of(client, member)?;
        let asked_unix_ms = unix_ms() as i64;
        let answer = own.get("/api/v1/doctor")?.expect(200)?;
        Ok(Report {
            node: member.name.clone(),
            asked_unix_ms,
            answered_unix_ms: unix_ms() as i64,
            data: answer.body["data"].clone(),
        })
    }

    /// The clock was read between the request and its answer. So it is ahead of the local one by a
    /// value from the first to the second.
    fn clock_ahead_ms(&self) -> (i64, i64) {
        let clock = self.data["unix_ms"].as_i64().unwrap_or(0);
        (clock - self.answered_unix_ms, clock - self.asked_unix_ms)
    }
}

pub fn run(connection: &Connection) -> Result<Exit, Failure> {
    let timeout = connection.timeout.max(TIMEOUT_SECONDS);
    let client = Client::new(&Connection { timeout, ..connection.clone() })?;
    let mut cluster = client.cluster()?;
    let (mut reports, mut found) = (Vec::new(), Vec::new());
    for member in &cluster.members {
        match Report::read(&client, member) {
            Ok(report) => reports.push(report),
            Err(Failure { message, .. }) => {
                let (problem, advice) = message.split_once("\nhint: ").unwrap_or((&message, ""));
                found.push(finding(&member.name, problem, advice));
            }
        }
    }
    for Report { node, data, .. } in &reports {
        let findings = data["findings"].as_array().into_iter().flatten();
        found.extend(findings.map(|f| finding(node, &text(&f["problem"]), &text(&f["advice"]))));
    }
    let is_repeated = |problem: &str| {
        found
            .iter()
            .any(|own| problem == format!("{}: {}", text(&own["node"]), text(&own["problem"])))
    };
    cluster.findings.retain(|of_status| !is_repeated(&of_status.problem));
    found.extend(cluster.waivers.iter().map(|waiver| {
        let problem = format!("synchronous_commit lets a failover lose the commits of {waiver}");
        let advice = "Unless that is intended, reset it with ALTER DATABASE or ALTER ROLE.";
        finding("cluster", &super::show::text(&problem), advice)
    }));
    found.extend(compare_clocks(&reports));
    found.extend(compare_versions(&reports));
    found.extend(compare_limits(&reports));
    found.extend(compare_shared_keys(&reports));
    found.extend(compare_rules(&reports));
    let is_healthy = found.is_empty() && cluster.findings.is_empty();
    if connection.json {
        let of_status = cluster.findings.iter().map(|f| finding("cluster", &f.problem, &f.command));
        print(&pretty(&of_status.chain(found).collect()));
    } else if is_healthy {
        print("No problems found.\n");
    } else {
        let line = |finding: &Value| {
            let advice = text(&finding["advice"]);
            let advice = if advice.is_empty() { advice } else { format!("  -> {advice}\n") };
            format!("{}: {}\n{advice}", text(&finding["node"]), text(&finding["problem"]))
        };
        let of_status = cluster.findings.iter().map(|finding| format!("{finding}\n"));
        print(&of_status.chain(found.iter().map(line)).collect::<String>());
    }
    Ok(if is_healthy { Exit::Success } else { Exit::Unhealthy })
}

fn finding(node: &str, problem: &str, advice: &str) -> Value {
    json!({ "node": node, "problem": problem, "advice": advice })
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn compare_clocks(reports: &[Report]) -> Vec<Value> {
    let last = reports.iter().map(|report| report.clock_ahead_ms().1).min().unwrap_or(0);
    let compare = |report: &Report| {
        let ahead = report.clock_ahead_ms().0 - last;
        let problem = format!("its clock is at least {ahead} ms ahead of another node's");
        let advice = "Run an NTP client on every node.";
        (ahead > CLOCK_MS_MAX).then(|| finding(&report.node, &problem, advice))
    };
    reports.iter().filter_map(compare).collect()
}

fn compare_versions(reports: &[Report]) -> Vec<Value> {
    let compare = |program: &str| {
        let versions = differences(reports, |data| data["versions"][program].as_str())?;
        let problem = format!("the nodes run different versions of {program}: {versions}");
        Some(finding("cluster", &problem, UPDATE))
    };
    ["PostgreSQL", "pgraft", "ramd"].into_iter().filter_map(compare).collect()
}

fn compare_limits(reports: &[Report]) -> Vec<Value> {
    let compare = |name: &str| {
        let values = differences(reports, |data| data["limits"][name]["configured"].as_u64())?;
        let problem = format!("{name} differs, and a standby needs that of its primary: {values}");
        let advice = "Set the same value on all nodes, and run pgraftctl restart --all.";
        Some(finding("cluster", &problem, advice))
    };
    STANDBY_LIMITS.into_iter().filter_map(compare).collect()
}

fn compare_shared_keys(reports: &[Report]) -> Vec<Value> {
    let compare = |name: &str| {
        let values = differences(reports, |data| data["pgraft"][name].as_str())?;
        Some(finding(
            "cluster",
            &format!("{name} differs: {values}"),
            &format!("Run pgraftctl config set {name}=VALUE."),
        ))
    };
    SHARED_KEYS.into_iter().filter_map(compare).collect()
}

/// The first rule in which the files differ. A client that it concerns may fail after a failover.
fn compare_rules(reports: &[Report]) -> Vec<Value> {
    let compare = |name: &str| {
        let most =
            reports.iter().filter_map(|r| r.data["rules"][name].as_array()).map(Vec::len).max();
        let (number, rules) = (0..most?).find_map(|at| {
            let rule = |data: &Value| {
                let rule = data["rules"][name].as_array()?.get(at);
                Some(rule.map_or("none".to_owned(), |rule| {
                    format!("\"{}\"", super::show::text(&text(rule)))
                }))
            };
            Some((at + 1, differences(reports, rule)?))
        })?;
        let advice = format!(
            "Make the files equal, or run pgraftctl config set {name}=\"$(cat {name}.conf)\"."
        );
        Some(finding("cluster", &format!("{name}.conf differs in rule {number}: {rules}"), &advice))
    };
    AUTH_FILES.into_iter().filter_map(|(name, _)| compare(name)).collect()
}

/// Each value with the nodes that have it, unless all have the same.
fn differences<'a, T: Ord + Display>(
    reports: &'a [Report],
    value: impl Fn(&'a Value) -> Option<T>,
) -> Option<String> {
    let mut nodes = BTreeMap::<T, Vec<&str>>::new();
    for report in reports {
        if let Some(value) = value(&report.data) {
            nodes.entry(value).or_default().push(&report.node);
        }
    }
    let values = nodes.iter().map(|(value, on)| format!("{value} on {}", on.join(", ")));
    (nodes.len() > 1).then(|| values.collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: &str, data: Value) -> Report {
        Report { node: node.into(), asked_unix_ms: 10_000, answered_unix_ms: 10_500, data }
    }

    fn problems(found: &[Value]) -> Vec<String> {
        found.iter().map(|f| format!("{}: {}", text(&f["node"]), text(&f["problem"]))).collect()
    }

    #[test]
    fn only_clocks_that_certainly_differ_are_found() {
        let clocks = |db1: i64, db2: i64| {
            let of = |node, clock: i64| report(node, json!({ "unix_ms": clock }));
            problems(&compare_clocks(&[of("db1", db1), of("db2", db2)]))
        };
        assert!(clocks(10_000, 11_500).is_empty());
        let expected = "db2: its clock is at least 1001 ms ahead of another node's";
        assert_eq!(clocks(10_000, 11_501), [expected]);
    }

    #[test]
    fn different_versions_of_each_program_are_found() {
        let of = |node, postgresql: &str, pgraft: Value, ramd: &str| {
            let versions = json!({ "PostgreSQL": postgresql, "pgraft": pgraft, "ramd": ramd });
            report(node, json!({ "versions": versions }))
        };
        let mut reports = vec![
            of("db1", "18.6", json!("1.0.0"), "1.1.0"),
            of("db2", "18.6", json!("1.1.0"), "1.1.0"),
            of("db3", "18.6", json!("1.1.0"), "1.1.0"),
        ];
        let expected = "cluster: the nodes run different versions of pgraft: 1.0.0 on db1; \
                        1.1.0 on db2, db3";
        assert_eq!(problems(&compare_versions(&reports)), [expected]);
        // The version is unknown while the server is down.
        reports[0] = of("db1", "18.6", json!(null), "1.1.0");
        assert!(compare_versions(&reports).is_empty());
    }
}
