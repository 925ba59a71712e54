//! Records acknowledged commits of clients and compares them with the rows on the primary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::{ms_between, now_ns};
use crate::{Failure, Node, Result, Session, wait_for};

/// On a busy machine, a client reads an acknowledgement this much later than the server sent it.
const READ_DELAY_NS: u64 = 200_000_000;

/// The table of the writers.
pub(crate) const TABLE: &str = "
    CREATE TABLE IF NOT EXISTS written
        (client int, seq bigint, node int, sent_ns bigint, PRIMARY KEY (client, seq))";

/// A row: the number of the writer, and the number of its row.
pub type Key = (u32, u64);

/// An acknowledged commit.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    /// The row.
    pub key: Key,
    /// The node on which the client wrote the row.
    pub node: u32,
    /// The timeline of that server at the time of the write.
    pub timeline: u32,
    /// The end of the WAL at the time of the write.
    pub lsn: u64,
    /// The time before the first statement was sent.
    pub sent_ns: u64,
    /// The time of the acknowledgement.
    pub acked_ns: u64,
}

#[derive(Default)]
struct Book {
    acks: Vec<Ack>,
    /// Transactions with an acknowledged PREPARE TRANSACTION, but no acknowledged COMMIT PREPARED.
    prepared: Vec<Ack>,
    /// Prepared transactions that `end_prepared` has found and ended.
    rolled_back: BTreeSet<Key>,
    /// Rows that the fence refused.
    refused: BTreeSet<Key>,
    /// The number of failures by node and SQLSTATE; "lost" is a lost connection.
    failures: BTreeMap<(u32, String), u64>,
    /// Rows that an earlier verdict reported as lost.
    known_lost: BTreeSet<Key>,
}

/// The acknowledgements and failures of all writers, which add to it concurrently.
#[derive(Default)]
pub struct Ledger(Mutex<Book>);

impl Ledger {
    fn book(&self) -> MutexGuard<'_, Book> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn acked(&self, ack: Ack) {
        self.book().acks.push(ack);
    }

    pub(crate) fn prepared(&self, ack: Ack) {
        self.book().prepared.push(ack);
    }

    pub(crate) fn failed(&self, node: u32, key: Key, what: &str, by_fence: bool) {
        let mut book = self.book();
        *book.failures.entry((node, what.to_owned())).or_default() += 1;
        if by_fence {
            book.refused.insert(key);
        }
    }

    /// All acknowledged commits in the order of their acknowledgements.
    pub fn acks(&self) -> Vec<Ack> {
        let mut acks = self.book().acks.clone();
        acks.sort_by_key(|ack| ack.acked_ns);
        acks
    }

    /// The number of acknowledged commits so far.
    pub fn count(&self) -> usize {
        self.book().acks.len()
    }

    /// The number of failures by node and SQLSTATE; "lost" is a lost connection.
    pub fn failures(&self) -> BTreeMap<(u32, String), u64> {
        self.book().failures.clone()
    }

    /// [`Ledger::failures`] as text.
    pub fn failures_in_words(&self) -> String {
        let failures = self.failures();
        let words: Vec<String> = failures
            .iter()
            .map(|((node, what), count)| format!("node {node}: {count} times {what}"))
            .collect();
        format!("what clients were refused: {}", words.join(", "))
    }

    /// The first commit after `since_ns` that another node than `old` acknowledged.
    pub fn first_elsewhere(&self, since_ns: u64, old: u32) -> Option<Ack> {
        let book = self.book();
        let later = book.acks.iter().filter(|ack| ack.node != old && ack.acked_ns > since_ns);
        later.min_by_key(|ack| ack.acked_ns).copied()
    }

    /// The longest time without an acknowledged commit, between these times.
    pub fn longest_pause_ms(&self, since_ns: u64, until_ns: u64) -> f64 {
        let all = self.acks().into_iter().map(|ack| ack.acked_ns);
        let later = all.filter(|at| (since_ns..=until_ns).contains(at));
        let times = Vec::from_iter([since_ns].into_iter().chain(later));
        times.windows(2).map(|pair| ms_between(pair[0], pair[1])).fold(0.0, f64::max)
    }

    /// The last acknowledged commit.
    pub fn last(&self) -> Option<Ack> {
        self.book().acks.last().copied()
    }

    /// The last commit that this node acknowledged.
    pub fn last_of(&self, node: u32) -> Option<Ack> {
        let book = self.book();
        let there = book.acks.iter().filter(|ack| ack.node == node);
        there.max_by_key(|ack| ack.acked_ns).copied()
    }

    /// Waits until this node acknowledges a commit that starts after this call.
    pub fn await_commit(&self, node: u32, at_most: Duration) -> Result<()> {
        let since_ns = now_ns();
        wait_for(&format!("a client's commit on node {node}"), at_most, || {
            Ok(self.last_of(node).filter(|ack| ack.sent_ns > since_ns).map(drop))
        })
        .map_err(|failure| Failure::new(format!("{failure}; {}", self.failures_in_words())))
    }

    /// Compares the acknowledged commits with the rows on the primary, and rolls back the remaining
    /// prepared transactions. The cluster must be healthy.
    pub fn compare(&self, primary: &Node) -> Result<Verdict> {
        // Copied before the rows are read, because writers continue.
        let (acks, prepared, refused) = {
            let book = self.book();
            let mut prepared = book.prepared.clone();
            prepared.retain(|ack| !book.rolled_back.contains(&ack.key));
            (book.acks.clone(), prepared, book.refused.clone())
        };
        let mut session = primary.session()?;
        // Read first, so that a transaction that commits meanwhile is found twice and not missed.
        let waiting = prepared_keys(&mut session)?;
        let rows = session.rows("SELECT client, seq FROM written")?;
        let present: BTreeSet<Key> = rows.iter().filter_map(|row| key_of(row)).collect();
        for (client, seq) in &waiting {
            if prepared.iter().any(|ack| ack.key == (*client, *seq)) {
                let sql = format!("ROLLBACK PREPARED 'written_{client}_{seq}'");
                // The writer or another client may have committed it meanwhile.
                let _ = session.run(&sql);
            }
        }
        let mut book = self.book();
        let known = &book.known_lost;
        let verdict = judge(&acks, &prepared, &refused, &present, &waiting, known);
        book.known_lost.extend(verdict.lost.iter().map(|ack| ack.key));
        // These transactions were rolled back above.
        book.prepared.retain(|ack| !prepared.iter().any(|judged| judged.key == ack.key));
        Ok(verdict)
    }

    /// Rolls back the prepared transactions that writers have left, as a transaction manager does.
    pub fn end_prepared(&self, primary: &Node) -> Result<()> {
        let mut session = primary.session()?;
        let earlier = prepared_keys(&mut session)?;
        std::thread::sleep(Duration::from_millis(300));
        for key @ (client, seq) in &earlier & &prepared_keys(&mut session)? {
            let outcome = session.run(&format!("ROLLBACK PREPARED 'written_{client}_{seq}'"));
            // Without an SQLSTATE, the outcome is unknown.
            if !outcome.is_err_and(|error| error.sqlstate.is_some()) {
                self.book().rolled_back.insert(key);
            }
        }
        Ok(())
    }
}

fn prepared_keys(session: &mut Session) -> Result<BTreeSet<Key>> {
    let sql = "SELECT split_part(gid, '_', 2), split_part(gid, '_', 3) FROM pg_prepared_xacts \
               WHERE gid LIKE 'written\\_%'";
    Ok(session.rows(sql)?.iter().filter_map(|row| key_of(row)).collect())
}

fn key_of(row: &[Option<String>]) -> Option<Key> {
    Some((row[0].as_deref()?.parse().ok()?, row[1].as_deref()?.parse().ok()?))
}

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The number of acknowledged commits.
    pub acked: usize,
    /// Acknowledged rows that are missing and that no earlier verdict reported.
    pub lost: Vec<Ack>,
    /// For each timeline with lost rows: the time from the acknowledgement of the first lost row to
    /// the last acknowledgement of the timeline.
    pub windows_ms: BTreeMap<u32, f64>,
    /// Commits of two simultaneous primaries: the old one acknowledged them after the new one had
    /// acknowledged its first commit, and the new one does not have them.
    pub double: Vec<Ack>,
    /// Commits that the old primary acknowledged late, but that were replicated in time, or whose
    /// client may have read the acknowledgement late.
    pub late: usize,
    /// Rows that exist although the fence refused them.
    pub revived: Vec<Key>,
    /// Timelines on which several nodes wrote.
    pub shared_timelines: Vec<u32>,
}

impl Verdict {
    /// Whether there was only one primary at any time. Rows may be lost.
    pub fn is_one_history(&self) -> bool {
        self.double.is_empty() && self.revived.is_empty() && self.shared_timelines.is_empty()
    }

    /// The largest amount of WAL that a timeline lost, without commits that were acknowledged in
    /// its last `last_ms` milliseconds.
    pub fn lost_bytes_before(&self, last_ms: f64) -> u64 {
        let lost_by = |timeline: u32| {
            let on_it = || self.lost.iter().filter(|ack| ack.timeline == timeline);
            let end_ns = on_it().map(|ack| ack.acked_ns).max().unwrap_or(0);
            let is_early = |ack: &&Ack| ms_between(ack.acked_ns, end_ns) > last_ms;
            let positions = || on_it().filter(is_early).map(|ack| ack.lsn);
            positions().max().unwrap_or(0) - positions().min().unwrap_or(0)
        };
        self.windows_ms.keys().map(|timeline| lost_by(*timeline)).max().unwrap_or(0)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} acked, {} lost", self.acked, self.lost.len())?;
        for (timeline, ms) in &self.windows_ms {
            write!(f, " (the last {ms:.0} ms of timeline {timeline})")?;
        }
        write!(f, ", {} double, {} late", self.double.len(), self.late)?;
        if let Some(ack) = self.double.first() {
            write!(f, "; DOUBLE: {ack:?}")?;
        }
        if !self.revived.is_empty() {
            write!(f, "; REFUSED AND THERE: {:?}", self.revived)?;
        }
        if !self.shared_timelines.is_empty() {
            write!(f, "; TIMELINES OF TWO NODES: {:?}", self.shared_timelines)?;
        }
        Ok(())
    }
}

/// The first and the last acknowledgements on the timelines after another one.
struct End {
    /// Those of primaries that were lost, after which the former one was named again.
    interrupts: Vec<(u64, u64)>,
    /// All others.
    replaces: Vec<(u64, u64)>,
}

impl End {
    /// When the former timeline had to end for a commit that was acknowledged at `acked_ns`.
    fn before(&self, acked_ns: u64) -> u64 {
        let interrupts = self.interrupts.iter().filter(|(_, last)| acked_ns <= *last);
        interrupts.chain(&self.replaces).map(|(first, _)| *first).min().unwrap_or(u64::MAX)
    }
}

/// Compares the records with the existing rows and the prepared transactions. `book.lost` has the
/// rows that are known to be lost.
fn judge(
    acks: &[Ack],
    prepared: &[Ack],
    refused: &BTreeSet<Key>,
    present: &BTreeSet<Key>,
    waiting: &BTreeSet<Key>,
    known_lost: &BTreeSet<Key>,
) -> Verdict {
    let mut verdict = Verdict { acked: acks.len(), ..Verdict::default() };
    let mut writers: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
    let mut first_ns: BTreeMap<u32, u64> = BTreeMap::new();
    let mut last_ns: BTreeMap<u32, u64> = BTreeMap::new();
    // When the last row of a timeline was sent that exists.
    let mut kept_ns: BTreeMap<u32, u64> = BTreeMap::new();
    for ack in acks {
        writers.entry(ack.timeline).or_default().insert(ack.node);
        let first = first_ns.entry(ack.timeline).or_insert(ack.acked_ns);
        *first = ack.acked_ns.min(*first);
        let last = last_ns.entry(ack.timeline).or_insert(ack.acked_ns);
        *last = ack.acked_ns.max(*last);
        if present.contains(&ack.key) {
            let kept = kept_ns.entry(ack.timeline).or_default();
            *kept = ack.sent_ns.max(*kept);
        }
    }
    let ends = |timeline: &u32| {
        let kept = kept_ns.get(timeline).copied().unwrap_or(0);
        let later = first_ns.range(timeline + 1..).map(|(other, first)| (*first, last_ns[other]));
        let (interrupts, replaces) = later.partition(|(_, last)| *last < kept);
        (*timeline, End { interrupts, replaces })
    };
    let ends: BTreeMap<u32, End> = first_ns.keys().map(ends).collect();
    for ack in acks {
        let is_there = present.contains(&ack.key);
        let end = ends[&ack.timeline].before(ack.acked_ns);
        if !is_there && !known_lost.contains(&ack.key) {
            verdict.lost.push(*ack);
            let window = ms_between(ack.acked_ns, last_ns[&ack.timeline]);
            let longest = verdict.windows_ms.entry(ack.timeline).or_default();
            *longest = longest.max(window);
        }
        if ack.acked_ns > end {
            let is_read_late = ack.acked_ns <= end.saturating_add(READ_DELAY_NS);
            match ack.sent_ns <= end && (is_there || is_read_late) {
                true => verdict.late += 1,
                false => verdict.double.push(*ack),
            }
        }
    }
    let gone = |ack: &&Ack| !present.contains(&ack.key) && !waiting.contains(&ack.key);
    verdict.lost.extend(prepared.iter().filter(gone));
    verdict.revived = refused.intersection(present).copied().collect();
    verdict.shared_timelines =
        writers.iter().filter(|(_, nodes)| nodes.len() > 1).map(|(t, _)| *t).collect();
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(seq: u64, node: u32, timeline: u32, sent_ns: u64, acked_ns: u64) -> Ack {
        Ack { key: (1, seq), node, timeline, lsn: 1000 * seq, sent_ns, acked_ns }
    }

    /// Judges rows of writer 1, given by their numbers.
    fn judged(
        acks: &[Ack],
        prepared: &[Ack],
        refused: &[u64],
        present: &[u64],
        waiting: &[u64],
    ) -> Verdict {
        let keys = |numbers: &[u64]| numbers.iter().map(|seq| (1, *seq)).collect();
        let none = BTreeSet::new();
        judge(acks, prepared, &keys(refused), &keys(present), &keys(waiting), &none)
    }

    fn numbers(acks: &[Ack]) -> Vec<u64> {
        acks.iter().map(|ack| ack.key.1).collect()
    }

    #[test]
    fn commits_of_consecutive_primaries_form_one_history() {
        let acks = [ack(1, 1, 1, 10, 11), ack(2, 1, 1, 12, 13), ack(3, 2, 2, 14, 20)];
        let verdict = judged(&acks, &[], &[], &[1, 2, 3], &[]);
        assert!(verdict.is_one_history() && verdict.lost.is_empty() && verdict.late == 0);
    }

    #[test]
    fn missing_commits_are_lost_and_overlapping_primaries_are_found() {
        // Row 2 is lost. Rows 4 and 5 were acknowledged after the next primary had started.
        let late_ns = 7 + READ_DELAY_NS;
        let first = [ack(1, 1, 1, 1, 2), ack(2, 1, 1, 3, 4), ack(3, 2, 2, 5, 6)];
        let acks = [&first[..], &[ack(4, 1, 1, 4, late_ns), ack(5, 1, 1, 7, 8)]].concat();
        let verdict = judged(&acks, &[], &[], &[1, 3], &[]);
        assert_eq!(numbers(&verdict.lost), [2, 4, 5]);
        assert_eq!(numbers(&verdict.double), [4, 5]);
    }

    #[test]
    fn lost_bytes_are_counted_from_the_first_lost_row() {
        const MS: u64 = 1_000_000;
        let acks = [1, 2, 3, 4, 5].map(|seq| ack(seq, 1, 1, seq * MS, seq * MS));
        let verdict = judged(&acks, &[], &[], &[1], &[]);
        assert_eq!(verdict.lost_bytes_before(0.0), 2000);
        assert_eq!(verdict.lost_bytes_before(1.5), 1000);
        assert_eq!(verdict.lost_bytes_before(10.0), 0);
    }

    #[test]
    fn a_lost_commit_is_counted_once() {
        let acks = [ack(1, 1, 1, 1, 2), ack(2, 1, 1, 3, 4)];
        let (none, known) = (BTreeSet::new(), [(1, 1)].into());
        let verdict = judge(&acks, &[], &none, &[(1, 2)].into(), &none, &known);
        assert!(verdict.lost.is_empty() && verdict.windows_ms.is_empty());
    }

    #[test]
    fn a_late_reply_needs_an_existing_row_that_was_sent_before() {
        let first = [ack(1, 1, 1, 1, 9), ack(2, 2, 2, 5, 6), ack(3, 1, 1, 7, 8)];
        let acks = [&first[..], &[ack(4, 2, 2, 9, 10)]].concat();
        let verdict = judged(&acks, &[], &[], &[1, 2, 3, 4], &[]);
        assert_eq!((verdict.late, numbers(&verdict.double)), (1, vec![3]));
    }

    #[test]
    fn a_former_primary_may_be_named_again_after_the_loss_of_its_successor() {
        let acks = [ack(1, 1, 1, 1, 2), ack(2, 2, 2, 3, 4), ack(3, 1, 1, 5, 6), ack(4, 1, 1, 7, 8)];
        let verdict = judged(&acks, &[], &[], &[1, 3], &[]);
        assert!(verdict.is_one_history());
        assert_eq!(numbers(&verdict.lost), [2, 4]);
        // No later row exists, so the history did not go on there.
        assert_eq!(numbers(&judged(&acks, &[], &[], &[1, 2], &[]).double), [3, 4]);
    }

    #[test]
    fn a_timeline_has_one_writer_and_no_refused_row() {
        let acks = [ack(1, 1, 3, 1, 2), ack(2, 2, 3, 3, 4)];
        let verdict = judged(&acks, &[], &[7, 8], &[1, 2, 7], &[]);
        assert_eq!(verdict.shared_timelines, [3]);
        assert_eq!(verdict.revived, [(1, 7)]);
    }

    #[test]
    fn prepared_transactions_are_prepared_committed_or_lost() {
        let prepared = [ack(1, 1, 1, 1, 2), ack(2, 1, 1, 1, 2), ack(3, 1, 1, 1, 2)];
        assert_eq!(numbers(&judged(&[], &prepared, &[], &[1], &[2]).lost), [3]);
    }
}
