//! The plan of a recovery. Unless a case says otherwise, nodes 4 and 5 of five have survived, and
//! the lost node 1 was the primary on timeline 2.

use pgraft::cluster::{Survivor, Switch, WalPosition};
use pgraft::repair::recovery::plan;

fn survivor(node: u32) -> Survivor {
    Survivor {
        node,
        has_log: true,
        last_entry: (3, 50),
        members: (1..=5).map(|id| (id, format!("db{id}"))).collect(),
        voters: (1..=5).collect(),
        primary: 1,
        timelines: [(1, 1), (2, 2)].into(),
        position: at(2, 500, &[(1, 100)]),
        ..Survivor::default()
    }
}

fn at(timeline: u32, lsn: u64, history: &[(u32, u64)]) -> WalPosition {
    let history = history.iter().map(|&(timeline, ends)| Switch { timeline, ends }).collect();
    WalPosition { timeline, lsn, history }
}

#[test]
fn the_latest_log_founds_the_cluster_and_the_most_wal_is_promoted() {
    type Change = fn(&mut Survivor);
    // What is different about node 4; the founder and the primary, or the refusal.
    let cases: [(Change, Result<_, &str>); 18] = [
        (|it| it.priority = 2, Ok((4, 4))),
        (|it| it.position.lsn += 1, Ok((4, 4))),
        (|it| (it.position.lsn, it.last_entry) = (400, (3, 51)), Ok((4, 5))),
        (|it| (it.position.lsn, it.last_entry) = (600, (2, 90)), Ok((5, 4))),
        // A former primary.
        (|it| it.position = at(1, 900, &[]), Ok((5, 5))),
        // A restored backup.
        (|it| (it.has_log, it.position) = (false, at(3, 900, &[(1, 100), (2, 400)])), Ok((5, 5))),
        (|it| (it.has_log, it.position) = (false, at(3, 900, &[(1, 100), (2, 600)])), Ok((5, 4))),
        // A standby of a primary that no remaining log knows.
        (|it| (it.is_standby, it.position) = (true, at(3, 450, &[(1, 100), (2, 400)])), Ok((4, 4))),
        (|it| (it.has_log, it.settings_at, it.position.lsn) = (false, 60, 400), Ok((4, 5))),
        // The founder of an interrupted recovery.
        (|it| (it.recovered_ms, it.voters, it.has_log) = (7, [4, 5].into(), true), Ok((4, 4))),
        (|it| it.has_quorum = true, Err("a majority of the nodes answers")),
        (|it| it.heard = [2].into(), Err("db2 answers, but its ramd was not asked")),
        (
            |it| (it.last_entry.1, it.newcomers) = (51, [(6, 51)].into()),
            Err("node 6 answers, and has"),
        ),
        // Node 5 has a later log, in which node 6 was removed again.
        (|it| (it.last_entry.1, it.newcomers) = (49, [(6, 50)].into()), Ok((5, 5))),
        (|it| (it.last_entry.1, it.newcomers) = (49, [(2, 60)].into()), Err("node 2 answers, and")),
        (|it| it.position.timeline = 0, Err("it is not known yet how much WAL the server of db4")),
        (|it| it.is_replaying = true, Err("it is not known yet")),
        (
            |it| (it.last_entry.1, it.voters) = (51, [1, 4, 5].into()),
            Err("a majority of the nodes has"),
        ),
    ];
    let lost = ["db1", "2", "db3"].map(str::to_owned);
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let mut answers = [survivor(4), survivor(5)];
        change(&mut answers[0]);
        let chosen = plan(&answers, &lost, None).map(|plan| plan.founder.unwrap());
        let chosen = chosen.map(|(founder, recovery)| (founder, recovery.primary.unwrap().get()));
        match (chosen, expected) {
            (Err(fault), Err(start)) => {
                assert!(fault.message.starts_with(start), "{number}: {fault:?}")
            }
            (chosen, expected) => assert_eq!(chosen.ok(), expected.ok(), "case {number}"),
        }
    }
}

#[test]
fn a_recovery_of_removed_nodes_warns_of_two_primaries() {
    for (removed, warns) in [(&[][..], false), (&[4], false), (&[4, 5], true)] {
        let answers =
            [4, 5].map(|node| Survivor { is_removed: removed.contains(&node), ..survivor(node) });
        let text = plan(&answers, &["1", "2", "3"].map(str::to_owned), None).unwrap().text;
        assert_eq!(text.contains("they accept writes"), warns, "{text}");
    }
}

#[test]
fn a_recovery_of_nodes_that_were_given_up_warns_of_two_primaries() {
    for is_superseded in [false, true] {
        let answers = [4, 5].map(|node| Survivor { is_superseded, ..survivor(node) });
        let text = plan(&answers, &["1", "2", "3"].map(str::to_owned), None).unwrap().text;
        assert_eq!(text.contains("and can accept writes"), is_superseded, "{text}");
    }
}

#[test]
fn a_user_names_exactly_the_lost_members() {
    let refusal = |names: &[&str]| {
        let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        plan(&[survivor(4), survivor(5)], &names, None).unwrap_err()
    };
    assert!(refusal(&["db1"]).hint.ends_with("--give-up db1,db2,db3."));
    assert_eq!(refusal(&["1", "2", "3", "4"]).message, "db4 answers");
    assert_eq!(refusal(&["db9"]).message, "there is no member \"db9\"");
}

#[test]
fn the_plan_warns_if_the_archive_may_have_more_wal_than_the_next_primary() {
    let lost = ["1", "2", "3", "5"].map(str::to_owned);
    for (is_archive_silent, is_behind_archive) in [(false, false), (true, false), (false, true)] {
        let answers = [Survivor { is_archive_silent, is_behind_archive, ..survivor(4) }];
        let text = plan(&answers, &lost, None).unwrap().text;
        let warns =
            ["restore_command does not answer", "not restored all"].map(|it| text.contains(it));
        assert_eq!(warns, [is_archive_silent, is_behind_archive], "{text}");
    }
}

#[test]
fn the_plan_names_the_server_that_can_replay_the_archive() {
    let lost = ["1", "2", "3"].map(str::to_owned);
    // The end of the WAL of node 5. Node 4 has more, and the archived timeline begins at 450.
    for (lsn, advice) in [(400, "--from-archive --to db5 is"), (460, "Only a restored backup")] {
        let mut answers = [survivor(4), survivor(5)];
        answers[0].archived = at(3, 0, &[(1, 100), (2, 450)]);
        answers[1].position.lsn = lsn;
        let plan = plan(&answers, &lost, None).unwrap();
        assert!(plan.can_replay == Some(false) && plan.text.contains(advice), "{plan:?}");
    }
}

#[test]
fn the_plan_warns_if_commits_would_wait_for_lost_standbys() {
    for (own_standbys, warns) in [(1, false), (2, true)] {
        let answers = [4, 5].map(|node| Survivor { own_standbys, ..survivor(node) });
        let text = plan(&answers, &["1", "2", "3"].map(str::to_owned), None).unwrap().text;
        assert_eq!(text.contains("Remove synchronous_standby_names"), warns, "{text}");
    }
}

#[test]
fn a_delayed_standby_is_promoted_only_if_it_has_more_wal() {
    let lost = ["1", "2", "3"].map(str::to_owned);
    for (lsn, expected) in [(500, 4), (501, 5)] {
        let delayed =
            Survivor { is_delayed: true, position: at(2, lsn, &[(1, 100)]), ..survivor(5) };
        let (_, recovery) = plan(&[survivor(4), delayed], &lost, None).unwrap().founder.unwrap();
        assert_eq!(recovery.primary.unwrap().get(), expected);
    }
}

#[test]
fn a_primary_site_is_recovered_without_doubt_only_if_the_other_site_has_answered() {
    type Change = fn(&mut Survivor);
    // What is different about node 4, the founder, and about node 5; a part of the plan.
    let cases: [(Change, Change, &str); 6] = [
        (|_| {}, |_| {}, "site west does not confirm"),
        (|it| it.other_site.clear(), |_| {}, "may have paired this cluster"),
        (|_| {}, |it| it.other_generation = 2, "site west does not confirm"),
        (|_| {}, |it| it.other_generation = 3, "This is a standby site"),
        (|it| it.follows_site = true, |_| {}, "This is a standby site"),
        (|_| {}, |it| it.other_site_follows = true, "db4 becomes the primary"),
    ];
    for (number, (of_founder, of_other, part)) in cases.into_iter().enumerate() {
        let mut answers = [4, 5].map(|node| Survivor {
            other_site: "west".into(),
            had_other_site: true,
            generation: 2,
            last_entry: (3, 60 - u64::from(node)),
            ..survivor(node)
        });
        of_founder(&mut answers[0]);
        of_other(&mut answers[1]);
        let plan = plan(&answers, &["1", "2", "3"].map(str::to_owned), None).unwrap();
        assert!(plan.text.contains(part), "case {number}: {plan:?}");
        assert_eq!(plan.doubt.is_some(), number < 3, "case {number}");
    }
}

#[test]
fn the_plan_warns_of_lost_nodes_that_would_not_notice_the_recovery() {
    for has_old_members in [false, true] {
        let answers = [4, 5].map(|node| Survivor { has_old_members, ..survivor(node) });
        let text = plan(&answers, &["1", "2", "3"].map(str::to_owned), None).unwrap().text;
        assert_eq!(text.contains("if they return with pgraft 1.2"), has_old_members, "{text}");
    }
}

#[test]
fn a_removed_node_with_the_latest_log_is_a_survivor() {
    let mut answers = [survivor(4), survivor(5)];
    answers[0].members.remove(&4);
    answers[0].voters.remove(&4);
    (answers[0].last_entry.1, answers[0].position.lsn) = (51, 600);
    let plan = plan(&answers, &["1", "2", "3"].map(str::to_owned), None).unwrap();
    assert!(plan.text.contains("WARNING: node 4 was removed, and becomes a member"), "{plan:?}");
    let (founder, recovery) = plan.founder.unwrap();
    assert_eq!((founder, recovery.primary.unwrap().get()), (4, 4));
}
