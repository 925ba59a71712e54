//! An application with open connections, and what it notices of a change of the primary.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicUsize, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use postgres::{Client, NoTls, SimpleQueryMessage};

use crate::check::SOON;
use crate::{Failure, Result, wait_for};

/// The number of connections.
pub const CLIENTS: usize = 8;
/// The time between two transactions of a client.
const PAUSE: Duration = Duration::from_millis(20);
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);
/// The commits of each client before the event, and after it.
const COMMITS: usize = 10;
/// The value of the next row, in the table of `Cluster::form_with_table`.
static NEXT_ROW: AtomicI32 = AtomicI32::new(1_000_000);

/// What the clients have noticed.
#[derive(Clone, Debug, Default)]
pub struct Noticed {
    /// The longest time between two commits of one client.
    pub longest_pause: Duration,
    /// The error of each failed transaction.
    pub errors: Vec<String>,
    /// How many of those had begun.
    pub had_begun: usize,
    /// The most failed transactions of one client.
    pub most_of_one: usize,
    /// The failed attempts to connect.
    pub refusals: usize,
    /// The acknowledged commits whose rows are missing afterwards.
    pub lost: usize,
}

/// The connection string for a proxy on this machine.
pub fn through(port: u16) -> String {
    format!("host=127.0.0.1 port={port} user=postgres")
}

/// Lets clients write from before the event until all commit again.
pub fn during(conninfo: &str, event: impl FnOnce() -> Result<()>) -> Result<Noticed> {
    let (ends, commits) = (AtomicBool::new(false), [const { AtomicUsize::new(0) }; CLIENTS]);
    let await_commits = || {
        commits.iter().for_each(|count| count.store(0, Relaxed));
        let have_written = || commits.iter().all(|count| count.load(Relaxed) >= COMMITS);
        wait_for("all clients commit", SOON, || Ok(have_written().then_some(())))
    };
    scope(|threads| {
        let clients =
            commits.each_ref().map(|count| threads.spawn(|| write(conninfo, count, &ends)));
        let outcome = await_commits().and_then(|()| event()).and_then(|()| await_commits());
        ends.store(true, Relaxed);
        let (mut all, mut acknowledged) = (Noticed::default(), Vec::new());
        for (one, rows) in clients.map(|client| client.join().expect("a client's thread")) {
            all.longest_pause = all.longest_pause.max(one.longest_pause);
            all.most_of_one = all.most_of_one.max(one.errors.len());
            all.had_begun += one.had_begun;
            all.refusals += one.refusals;
            all.errors.extend(one.errors);
            acknowledged.extend(rows);
        }
        outcome?;
        Ok(Noticed { lost: missing(conninfo, &acknowledged)?, ..all })
    })
}

/// The number of these rows that the table lacks.
fn missing(conninfo: &str, rows: &[i32]) -> Result<usize> {
    let sql = format!("SELECT unnest(ARRAY{rows:?}::int[]) EXCEPT SELECT a FROM t");
    let found = Client::connect(conninfo, NoTls).and_then(|mut client| client.simple_query(&sql));
    let found = found.map_err(Failure::while_doing("look for the acknowledged rows"))?;
    Ok(found.iter().filter(|it| matches!(it, SimpleQueryMessage::Row(_))).count())
}

/// Also returns the rows whose commit was acknowledged.
fn write(conninfo: &str, commits: &AtomicUsize, ends: &AtomicBool) -> (Noticed, Vec<i32>) {
    let (mut noticed, mut last, mut rows) = (Noticed::default(), None, Vec::new());
    while !ends.load(Relaxed) {
        let Ok(mut client) = Client::connect(conninfo, NoTls) else {
            noticed.refusals += 1;
            sleep(RECONNECT_PAUSE);
            continue;
        };
        while !ends.load(Relaxed) {
            let row = NEXT_ROW.fetch_add(1, Relaxed);
            // Each statement is a round trip.
            let transaction = ["BEGIN", &format!("INSERT INTO t VALUES ({row})"), "COMMIT"];
            let mut run = |(at, sql)| client.batch_execute(sql).err().map(|error| (at, error));
            if let Some((at, error)) = transaction.into_iter().enumerate().find_map(&mut run) {
                noticed.had_begun += usize::from(at > 0);
                noticed
                    .errors
                    .push(error.as_db_error().map_or(error.to_string(), |it| it.to_string()));
                break;
            }
            let pause = last.replace(Instant::now()).map(|last: Instant| last.elapsed());
            noticed.longest_pause = noticed.longest_pause.max(pause.unwrap_or_default());
            commits.fetch_add(1, Relaxed);
            rows.push(row);
            sleep(PAUSE);
        }
    }
    (noticed, rows)
}
