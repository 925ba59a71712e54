//! Shows the progress of a rolling restart, as its record in the Raft log has it.

use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::repair::rolling::{RESTART_MS, Restart};

use crate::cli::client::Client;
use crate::cli::{Exit, Failure, How, change, output, print, show};
use crate::model::answer::LastRestart;
use crate::model::change::{Change, RESTART_PATH};
use crate::model::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time, the command says what it waits for.
const SILENCE: Duration = Duration::from_secs(10);
/// How long no node may know the record. The restart of a server may cost the majority.
const TIMEOUT: Duration = Duration::from_millis(RESTART_MS);
const GOES_ON: &str = "The restart goes on by itself. Follow it with `pgraftctl restart --watch`.";

fn last(client: &Client) -> Result<Option<Restart>, Failure> {
    Ok(client.get(RESTART_PATH)?.expect(200)?.data::<LastRestart>()?.restart)
}

/// `pgraftctl restart --watch`. If no restart is running, it shows how the last one has ended.
pub fn watch(how: &How) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?.with_members()?;
    let nothing = || Failure::new(Exit::Refused, "there has been no rolling restart");
    follow(how, &client, &client.cluster()?, last(&client)?.ok_or_else(nothing)?.id)
}

/// `pgraftctl restart --cancel`. It waits until the restart has ended.
pub fn cancel(how: &How) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?.with_members()?;
    if last(&client)?.is_none_or(|record| record.task().is_none()) {
        return output::unchanged("no rolling restart is running");
    }
    if how.mode.dry_run {
        return how.request_at(&client, Change::CancelRestart {});
    }
    let done = change::execute_quietly(&client, &Change::CancelRestart {})?;
    output::changed(true);
    let (deadline, mut notice_at) = (Instant::now() + TIMEOUT, Some(Instant::now() + SILENCE));
    loop {
        if notice_at.take_if(|at| Instant::now() >= *at).is_some() {
            notice!("still waiting for the server whose restart has begun");
        }
        match last(&client) {
            Ok(Some(record)) if record.task().is_none() => {
                output::report(&record);
                print(&(done + "\n"));
                return Ok(Exit::Success);
            }
            _ if Instant::now() < deadline => sleep(POLL_INTERVAL),
            _ => return Err(Failure::new(Exit::NoAnswer, "the restart has not ended yet")),
        }
    }
}

/// Waits for the end of the restart with this id. `cluster` has the names.
pub fn follow(how: &How, client: &Client, cluster: &Cluster, id: u64) -> Result<Exit, Failure> {
    let mut shown = Shown { cluster, is_quiet: how.connection.json, tasks: 0, results: Vec::new() };
    let (mut serial, mut deadline, mut notice_at) = (0, Instant::now() + TIMEOUT, None);
    loop {
        match last(client) {
            Ok(Some(record)) if record.id == id => {
                deadline = Instant::now() + TIMEOUT;
                if record.serial > serial {
                    (serial, notice_at) = (record.serial, Some(Instant::now() + SILENCE));
                    shown.add(&record);
                }
                let Some(task) = record.task() else { return end(record) };
                if notice_at.take_if(|at| Instant::now() >= *at).is_some() {
                    let problems = client.cluster().map(|now| now.problems).unwrap_or_default();
                    let lines = problems.iter().map(|it| format!("\n! {}", show::text(it)));
                    let name = shown.name(task.node);
                    notice!("still waiting for {name}{}", String::from_iter(lines));
                }
            }
            Ok(Some(record)) if serial > 0 && record.serial > serial => {
                let message = "this restart has ended, and another one has begun";
                return Err(Failure::new(Exit::NoAnswer, message).hint(GOES_ON));
            }
            // A node may be behind, or without a majority.
            _ if Instant::now() < deadline => {}
            _ => {
                let message = "no node knows how far the restart is";
                return Err(Failure::new(Exit::NoAnswer, message).hint(GOES_ON));
            }
        }
        sleep(POLL_INTERVAL);
    }
}

fn end(record: Restart) -> Result<Exit, Failure> {
    output::report(&record);
    let Some(failure) = record.failure else { return Ok(Exit::Success) };
    let exit = if failure.is_timeout { Exit::NoAnswer } else { Exit::Refused };
    Err(Failure::new(exit, show::text(&failure.message)).hint(failure.hint))
}

/// What has been printed.
struct Shown<'a> {
    cluster: &'a Cluster,
    is_quiet: bool,
    tasks: usize,
    results: Vec<(usize, String)>,
}

impl Shown<'_> {
    fn name(&self, id: u32) -> String {
        self.cluster.member(id).map_or_else(|| format!("node{id}"), |it| show::text(&it.name))
    }

    fn add(&mut self, record: &Restart) {
        let begun = record.tasks.iter().take(if self.is_quiet { 0 } else { record.done + 1 });
        for (index, task) in begun.enumerate() {
            if index >= self.tasks {
                notice!(
                    "{}: restart {} of {}",
                    self.name(task.node),
                    index + 1,
                    record.tasks.len()
                );
                self.tasks = index + 1;
            }
            for result in record.results.iter().filter(|(of, _)| *of == index) {
                if !self.results.contains(result) {
                    print(&(show::text(&result.1) + "\n"));
                    self.results.push(result.clone());
                }
            }
        }
    }
}
