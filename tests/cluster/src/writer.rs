//! Clients that write to all nodes continuously and record the results.
//!
//! A writer uses one connection at a time. If the connection hangs, because its backend is stopped
//! or waits for a standby, its thread keeps waiting to record a late result, and the writer
//! continues with another connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

use crate::clock::now_ns;
use crate::ledger::{Ack, Key, Ledger, TABLE};
use crate::{Cluster, Failure, Node, Result, Session, SqlError};

/// A connection hangs after this time, which is longer than a commit waits at the fence.
const STUCK: Duration = Duration::from_secs(3);
/// The maximum number of hanging connections of a writer.
const LEFT_ALONE_MAX: u32 = 8;
const CONNECT_AT_MOST: Duration = Duration::from_secs(1);
const SUPERVISE: Duration = Duration::from_millis(50);
const FENCED: &str = "25006";

/// The position of a row in the WAL: the name of the file, and the LSN in bytes.
const PLACE: &str = "pg_walfile_name(pg_current_wal_insert_lsn()) || ' ' || \
                     pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')";

/// The statements for writing a row. All use the server's `synchronous_commit`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A single INSERT.
    Insert,
    /// BEGIN, INSERT, COMMIT.
    Block,
    /// PREPARE TRANSACTION, then COMMIT PREPARED.
    Prepared,
    /// A single INSERT with parameters, by the extended protocol.
    Extended,
    /// A single INSERT in a session that a switchover does not hold while other transactions end.
    Unheld,
}

impl Kind {
    /// The kinds of applications.
    pub const ALL: [Kind; 4] = [Kind::Insert, Kind::Block, Kind::Prepared, Kind::Extended];
}

/// The pauses of a writer.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// The pause after a successful write.
    pub pause: Duration,
    /// The pause after a failed write or connection attempt.
    pub pause_after_failure: Duration,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { pause: Duration::from_millis(5), pause_after_failure: Duration::from_millis(10) }
    }
}

/// Writers on all nodes. They stop when the value is dropped.
pub struct Writers {
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    /// A bit for each node on which nobody writes.
    avoided: Arc<AtomicU32>,
    supervisors: Vec<JoinHandle<()>>,
    /// The highest number of earlier writers, whose rows still exist.
    others: u32,
}

impl Writers {
    /// Creates the table on the primary, and starts a writer of each kind on each node.
    pub fn start(cluster: &Cluster, primary: &Node, kinds: &[Kind], pace: Pace) -> Result<Writers> {
        let mut session = primary.session()?;
        session.run(TABLE)?;
        let others = session.value("SELECT max(client) FROM written")?;
        let others = others.and_then(|client| client.parse().ok()).unwrap_or(0);
        let mut writers = Writers {
            ledger: Arc::default(),
            stop: Arc::default(),
            avoided: Arc::default(),
            supervisors: Vec::new(),
            others,
        };
        for node in cluster.nodes() {
            for kind in kinds {
                writers.add(node, *kind, pace);
            }
        }
        Ok(writers)
    }

    /// Starts another writer on this node.
    pub fn add(&mut self, node: &Node, kind: Kind, pace: Pace) {
        let writer = Writer {
            client: self.others + self.supervisors.len() as u32 + 1,
            node: node.id(),
            host: node.place.host.clone(),
            port: node.place.pg_port,
            kind,
            pace,
            next: AtomicU64::new(1),
            ledger: self.ledger.clone(),
            stop: self.stop.clone(),
            avoided: self.avoided.clone(),
        };
        self.supervisors.push(spawn(move || supervise(&Arc::new(writer))));
    }

    /// Lets the writers of these nodes pause, and all others write.
    pub fn avoid(&self, nodes: &[u32]) {
        self.avoided.store(nodes.iter().map(|id| 1 << id).sum(), Ordering::Relaxed);
    }

    /// The results.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Stops the writers. Late results are still recorded.
    pub fn stop(mut self) -> Result<Arc<Ledger>> {
        self.stop.store(true, Ordering::Relaxed);
        for supervisor in self.supervisors.drain(..) {
            supervisor.join().map_err(|_| Failure::new("a writer's thread panicked"))?;
        }
        Ok(self.ledger.clone())
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The state that the threads of a writer share.
struct Writer {
    client: u32,
    node: u32,
    host: String,
    port: u16,
    kind: Kind,
    pace: Pace,
    /// The number of the next row.
    next: AtomicU64,
    ledger: Arc<Ledger>,
    stop: Arc<AtomicBool>,
    avoided: Arc<AtomicU32>,
}

/// The state of a thread for its supervisor.
#[derive(Default)]
struct Hand {
    /// The time of the last result.
    moved_ns: AtomicU64,
    /// Whether the thread must end after the next result.
    relieved: AtomicBool,
}

/// Keeps one thread writing until the writers are stopped.
fn supervise(writer: &Arc<Writer>) {
    let left_alone = Arc::new(AtomicU32::new(0));
    let (mut hand, mut thread) = start_thread(writer);
    while !writer.stop.load(Ordering::Relaxed) {
        sleep(SUPERVISE);
        let still_ns = now_ns().saturating_sub(hand.moved_ns.load(Ordering::Relaxed));
        let is_stuck = u128::from(still_ns) > STUCK.as_nanos();
        if is_stuck && left_alone.load(Ordering::Relaxed) < LEFT_ALONE_MAX {
            hand.relieved.store(true, Ordering::Relaxed);
            left_alone.fetch_add(1, Ordering::Relaxed);
            let (stuck, count) = (thread, left_alone.clone());
            spawn(move || {
                let _ = stuck.join(); // a panic was printed by the thread itself
                count.fetch_sub(1, Ordering::Relaxed);
            });
            (hand, thread) = start_thread(writer);
        }
    }
    // A hanging thread keeps waiting for its result.
    hand.relieved.store(true, Ordering::Relaxed);
    for _ in 0..10 {
        if thread.is_finished() {
            return;
        }
        sleep(SUPERVISE);
    }
}

fn start_thread(writer: &Arc<Writer>) -> (Arc<Hand>, JoinHandle<()>) {
    let hand = Arc::new(Hand::default());
    hand.moved_ns.store(now_ns(), Ordering::Relaxed);
    let (its_writer, itself) = (writer.clone(), hand.clone());
    (hand, spawn(move || its_writer.work(&itself)))
}

impl Writer {
    fn work(&self, hand: &Hand) {
        let is_over = || hand.relieved.load(Ordering::Relaxed) || self.stop.load(Ordering::Relaxed);
        while !is_over() {
            if let Ok(mut session) = self.connect() {
                while !is_over() && self.avoided.load(Ordering::Relaxed) & (1 << self.node) == 0 {
                    let goes_on = self.write(&mut session);
                    hand.moved_ns.store(now_ns(), Ordering::Relaxed);
                    match goes_on {
                        Some(pause) => sleep(pause),
                        None => break,
                    }
                }
            }
            hand.moved_ns.store(now_ns(), Ordering::Relaxed);
            // Starting servers log every connection attempt.
            sleep(5 * self.pace.pause_after_failure);
        }
    }

    fn connect(&self) -> Result<Session> {
        let (host, port) = (&self.host, self.port);
        let mut session = match self.kind {
            Kind::Unheld => Session::observe(host, port)?,
            _ => Session::connect_within(CONNECT_AT_MOST, host, port, "postgres")?,
        };
        // Standbys log every refused statement.
        session.run("SET log_min_messages = fatal")?;
        Ok(session)
    }

    /// Writes a row. Returns the pause after it, or `None` if the connection is lost.
    fn write(&self, session: &mut Session) -> Option<Duration> {
        let key = (self.client, self.next.fetch_add(1, Ordering::Relaxed));
        let sent_ns = now_ns();
        let outcome = match self.kind {
            Kind::Insert | Kind::Unheld => self.insert(session, key, sent_ns),
            Kind::Block => self.block(session, key, sent_ns),
            Kind::Prepared => self.prepare(session, key, sent_ns),
            Kind::Extended => self.extended(session, key, sent_ns),
        };
        let Err(error) = outcome else { return Some(self.pace.pause) };
        let Some(sqlstate) = &error.sqlstate else {
            self.ledger.failed(self.node, key, "lost", false);
            return None;
        };
        // A standby refuses the statement, and the fence only its commit.
        let by_fence = sqlstate == FENCED && !error.message.contains("read-only transaction");
        self.ledger.failed(self.node, key, sqlstate, by_fence);
        let _ = session.run("ROLLBACK"); // a broken connection is noticed with the next row
        Some(self.pace.pause_after_failure)
    }

    fn ack(&self, key: Key, sent_ns: u64, rows: &[Vec<Option<String>>]) -> Ack {
        let place = rows.first().and_then(|row| row[0].as_deref());
        self.ack_of(key, sent_ns, place.unwrap_or_default())
    }

    /// Parses the result of [`PLACE`].
    fn ack_of(&self, key: Key, sent_ns: u64, place: &str) -> Ack {
        let acked_ns = now_ns();
        let (name, lsn) = place.split_once(' ').unwrap_or_default();
        // The name of a WAL file begins with the timeline.
        let timeline = name.get(..8).and_then(|hex| u32::from_str_radix(hex, 16).ok());
        let (timeline, lsn) = (timeline.unwrap_or(0), lsn.parse().unwrap_or(0));
        Ack { key, node: self.node, timeline, lsn, sent_ns, acked_ns }
    }

    fn row(&self, (client, seq): Key, sent_ns: u64) -> String {
        let node = self.node;
        format!(
            "INSERT INTO written VALUES ({client}, {seq}, {node}, {sent_ns}) \
             RETURNING {PLACE}"
        )
    }

    fn insert(&self, on: &mut Session, key: Key, sent_ns: u64) -> Outcome {
        let rows = on.rows(&self.row(key, sent_ns))?;
        self.ledger.acked(self.ack(key, sent_ns, &rows));
        Ok(())
    }

    fn extended(&self, on: &mut Session, key: Key, sent_ns: u64) -> Outcome {
        let sql = format!("INSERT INTO written VALUES ($1, $2, $3, $4) RETURNING {PLACE}");
        let [client, node] = [key.0, self.node].map(|number| number as i32);
        let [seq, sent] = [key.1, sent_ns].map(|number| number as i64);
        let rows = on.prepared(&sql, &[&client, &seq, &node, &sent])?;
        let place: Option<&str> = rows.first().and_then(|row| row.get(0));
        self.ledger.acked(self.ack_of(key, sent_ns, place.unwrap_or_default()));
        Ok(())
    }

    fn block(&self, on: &mut Session, key: Key, sent_ns: u64) -> Outcome {
        let rows = on.rows(&format!("BEGIN; {}", self.row(key, sent_ns)))?;
        on.run("COMMIT")?;
        self.ledger.acked(self.ack(key, sent_ns, &rows));
        Ok(())
    }

    fn prepare(&self, on: &mut Session, key: Key, sent_ns: u64) -> Outcome {
        let gid = format!("written_{}_{}", key.0, key.1);
        let rows = on.rows(&format!("BEGIN; {}", self.row(key, sent_ns)))?;
        on.run(&format!("PREPARE TRANSACTION '{gid}'"))?;
        let prepared = self.ack(key, sent_ns, &rows);
        match on.run(&format!("COMMIT PREPARED '{gid}'")) {
            Ok(()) => self.ledger.acked(self.ack(key, sent_ns, &rows)),
            Err(error) => {
                self.ledger.prepared(prepared);
                return Err(error);
            }
        }
        Ok(())
    }
}

type Outcome = std::result::Result<(), SqlError>;
