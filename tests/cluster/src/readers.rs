//! Clients that write on the primary, and at once read on another server.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use postgres::{Client, NoTls};

use crate::random::Random;
use crate::{Cluster, Node, Result};

/// The clients.
pub struct Readers {
    tally: Arc<Tally>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Tally {
    ends: AtomicBool,
    keys: AtomicU64,
    reads: AtomicU64,
    /// The keys that a read has not found.
    missed: Mutex<Vec<u64>>,
}

impl Readers {
    /// Starts clients whose sessions have this value of `pgraft.read`.
    pub fn start(cluster: &Cluster, primary: &Node, read: &str) -> Result<Readers> {
        primary
            .session()?
            .run("CREATE TABLE IF NOT EXISTS seen (k int8 PRIMARY KEY); TRUNCATE seen")?;
        let conninfo = |node: &Node| {
            let (host, port) = (&node.place.host, node.place.pg_port);
            let options = format!("-c pgraft.read={read} -c pgraft.read_timeout=500");
            format!("host={host} port={port} user=postgres connect_timeout=1 options='{options}'")
        };
        let (servers, tally) =
            (Vec::from_iter(cluster.nodes().iter().map(conninfo)), Arc::default());
        let start = |seed| {
            let (servers, tally) = (servers.clone(), Arc::clone(&tally));
            spawn(move || run(&servers, &tally, Random::new(seed)))
        };
        Ok(Readers { threads: (0..8).map(start).collect(), tally })
    }

    /// The number of reads that have returned a result.
    pub fn reads(&self) -> u64 {
        self.tally.reads.load(Relaxed)
    }

    /// Returns the number of reads that have missed a row which no failover has lost.
    pub fn stop(mut self, primary: &Node) -> Result<usize> {
        self.tally.ends.store(true, Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a client's thread"));
        let missed = self.tally.missed.lock().expect("no client has panicked");
        let sql = format!("SELECT k FROM seen WHERE k = ANY (ARRAY{missed:?}::int8[])");
        Ok(primary.session()?.rows(&sql)?.len())
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.tally.ends.store(true, Relaxed);
    }
}

fn run(servers: &[String], tally: &Tally, mut random: Random) {
    let mut clients = Vec::from_iter(servers.iter().map(|_| None::<Client>));
    // The number of rows, by the extended protocol or by the simple one.
    let mut execute = |at: usize, sql: &str, is_extended: bool| {
        let mut client =
            clients[at].take().or_else(|| Client::connect(&servers[at], NoTls).ok())?;
        let rows = match is_extended {
            true => client.query_typed(sql, &[]).ok()?.len(),
            false => client.simple_query(sql).ok()?.len().saturating_sub(2),
        };
        clients[at] = Some(client);
        Some(rows)
    };
    let mut primary = 0;
    while !tally.ends.load(Relaxed) {
        let key = tally.keys.fetch_add(1, Relaxed);
        let lazy = if random.below(4) == 0 { "SET LOCAL synchronous_commit = off;" } else { "" };
        if execute(primary, &format!("{lazy} INSERT INTO seen VALUES ({key})"), false).is_none() {
            primary = (primary + 1) % servers.len();
            sleep(Duration::from_millis(20));
            continue;
        }
        let other = (primary + 1 + random.below(servers.len() as u64 - 1) as usize) % servers.len();
        let rows = execute(other, &format!("SELECT k FROM seen WHERE k = {key}"), random.coin());
        tally.reads.fetch_add(rows.is_some().into(), Relaxed);
        if rows == Some(0) {
            tally.missed.lock().expect("no client has panicked").push(key);
        }
    }
}
