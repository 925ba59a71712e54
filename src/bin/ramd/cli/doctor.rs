//! Shows what every node finds about itself, and where the nodes differ.

use super::client::Client;
use super::servers::client_of;
use super::show::text;
use super::{Connection, Exit, Failure, pretty, print};
use crate::base::clock::unix_ms;
use crate::model::finding::Finding;
use crate::model::member::Member;
use crate::report::differences::{self, Report};
use crate::report::findings::DOCTOR;

/// A node waits up to 5 s for each question that a server does not answer.
const TIMEOUT_SECONDS: u64 = 60;

pub fn run(connection: &Connection) -> Result<Exit, Failure> {
    let timeout = connection.timeout.max(TIMEOUT_SECONDS);
    let client = Client::new(&Connection { timeout, ..connection.clone() })?;
    let cluster = client.cluster()?;
    let (mut reports, mut found) = (Vec::new(), Vec::new());
    for member in &cluster.members {
        match examine(&client, member) {
            Ok(report) => reports.push(report),
            Err(failure) => {
                found.push(Finding::new(failure.message, failure.hint).on(&member.name))
            }
        }
    }
    for Report { node, own, .. } in &reports {
        found.extend(own.findings.iter().map(|finding| finding.clone().on(node)));
    }
    found.extend(cluster.waivers.iter().map(|waiver| {
        let problem = format!("synchronous_commit lets a failover lose the commits of {waiver}");
        let advice = "Unless that is intended, reset it for the database, the role or the server.";
        Finding::new(text(&problem), advice).on("cluster")
    }));
    let nodes = cluster.members.iter().chain(&cluster.witnesses);
    if let voters @ 1..=2 = nodes.filter(|node| node.voter == Some(true)).count() {
        let problem = format!("surviving the loss of a machine needs 3 voters, not {voters}");
        found.push(Finding::new(problem, "Add a server or a witness.").on("cluster"));
    }
    found.extend(differences::of(&reports));
    let named = |own: &Finding| format!("{}: {}", own.node, own.problem);
    let mut of_status = cluster.findings;
    of_status.retain(|finding| found.iter().all(|own| named(own) != finding.problem));
    for finding in of_status.iter_mut().filter(|it| it.command == DOCTOR) {
        *finding = Finding::new(&finding.problem, "");
    }
    let is_healthy = found.is_empty() && of_status.is_empty();
    if connection.json {
        let of_cluster = of_status.into_iter().map(|finding| finding.on("cluster"));
        print(&pretty(Vec::from_iter(of_cluster.chain(found))));
    } else if is_healthy {
        print("No problems found.\n");
    } else {
        let lines = found.iter().map(|finding| match finding.advice.as_str() {
            "" => named(finding) + "\n",
            advice => format!("{}\n  -> {advice}\n", named(finding)),
        });
        print(
            &of_status.iter().map(|finding| finding.line() + "\n").chain(lines).collect::<String>(),
        );
    }
    Ok(if is_healthy { Exit::Success } else { Exit::Unhealthy })
}

fn examine(client: &Client, member: &Member) -> Result<Report, Failure> {
    let (client, asked_unix_ms) = (client_of(client, member)?, unix_ms());
    let own = client.read("/api/v1/doctor")?;
    Ok(Report { node: member.name.clone(), asked_unix_ms, answered_unix_ms: unix_ms(), own })
}
