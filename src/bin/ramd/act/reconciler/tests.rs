//! What the reconciler does after a series of snapshots.

use super::*;
use crate::base::history::History;
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;
use crate::model::change::Command;
use crate::observe::page::Page;
use crate::observe::snapshot::{ServerInfo, ServerStatus};
use pgraft::config::Config;
use pgraft::repair::policy::{ServerState, Situation};
use pgraft::shmem::{ConsensusStatus, NodeState, View};
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const SECOND: u64 = 1_000_000_000;

/// A reconciler for a server that does not exist.
fn reconciler() -> (Reconciler, tempfile::TempDir) {
    let (settings, dir) = Settings::temporary();
    let path = dir.path().display();
    let conf = dir.path().join("pgraft.conf");
    let text = format!("raft_node_id = 1\nraft_cluster_id = c\nraft_data_dir = {path}/raft\n");
    fs::write(&conf, text).unwrap();
    let state = StateFile::open(&settings.state).unwrap();
    let history = History::open(&settings.state).unwrap();
    let daemon = Daemon::new(settings, Config::load(&conf).unwrap(), state, history);
    let monitor = Monitor::new(&daemon);
    (Reconciler::new(&daemon, &monitor, Actions::default()), dir)
}

/// Publishes and observes one snapshot a second, the last one `to` seconds ago.
fn observe(
    reconciler: &mut Reconciler,
    (from, to): (u64, u64),
    state: ServerState,
    info: Option<&ServerInfo>,
) -> Situation {
    let now = now_boottime_ns();
    let mut observed = Situation::default();
    for ago in (to..=from).rev() {
        let mut snapshot = (*reconciler.monitor.latest()).clone();
        snapshot.set_taken(now - ago * SECOND);
        snapshot.node_id = 1;
        (snapshot.orders.auto_start, snapshot.orders.hung_timeout) =
            (true, Duration::from_secs(30));
        let consensus = ConsensusStatus { state: NodeState::Member, ..ConsensusStatus::default() };
        let view = View { consensus, ..View::default() };
        snapshot.page = Ok(Page { view, primary_id: 2, ..Page::default() });
        snapshot.server = ServerStatus { state, info: info.cloned(), ..ServerStatus::default() };
        reconciler.trends.observe(&snapshot);
        let Reconciler { daemon, server, trends, memory, .. } = reconciler;
        observed = observation::of(daemon, server, &snapshot, trends, memory).situation;
        reconciler.monitor.publish(Arc::new(snapshot));
    }
    observed
}

fn restarts(reconciler: &Reconciler) -> usize {
    let events = reconciler.daemon.history.latest(100);
    events.iter().filter(|event| event.name == "restart").count()
}

#[test]
fn a_pause_of_the_monitor_is_not_a_time_in_which_the_server_hung() {
    let (mut reconciler, _dir) = reconciler();
    let observed = observe(&mut reconciler, (65, 60), ServerState::Hung, None);
    assert_eq!(observed.in_state.as_secs(), 5);
    reconciler.reconcile();
    // The machine was suspended for a minute.
    let observed = observe(&mut reconciler, (0, 0), ServerState::Hung, None);
    assert_eq!(observed.in_state, Duration::ZERO);
    reconciler.reconcile();
    assert_eq!(restarts(&reconciler), 0);
}

#[test]
fn a_hung_server_is_restarted_only_if_the_snapshot_is_fresh() {
    let (mut reconciler, _dir) = reconciler();
    let observed = observe(&mut reconciler, (40, 3), ServerState::Hung, None);
    assert_eq!(observed.in_state.as_secs(), 37);
    reconciler.reconcile();
    assert_eq!(restarts(&reconciler), 0);
    let observed = observe(&mut reconciler, (2, 0), ServerState::Hung, None);
    assert_eq!(observed.in_state.as_secs(), 40);
    reconciler.reconcile();
    assert_eq!(restarts(&reconciler), 1);
}

#[test]
fn a_restart_during_a_rewind_does_not_blame_the_files_that_the_rewind_has_emptied() {
    let (mut reconciler, _dir) = reconciler();
    reconciler.daemon.state.update(|state| state.progress.stage = Stage::Rewinding).unwrap();
    let restarted = reconciler.serve(Work::Command(Command::Restart, String::new()));
    assert_eq!(restarted.unwrap_err().to_string(), Error::RepairPending.to_string());
}

#[test]
fn a_copy_is_tested_when_it_was_stable_or_has_written_data() {
    let (mut reconciler, dir) = reconciler();
    let is_untested = |reconciler: &Reconciler| reconciler.daemon.state.get().untested_copy;
    let set_untested = |reconciler: &Reconciler| {
        reconciler.daemon.state.update(|state| state.untested_copy = true).unwrap();
    };
    let clean_up = |reconciler: &mut Reconciler| {
        let Reconciler { daemon, server, trends, memory, monitor, .. } = &*reconciler;
        let seen = observation::of(daemon, server, &monitor.latest(), trends, memory);
        reconciler.turn(&Event::Observation(seen.into())).unwrap();
    };
    let old = ["data.old-1", "data.old-2"].map(|name| dir.path().join(name));
    old.iter().for_each(|dir| fs::create_dir(dir).unwrap());
    set_untested(&reconciler);
    let streaming = ServerInfo { in_recovery: true, streaming: true, ..ServerInfo::default() };
    observe(&mut reconciler, (100, 41), ServerState::Running, Some(&streaming));
    clean_up(&mut reconciler);
    assert!(is_untested(&reconciler) && old[0].exists());
    observe(&mut reconciler, (40, 40), ServerState::Running, Some(&streaming));
    clean_up(&mut reconciler);
    assert!(!is_untested(&reconciler) && !old[0].exists() && old[1].exists());
    set_untested(&reconciler);
    let primary = ServerInfo::default();
    observe(&mut reconciler, (1, 0), ServerState::Running, Some(&primary));
    clean_up(&mut reconciler);
    assert!(!is_untested(&reconciler));
}

#[test]
fn an_edit_is_refused_after_an_action_and_during_a_repair() {
    let (mut reconciler, _dir) = reconciler();
    let ticket = |of: &Reconciler| of.actions.ticket(&of.daemon);
    let edit = |of: &mut Reconciler, ticket| of.serve(Work::Edit(ticket, Box::new(|| Ok(()))));
    let first = ticket(&reconciler).unwrap();
    assert!(edit(&mut reconciler, first).is_ok());
    assert!(reconciler.serve(Work::Command(Command::Start, String::new())).is_err());
    assert!(matches!(edit(&mut reconciler, first), Err(Error::Outdated)));

    let second = ticket(&reconciler).unwrap();
    reconciler.daemon.state.update(|state| state.progress.stage = Stage::Rewinding).unwrap();
    assert!(ticket(&reconciler).is_none() && edit(&mut reconciler, second).is_err());
}
