//! A former primary rejoins by the steps in docs/failover.md, and no acknowledged commit is lost
//! unnoticed.

use pgraft_cluster::check::{REPAIRED, SOON, await_value, equal, expect};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Options, Rejoined, with};

fn prepared_transactions() -> String {
    "max_prepared_transactions = 20\n".to_owned()
}

#[test]
fn a_server_that_wrote_after_a_promotion_can_be_rewound() {
    // Without pgraft's failover both servers commit, which the ledger must detect.
    let options = Options { postgresql: prepared_transactions(), ..Options::default() };
    with(Cluster::form("rejoin-by-hand", options), |cluster| {
        let writers = Writers::start(cluster, cluster.node(1), &Kind::ALL, Pace::default())?;
        writers.ledger().await_commit(1, SOON)?;
        cluster.await_streaming(1, REPAIRED)?;
        cluster.node(2).session()?.run("SELECT pg_promote()")?;
        writers.ledger().await_commit(2, SOON)?;
        writers.ledger().await_commit(1, SOON)?;
        cluster.node_mut(1).kill();
        let new = cluster.node(2);
        let verdict = writers.ledger().compare(new)?;
        println!("{verdict}");
        expect(!verdict.double.is_empty() && !verdict.lost.is_empty(), || {
            "two primaries were not noticed".to_owned()
        })?;

        equal(cluster.rejoin(1, 2)?, Rejoined::Rewound, "node 1")?;
        cluster.rejoin(3, 2)?;
        cluster.await_streaming(2, REPAIRED)?;
        writers.ledger().await_commit(2, SOON)?;
        let ledger = writers.stop()?;
        let verdict = ledger.compare(cluster.node(2))?;
        println!("{verdict}; failures: {:?}", ledger.failures());
        // The ledger may have heard of the last commits on timeline 1 after the first verdict.
        let lost = verdict.lost.iter().filter(|ack| ack.timeline > 1).count();
        equal(lost, 0, "rows of the new primary that were lost")
    });
}

#[test]
fn a_crashed_primary_can_rejoin_as_a_standby() {
    let options =
        Options { failover: true, postgresql: prepared_transactions(), ..Options::default() };
    with(Cluster::form("rejoin", options), |cluster| {
        let old = cluster.await_primary(SOON)?;
        let kinds = [Kind::Insert, Kind::Prepared];
        let writers = Writers::start(cluster, cluster.node(old), &kinds, Pace::default())?;
        writers.ledger().await_commit(old, SOON)?;
        cluster.await_streaming(old, REPAIRED)?;
        cluster.node_mut(old).kill();
        let new = cluster.primary_after(old)?;
        writers.ledger().await_commit(new, SOON)?;
        cluster.rejoin(old, new)?;
        cluster.await_streaming(new, REPAIRED)?;
        let ledger = writers.stop()?;
        let verdict = ledger.compare(cluster.node(new))?;
        println!("{verdict}; failures: {:?}", ledger.failures());
        expect(verdict.is_one_history(), || verdict.to_string())
    });
}

/// The rewind brings the file of a transaction that began after the last common checkpoint.
#[test]
fn a_rewound_server_keeps_a_prepared_transaction() {
    let options = Options { postgresql: prepared_transactions(), ..Options::default() };
    with(Cluster::form("rejoin-prepared", options), |cluster| {
        cluster.await_streaming(1, REPAIRED)?;
        let mut session = cluster.node(2).session()?;
        session.run("SELECT pg_promote()")?;
        cluster.node(1).session()?.run("CREATE TABLE lost ()")?;
        cluster.node_mut(1).kill();
        session.run("CREATE TABLE t (a int)")?;
        session.run("BEGIN; INSERT INTO t VALUES (1); PREPARE TRANSACTION 'p'")?;
        session.run("CHECKPOINT")?;
        equal(cluster.rejoin(1, 2)?, Rejoined::Rewound, "node 1")?;
        await_value(cluster.node(1), "SELECT count(*) FROM t", "0")?;
        let mut session = cluster.node(1).session()?;
        session.run("SELECT pg_promote()")?;
        session.run("COMMIT PREPARED 'p'")?;
        await_value(cluster.node(1), "SELECT count(*) FROM t", "1")
    });
}
