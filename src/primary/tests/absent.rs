//! The choice after the loss of node 2, if node 1 is the only server that answers.

use super::*;
use crate::cluster::WalPositions;

/// What node 1 does with WAL up to 100: `Ok` if it is promoted, and otherwise the reason.
fn choice(cluster: &mut Cluster) -> Result<(), String> {
    cluster.lose(3);
    let requests = cluster.lose_primary();
    cluster.answer(&requests, 1, 100);
    match cluster.after(0) == names(1, 2, 2) {
        true => Ok(()),
        false => Err(cluster.controller.no_primary()),
    }
}

fn remembering(node: u32, positions: WalPositions, has_stand_in: bool) -> Cluster {
    let mut cluster = Cluster::with_primary(2);
    cluster.after(0);
    cluster.controller.learn_positions(id(node), WalPositions { epoch: 1, ..positions });
    cluster.stand_ins.extend(has_stand_in.then(|| id(node)));
    cluster
}

#[test]
fn no_server_is_promoted_by_itself_while_a_stopped_one_has_more_wal() {
    let of_primary = |lsn| WalPositions { primary_stop_lsn: lsn, ..WalPositions::default() };
    let own = |timeline, lsn| WalPositions { own_stop: (timeline, lsn), ..WalPositions::default() };
    // What node 3 remembers, and the node that has to be started.
    for (positions, stopped) in [
        (of_primary(100), None),
        (of_primary(101), Some(2)),
        (own(1, 100), None),
        (own(1, 101), Some(3)),
        (own(7, 900), None),
    ] {
        for has_stand_in in [false, true] {
            let found = choice(&mut remembering(3, positions, has_stand_in)).err();
            let expected = stopped.map(|node| {
                format!(
                    "no primary: node 1 lacks 1 bytes of WAL that node {node} had when it was shut \
                     down: start node {node}, or accept the loss with SELECT \
                     pgraft_transfer_leadership(1)"
                )
            });
            assert_eq!(found, expected, "{positions:?}");
        }
    }
}

#[test]
fn the_loss_is_not_measured_at_a_shutdown_after_which_the_primary_has_written_more() {
    let (primary_stop_lsn, primary_lsn) = (101, 3_000_100);
    let positions = WalPositions { primary_stop_lsn, primary_lsn, ..WalPositions::default() };
    let reason = choice(&mut remembering(3, positions, false)).unwrap_err();
    assert!(reason.contains("lacks 3000000 bytes"), "{reason}");
}

#[test]
fn a_manual_failover_accepts_that_loss() {
    let mut cluster =
        remembering(3, WalPositions { own_stop: (1, 101), ..Default::default() }, true);
    assert!(choice(&mut cluster).is_err());
    assert!(matches!(cluster.start_transfer(1), Started::Operation(_)));
    let requests = cluster.after(100);
    cluster.answer(&requests, 1, 100);
    cluster.after(0);
    assert!(cluster.controller.replacement().is_some_and(|replacement| replacement.manual));
}

#[test]
fn a_standby_that_has_crashed_with_more_wal_is_awaited_while_its_machine_runs() {
    let ahead = WalPositions { own_timeline: 1, own_lsn: 101, ..WalPositions::default() };
    assert_eq!(choice(&mut remembering(3, ahead, false)), Ok(()));
    assert_eq!(choice(&mut remembering(2, ahead, true)), Ok(()), "the primary is not");
    let mut cluster = remembering(3, ahead, true);
    assert!(choice(&mut cluster).unwrap_err().contains("node 3 recovers"));
    assert!(cluster.after(60_000).contains(&names(1, 2, 2)[0]));
}

#[test]
fn it_is_also_awaited_between_its_stand_in_and_its_worker() {
    let ahead = WalPositions { own_timeline: 1, own_lsn: 101, ..WalPositions::default() };
    let mut cluster = remembering(3, ahead, true);
    assert!(choice(&mut cluster).is_err());
    cluster.stand_ins.clear();
    assert!(!cluster.after(2900).contains(&names(1, 2, 2)[0]));
    assert!(cluster.after(100).contains(&names(1, 2, 2)[0]));
}

#[test]
fn the_limit_of_the_loss_counts_what_a_node_remembers_whose_server_does_not_answer() {
    for (primary_lsn, is_promoted) in [(1100, true), (1101, false)] {
        let positions = WalPositions { primary_lsn, ..WalPositions::default() };
        assert_eq!(choice(&mut remembering(3, positions, false)).is_ok(), is_promoted);
    }
}

#[test]
fn in_synchronous_mode_the_limit_applies_to_commits_that_have_not_waited() {
    for (primary_unawaited_lsn, is_promoted) in [(0, true), (1100, true), (1101, false)] {
        let positions =
            WalPositions { primary_lsn: 9000, primary_unawaited_lsn, ..WalPositions::default() };
        let mut cluster = remembering(3, positions, false);
        cluster.apply(Command::SetSynchronous { synchronous: true });
        let requests = cluster.lose_primary();
        cluster.answer(&requests, 1, 100);
        cluster.answer(&requests, 3, 100);
        assert_eq!(cluster.after(0) == names(1, 2, 2), is_promoted, "{primary_unawaited_lsn}");
    }
}
