//! Shows what every node finds about itself, and where the nodes differ.

use super::client::{Client, best};
use super::servers::client_of;
use super::show::text;
use super::{Connection, Exit, Failure, output, print};
use crate::base::clock::unix_ms;
use crate::base::threads;
use crate::model::member::{Member, State};
use crate::model::problem::{Finding, found};
use crate::report::differences::{self, Report};
use crate::report::doctor::{of_cluster, of_status};

/// A node waits up to 5 s for each question that a server does not answer.
const TIMEOUT_SECONDS: u64 = 60;

pub fn run(connection: &Connection) -> Result<Exit, Failure> {
    let timeout = connection.timeout.max(TIMEOUT_SECONDS);
    let client = Client::new(&Connection { timeout, ..connection.clone() })?;
    let answers = client.answers()?;
    let urls = Vec::from_iter(answers.iter().map(|(url, _)| url.clone()));
    let members = best(answers).members;
    // The state of the cluster says that a machine does not answer.
    let members = Vec::from_iter(members.iter().filter(|it| it.state != State::Unreachable));
    let (mut reports, mut all) = (Vec::new(), Vec::new());
    let results = threads::map("pgraftctl", &members, |member| examine(&client, member));
    for (result, Member { name, .. }) in results.into_iter().zip(members) {
        match result {
            Ok(report) => {
                all.extend(report.own.findings.iter().map(|it| it.clone().on(name)));
                reports.push(report);
            }
            Err(failure) => all.push(found::Unexamined(failure.message, failure.hint).on(name)),
        }
    }
    // The nodes have repeated their regular checks meanwhile.
    let cluster = client.among(urls).cluster()?;
    all.extend(of_cluster(&cluster));
    all.extend(differences::of(&reports));
    let of_status = of_status(&cluster, &all);
    let is_healthy = all.is_empty() && of_status.is_empty();
    if connection.json {
        let of_cluster = of_status.into_iter().map(|finding| finding.on("cluster"));
        output::show(Vec::from_iter(of_cluster.chain(all)), "");
    } else if is_healthy {
        print("No problems found.\n");
    } else {
        let with_advice = |problem: String, it: &Finding| match it.advice.as_str() {
            "" => text(&problem) + "\n",
            advice => format!("{}\n  -> {}\n", text(&problem), text(advice)),
        };
        let of_status = of_status.iter().map(|it| match it.command.is_empty() {
            true => with_advice(it.problem.clone(), it),
            false => text(&it.line()) + "\n",
        });
        let own = all.iter().map(|it| with_advice(format!("{}: {}", it.node, it.problem), it));
        print(&String::from_iter(of_status.chain(own)));
    }
    Ok(if is_healthy { Exit::Success } else { Exit::Unhealthy })
}

fn examine(client: &Client, member: &Member) -> Result<Report, Failure> {
    let (client, asked_unix_ms) = (client_of(client, member)?, unix_ms());
    let own = client.read("/api/v1/doctor")?;
    Ok(Report { node: member.name.clone(), asked_unix_ms, answered_unix_ms: unix_ms(), own })
}
