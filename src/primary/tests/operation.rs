//! Switchovers and manual failovers: when they start, and how they went.

use super::*;

impl Cluster {
    fn outcome(&self, operation: Operation, change: impl FnOnce(&mut Observed<'_>)) -> Outcome {
        let mut now = self.observed();
        change(&mut now);
        self.controller.outcome(&now, operation)
    }

    fn name(&mut self, node: u32, epoch: u64) {
        let primary = Primary { node: id(node), epoch, timeline: epoch as u32 };
        self.apply(Command::SetPrimary { primary });
    }
}

#[test]
fn a_switchover_starts_only_from_a_serving_primary() {
    let mut cluster = Cluster::unnamed();
    assert_eq!(cluster.start_transfer(2), Started::Later, "there is no primary");
    let mut cluster = Cluster::with_primary(2);
    assert_eq!(cluster.start_transfer(3), Started::Later, "the primary does not lead");
    let mut cluster = Cluster::with_primary(1);
    assert_eq!(cluster.start_transfer(1), Started::Later, "it is the primary");
    cluster.set_role(1, None);
    assert_eq!(cluster.start_transfer(2), Started::Later, "the primary's server starts");
    cluster.set_role(1, Some(PgRole::Primary));
    assert!(matches!(cluster.start_transfer(2), Started::Operation(_)));
    assert_eq!(cluster.start_transfer(3), Started::Later, "another switchover is in progress");
}

/// Its WAL receiver may have started since the last report.
#[test]
fn a_switchover_waits_a_moment_for_a_standby_that_does_not_stream() {
    let mut cluster = Cluster::with_primary(1);
    cluster.set_role(2, None);
    cluster.set_role(3, None);
    assert_eq!(cluster.start_transfer(2), Started::Later);
    cluster.now_ns += 1499 * MS;
    assert_eq!(cluster.start_transfer(2), Started::Later);
    cluster.now_ns += MS;
    assert_eq!(cluster.start_transfer(2), Started::NotStreaming);
    assert_eq!(cluster.start_transfer(3), Started::Later, "the time begins for each standby");
    cluster.now_ns += 3000 * MS;
    assert_eq!(cluster.start_transfer(3), Started::Later, "the time begins for each request");
}

#[test]
fn a_switchover_is_done_when_the_new_primary_leads() {
    let mut cluster = Cluster::with_primary(1);
    let Started::Operation(operation) = cluster.start_transfer(2) else { panic!("not started") };
    assert_eq!(operation, Operation::Switchover { to: id(2), term: Term(1) });
    assert_eq!(cluster.outcome(operation, |_| {}), Outcome::InProgress);
    assert_eq!(cluster.outcome(operation, |now| now.leader = None), Outcome::InProgress);
    assert_eq!(cluster.outcome(operation, |now| now.leader = Some(id(2))), Outcome::Done);
    let failed = Outcome::Failed { to: id(2), reason: String::new() };
    assert_eq!(cluster.outcome(operation, |now| now.leader = Some(id(3))), failed);
    assert_eq!(cluster.outcome(operation, |now| now.term = Term(2)), failed);
    // The switchover was cancelled. A transfer of leadership is a part of it.
    cluster.controller = Controller::default();
    assert_eq!(cluster.outcome(operation, |_| {}), failed);
    assert_eq!(cluster.outcome(operation, |now| now.transferring = true), Outcome::InProgress);
}

#[test]
fn a_manual_failover_is_done_when_the_next_primary_leads() {
    let mut cluster = Cluster::with_primary(2);
    cluster.lose(2);
    cluster.after(0);
    let Started::Operation(operation) = cluster.start_transfer(3) else { panic!("not started") };
    let until_ns = cluster.now_ns + 5000 * MS;
    assert_eq!(operation, Operation::Failover { epoch: 1, until_ns });
    let outcome =
        |cluster: &Cluster, change: fn(&mut Observed<'_>)| cluster.outcome(operation, change);
    assert_eq!(outcome(&cluster, |_| {}), Outcome::InProgress);
    assert_eq!(outcome(&cluster, |now| now.leader = Some(id(3))), Outcome::LeaderChanged);
    cluster.now_ns = until_ns;
    assert!(matches!(outcome(&cluster, |_| {}), Outcome::NobodyPromoted(_)));
    assert_eq!(outcome(&cluster, |now| now.proposing = true), Outcome::InProgress);
    cluster.name(3, 2);
    assert_eq!(outcome(&cluster, |_| {}), Outcome::InProgress, "node 3 does not lead yet");
    assert_eq!(outcome(&cluster, |now| now.leader = Some(id(3))), Outcome::Done);
}

#[test]
fn a_manual_failover_ends_when_the_lost_primary_is_back() {
    let mut cluster = Cluster::with_primary(1);
    cluster.after(0);
    let operation = Operation::Failover { epoch: 1, until_ns: u64::MAX };
    assert_eq!(cluster.outcome(operation, |_| {}), Outcome::PrimaryIsBack(id(1)));
}
