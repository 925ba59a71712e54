//! The warnings and refusals of plans for sample clusters.

use pgraft::config::Config;

use super::Problem::*;
use super::*;
use crate::model::change::Whole;
use crate::model::checks::Readiness;
use crate::model::cluster::Restarting;
use crate::model::named_standbys::NamedStandbys;
use crate::report::plan::losses::{Slot, Slots};
use crate::report::samples::{healthy, primary};

type Situation = fn(&mut Inventory);

/// A healthy cluster in which commits wait for one standby, as node 1 sees it.
fn inventory() -> Inventory {
    let mut cluster = Cluster { standbys_needed: Some(1), is_strict: true, ..healthy() };
    cluster.members[1..].iter_mut().for_each(|it| it.confirms_commits = Some(true));
    cluster.members[0].rejoin_is_off = false;
    let (slots, unlogged) = (Some(Slots::new()), Some(Vec::new()));
    let outlook = Outlook { free_senders: 10, slots, unlogged, ..Outlook::default() };
    let text =
        "raft_node_id = 1\nraft_cluster_id = c\nraft_data_dir = /raft\nsynchronous_mode = quorum";
    Inventory {
        status: primary(),
        cluster,
        file: Config::parse("pgraft.conf".as_ref(), text).unwrap(),
        shared: Default::default(),
        is_copy_requested: false,
        servers: (1..=3).map(|id| (id, outlook.clone())).collect(),
        nodes: (1..=3)
            .map(|node_id| (node_id, Readiness { node_id, ..Readiness::default() }))
            .collect(),
        other_site: None,
        own: Vec::new(),
    }
}

fn server(inventory: &mut Inventory, id: u32) -> &mut Outlook {
    inventory.servers.get_mut(&id).unwrap()
}

fn node(inventory: &mut Inventory, id: u32) -> &mut Readiness {
    inventory.nodes.get_mut(&id).unwrap()
}

fn plan(change: &Change, situation: Situation) -> Result<Plan, ApiError> {
    let mut inventory = inventory();
    situation(&mut inventory);
    change.plan(&inventory.status)?.review(change, &inventory)
}

fn switchover(to: Option<&str>) -> Change {
    Change::Switchover {
        leader: None,
        candidate: to.map(|it| NodeName(it.into())),
        at_unix_ms: None,
    }
}

fn add_slot(inventory: &mut Inventory, id: u32) {
    let slot = Slot { database: Some(5), restart_lsn: Some(1) };
    server(inventory, id).slots = Some([("cdc".to_owned(), slot)].into());
}

/// A situation, the finding for node 2 as the next primary, and whether it is an outage.
const SITUATIONS: [(Situation, Problem, bool); 19] = [
    (|it| drop(it.servers.remove(&2)), NoAnswer, true),
    (|it| server(it, 2).free_senders = 0, FewSenders, true),
    (|it| server(it, 2).free_senders = 1, FewSenders, false),
    (|it| node(it, 3).refused_by = vec![2], NoFollowers, false),
    (|it| [1, 3].into_iter().for_each(|id| node(it, id).refused_by = vec![2]), NoFollowers, true),
    (|it| server(it, 2).is_read_only = true, ReadOnly, true),
    (|it| it.cluster.members[1].has_recovery_target = true, RecoveryTarget, true),
    (|it| node(it, 2).checks.findings = vec![found::MissingLibrary(2, 3, 4)], MissingLibrary, true),
    (|it| it.cluster.members[1].has_full_raft_disk = true, FullRaftDisk, true),
    (|it| it.cluster.members[1].has_full_tablespace = true, NoSpaceForPromotion, false),
    (|it| server(it, 1).archives = true, NoArchiving, false),
    (|it| server(it, 2).lacks_workers = true, FewWorkers, false),
    (|it| node(it, 2).has_unloaded_files = true, WouldLoadFiles, false),
    (|it| node(it, 1).cannot_start = true, WouldNotStart, false),
    (|it| node(it, 1).is_incomplete = true, StartUnchecked, false),
    (|it| it.cluster.members[0].rejoin_is_off = true, NoRejoin, false),
    (|it| server(it, 1).long_transactions = vec!["7".into()], LongTransactions, false),
    (|it| server(it, 1).unlogged = Some(vec!["shop".into()]), Destroys, false),
    (|it| add_slot(it, 1), Destroys, false),
];

#[test]
fn a_switchover_is_refused_for_an_outage_and_a_failover_only_warns() {
    let failover = Change::Failover { candidate: Some(NodeName("2".into())) };
    assert_eq!(plan(&failover, |_| {}).unwrap().findings(), []);
    for (row, (situation, kind, is_outage)) in SITUATIONS.into_iter().enumerate() {
        let findings = plan(&failover, situation).unwrap().findings();
        assert_eq!(Vec::from_iter(findings.iter().map(|it| it.kind)), [kind], "row {row}");
        assert_eq!(plan(&switchover(Some("2")), situation).is_err(), is_outage, "row {row}");
    }
}

#[test]
fn a_switchover_without_a_candidate_avoids_an_outage_and_the_loss_of_a_slot() {
    let chosen = |situation| plan(&switchover(None), situation).unwrap().candidate;
    for (row, (situation, _, is_outage)) in SITUATIONS.into_iter().enumerate() {
        assert_eq!(chosen(situation), Some(if is_outage { 3 } else { 2 }), "row {row}");
    }
    assert_eq!(chosen(|it| [1, 3].into_iter().for_each(|id| add_slot(it, id))), Some(3));
}

#[test]
fn a_plan_stays_valid_if_only_its_remarks_change() {
    let id = |situation| plan(&switchover(Some("2")), situation).unwrap().id();
    assert_eq!(id(|_| {}), id(|it| node(it, 1).is_incomplete = true));
    assert_ne!(id(|_| {}), id(|it| node(it, 1).cannot_start = true));
}

#[test]
fn a_removal_keeps_the_majority_unless_it_is_forced() {
    let remove = |force| Change::RemoveNode { node: NodeName("2".into()), force };
    let without_third: Situation = |it| it.cluster.members[2].reachable = Some(false);
    assert!(plan(&remove(false), |_| {}).is_ok());
    assert!(plan(&remove(false), without_third).is_err());
    assert!(plan(&remove(true), without_third).is_ok());
}

#[test]
fn each_change_warns_if_commits_will_wait() {
    fn one_standby(it: &mut Inventory) {
        (it.cluster.members[2].state, it.cluster.members[2].reachable) =
            (State::Stopped, Some(false));
    }
    fn named(it: &mut Inventory) {
        let names = NamedStandbys::parse("pgraft_2", &[]);
        (it.cluster.standbys_needed, it.cluster.members[0].named_standbys) = (None, Some(names));
        it.shared.insert("synchronous_mode".into(), "off".into());
    }
    let table: [(_, _, Situation, &[Problem]); 7] = [
        ("set_settings", r#"{"settings": {"synchronous_zones": "2"}}"#, |_| {}, &[TooFewStandbys]),
        ("set_settings", r#"{"settings": {"work_mem": "8MB"}}"#, one_standby, &[AbsentMember]),
        ("set_roles", r#"{"node": 2, "synchronous": false}"#, |_| {}, &[]),
        ("set_roles", r#"{"node": 2, "synchronous": false}"#, one_standby, &[TooFewStandbys]),
        ("set_roles", r#"{"node": 2, "replicate_from": "3"}"#, named, &[TooFewStandbys]),
        ("remove_node", r#"{"node": 2, "force": true}"#, one_standby, &[TooFewStandbys]),
        ("remove_node", r#"{"node": 2}"#, named, &[TooFewStandbys]),
    ];
    for (name, body, situation, expected) in table {
        let plan = plan(&Change::parse(name, body.as_bytes()).unwrap(), situation).unwrap();
        assert_eq!(Vec::from_iter(plan.findings().iter().map(|it| it.kind)), expected, "{body}");
    }
}

#[test]
fn the_pause_of_a_restart_in_place_stays_although_the_ramd_of_the_primary_says_nothing() {
    let in_place: Situation = |it| {
        it.cluster.pause = true;
        it.cluster.restart = Some(Restarting { node_id: 1, done: 2, total: 3 });
    };
    for change in [Change::Resume {}, Change::Pause { duration_ms: Some(Whole(1000)) }] {
        assert_eq!(plan(&change, in_place).err().map(|it| it.reason), Some("no_primary"));
        assert!(plan(&change, |it| it.cluster.pause = true).is_ok());
    }
}
