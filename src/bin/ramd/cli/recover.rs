//! `pgraftctl recover`: goes on without the lost majority of the nodes (docs/operations/lost.md).

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Args;
use pgraft::cluster::Survivor;
use pgraft::repair::recovery::{self, Plan};
use serde_json::json;

use super::change::{confirm, execute};
use super::client::Client;
use super::servers::POLL_INTERVAL;
use super::show::text;
use super::{Connection, Exit, Failure, How, output, print};
use crate::model::change::{Change, Whole};
use crate::model::cluster::{Cluster, Writes};

const SURVEY: &str = "/api/v1/survivor";
/// The timeout for [`SURVEY`]. A node may have to fetch several files from a slow WAL archive.
const SURVEY_SECONDS: u64 = 180;
/// For the promotion, which may have much WAL to replay.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(300);
/// For the other survivors. A rewind may take longer, and goes on without this command.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct Options {
    /// The ids or names of the members that are lost for good. Without them, only the plan is
    /// shown.
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    give_up: Vec<String>,
    /// The id or name of the next primary. Default: the server with the most WAL.
    #[arg(short, long, value_name = "NODE")]
    to: Option<String>,
    /// First replay the later timeline in the WAL archive that the plan names.
    #[arg(long)]
    from_archive: bool,
    /// Recover the primary site although the other site does not confirm that it is the standby
    /// site.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    how: How,
}

pub fn run(options: &Options) -> Result<Exit, Failure> {
    let (how, client) = (&options.how, Client::new(&options.how.connection)?.with_members()?);
    let (plan, nodes) = options.plan(&client)?;
    print(&plan.text.lines().map(|line| text(line) + "\n").collect::<String>());
    if options.from_archive && plan.can_replay == Some(false) {
        let message = "the next primary has WAL that is not in the timeline of the archive";
        return Err(Failure::new(Exit::Refused, message)
            .hint("Follow the warning of the plan, or leave out --from-archive."));
    }
    if options.from_archive && plan.can_replay.is_none() && plan.founder.is_some() {
        let message = "the next primary finds no later timeline to replay in the WAL archive";
        return Err(Failure::new(Exit::Refused, message).hint(
            "Check its restore_command. If it has replayed the archive already, leave out \
             --from-archive.",
        ));
    }
    if let Some(doubt) = plan.doubt.as_ref().filter(|_| !options.force) {
        return Err(Failure::new(Exit::Refused, text(doubt)).hint(
            "Run `pgraftctl site status` there. If that site accepts no writes, or is lost, add \
             --force.",
        ));
    }
    if how.mode.dry_run {
        output::report(json!({ "dry_run": true, "would": plan.text }));
        output::changed(plan.founder.is_some());
        return Ok(Exit::Success);
    }
    if let Some((founder, recovery)) = &plan.founder {
        if !how.mode.yes {
            confirm("recover the cluster")?;
            let (now, _) = options.plan(&client)?;
            if (&now.founder, &now.doubt) != (&plan.founder, &plan.doubt) {
                return Err(Failure::new(Exit::Refused, "the situation has changed"));
            }
        }
        let change = Change::Recover {
            give_up: recovery.give_up.iter().map(|node| Whole(node.get().into())).collect(),
            founder: Whole((*founder).into()),
            primary: Whole(recovery.primary.map_or(0, |node| node.get().into())),
            last_timeline: Whole(recovery.last_timeline.into()),
            other_generation: Some(Whole(recovery.other_generation)),
            from_archive: options.from_archive,
        };
        for node in plan.survivors.iter().filter(|node| *node != founder).chain([founder]) {
            execute(&nodes[node], &change).map_err(|failure| {
                failure.and("The recovery is not complete. Repeat the command to continue.")
            })?;
            output::changed(true);
        }
    }
    let cluster = wait(&client, &plan)?;
    output::report(&cluster.verdict);
    print(&(text(&cluster.verdict.text) + "\n"));
    Ok(Exit::Success)
}

impl Options {
    /// Also returns a client for each node that answers.
    fn plan(&self, client: &Client) -> Result<(Plan, BTreeMap<u32, Client>), Failure> {
        let (mut answers, mut nodes) = (BTreeMap::new(), BTreeMap::new());
        let timeout = self.how.connection.timeout.max(SURVEY_SECONDS);
        let patient = Client::new(&Connection { timeout, ..self.how.connection.clone() })?;
        for (url, cluster) in client.answers()? {
            let (node, name) = (patient.only(&url), text(&cluster.reported_by.name));
            let named = |it: Failure| Failure { message: format!("{name}: {}", it.message), ..it };
            let survivor: Survivor = node.read(SURVEY).map_err(named)?;
            // A removed machine may have the id of a member.
            let is_later = |other: &Survivor| recovery::rank(other) > recovery::rank(&survivor);
            if !answers.get(&survivor.node).is_some_and(is_later) {
                nodes.insert(survivor.node, node);
                answers.insert(survivor.node, survivor);
            }
        }
        // Ask primaries again: a fenced one still writes WAL, and a standby may have received it.
        for (node, survivor) in answers.iter_mut().filter(|(_, it)| !it.is_standby) {
            *survivor = nodes[node].read(SURVEY)?;
        }
        let answers = Vec::from_iter(answers.into_values());
        let plan = recovery::plan(&answers, &self.give_up, self.to.as_deref());
        Ok((plan.map_err(|why| Failure::new(Exit::Refused, why.message).hint(why.hint))?, nodes))
    }
}

/// Waits until the primary accepts writes, and for a while until the other survivors follow it.
fn wait(client: &Client, plan: &Plan) -> Result<Cluster, Failure> {
    let (began, mut served) = (Instant::now(), None);
    loop {
        let cluster = client.cluster()?;
        let follows = |node: &u32| {
            // The vote of a delayed standby may have to wait until other servers have joined.
            cluster.member(*node).is_none_or(|it| {
                (it.voter == Some(true) || it.held_back) && it.is_up() && it.reason.is_empty()
            })
        };
        let serves = cluster.verdict.writes == Writes::Ok || cluster.is_standby_site();
        let fails =
            |hint| Err(Failure::new(Exit::NoAnswer, text(&cluster.verdict.text)).hint(hint));
        if cluster.has_quorum && (serves || cluster.verdict.node_id.is_some()) {
            let since: &Instant = served.get_or_insert_with(Instant::now);
            match (serves, since.elapsed() >= FOLLOW_TIMEOUT) {
                (true, _) if plan.survivors.iter().all(follows) => return Ok(cluster),
                (true, true) => {
                    notice!("Not all survivors follow yet. See `pgraftctl status`.");
                    return Ok(cluster);
                }
                (false, true) => return fails("The recovery is complete. See `pgraftctl status`."),
                (_, false) => {}
            }
        } else if plan.founder.is_none()
            && !cluster.verdict.command.is_empty()
            && began.elapsed() >= FOLLOW_TIMEOUT
        {
            // The recovery may be long past, and the outage has another cause.
            return fails("See `pgraftctl status` for the command that helps.");
        } else if began.elapsed() >= PRIMARY_TIMEOUT {
            return fails("The recovery goes on without this command. See `pgraftctl status`.");
        }
        sleep(POLL_INTERVAL);
    }
}
