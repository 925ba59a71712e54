//! `pgraftctl upgrade`. It begins a major upgrade, and shows its record. The ramds do the work.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use pgraft::repair::upgrade::{Part, Phase, Stage, Upgrade};

use super::client::Client;
use super::{Connection, Exit, Failure, Force, How, change, output, print, show};
use crate::base::clock::unix_ms;
use crate::model::answer::{DryRun, LastUpgrade};
use crate::model::change::{Change, UPGRADE_PATH, Whole};
use crate::model::cluster::Cluster;
use crate::report::upgrade::Story;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long no node may know the record.
const TIMEOUT: Duration = Duration::from_secs(120);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
const GOES_ON: &str = "The upgrade goes on by itself. See `pgraftctl upgrade status`.";

#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// The new major version, such as 18.
    #[arg(long, required = true, value_name = "VERSION")]
    to: Option<u32>,
    /// The programs of that version on all nodes. Default: the present directory, with the new
    /// version in its path.
    #[arg(long, value_name = "DIR")]
    bin_directory: Option<String>,
    #[command(flatten)]
    how: How,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Show how far the last upgrade is
    Status(Connection),
    /// Return to the old version. Once the new one has accepted writes, this needs --force
    Abort {
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Upgrade the standby that has kept the old version, and remove the old files
    Finish(How),
}

pub fn run(options: &Options) -> Result<Exit, Failure> {
    match &options.command {
        None => begin(options),
        Some(Command::Status(connection)) => {
            let watcher = Watcher::new(connection)?;
            let record = watcher.last()?.ok_or_else(none)?;
            output::show(&record, &watcher.state(&record));
            Ok(Exit::Success)
        }
        Some(Command::Abort { force, how }) => {
            end(&how.with(*force), Change::AbortUpgrade { id: None }, |it| {
                !matches!(it.phase, Phase::Returning | Phase::GoingBack)
            })
        }
        Some(Command::Finish(how)) => end(how, Change::FinishUpgrade {}, |it| {
            let is_late = |id| it.members[&id].part == Part::Standby;
            it.phase == Phase::Finished && !it.late().any(is_late)
        }),
    }
}

fn none() -> Failure {
    Failure::refused("there has been no upgrade")
}

fn begin(Options { to, bin_directory, how, .. }: &Options) -> Result<Exit, Failure> {
    let mut watcher = Watcher::new(&how.connection)?;
    // Two users do not begin in the same millisecond with the same process id.
    let id = Whole(unix_ms() * 1000 + u64::from(std::process::id() % 1000));
    let confirm = how.mode.yes && !how.mode.dry_run;
    let (to, bin_directory) = (Whole(to.unwrap_or(0).into()), bin_directory.clone());
    if !confirm && !how.mode.dry_run {
        change::check_terminal("upgrade all servers")?;
    }
    let request = Change::Upgrade { id, to, bin_directory, confirm };
    match change::execute_quietly(&watcher.client, &request) {
        Err(it) if request.holds_by(&it.reason) => return output::unchanged(&it.message),
        outcome => outcome?,
    };
    let mut record = watcher.follow(id.0, |it| it.phase != Phase::Checking)?;
    let plan = Story { record: &record, cluster: &watcher.cluster }.plan();
    if record.phase != Phase::Aborted {
        print(&show::lines(&plan));
    }
    if record.phase == Phase::Checked {
        let question = format!("upgrade all servers to PostgreSQL {}", record.to);
        let answer = if how.mode.dry_run { Ok(()) } else { change::confirm(&question) };
        if how.mode.dry_run || answer.is_err() {
            change::execute_quietly(&watcher.client, &Change::AbortUpgrade { id: Some(id) })?;
            output::report(serde_json::json!({ "plan": plan, "upgrade": record }));
            output::changed(how.mode.dry_run);
            return answer.map(|()| Exit::Success);
        }
        change::execute_quietly(&watcher.client, &Change::ConfirmUpgrade { id })?;
    }
    record = watcher.follow(id.0, |it| {
        let is_late = |id| matches!(it.members[&id].part, Part::Primary | Part::Standby);
        let is_copied = |id| it.members[&id].stage == Stage::Unproved;
        let is_done = !it.needs_upkeep && !it.late().any(|id| is_late(id) && !is_copied(id));
        it.phase == Phase::Aborted || it.phase.is_open() && !it.phase.is_outage() && is_done
    })?;
    output::report(&record);
    if record.phase != Phase::Aborted {
        output::changed(true);
        print(&watcher.state(&record));
        return Ok(Exit::Success);
    }
    let story = Story { record: &record, cluster: &watcher.cluster };
    let hint = record.failure.as_ref().map_or("", |it| &it.hint);
    Err(Failure::refused(show::text(&story.headline())).hint(show::text(hint)))
}

/// Requests a change of the present upgrade, and waits until its record `is_done`.
fn end(how: &How, change: Change, is_done: fn(&Upgrade) -> bool) -> Result<Exit, Failure> {
    let mut watcher = Watcher::new(&how.connection)?;
    if how.mode.dry_run {
        let is_finished = watcher.last()?.is_some_and(|it| it.phase == Phase::Finished);
        return how.request_known(&watcher.client, change, !is_finished);
    }
    let plan: DryRun = match change::dry_run(&watcher.client, &change) {
        Err(it) if change.holds_by(&it.reason) => return output::unchanged(&it.message),
        answer => answer?.data()?,
    };
    let before = watcher.last()?.ok_or_else(none)?;
    let checked = change.check_losses(&plan.destroys, how.may_destroy);
    checked.map_err(|error| Failure::refused(error.message).hint(error.hint))?;
    if !how.mode.yes && before.phase == Phase::Serving {
        change::confirm(&plan.would)?;
    }
    change::execute_plan(&watcher.client, &change, &plan, how.may_destroy)?;
    watcher.shown =
        Story { record: &before, cluster: &watcher.cluster }.steps().into_iter().collect();
    let is_later = |it: &Upgrade| it.serial > before.serial || it.phase == Phase::Finished;
    let record = watcher.follow(before.id, |it| is_later(it) && is_done(it))?;
    let has_failed = matches!(change, Change::AbortUpgrade { .. }) && record.phase.is_open();
    output::report(&record);
    output::changed(!has_failed && before.phase != Phase::Finished);
    print(&watcher.state(&record));
    Ok(if has_failed { Exit::Refused } else { Exit::Success })
}

struct Watcher {
    client: Client,
    /// For the names.
    cluster: Cluster,
    as_json: bool,
    began: Instant,
    shown: BTreeSet<String>,
}

impl Watcher {
    fn new(connection: &Connection) -> Result<Watcher, Failure> {
        let client = Client::new(connection)?.with_members()?;
        let (cluster, as_json) = (client.cluster()?, connection.json);
        Ok(Watcher { client, cluster, as_json, began: Instant::now(), shown: BTreeSet::new() })
    }

    fn last(&self) -> Result<Option<Upgrade>, Failure> {
        // The nodes elect a leader when their servers stop.
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        loop {
            match self.client.read::<LastUpgrade>(UPGRADE_PATH) {
                Err(it) if it.reason == "no_quorum" && Instant::now() < deadline => {
                    sleep(POLL_INTERVAL)
                }
                outcome => return Ok(outcome?.upgrade),
            }
        }
    }

    fn state(&self, record: &Upgrade) -> String {
        show::lines(&Story { record, cluster: &self.cluster }.state())
    }

    /// Prints the steps of the upgrade with this id, until its record `is_done`.
    fn follow(&mut self, id: u64, is_done: impl Fn(&Upgrade) -> bool) -> Result<Upgrade, Failure> {
        let (mut serial, mut deadline) = (0, Instant::now() + TIMEOUT);
        loop {
            match self.last() {
                Ok(Some(record)) if record.id == id && record.serial >= serial => {
                    (serial, deadline) = (record.serial, Instant::now() + TIMEOUT);
                    for step in (Story { record: &record, cluster: &self.cluster }).steps() {
                        if self.shown.insert(step.clone()) && !self.as_json {
                            notice!(
                                "{:>8.1} s  {}",
                                self.began.elapsed().as_secs_f64(),
                                show::text(&step)
                            );
                        }
                    }
                    if is_done(&record) {
                        return Ok(record);
                    }
                }
                // A node may be behind, or without a majority.
                _ if Instant::now() < deadline => {}
                _ => {
                    return Err(
                        Failure::new(Exit::NoAnswer, "the outcome is unknown").hint(GOES_ON)
                    );
                }
            }
            sleep(POLL_INTERVAL);
        }
    }
}
