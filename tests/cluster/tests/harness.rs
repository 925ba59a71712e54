//! What the other tests expect of the harness.

use pgraft_cluster::{Cluster, Options, Stop, with};

#[test]
fn a_standby_that_restarts_after_a_crash_has_all_that_it_had_before() {
    let options = Options { nodes: 2, preload: false, ..Options::default() };
    with(Cluster::start("harness-restart", options), |cluster| {
        // The standby writes no page, so it accepts connections before it replays this again.
        let mut session = cluster.node(1).session()?;
        session.run(
            "SELECT count(pg_logical_emit_message(true, '', '')) FROM generate_series(1, 1000000)",
        )?;
        session.run("CREATE TABLE last ()")?;
        cluster.await_streaming(1, pgraft_cluster::check::SOON)?;
        cluster.node_mut(2).stop(Stop::Immediate)?;
        cluster.node_mut(2).start()?;
        Ok(cluster.node(2).session()?.run("TABLE last")?)
    });
}
