//! The steps from any rule to any other, for all clusters of up to six servers. Node 1 is the
//! primary. The checks enumerate the places of a commit, and use no formula of the code.

use std::collections::BTreeSet;

use super::*;

type Nodes = BTreeSet<NodeId>;

fn sets_of_standbys(servers: i64) -> Vec<Nodes> {
    let set = |bits: i64| (2..=servers).filter(|id| bits >> (id - 2) & 1 == 1).map(node).collect();
    (0..1 << (servers - 1)).map(set).collect()
}

fn rules(sets: &[Nodes]) -> BTreeSet<Rule> {
    let all = sets.iter().flat_map(|set| (0..=set.len() as u32).map(move |needed| (set, needed)));
    all.map(|(set, needed)| Rule::new(set.clone(), needed)).collect()
}

fn allows(rule: &Rule, holders: &Nodes) -> bool {
    rule.standbys.intersection(holders).count() as u32 >= rule.needed
}

fn cluster(servers: i64, rule: &Rule) -> ClusterState {
    let members = (1..=servers).map(member).collect();
    let primary = Primary { node: node(1), epoch: 1, timeline: 1 };
    let genesis = Command::Genesis { cluster: uuid(0xc), members, version: Version::V1_1 };
    let mut state = after([genesis, Command::SetPrimary { primary }]);
    state.synchronous = true;
    state.rule = Some(rule.clone()).filter(|rule| *rule != Rule::majority(&state.members, node(1)));
    state
}

fn logged(state: &ClusterState) -> Rule {
    state.rule.clone().unwrap_or_else(|| Rule::majority(&state.members, node(1)))
}

/// Each state on the way is a start, too, so the goal may change at any time.
#[test]
fn the_log_never_promises_more_than_postgresql_has_enforced() {
    for servers in 1..=6 {
        let sets = sets_of_standbys(servers);
        let rules = rules(&sets);
        for (start, goal) in rules.iter().flat_map(|one| rules.iter().map(move |to| (one, to))) {
            let mut state = cluster(servers, start);
            // The rules by which the present commits were acknowledged.
            let mut enforced = vec![start];
            for index in 3..8 {
                match state.next_step(node(1), Some(goal), enforced == [goal]) {
                    Step::Log(command) => drop(state.apply(at(index), Some(command))),
                    Step::Enforce if enforced.contains(&goal) => enforced = vec![goal],
                    Step::Enforce => enforced.push(goal),
                }
                let promised = logged(&state);
                for holders in sets.iter().filter(|set| enforced.iter().any(|r| allows(r, set))) {
                    assert!(allows(&promised, holders), "{promised:?} from {start:?} to {goal:?}");
                }
            }
            assert_eq!((&logged(&state), enforced), (goal, vec![goal]), "from {start:?}");
        }
    }
}

#[test]
fn answers_cover_a_rule_exactly_if_no_commit_can_be_elsewhere() {
    let sets = sets_of_standbys(6);
    for rule in rules(&sets) {
        for answered in &sets {
            let can_hide = sets.iter().any(|set| allows(&rule, set) && set.is_disjoint(answered));
            assert_eq!(
                rule.is_covered(node(1), |id| answered.contains(&id)),
                !can_hide,
                "{rule:?}"
            );
        }
    }
}

#[test]
fn a_rule_stays_true_after_a_failover_or_a_removal() {
    let sets = sets_of_standbys(6);
    let primary = Primary { node: node(2), epoch: 2, timeline: 2 };
    for rule in rules(&sets) {
        for command in [Command::SetPrimary { primary }, Command::Remove { node: node(2) }] {
            let mut state = ClusterState { rule: Some(rule.clone()), ..cluster(6, &rule) };
            state.apply(at(3), Some(command));
            let next = state.rule.unwrap();
            assert!(!next.standbys.contains(&node(2)));
            for holders in sets.iter().filter(|set| allows(&rule, set)) {
                assert!(allows(&next, &(holders | &[node(1)].into())), "{next:?} after {rule:?}");
            }
        }
    }
}
