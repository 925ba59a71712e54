//! An application with open connections, and what it notices of a change of the primary.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use postgres::{Client, NoTls};

use crate::check::SOON;
use crate::{Result, wait_for};

/// The number of connections.
pub const CLIENTS: usize = 8;
/// The time between two transactions of a client.
const PAUSE: Duration = Duration::from_millis(20);
const RECONNECT_PAUSE: Duration = Duration::from_millis(5);
/// The commits of each client before the event, and after it.
const COMMITS: usize = 10;
/// Each statement is a round trip. The table is that of `Cluster::form_with_table`.
const TRANSACTION: [&str; 3] = ["BEGIN", "INSERT INTO t VALUES (1)", "COMMIT"];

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
        let mut all = Noticed::default();
        for one in clients.map(|client| client.join().expect("a client's thread")) {
            all.longest_pause = all.longest_pause.max(one.longest_pause);
            all.most_of_one = all.most_of_one.max(one.errors.len());
            all.had_begun += one.had_begun;
            all.refusals += one.refusals;
            all.errors.extend(one.errors);
        }
        outcome.map(|()| all)
    })
}

fn write(conninfo: &str, commits: &AtomicUsize, ends: &AtomicBool) -> Noticed {
    let (mut noticed, mut last) = (Noticed::default(), None);
    while !ends.load(Relaxed) {
        let Ok(mut client) = Client::connect(conninfo, NoTls) else {
            noticed.refusals += 1;
            sleep(RECONNECT_PAUSE);
            continue;
        };
        while !ends.load(Relaxed) {
            let mut run = |(at, sql)| client.batch_execute(sql).err().map(|error| (at, error));
            if let Some((at, error)) = TRANSACTION.into_iter().enumerate().find_map(&mut run) {
                noticed.had_begun += usize::from(at > 0);
                noticed
                    .errors
                    .push(error.as_db_error().map_or(error.to_string(), |it| it.to_string()));
                break;
            }
            let pause = last.replace(Instant::now()).map(|last: Instant| last.elapsed());
            noticed.longest_pause = noticed.longest_pause.max(pause.unwrap_or_default());
            commits.fetch_add(1, Relaxed);
            sleep(PAUSE);
        }
    }
    noticed
}
