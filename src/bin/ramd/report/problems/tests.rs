//! The problems of sample clusters.

use super::Problem::*;
use super::*;
use crate::model::checks::LoginFailure;
use crate::model::reporter::Disk;
use crate::report::samples::{merged, refusal, views};

const FULL: Option<Disk> = Some(Disk { total_bytes: 1, free_bytes: 0 });

/// A change of what the ramds of the three nodes report, and the problems that follow.
type Row = (fn(&mut [&mut Reporter; 3]), &'static [Problem]);

#[test]
fn each_fault_that_a_ramd_reports_is_one_problem() {
    fn refuse(own: &mut Reporter, node: u32, as_standby: bool) {
        let attempt = own.checks.attempts.iter_mut().find(|it| it.node_id == node).unwrap();
        attempt.as_ramd = refusal(LoginFailure::NoRule);
        attempt.as_standby = attempt.as_ramd.clone().filter(|_| as_standby);
    }
    let table: [Row; 16] = [
        (|_| {}, &[]),
        (|it| it[0].disk = FULL, &[FullDisk]),
        (|it| it[1].raft_disk = FULL, &[FullRaftDisk]),
        (|it| it[2].state_disk = FULL, &[FullStateDisk]),
        (|it| (it[1].disk, it[1].raft_disk, it[1].state_disk) = (FULL, FULL, FULL), &[FullDisk]),
        (|it| it[0].postgres.archiver_failure = Some("file".into()), &[ArchivingFails]),
        (|it| refuse(it[2], 2, true), &[StandbyRefused]),
        (|it| [0, 2].into_iter().for_each(|at| refuse(it[at], 2, true)), &[StandbyRefused]),
        (|it| refuse(it[1], 1, false), &[RamdRefused]),
        (|it| it[1].checks.findings = vec![found::MissingLibrary(2, 3, 4)], &[MissingLibrary]),
        (|it| it[1].checks.findings = vec![found::BrokenEverywhere(2, 3)], &[]),
        (|it| it[1].postgres.is_read_only = true, &[ReadOnly]),
        (|it| it.iter_mut().for_each(|it| it.postgres.is_read_only = true), &[]),
        (|it| it[0].lacks_extension = true, &[NoExtension]),
        (|it| it[1].has_lost_raft_files = true, &[LostRaftFiles]),
        (|it| it[2].mistakes = vec!["a mistake".into()], &[Mistake]),
    ];
    for (row, (fault, expected)) in table.into_iter().enumerate() {
        let mut views = views();
        fault(&mut views.each_mut().map(|view| &mut view.reported_by));
        let findings = merged(views).findings;
        let kinds = Vec::from_iter(findings.iter().map(|it| it.kind));
        assert_eq!(kinds, expected, "row {row}: {findings:?}");
    }
}

#[test]
fn a_row_of_a_query_names_its_problem() {
    let row = ["IdleSlot", "s", "'s'", "1 GB"].map(str::to_owned);
    assert_eq!(found::from_row(&row), Some(found::IdleSlot("s", "'s'", "1 GB")));
}
