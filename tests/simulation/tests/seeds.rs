//! Tests that runs can be repeated, and plays a few seeds in every build.

use pgraft_simulation::{Subject, run};
use pgraft_simulation::{repairs, upgrades};

#[test]
fn two_runs_of_a_seed_are_identical() {
    for subject in [Subject::Cluster(5), Subject::Repairs, Subject::Upgrades] {
        for seed in 0..8 {
            let (one, other) = (run(seed, subject, false), run(seed, subject, false));
            assert_eq!((one.hash, one.stats), (other.hash, other.stats), "seed {seed}");
            assert_ne!(one.hash, run(seed + 100, subject, false).hash, "seed {seed}");
        }
    }
}

#[test]
fn clusters_of_one_to_seven_nodes_pass_all_checks() {
    for nodes in 1..=7 {
        for seed in 1000..1004 {
            run(seed, Subject::Cluster(nodes), false);
        }
    }
}

/// Seeds that found bugs in pgraft and still lead to the same situations. Others no longer do,
/// because the generator has changed.
#[test]
fn seeds_that_found_bugs_pass_all_checks() {
    for seed in [112, 200, 305, 470, 673, 1130, 1320, 1431, 3184, 8679, 12384, 15595, 16719, 17224]
    {
        run(seed, Subject::Cluster(5), false);
    }
}

#[test]
fn the_seeds_of_repairs_reach_every_action_of_ramd() {
    let reached = std::collections::BTreeSet::from_iter((0..300).flat_map(repairs::reached));
    for (group, names) in [
        ("action", "Watch Start Restart RestoreLogins EndShutdown EndPassphraseCommand Stop"),
        ("action", "ChangeSettings Rejoin Demote CheckStandby Join"),
        ("restart", "Write Pause Restart Switchover CheckLogin"),
        ("upkeep", "RemoveHistories Set"),
        ("archive", "Archive Ask Forget Record"),
    ] {
        for name in names.split(' ') {
            assert!(reached.contains(&format!("{group} {name}")), "{group} {name}");
        }
    }
}

#[test]
fn the_seeds_of_upgrades_end_a_ramd_at_each_moment_of_each_step() {
    let reached = std::collections::BTreeSet::from_iter((0..8000).flat_map(upgrades::reached));
    let steps = "Report Note Begin Check Stop Start Control Convert Assemble StageEmpty Complete \
                 Switch Copy Maintain Undo RemoveOld Forget";
    for moment in ["Before", "Within", "After"] {
        for step in steps.split_whitespace() {
            assert!(reached.contains(&format!("{moment} {step}")), "{moment} {step}");
        }
    }
}
