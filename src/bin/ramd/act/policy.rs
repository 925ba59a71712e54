//! Decides what to do with the server. A pure function, so that every rule can be tested. The Raft
//! log decides which node is the primary, not ramd.

use std::time::Duration;

use pgraft::cluster::PgRole;

use crate::base::settings::Settings;
use crate::model::reporter::ServerState;
use crate::model::state::{Repair, State};
use crate::observe::page::Page;
use crate::observe::snapshot::Snapshot;

/// A standby that has not followed for this time is checked. pgraft connects it to a new primary
/// earlier, if the standby can follow at all.
const CHECK_STANDBY_AFTER: Duration = Duration::from_secs(5);
/// A server that has rejected connections for this time is checked. Recovery may take hours.
const CHECK_RECOVERY_AFTER: Duration = Duration::from_secs(20);
/// Standbys that all need a restart begin so far apart, because the primary needs their votes.
const RESTARTS_APART: Duration = Duration::from_secs(3);

/// What the reconciler has observed over time.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Why the data directory cannot be used, if a start has failed for that reason.
    pub unusable_data: Option<String>,
    /// How long the standby has received no WAL that it can replay.
    pub not_following: Duration,
    /// How long the server has been in its state.
    pub in_state: Duration,
    /// How long it has written no WAL.
    pub without_wal: Duration,
    /// How long its replay has waited for higher settings.
    pub with_low_settings: Option<Duration>,
    /// Whether the server may belong to a member.
    pub is_member: bool,
    /// Whether the server still runs with a value that was taken back, and needs a restart.
    pub has_failed_settings: bool,
}

/// The next action, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Do nothing. The reason may be empty.
    Watch(String),
    Start(String),
    /// Stop the server immediately, because it hangs, and start it.
    Restart(String),
    Stop(String),
    /// Restart the server with settings that work, such as those that the WAL of its primary needs.
    ChangeSettings(String),
    /// Make the server a standby of the primary.
    Rejoin(String),
    /// Restart the primary as a standby, because its site was demoted.
    Demote,
    /// Check whether the standby can follow the primary.
    CheckStandby(String),
    /// Continue to create a new member.
    Join,
}

pub fn decide(
    snapshot: &Snapshot,
    state: &State,
    settings: &Settings,
    observed: &Observed,
) -> Action {
    let watch = |reason: &str| Action::Watch(reason.to_owned());
    if state.joining.is_some() {
        return Action::Join;
    }
    if state.repair != Repair::None {
        return match settings.auto_rejoin {
            true => Action::Rejoin("an earlier repair is incomplete".to_owned()),
            false => watch("an earlier repair is incomplete, but auto_rejoin_enabled is off"),
        };
    }
    match snapshot.server.state {
        // This applies in any state, because the bad value may keep ramd from logging in.
        state
            if state != ServerState::Stopped
                && observed.has_failed_settings
                && settings.auto_start
                && !snapshot.paused =>
        {
            Action::ChangeSettings("the server does not work with its new settings".to_owned())
        }
        ServerState::Unknown => watch(&snapshot.server.reason),
        ServerState::Stopped if state.stopped_by_user => {
            watch("the server was stopped through the API")
        }
        ServerState::Stopped if snapshot.paused => {
            watch("the server is down, and automatic failover is paused")
        }
        ServerState::Stopped if !settings.auto_start => {
            watch("the server is down, and auto_start_enabled is off")
        }
        ServerState::Stopped => match &observed.unusable_data {
            Some(message) if settings.auto_rejoin => {
                Action::Rejoin(format!("the server cannot start: {message}"))
            }
            _ => Action::Start("the server is down".to_owned()),
        },
        ServerState::Hung if serves_sessions(snapshot, settings, observed) => {
            watch("logins do not complete, but pgraft reports that the server works")
        }
        ServerState::Hung => {
            let is_enabled = !settings.hung_timeout.is_zero() && settings.auto_start;
            match is_enabled && !snapshot.paused && observed.in_state >= settings.hung_timeout {
                true => Action::Restart(format!(
                    "the server has not responded for {} s",
                    observed.in_state.as_secs()
                )),
                false => watch("the server does not respond"),
            }
        }
        ServerState::Rejecting
            if observed.in_state >= CHECK_RECOVERY_AFTER && can_rejoin(snapshot, settings) =>
        {
            Action::CheckStandby("the server does not accept connections".to_owned())
        }
        ServerState::Rejecting => watch(&snapshot.server.reason),
        ServerState::Running => running(snapshot, settings, observed),
    }
}

/// Whether a server on which ramd cannot log in is of use to the sessions that it has.
fn serves_sessions(snapshot: &Snapshot, settings: &Settings, observed: &Observed) -> bool {
    snapshot.page.as_ref().is_ok_and(|page| match page.pg_role {
        Some(PgRole::Primary) if page.primary_id != snapshot.node_id => false,
        Some(PgRole::Primary) if observed.without_wal < settings.hung_timeout => true,
        _ => snapshot.server.is_ready,
    })
}

/// Whether this standby, which has waited so long, may restart without ending a majority that
/// lets a primary commit.
fn may_restart(page: &Page, settings: &Settings, waited: Duration) -> bool {
    let standbys = page.members.iter().filter(|member| member.id != page.primary_id);
    let earlier = standbys.filter(|member| member.id < page.node_id).count() as u32;
    !page.is_needed_for_majority(settings) && waited >= RESTARTS_APART * earlier
}

fn can_rejoin(snapshot: &Snapshot, settings: &Settings) -> bool {
    settings.auto_rejoin && !snapshot.paused
}

fn running(snapshot: &Snapshot, settings: &Settings, observed: &Observed) -> Action {
    if observed.is_member && snapshot.server.info.as_ref().is_some_and(|info| info.lacks_pgraft) {
        return Action::Stop("the server of a member runs without pgraft".to_owned());
    }
    let page = match &snapshot.page {
        Ok(page) => page,
        Err(error) => return Action::Watch(error.to_string()),
    };
    let is_primary = snapshot.server.info.as_ref().is_some_and(|info| !info.in_recovery);
    if page.site.follows() && is_primary {
        // After a start, the page shows an old part of the log for a moment.
        let is_current = page.leader != 0 && page.applied == page.last_index;
        return if is_current { Action::Demote } else { Action::Watch(String::new()) };
    }
    let primary = page.primary_id;
    let follows =
        page.is_member() && primary != 0 && (primary != snapshot.node_id || page.site.follows());
    let Some(info) = snapshot.server.info.as_ref().filter(|_| follows) else {
        return Action::Watch(String::new());
    };
    if !info.in_recovery {
        let reason = format!("node {primary} is the primary, but this server is not a standby");
        return match (settings.auto_rejoin, snapshot.paused) {
            (true, false) => Action::Rejoin(reason),
            (false, _) => Action::Watch(format!("{reason}; auto_rejoin_enabled is off")),
            (_, true) => Action::Watch(format!("{reason}; automatic failover is paused")),
        };
    }
    if let Some(waited) = observed.with_low_settings {
        let reason = "the standby has lower settings than the primary".to_owned();
        return match settings.auto_start && !snapshot.paused && may_restart(page, settings, waited)
        {
            true => Action::ChangeSettings(reason),
            false => Action::Watch(reason),
        };
    }
    match observed.not_following >= CHECK_STANDBY_AFTER && can_rejoin(snapshot, settings) {
        true if primary == snapshot.node_id => {
            Action::CheckStandby("the standby does not follow the other site".to_owned())
        }
        true => Action::CheckStandby(format!("the standby does not follow node {primary}")),
        false => Action::Watch(String::new()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::reporter::ServerState;
    use crate::observe::page::Page;
    use crate::observe::snapshot::{ServerInfo, ServerStatus};
    use pgraft::shmem::{ConsensusStatus, NodeState, View};

    fn page(state: NodeState, primary_id: u32) -> Page {
        let consensus = ConsensusStatus { state, ..ConsensusStatus::default() };
        let view = View { consensus, ..View::default() };
        Page { view, primary_id, ..Page::default() }
    }

    /// Node 1 of a cluster in which the log names `primary_id`.
    fn snapshot(state: ServerState, in_recovery: bool, primary_id: u32) -> Snapshot {
        let info = ServerInfo { in_recovery, ..ServerInfo::default() };
        let info = (state == ServerState::Running).then_some(info);
        Snapshot {
            node_id: 1,
            page: Ok(page(NodeState::Member, primary_id)),
            server: ServerStatus { state, info, ..ServerStatus::default() },
            ..Snapshot::default()
        }
    }

    fn action(snapshot: &Snapshot, more: &str, observed: &Observed) -> Action {
        let settings = Settings::for_tests(&format!("postgresql_data_directory = /data\n{more}"));
        decide(snapshot, &State::default(), &settings, observed)
    }

    fn is_watch(action: &Action) -> bool {
        matches!(action, Action::Watch(_))
    }

    #[test]
    fn a_server_that_is_down_is_started_unless_a_user_wants_it_down() {
        let none = Observed::default();
        let down = snapshot(ServerState::Stopped, false, 0);
        assert!(matches!(action(&down, "", &none), Action::Start(_)));
        assert!(is_watch(&action(&down, "auto_start_enabled = off", &none)));
        assert!(is_watch(&action(&Snapshot { paused: true, ..down.clone() }, "", &none)));
        let state = State { stopped_by_user: true, ..State::default() };
        let settings = Settings::for_tests("postgresql_data_directory = /data");
        assert!(is_watch(&decide(&down, &state, &settings, &none)));
        let unusable = Observed { unusable_data: Some("no checkpoint".into()), ..none };
        assert!(matches!(action(&down, "", &unusable), Action::Rejoin(_)));
        assert!(matches!(action(&down, "auto_rejoin_enabled = off", &unusable), Action::Start(_)));
    }

    #[test]
    fn a_former_primary_rejoins_only_if_the_log_names_another_node() {
        let none = Observed::default();
        let former = snapshot(ServerState::Running, false, 2);
        assert!(matches!(action(&former, "", &none), Action::Rejoin(_)));
        assert!(is_watch(&action(&former, "auto_rejoin_enabled = off", &none)));
        assert!(is_watch(&action(&Snapshot { paused: true, ..former.clone() }, "", &none)));
        for primary_id in [0, 1] {
            let current = snapshot(ServerState::Running, false, primary_id);
            assert!(is_watch(&action(&current, "", &none)));
        }
        let unknown = Snapshot { page: Snapshot::default().page, ..former.clone() };
        assert!(is_watch(&action(&unknown, "", &none)));
        let removed = Snapshot { page: Ok(page(NodeState::Removed, 2)), ..former };
        assert!(is_watch(&action(&removed, "", &none)));
    }

    #[test]
    fn a_member_does_not_run_without_pgraft() {
        let mut running = snapshot(ServerState::Running, false, 1);
        running.server.info = Some(ServerInfo { lacks_pgraft: true, ..ServerInfo::default() });
        let member = Observed { is_member: true, ..Observed::default() };
        assert!(matches!(action(&running, "", &member), Action::Stop(_)));
        assert!(is_watch(&action(&running, "", &Observed::default())));
    }

    #[test]
    fn a_standby_is_checked_after_5_seconds_without_wal() {
        let standby = snapshot(ServerState::Running, true, 2);
        let lost = |seconds| Observed {
            not_following: Duration::from_secs(seconds),
            ..Observed::default()
        };
        assert!(is_watch(&action(&standby, "", &lost(4))));
        assert!(matches!(action(&standby, "", &lost(5)), Action::CheckStandby(_)));
        assert!(is_watch(&action(&Snapshot { paused: true, ..standby }, "", &lost(99))));
    }

    #[test]
    fn a_server_that_hangs_is_restarted_after_hung_timeout() {
        let hung = snapshot(ServerState::Hung, false, 0);
        let for_seconds =
            |seconds| Observed { in_state: Duration::from_secs(seconds), ..Observed::default() };
        let after_30 = "hung_timeout_seconds = 30";
        assert!(is_watch(&action(&hung, after_30, &for_seconds(29))));
        assert!(matches!(action(&hung, after_30, &for_seconds(30)), Action::Restart(_)));
        assert!(is_watch(&action(&hung, "hung_timeout_seconds = 0", &for_seconds(9999))));
        let rejecting = snapshot(ServerState::Rejecting, false, 0);
        assert!(is_watch(&action(&rejecting, "", &for_seconds(19))));
        assert!(matches!(action(&rejecting, "", &for_seconds(20)), Action::CheckStandby(_)));
    }

    #[test]
    fn an_incomplete_repair_is_continued_before_anything_else() {
        let settings = Settings::for_tests("postgresql_data_directory = /data");
        for repair in [Repair::Rewinding, Repair::Configuring, Repair::Replacing] {
            let state = State { repair, ..State::default() };
            for server in [ServerState::Stopped, ServerState::Running, ServerState::Hung] {
                let now = Snapshot { paused: true, ..snapshot(server, false, 1) };
                let action = decide(&now, &state, &settings, &Observed::default());
                assert!(matches!(action, Action::Rejoin(_)), "{repair:?} {server:?} {action:?}");
            }
        }
    }
}
