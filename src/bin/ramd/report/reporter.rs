//! What a ramd tells the others about its own node.

use pgraft::cluster::{NoPrimary, Remedy};
use pgraft::server::reconciler::slot_owner;
use pgraft::shmem::FenceMode;

use super::status::Status;
use crate::model::member::Trouble;
use crate::model::reporter::{Help, Pgraft, Postgres, Reporter};
use crate::observe::page::{Page, PageError};

impl Reporter {
    pub fn new(status: &Status) -> Reporter {
        let snapshot = &status.snapshot;
        Reporter {
            node_id: snapshot.node_id,
            name: snapshot.node_name.clone(),
            unix_ms: status.unix_ms,
            age_ms: status.now_ns.saturating_sub(snapshot.taken_ns) / 1_000_000,
            outdated: status.check_fresh().err().map(|reason| reason.to_string()),
            pgraft: Pgraft::new(status),
            postgres: Postgres::new(status),
            disk: snapshot.disk,
            state_disk: snapshot.state_disk,
            raft_disk: snapshot.raft_disk,
            checks: status.checks.clone(),
            has_full_tablespace: snapshot.has_full_tablespace,
            activity: status.activity.clone(),
            keeps_vote: status.keeps_vote,
            starts_server: snapshot.orders.keep_down().is_none(),
            lacks_integration: status.page.as_ref().is_ok_and(|page| !page.has_integration()),
            rejoin_is_off: !snapshot.orders.auto_rejoin,
            failover_is_off: snapshot.failover_is_off,
            lacks_extension: snapshot.server.info.as_ref().is_some_and(|it| it.lacks_extension),
            has_lost_raft_files: snapshot.has_lost_raft_files,
            mistakes: snapshot.mistakes.clone(),
            unarchived_wal: snapshot.unarchived_wal.clone(),
            abandoned_timeline: Some(snapshot.abandoned_timeline).filter(|timeline| *timeline > 0),
            tls_refusals: Default::default(),
        }
    }
}

impl Pgraft {
    pub fn new(status: &Status) -> Pgraft {
        let boottime_ns = status.now_ns;
        let page = match &status.page {
            Ok(page) => page,
            Err(error) => {
                let no_primary = status.stand_in.as_ref().and_then(no_primary);
                let info = status.snapshot.server.info.as_ref();
                let cause = info.and_then(|it| it.consensus_error.clone());
                return Pgraft {
                    reason: cause.unwrap_or_else(|| error.to_string()),
                    trouble: Some(match error {
                        PageError::NotInitialized => Trouble::NoLog,
                        PageError::NotStarted => Trouble::NotStarted,
                        _ => Trouble::NoConsensus,
                    }),
                    boottime_ns,
                    no_primary,
                    ..Pgraft::default()
                };
            }
        };
        Pgraft {
            known: true,
            reason: String::new(),
            trouble: None,
            node_problems: page.problems.of_node.clone(),
            lacks_confirmed_wal: page.lacks_confirmed_wal,
            state: Some(page.state),
            role: page.role,
            term: page.term,
            leader_id: page.leader,
            primary_id: page.primary_id,
            has_quorum: page.has_quorum,
            fence: match page.fence.mode {
                FenceMode::Off => "off",
                FenceMode::Closed => "closed",
                FenceMode::Paused | FenceMode::Yielded => "paused",
                FenceMode::Open => "open",
            }
            .to_owned(),
            window_left_ms: status.window_left_ms(),
            lease_left_ms: status.lease_left_ms(),
            last_error: page.last_error.clone(),
            no_primary: no_primary(page),
            awaited_id: match page.problems.no_primary {
                Some(NoPrimary::BehindStopped { stopped, .. }) => Some(stopped.get()),
                _ => None,
            },
            server_problems: page.problems.of_server.clone(),
            impairment: page.impairment,
            cluster_version: page.cluster_version.map(|version| version.to_string()),
            supported_version: page.supported_version.map(|version| version.to_string()),
            boottime_ns,
        }
    }
}

impl Postgres {
    fn new(status: &Status) -> Postgres {
        let server = &status.snapshot.server;
        let info = status.current_server();
        Postgres {
            state: status.server_state(),
            reason: server.reason.clone(),
            since_unix_ms: server.since_unix_ms,
            probe_us: server.probe_us,
            age_ms: info.map(|_| status.now_ns.saturating_sub(server.probed_ns) / 1_000_000),
            role: status.role(),
            accepts_writes: status.check_writable().is_ok(),
            version: info.map(|info| info.version),
            timeline: info.map(|info| info.timeline),
            lsn: info.map(|info| info.lsn),
            received_lsn: info.map(|info| info.received_lsn),
            lag: status.lag_bytes().ok(),
            // A diverged standby briefly reports "streaming" each time it connects to the primary.
            streaming: info.is_some_and(|info| info.in_recovery && info.streaming)
                && !status.page.as_ref().is_ok_and(|page| page.cannot_follow()),
            pending_restart: info.map(|info| info.pending_restart),
            is_stopping: status.snapshot.server.is_stopping,
            misses_wal: info.is_some_and(|info| info.misses_wal),
            has_recovery_target: info.is_some_and(|info| info.has_recovery_target),
            awaits_query: info.is_some_and(|it| it.awaits_query && (it.is_idle || !it.streaming)),
            is_idle: info.is_some_and(|info| info.is_idle),
            misses_segment: info.is_some_and(|info| info.misses_segment),
            waivers: info.map(|info| info.waivers.clone()).unwrap_or_default(),
            failure: server.failure,
            named_standbys: info.and_then(|info| info.named_standbys.clone()),
            awaits_replay: info.is_some_and(|info| info.awaits_replay),
            is_read_only: info.is_some_and(|info| info.is_read_only),
            archiver_failure: info.and_then(|info| info.archiver_failure.clone()),
            standbys: (info.iter().flat_map(|info| &info.standbys))
                .filter_map(|standby| slot_owner(&standby.name))
                .collect(),
        }
    }
}

fn no_primary(page: &Page) -> Option<(String, Help)> {
    let why = page.problems.no_primary.as_ref()?;
    let help = match why.remedy() {
        Remedy::Wait | Remedy::Decide => Help::None,
        Remedy::Promote => Help::Promote,
        Remedy::StartOrAcceptLoss => Help::Start,
    };
    Some((why.describe(|node| page.name_of(node.get())), help))
}
