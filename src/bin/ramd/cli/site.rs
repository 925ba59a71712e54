//! `pgraftctl site` (docs/operations/second-site.md).

use clap::Subcommand;

use super::client::Client;
use super::show::text;
use super::{Connection, Exit, Failure, How, output};
use crate::model::change::Change;
use crate::report::screen;

/// ramd asks both sites before it answers.
const TIMEOUT_SECONDS: u64 = 30;

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show which site accepts writes, and the lag of the other one
    Status(Connection),
    /// Move the writes from the other site to this one
    Promote {
        /// Also if the other site does not answer. What only that one has is lost.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        how: How,
    },
    /// Make this cluster follow the other site
    Demote {
        /// A PostgreSQL server of the other site, if the two are not paired yet.
        #[arg(long, value_name = "HOST:PORT")]
        follow: Option<String>,
        /// Only restore WAL from the archive. --follow without this option streams again.
        #[arg(long)]
        archive_only: bool,
        /// Also if the other site does not answer, or if this undoes writes.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        how: How,
    },
    /// Make this standby site accept writes for a test, while the other site goes on
    Drill {
        /// Give up all writes of the drill, and follow the other site again.
        #[arg(long)]
        end: bool,
        #[command(flatten)]
        how: How,
    },
    /// Forget the other site, and keep no more WAL for it
    Detach(How),
}

pub fn run(command: &Command) -> Result<Exit, Failure> {
    let (change, mut how) = match command {
        Command::Status(connection) => return status(connection),
        Command::Promote { force, how } => (Change::PromoteSite { force: *force }, how.clone()),
        &Command::Demote { ref follow, archive_only, force, ref how } => {
            (Change::DemoteSite { follow: follow.clone(), archive_only, force }, how.clone())
        }
        Command::Drill { end, how } => (Change::DrillSite { end: *end }, how.clone()),
        Command::Detach(how) => (Change::DetachSite {}, how.clone()),
    };
    how.connection.timeout = how.connection.timeout.max(TIMEOUT_SECONDS);
    how.request(change)
}

fn status(connection: &Connection) -> Result<Exit, Failure> {
    let cluster = Client::new(connection)?.cluster()?;
    if cluster.term.is_none() {
        return Err(Failure::new(Exit::NoAnswer, cluster.verdict.text));
    }
    let problem = cluster.site.as_ref().and_then(|site| site.problem());
    let mut out =
        text(&screen::sites(&cluster).unwrap_or("This cluster has no other site.".to_owned()))
            + "\n";
    out.extend(problem.iter().map(|it| format!("! {}\n", text(&it.problem))));
    output::show(&cluster.site, &out);
    Ok(if problem.is_none() { Exit::Success } else { Exit::Unhealthy })
}
