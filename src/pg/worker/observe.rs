//! Observes this node's PostgreSQL server for the reconciler.

use std::ffi::CStr;
use std::sync::atomic::Ordering;

use pgrx::pg_sys;

use crate::cluster::PgRole;
use crate::cluster::site::GENERATION_FILE;
use crate::config::Config;
use crate::pg::configuration::{Files, saved};
use crate::pg::internals::{archive_gate, startup, target_timeline};
use crate::pg::postmaster::certificate;
use crate::pg::synchronous::{self, Reached};
use crate::pg::wal::segment_end::SegmentEnd;
use crate::pg::wal::{damage, receiver, timelines, wal_segment};
use crate::pg::{configuration, facts, guc, shared, slots, wait_events};
use crate::protection::Protection;
use crate::server::reconciler::{
    AdminWorker, REPLACED_FILE, Recovery, SavedSetting, SavedSettings, Server, Settings,
    SharedFiles, Source, SynchronousReplication, WalReceiver, WalSpace,
};
use crate::shmem::FenceMode;
use crate::sys;

/// Observes the server. It takes some files and spinlocks, and no lock for long.
pub(super) fn server(config: &Config, admin_worker: AdminWorker, files: &Files) -> Server {
    let (now_ns, role) = (sys::now_boottime_ns(), facts::role());
    // This comes before the positions: WAL that arrives in between is then part of them.
    let has_reached_end_of_wal = role == Some(PgRole::Standby) && receiver::reach_end_of_wal();
    let (is_running, connected) = (receiver::is_running(), receiver::connected());
    let receiver = WalReceiver {
        is_running,
        connecting_pid: receiver::pid().filter(|_| connected.is_none()),
        connected_pid: connected.map(|(pid, _)| pid),
        streaming_pid: connected.and_then(|(pid, streams)| streams.then_some(pid)),
        mark: receiver::last_send_time(),
    };
    let segment_end = (role == Some(PgRole::Standby)).then(SegmentEnd::find).flatten();
    let (lsn, timeline) = match segment_end.is_some_and(SegmentEnd::is_only_requested) {
        true => facts::replayed(),
        false => facts::end_of_wal(role),
    };
    let record_lsn = match role {
        Some(PgRole::Primary) => facts::last_record().min(lsn),
        _ => facts::replayed().0,
    };
    Server {
        now_ns,
        node: config.node_id,
        system_identifier: facts::system_identifier(),
        role,
        receiver,
        lsn,
        timeline,
        history: timelines::history(timeline),
        record_lsn,
        recovery: recovery(role, has_reached_end_of_wal, segment_end.is_some()),
        synchronous: SynchronousReplication {
            is_active: synchronous::is_active(),
            may_change: synchronous::may_change(),
            flushed: synchronous::positions(Reached::Flushed).collect(),
            streaming: synchronous::streaming().collect(),
            unawaited_lsn: shared::worker_area().unawaited_lsn.load(Ordering::Relaxed),
            is_waived: synchronous::is_waived(),
            allows_loss: shared::worker_area().allows_loss(),
            wants_writes: shared::worker_area().wants_writes.load(Ordering::Relaxed),
            quorum: synchronous::quorum(),
        },
        settings: settings(config),
        saved: saved_settings(),
        is_being_replaced: guc::data_directory().join(REPLACED_FILE).exists(),
        other_generation: std::fs::read_to_string(guc::data_directory().join(GENERATION_FILE))
            .map_or(0, |text| text.trim().parse().unwrap_or(0)),
        wal_space: wal_space(lsn),
        slots: slots::physical(),
        logical: slots::logical(),
        archives_wal: facts::archives_wal(),
        is_fenced: is_fenced(),
        refuses_clients: facts::is_stopping(),
        configuration_error: files.error.clone(),
        shared: shared_files(),
        admin_worker,
    }
}

fn wal_space(end_lsn: u64) -> WalSpace {
    let kept_bytes = (u64::from(facts::settings().wal_keep_mb) << 20).max(4 * wal_segment::bytes());
    // The disk may hang, so it is asked only when the answer matters.
    let is_behind = |lsn| lsn != 0 && lsn + kept_bytes < end_lsn;
    let matters = slots::data().any(|slot| is_behind(slot.restart_lsn));
    let folder = matters.then(|| std::fs::File::open(guc::data_directory().join("pg_wal")).ok());
    WalSpace { kept_bytes, free_bytes: folder.flatten().as_ref().and_then(sys::free_bytes) }
}

pub(super) fn saved_settings() -> SavedSettings {
    SavedSettings {
        primary_conninfo: saved(SavedSetting::PrimaryConninfo),
        closed_archive: saved(SavedSetting::ClosedArchive),
        apply_delay: saved(SavedSetting::ApplyDelay),
        own_conninfo: saved(SavedSetting::OwnConninfo),
        slots: saved(SavedSetting::Slots),
    }
}

fn shared_files() -> SharedFiles {
    let files = configuration::setting_files();
    let (Ok(present), Ok(ledger)) = (files.present(), files.ledger()) else {
        return SharedFiles::default();
    };
    let pending = |name: &String| Some((name.clone(), configuration::is_restart_pending(name)?));
    let restarts = ledger.proven.keys().chain(ledger.failed.keys()).filter_map(pending).collect();
    SharedFiles { present: Some(present), ledger, restarts, checked: None }
}

fn recovery(
    role: Option<PgRole>,
    has_reached_end_of_wal: bool,
    ends_within_record: bool,
) -> Recovery {
    if role != Some(PgRole::Standby) {
        return Recovery::default();
    }
    let (is_paused, lacks_snapshot) = (facts::recovery_is_paused(), facts::lacks_snapshot());
    Recovery {
        is_standby: facts::has_standby_signal(),
        has_reached_end_of_wal,
        is_consistent: lacks_snapshot || facts::has_started(),
        lacks_snapshot,
        is_paused,
        low_setting: is_paused.then(configuration::low_setting).flatten(),
        has_target: facts::has_recovery_target(),
        has_fixed_timeline: target_timeline::is_fixed(),
        is_restoring_file: startup::is_restoring(),
        is_replaying: wait_events::is_replaying(),
        has_conflict: wait_events::conflict().is_some(),
        is_delaying: startup::is_delaying(),
        lacks_space: wal_segment::lacks_space(),
        // SAFETY: reads a flag in shared memory under its spinlock.
        is_promoting: unsafe { pg_sys::PromoteIsTriggered() },
        replayed_timeline: facts::replayed().1,
        requested_timeline: facts::received().1,
        unreplayed_bytes: facts::unreplayed_bytes(),
        lost_end: damage::lost_end(),
        has_diverged: facts::has_diverged(),
        ends_within_record,
    }
}

fn settings(config: &Config) -> Settings {
    // SAFETY: the strings of settings, which only this thread's own reload replaces.
    let [primary_conninfo, primary_slot_name] = unsafe {
        [pg_sys::PrimaryConnInfo, pg_sys::PrimarySlotName].map(|value| facts::setting(value))
    };
    let consensus = shared::get_or_raise().page().consensus();
    let cluster_version = consensus.and_then(|consensus| consensus.cluster_version);
    Settings {
        primary_conninfo,
        primary_slot_name,
        restore_command: archive_gate::restore_command(),
        // SAFETY: as above.
        apply_delay_ms: unsafe { pg_sys::recovery_min_apply_delay } as u32,
        apply_delay_source: source(c"recovery_min_apply_delay"),
        synchronous_standby_names: synchronous::names(),
        has_fixed_upstream: [c"primary_conninfo", c"primary_slot_name"]
            .into_iter()
            .any(|name| source(name) == Source::CommandLine),
        synchronous_standby_names_source: source(c"synchronous_standby_names"),
        synchronized_standby_slots: facts::setting_named(c"synchronized_standby_slots"),
        sync_replication_slots: facts::setting_named(c"sync_replication_slots") == "on",
        replication_conninfo: config.replication_conninfo.clone(),
        protection: Protection::new(cluster_version, !certificate::is_on()),
    }
}

/// The place where a setting is set.
fn source(name: &CStr) -> Source {
    // SAFETY: the setting exists; its entry lives as long as the process, and only this thread's
    // own reload changes it.
    let file = unsafe {
        let setting = pg_sys::find_option(name.as_ptr(), false, true, 0).as_ref();
        if setting.is_some_and(|setting| setting.source == pg_sys::GucSource::PGC_S_ARGV) {
            return Source::CommandLine;
        }
        // The name of the file remains after a reset.
        let setting = setting.filter(|setting| setting.source == pg_sys::GucSource::PGC_S_FILE);
        let file = setting.map_or(std::ptr::null_mut(), |setting| setting.sourcefile);
        (!file.is_null()).then(|| CStr::from_ptr(file).to_string_lossy().into_owned())
    };
    match file {
        Some(file) if file.ends_with("postgresql.auto.conf") => Source::AlterSystem,
        Some(_) => Source::ConfigurationFile,
        None => Source::Other,
    }
}

fn is_fenced() -> bool {
    let Some(fence) = shared::get().map(|it| it.page().fence()) else { return false };
    match fence.mode {
        FenceMode::Off => false,
        FenceMode::Open => sys::now_boottime_ns() >= fence.until_ns,
        FenceMode::Closed | FenceMode::Paused | FenceMode::Yielded => true,
    }
}
