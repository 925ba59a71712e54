//! A member in the state of the cluster: what pgraft reports about it, and what its ramd adds.

use pgraft::cluster::{Address, Impairment, PgRole};
use pgraft::lsn::Lsn;
use pgraft::repair::policy::ServerState;
use pgraft::shmem::{MemberView, NodeState};

use super::status::Status;
use crate::model::checks::LoginFailure;
use crate::model::member::{Member, Role, RoleValues, State, Trouble};
use crate::model::reporter::{Activity, Reporter};
use crate::model::state::KnownMember;
use crate::observe::page::{Page, name_or_id, raft_address};
use crate::observe::snapshot::Standby;

impl Member {
    pub fn new(status: &Status, page: &Page, member: &MemberView) -> Member {
        let (host, port) = match page.is_witness(member.id) {
            true => (Some(member.host.clone()), Some(member.port)),
            false => host_and_port(&member.pg_address),
        };
        let standing = page.standing(member.id);
        Member {
            id: member.id,
            roles: standing
                .map(|standing| RoleValues::of(&standing.roles, page))
                .unwrap_or_default(),
            held_back: standing.is_some_and(|standing| standing.is_held_back()),
            lacks_zone: status.snapshot.needs_zones
                && standing.is_some_and(|it| it.roles.zone.is_empty())
                && page.standings.iter().any(|it| !it.roles.zone.is_empty()),
            is_impaired: standing.is_some_and(|standing| standing.impairment.is_some()),
            impairment: standing.and_then(|it| it.impairment),
            lacks_integration: standing
                .is_some_and(|it| it.impairment == Some(Impairment::NoIntegration)),
            confirms_commits: standing.map(|standing| standing.is_synchronous),
            name: name_or_id(&member.name, member.id),
            role: role(status, page, member),
            replay_ms: page.replay_ms_of(member.id),
            failover_slots: page.ready_slots(member.id),
            state: state(status, page, member),
            is_promoted: member.pg_role == Some(PgRole::Primary) && member.reachable != Some(false),
            timeline: page
                .presence(member.id)
                .map(|presence| presence.timeline)
                .filter(|timeline| *timeline != 0),
            wal_end: (member.wal_lsn != 0).then_some(member.wal_lsn),
            branch_lsn: page.branch_lsn_of(member.id),
            has_foreign_timeline: (member.pg_role == Some(PgRole::Standby)
                || member.id != page.primary_id)
                && page.has_foreign_timeline(member.id),
            host,
            port,
            lag: lag_bytes(status, member.id),
            location: (member.wal_lsn != 0).then_some(member.wal_lsn),
            lsn: (member.wal_lsn != 0).then(|| Lsn(member.wal_lsn).to_string()),
            raft_address: raft_address(member),
            raft_leader: page.leader == member.id,
            voter: Some(member.voter),
            reachable: member.reachable,
            last_contact_ms: last_contact_ms(status, member),
            round_trip_us: Some(member.counters.round_trip_us).filter(|us| *us != 0),
            ..Member::default()
        }
    }

    /// A member while the status page is unknown.
    pub fn known(known: &KnownMember) -> Member {
        let (host, port) = host_and_port(&known.pg_address);
        Member {
            id: known.id,
            name: name_or_id(&known.name, known.id),
            host,
            port,
            raft_address: known.raft_address.clone(),
            ..Member::default()
        }
    }

    /// Takes over what the node knows about itself.
    pub fn update(&mut self, own: &Reporter, primary_id: Option<u32>, synchronous: bool) {
        let postgres = &own.postgres;
        (self.keeps_vote, self.rejoin_is_off) = (own.keeps_vote, own.rejoin_is_off);
        self.failover_is_off = own.failover_is_off;
        [self.has_full_disk, self.has_full_state_disk, self.has_full_raft_disk] =
            [own.disk, own.state_disk, own.raft_disk]
                .map(|disk| disk.is_some_and(|disk| disk.is_full()));
        self.has_full_tablespace = own.has_full_tablespace;
        self.lacks_integration |= own.lacks_integration;
        self.named_standbys.clone_from(&postgres.named_standbys);
        (self.awaits_replay, self.is_read_only) = (postgres.awaits_replay, postgres.is_read_only);
        self.lacks_confirmed_wal = own.pgraft.lacks_confirmed_wal;
        self.checks.clone_from(&own.checks);
        self.has_recovery_target = postgres.has_recovery_target;
        self.awaits_query = postgres.awaits_query;
        self.is_cut_off = (own.pgraft.known && !own.pgraft.has_quorum) || postgres.misses_wal;
        self.unarchived_wal.clone_from(&own.unarchived_wal);
        let Activity { name: doing, last_error, .. } = &own.activity;
        self.is_restarting = doing == "restart";
        let is_starting = ["start", "restart"].contains(&doing.as_str());
        let starts = match postgres.state {
            ServerState::Stopped => is_starting || own.starts_server && doing != "upgrade",
            ServerState::Unknown if postgres.failure == Some(LoginFailure::NotTried) => {
                own.outdated.is_none()
            }
            ServerState::Rejecting | ServerState::Unknown => is_starting && own.outdated.is_none(),
            ServerState::Hung | ServerState::Running => false,
        };
        let has_failed =
            !last_error.is_empty() && (starts || postgres.state == ServerState::Stopped);
        self.start_is_retried = has_failed || (starts && doing == "wait");
        let start = (starts && !self.start_is_retried)
            .then(|| format!("being {}started", if doing == "restart" { "re" } else { "" }));
        self.is_starting = start.is_some() && own.activity.repair().is_none();
        self.repair = own.activity.repair().or(start);
        // A ramd that cannot read the status page does not know what its server accepts.
        let is_certain = own.pgraft.known || postgres.state == ServerState::Stopped;
        let is_certain = is_certain && own.outdated.is_none();
        self.accepts_writes = is_certain.then_some(postgres.accepts_writes);
        if own.outdated.is_some() {
            return;
        }
        if own.pgraft.known {
            self.impairment = own.pgraft.impairment;
        }
        let has_ended = has_failed && postgres.state == ServerState::Stopped;
        self.reason.clone_from(if has_ended { last_error } else { &postgres.reason });
        self.trouble = own.activity.trouble.filter(|_| has_ended);
        self.login_failure = postgres.failure;
        self.state = match postgres.state {
            ServerState::Running if postgres.streaming => State::Streaming,
            ServerState::Running => State::Running,
            ServerState::Rejecting => State::Rejecting,
            ServerState::Stopped => State::Stopped,
            ServerState::Hung => State::Hung,
            ServerState::Unknown => State::Unknown,
        };
        self.is_stopping = self.state == State::Rejecting && postgres.is_stopping;
        if postgres.state != ServerState::Running {
            return;
        }
        let is_primary = primary_id == Some(self.id);
        let confirms = self.confirms_commits.unwrap_or(synchronous && self.voter == Some(true));
        self.role = match postgres.role {
            _ if is_primary => Role::Leader,
            Role::Replica if confirms => Role::QuorumStandby,
            // It has not heard of its successor yet.
            Role::Primary if primary_id.is_some() => Role::Deposed,
            // pgraft's reports say more.
            Role::Unknown => self.role,
            role => role,
        };
        let pgraft = &own.pgraft;
        self.is_impaired |= pgraft.impairment.is_some();
        // Such a standby does not connect again after it has lost its connection.
        let is_paused = self.has(Impairment::ReplayPaused);
        let restores = self.roles.replicate_from.as_deref() == Some("archive");
        // A delayed standby connects when it has replayed the WAL that it has.
        let should_stream =
            !self.held_back || (!restores && postgres.is_idle && postgres.misses_wal);
        let absent = |why: &str| format!("does not take part: {why}");
        (self.trouble, self.reason) = if !pgraft.known {
            match ["stop", "restart", "demote", "rewind"].contains(&doing.as_str()) {
                // The last probe is older than the end of the worker.
                true => (Some(Trouble::Other), "is being stopped by its ramd".to_owned()),
                false => (pgraft.trouble.or(Some(Trouble::NoConsensus)), absent(&pgraft.reason)),
            }
        } else if pgraft.state != Some(NodeState::Member) {
            let state = pgraft.state.map_or("unknown", NodeState::name);
            let why = if pgraft.last_error.is_empty() { state } else { &pgraft.last_error };
            (Some(Trouble::NoConsensus), absent(why))
        } else if self.lacks_integration && self.is_impaired {
            (None, format!("is impaired: {}", Impairment::NoIntegration.name()))
        } else if self.is_standby() && !postgres.streaming && should_stream && !is_paused {
            (Some(Trouble::NoWal), "does not receive WAL".to_owned())
        } else if let Some(impairment) = pgraft.impairment {
            (None, format!("is impaired: {}", impairment.name()))
        } else if restores && postgres.misses_segment {
            let check = "check archive_command and restore_command";
            (Some(Trouble::Other), format!("gets no WAL from the archive: {check}"))
        } else {
            (None, String::new())
        };
        // Without a WAL receiver, a standby tells only the timeline of its last restartpoint.
        self.timeline = postgres.timeline.max(self.timeline.filter(|_| !postgres.streaming));
        self.wal_end = self.wal_end.max(postgres.received_lsn).max(postgres.lsn);
        self.version = postgres.version;
        self.pending_restart = postgres.pending_restart;
        self.lag = postgres.lag.filter(|_| !is_primary && !self.has_diverged());
        self.age_ms = postgres.age_ms;
        self.location = postgres.lsn;
        self.lsn = postgres.lsn.map(|lsn| Lsn(lsn).to_string());
    }
}

fn host_and_port(address: &str) -> (Option<String>, Option<u16>) {
    let address = Address::parse(address).ok();
    address.map(|address| (address.host().to_owned(), address.port())).unzip()
}

/// The time since this node last heard from the member.
pub fn last_contact_ms(status: &Status, member: &MemberView) -> Option<u64> {
    let heard_us = member.last_contact_unix_us?.unsigned_abs();
    Some(status.unix_ms.saturating_sub(heard_us / 1000))
}

/// How much WAL of the primary a standby has not replayed, if this node's server knows it: its own
/// lag, or on the primary that of a standby that streams from it.
pub fn lag_bytes(status: &Status, id: u32) -> Option<u64> {
    if id == status.snapshot.node_id {
        return status.lag_bytes().ok();
    }
    let server = status.server().ok().filter(|server| !server.in_recovery)?;
    Some(server.lsn.saturating_sub(standby(status, id)?.replay_lsn))
}

/// The connection by which a member streams from this node's server. A copy of its machine has its
/// name, and may have its slot while the member itself does not report that it receives WAL.
fn standby(status: &Status, id: u32) -> Option<&Standby> {
    let name = format!("pgraft_{id}");
    let presence = status.page.as_ref().ok().and_then(|page| page.presence(id));
    let mut standbys = status.server().ok()?.standbys.iter();
    let found = standbys.find(|standby| standby.name == name && standby.has_own_slot);
    found.filter(|_| presence.is_none_or(|presence| presence.is_receiving))
}

fn role(status: &Status, page: &Page, member: &MemberView) -> Role {
    let in_rule = page.standing(member.id).map(|standing| standing.is_synchronous);
    let is_quorum_standby = in_rule.unwrap_or(status.snapshot.synchronous && member.voter);
    match member.pg_role {
        _ if member.id == page.primary_id => Role::Leader,
        _ if page.is_witness(member.id) => Role::Witness,
        Some(PgRole::Standby) if is_quorum_standby => Role::QuorumStandby,
        Some(PgRole::Standby) => Role::Replica,
        Some(PgRole::Primary) if page.primary_id != 0 => Role::Deposed,
        Some(PgRole::Primary) => Role::Primary,
        None => Role::Unknown,
    }
}

/// The state of another node's server, by pgraft's reports.
fn state(status: &Status, page: &Page, member: &MemberView) -> State {
    let is_streaming = standby(status, member.id).is_some_and(|found| found.state == "streaming");
    match member.pg_role {
        _ if member.reachable == Some(false) => State::Unreachable,
        _ if is_streaming => State::Streaming,
        _ if page.is_witness(member.id) => State::Running,
        Some(_) => State::Running,
        None if page.has_quorum => State::Stopped,
        None => State::Unknown,
    }
}
