//! Turns a snapshot into what a turn of the loop needs.

use std::sync::atomic::Ordering::Relaxed;

use pgraft::cluster::{Impairment, WalPosition};
use pgraft::lsn::Lsn;
use pgraft::node::host::disks;
use pgraft::node::host::tables::has_lost_directory;
use pgraft::repair::Primary;
use pgraft::repair::diagnosis::Recovery;
use pgraft::repair::policy::{Node, Orders, ServerState, Situation};
use pgraft::repair::turn::{Commits, Health, Memory, Observation};
use pgraft::sys::now_boottime_ns;
use pgraft::wal_files::history_of;

use crate::act::{control, settings};
use crate::base::daemon::Daemon;
use crate::base::error::Result;
use crate::observe::page::Page;
use crate::observe::recovery::{Startup, has_low_settings};
use crate::observe::server::Server;
use crate::observe::snapshot::{ServerInfo, Snapshot};
use crate::observe::trends::Trends;
use crate::observe::{control_data, histories};

pub fn of(
    daemon: &Daemon,
    server: &Server,
    snapshot: &Snapshot,
    trends: &Trends,
    memory: &Memory,
) -> Observation {
    let (state, page) = (daemon.state.get(), snapshot.page.as_ref().ok());
    let standing = page.and_then(|page| page.standing(snapshot.node_id));
    Observation {
        situation: Situation {
            is_joining: state.joining.is_some(),
            stage: state.progress.stage,
            ..situation(daemon, server, snapshot, trends)
        },
        // The snapshot may have been begun before a user's command.
        orders: Orders { stopped: state.stopped_by_user, ..snapshot.orders },
        health: Health {
            is_working: trends.is_working(),
            is_stable: trends.is_stable(snapshot),
            is_held_back: standing.is_some_and(|own| own.is_held_back()),
            has_lost_files: memory.has_lost_files() && has_lost_directory(server.data()),
            commits: page.zip(snapshot.server.info.as_ref()).map(commits),
            had_synchronous_commits: state.had_synchronous_commits,
            is_untested_copy: state.untested_copy,
            has_unproven_methods: !state.progress.unproven_methods.is_empty(),
        },
        now_ns: now_boottime_ns(),
    }
}

fn commits((page, info): (&Page, &ServerInfo)) -> Commits {
    let is_primary = page.primary_id == page.node_id && !info.in_recovery;
    // A WAL receiver streams for a moment before it is refused.
    let follows = info.streaming && !page.cannot_follow();
    let waits = page.standbys_needed > Some(0) && page.max_loss_ms == 0;
    Commits {
        are_of_cluster: page.is_current() && (is_primary || follows),
        are_synchronous: is_primary && waits && info.waivers.is_empty(),
        endless_pause: (page.paused && page.is_current()).then_some(page.pause_ends_unix_ms == 0),
    }
}

fn situation(daemon: &Daemon, server: &Server, snapshot: &Snapshot, trends: &Trends) -> Situation {
    let (status, info) = (&snapshot.server, snapshot.server.info.as_ref());
    let is_rejecting = status.state == ServerState::Rejecting;
    let lacks_worker = is_rejecting && snapshot.page.is_err();
    let node = |page: &Page| {
        let standbys = page.members.iter().filter(|member| member.id != page.primary_id);
        Node {
            id: snapshot.node_id,
            primary: page.primary_id,
            role: page.pg_role,
            is_member: page.is_member(),
            is_current: page.is_current(),
            in_standby_site: page.site.follows(),
            is_needed_for_majority: page.is_needed_for_majority(&daemon.settings, snapshot.is_auto),
            has_failed_disk: page.impairment == Some(Impairment::DiskFailed),
            earlier_standbys: standbys.filter(|member| member.id < page.node_id).count() as u32,
        }
    };
    Situation {
        server: status.state,
        reason: match &snapshot.page {
            Err(error) if status.state == ServerState::Running => error.to_string(),
            _ => status.reason.clone(),
        },
        in_state: trends.in_state(snapshot),
        is_ready: status.is_ready,
        is_standby: info.is_some_and(|info| info.in_recovery),
        lacks_pgraft: info.is_some_and(|info| info.lacks_pgraft) && control::is_member(daemon),
        has_failed_settings: settings::ledger(daemon).needs_restart,
        without_logins: trends.without_logins(snapshot),
        misses_address: daemon.misses_address.load(Relaxed),
        has_lost_files: is_rejecting && has_lost_directory(server.data()),
        lacks_wal_disk: lacks_worker && disks::has_failed(&server.data().join("pg_wal")),
        lacks_startup_process: lacks_worker && control::lacks_startup_process(daemon, server),
        awaits_passphrase: (is_rejecting || status.state == ServerState::Hung)
            && !control::passphrase_commands(server).is_empty(),
        may_end_shutdown: status.is_stopping && control::may_end_shutdown(daemon, server),
        not_following: trends.not_following(snapshot),
        without_wal: trends.without_wal(snapshot),
        with_low_settings: trends.with_low_settings(snapshot),
        is_paused_by_settings: info.is_some_and(|it| it.replay_paused)
            && has_low_settings(daemon, server).unwrap_or(false),
        is_restoring: server.is_standby().is_ok_and(|is_standby| !is_standby),
        node: snapshot.page.as_ref().ok().map(node),
        ..Situation::default()
    }
}

/// The recovery of a standby that receives no WAL.
pub fn recovery(
    daemon: &Daemon,
    server: &Server,
    snapshot: &Snapshot,
    trends: &mut Trends,
    primary: &Primary,
) -> Result<Recovery> {
    let (page, info) = (snapshot.page.as_ref().ok(), snapshot.server.info.as_ref());
    // After `pg_resetwal`, the segments of the primary may have another size.
    let control = control_data::read(server)?;
    let startup = Startup::read(server, page, control.segment_bytes);
    let segment = startup.as_ref().map(|at| at.segment);
    if let (None, Some(lsn)) = (info, segment) {
        trends.observe_recovery(snapshot, lsn);
    }
    let replayed = info.map(|info| {
        // The control file has the timeline of the last restartpoint, which may be older.
        let timeline = info.timeline.max(startup.as_ref().map_or(0, |at| at.timeline));
        WalPosition { timeline, lsn: info.lsn, history: history_of(server.data(), timeline) }
    });
    Ok(Recovery {
        has_foreign_history: histories::has_foreign(daemon, primary, control.position().timeline),
        replayed,
        record_timeline: page.and_then(|it| it.presence(it.node_id)).map_or(0, |it| it.timeline),
        record_lsn: page.map_or(0, |page| page.record_lsn),
        segment: segment.map(Lsn),
        cannot_follow: page.is_some_and(Page::cannot_follow),
        is_ready: snapshot.server.is_ready,
        is_paused: info.is_some_and(|info| info.replay_paused),
        is_stuck: trends.is_recovery_stuck(snapshot),
        is_restoring: startup.is_some_and(|startup| startup.restoring),
    })
}
