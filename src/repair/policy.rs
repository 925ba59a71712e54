//! Whether to start, stop, check or repair the server. The Raft log decides which node is the
//! primary, not ramd.

use std::time::Duration;

use super::Stage;
use crate::cluster::PgRole;

/// A standby that has not followed for this time is checked. pgraft connects it to a new primary
/// earlier, if the standby can follow at all.
const CHECK_STANDBY_AFTER: Duration = Duration::from_secs(5);
/// A server that has rejected connections for this time is checked. Recovery may take hours.
const CHECK_RECOVERY_AFTER: Duration = Duration::from_secs(20);
/// A shutdown that takes longer may wait for the archive, or for a client of replication.
const END_SHUTDOWN_AFTER: Duration = Duration::from_secs(5);
/// Standbys that all need a restart begin so far apart, because the primary needs their votes.
const RESTARTS_APART: Duration = Duration::from_secs(3);

/// The server as ramd's probes find it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "ramd", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "ramd", serde(rename_all = "lowercase"))]
pub enum ServerState {
    /// It was not probed yet, or cannot be.
    #[default]
    Unknown,
    /// There is no postmaster.
    Stopped,
    /// The server refuses ramd's connection, for example while it starts.
    Rejecting,
    /// The server does not respond within `probe_timeout_ms`.
    Hung,
    /// The server responds.
    Running,
}

/// What users have ordered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Orders {
    /// `auto_start_enabled`
    pub auto_start: bool,
    /// `auto_rejoin_enabled`
    pub auto_rejoin: bool,
    /// `hung_timeout_seconds`
    pub hung_timeout: Duration,
    /// Automatic failover is paused.
    pub paused: bool,
    /// The server was stopped through ramd.
    pub stopped: bool,
}

impl Orders {
    /// Why ramd does not start a server that is down; `None` if it does.
    pub fn keep_down(&self) -> Option<&'static str> {
        match self {
            Orders { stopped: true, .. } => Some("the server was stopped through the API"),
            Orders { paused: true, .. } => {
                Some("the server is down, and automatic failover is paused")
            }
            Orders { auto_start: false, .. } => {
                Some("the server is down, and auto_start_enabled is off")
            }
            _ => None,
        }
    }
}

/// What ramd observes now, and has observed over time.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// The state of the server.
    pub server: ServerState,
    /// Why that is not `Running`, or else why `node` is unknown.
    pub reason: String,
    /// How long the server has been in its state.
    pub in_state: Duration,
    /// The postmaster says that it takes clients.
    pub is_ready: bool,
    /// The server answers that it is in recovery.
    pub is_standby: bool,
    /// The server may belong to a member, but runs without pgraft.
    pub lacks_pgraft: bool,
    /// It still runs with a value that was taken back.
    pub has_failed_settings: bool,
    /// Why the data directory cannot be used, if a start has failed for that reason.
    pub unusable_data: Option<String>,
    /// The server refuses logins, and has lost a directory with tables.
    pub has_lost_files: bool,
    /// The server refuses logins without pgraft, as after a crash, and cannot write to `pg_wal`.
    pub lacks_wal_disk: bool,
    /// The startup process has ended after a crash, and the postmaster has not reacted.
    pub lacks_startup_process: bool,
    /// The postmaster is blocked, waiting for `ssl_passphrase_command`.
    pub awaits_passphrase: bool,
    /// The server is in a shutdown that has ended its sessions, and sends no WAL that is needed.
    pub may_end_shutdown: bool,
    /// How long the standby has received no WAL that it can replay.
    pub not_following: Duration,
    /// How long the server has written no WAL.
    pub without_wal: Duration,
    /// How long its replay has waited for higher settings.
    pub with_low_settings: Option<Duration>,
    /// A query shows that its replay waits for higher settings. Unlike `with_low_settings`, this is
    /// also known in a restore or a promotion.
    pub is_paused_by_settings: bool,
    /// The server has no `standby.signal`, so a recovery in progress is the restore of a backup.
    pub is_restoring: bool,
    /// For how long new sessions have failed on the server. `None` if they do not, or if a restart
    /// has not cured that a short time ago.
    pub without_logins: Option<Duration>,
    /// The server does not listen at its address, which the machine got only after its start.
    pub misses_address: bool,
    /// The node is being added to a cluster.
    pub is_joining: bool,
    /// The stage of an earlier repair.
    pub stage: Stage,
    /// What pgraft's status page says, if that is known.
    pub node: Option<Node>,
}

/// This node by pgraft's status page.
#[derive(Clone, Copy, Debug, Default)]
pub struct Node {
    /// `raft_node_id`
    pub id: u32,
    /// The primary in the log; 0 if there is none.
    pub primary: u32,
    /// The role of this server.
    pub role: Option<PgRole>,
    /// The node is a member of the cluster.
    pub is_member: bool,
    /// It has a leader and has applied its log. After a start, it first shows an old part.
    pub is_current: bool,
    /// The cluster is a standby site.
    pub in_standby_site: bool,
    /// No server could commit while this one is down.
    pub is_needed_for_majority: bool,
    /// pgraft reports that the data directory or a tablespace has failed.
    pub has_failed_disk: bool,
    /// The number of standbys with lower ids.
    pub earlier_standbys: u32,
}

/// The next action, with its reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Do nothing. The reason may be empty.
    Watch(String),
    /// Start the server.
    Start(String),
    /// Stop the server immediately, because it hangs or has lost its disk, and start it.
    Restart(String),
    /// Restart the server in an orderly way, because new sessions fail on it.
    RestoreLogins,
    /// Let a shutdown wait for nothing but its checkpoint.
    EndShutdown,
    /// Kill `ssl_passphrase_command`.
    EndPassphraseCommand,
    /// Stop the server.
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

/// The one action that leads towards what the Raft log has decided.
pub fn decide(now: &Situation, orders: &Orders) -> Action {
    match decide_for_member(now, orders) {
        // A server that joins can get stuck like any other.
        cure @ (Action::Restart(_) | Action::EndShutdown | Action::EndPassphraseCommand) => cure,
        _ if now.is_joining => Action::Join,
        action => action,
    }
}

fn decide_for_member(now: &Situation, orders: &Orders) -> Action {
    let watch = |reason: &str| Action::Watch(reason.to_owned());
    let may_restart = orders.auto_start && !orders.paused;
    let is_overdue = !orders.hung_timeout.is_zero() && now.in_state >= orders.hung_timeout;
    match now.server {
        _ if now.stage != Stage::None => match orders.auto_rejoin {
            true => Action::Rejoin("an earlier repair is incomplete".to_owned()),
            false => watch("an earlier repair is incomplete, but auto_rejoin_enabled is off"),
        },
        ServerState::Stopped => match (orders.keep_down(), &now.unusable_data) {
            (Some(reason), _) => watch(reason),
            (None, Some(cause)) if orders.auto_rejoin => {
                Action::Rejoin(format!("the server cannot start: {cause}"))
            }
            (None, _) => Action::Start("the server is down".to_owned()),
        },
        _ if now.awaits_passphrase && may_restart && is_overdue => Action::EndPassphraseCommand,
        // This applies in any other state, because the bad value may keep ramd from logging in.
        _ if now.has_failed_settings && may_restart => {
            Action::ChangeSettings("the server does not work with its new settings".to_owned())
        }
        _ if may_restart && is_cured_by_restart(now) => Action::RestoreLogins,
        ServerState::Hung | ServerState::Rejecting
            if let Some(action) = standby_without_login(now, orders) =>
        {
            action
        }
        ServerState::Hung | ServerState::Rejecting if is_primary_of_standby_site(now) => {
            Action::Demote
        }
        ServerState::Hung if serves_sessions(now, orders) => {
            watch("logins do not complete, but pgraft reports that the server works")
        }
        ServerState::Hung => {
            let seconds = now.in_state.as_secs();
            match may_restart && is_overdue {
                true => Action::Restart(format!("the server has not responded for {seconds} s")),
                false => watch("the server does not respond"),
            }
        }
        // libpq does not try the next host after a failed login, so such a server must not stay.
        ServerState::Rejecting if let Some(node) = locks_clients_out(now) => match node.role {
            Some(PgRole::Primary) => running(now, node, orders),
            _ if now.has_lost_files && may_rejoin(orders) => {
                Action::Rejoin("the server has lost its tables".to_owned())
            }
            _ if may_restart => Action::Restart("the server cannot use its disk".to_owned()),
            _ => watch(&now.reason),
        },
        // Its recovery cannot end, but the leader would wait for it as long as the server answers.
        ServerState::Rejecting if now.lacks_wal_disk && may_restart => {
            Action::Restart("the server cannot write its WAL".to_owned())
        }
        ServerState::Rejecting if now.lacks_startup_process && may_restart => {
            Action::Restart("the server has lost its startup process".to_owned())
        }
        // Commits may wait until this server is back.
        ServerState::Rejecting
            if now.may_end_shutdown && may_restart && now.in_state >= END_SHUTDOWN_AFTER =>
        {
            Action::EndShutdown
        }
        ServerState::Rejecting if now.in_state >= CHECK_RECOVERY_AFTER && may_rejoin(orders) => {
            Action::CheckStandby("the server does not accept connections".to_owned())
        }
        ServerState::Running if now.lacks_pgraft => {
            Action::Stop("the server of a member runs without pgraft".to_owned())
        }
        // This also applies while automatic failover is paused, as it usually is for a restore.
        ServerState::Running
            if now.is_paused_by_settings && is_next_primary(now) && orders.auto_start =>
        {
            Action::ChangeSettings("the next primary needs higher settings".to_owned())
        }
        ServerState::Running if let Some(node) = &now.node => running(now, node, orders),
        ServerState::Unknown | ServerState::Rejecting | ServerState::Running => watch(&now.reason),
    }
}

/// What a standby needs to go on with its replay, although ramd cannot log in. Only further WAL
/// releases a lock on a catalog, and the logins that wait for it may use up all connections.
fn standby_without_login(now: &Situation, orders: &Orders) -> Option<Action> {
    let node =
        now.node.filter(|node| node.role == Some(PgRole::Standby) && !node.has_failed_disk)?;
    let action = running(&Situation { is_standby: true, ..now.clone() }, &node, orders);
    (now.is_ready && !matches!(action, Action::Watch(_))).then_some(action)
}

/// Whether it is time to restart a server on which new sessions fail. A primary hands its role over
/// instead, because its open sessions work. But no standby reaches one that lacks its address.
fn is_cured_by_restart(now: &Situation) -> bool {
    now.node.zip(now.without_logins).is_some_and(|(node, waited)| match node.role {
        Some(PgRole::Standby) => {
            !node.is_needed_for_majority && waited >= RESTARTS_APART * node.earlier_standbys
        }
        Some(PgRole::Primary) => now.misses_address && node.primary == node.id,
        None => false,
    })
}

/// Whether the cluster waits for the end of this server's recovery.
fn is_next_primary(now: &Situation) -> bool {
    now.is_restoring || now.node.is_some_and(|it| it.primary == it.id && !it.in_standby_site)
}

fn is_primary_of_standby_site(now: &Situation) -> bool {
    let is_so = |it: Node| it.in_standby_site && it.is_current && it.role == Some(PgRole::Primary);
    now.is_ready && now.node.is_some_and(is_so)
}

/// Whether a server on which ramd cannot log in is of use to the sessions that it has.
fn serves_sessions(now: &Situation, orders: &Orders) -> bool {
    now.node.is_some_and(|node| match node.role {
        Some(PgRole::Primary) if node.primary != node.id => false,
        Some(PgRole::Primary) if now.without_wal < orders.hung_timeout => true,
        _ => now.is_ready,
    })
}

/// The node of a former primary, or of a standby with a failed disk, if its postmaster is ready.
fn locks_clients_out(now: &Situation) -> Option<&Node> {
    now.node.as_ref().filter(|node| {
        now.is_ready
            && ![0, node.id].contains(&node.primary)
            && (node.role == Some(PgRole::Primary) || node.has_failed_disk)
    })
}

fn may_rejoin(orders: &Orders) -> bool {
    orders.auto_rejoin && !orders.paused
}

fn running(now: &Situation, node: &Node, orders: &Orders) -> Action {
    let (nothing, primary) = (Action::Watch(String::new()), node.primary);
    if node.in_standby_site && !now.is_standby {
        return if node.is_current { Action::Demote } else { nothing };
    }
    if primary == node.id && !node.in_standby_site {
        return nothing;
    }
    // Nothing else lets the replay go on, so this applies during a pause and without a primary.
    if let Some(waited) = now.with_low_settings.filter(|_| now.is_standby) {
        let reason = "the standby has lower settings than the primary".to_owned();
        let is_needed = node.is_needed_for_majority && node.is_current;
        let is_due = !is_needed && waited >= RESTARTS_APART * node.earlier_standbys;
        return match orders.auto_start && is_due {
            true => Action::ChangeSettings(reason),
            false => Action::Watch(reason),
        };
    }
    if !node.is_member || primary == 0 {
        return nothing;
    }
    if !now.is_standby {
        let reason = format!("node {primary} is the primary, but this server is not a standby");
        return match (orders.auto_rejoin, orders.paused) {
            (true, false) => Action::Rejoin(reason),
            (false, _) => Action::Watch(format!("{reason}; auto_rejoin_enabled is off")),
            (_, true) => Action::Watch(format!("{reason}; automatic failover is paused")),
        };
    }
    match now.not_following >= CHECK_STANDBY_AFTER && may_rejoin(orders) {
        true if primary == node.id => {
            Action::CheckStandby("the standby does not follow the other site".to_owned())
        }
        true => Action::CheckStandby(format!("the standby does not follow node {primary}")),
        false => nothing,
    }
}
