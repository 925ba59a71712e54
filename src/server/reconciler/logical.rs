//! Logical failover slots. PostgreSQL copies them to the standbys; this file keeps its settings for
//! that right, and shortens its waits.

use super::{Action, AdminCommand, Changes, Server};
use crate::cluster::SlotReport;
use crate::cluster::settings::slot_names;
use crate::server::{DesiredRole, DesiredState, FailoverSlots, standby_name};

const RECORD_EVERY_NS: u64 = 500_000_000;
/// How long a WAL receiver must stream before the standby counts as following its primary. A
/// receiver that cannot follow the primary's timeline reports streaming briefly before it fails.
const STEADY_AFTER_NS: u64 = 1_000_000_000;
/// PostgreSQL starts its slot synchronization worker again 10 s after a failure.
const STALE_AFTER_NS: u64 = 15_000_000_000;

/// The logical failover slots of a server, and its settings for them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Logical {
    /// The slots.
    pub slots: Vec<LogicalSlot>,
    /// Whether `wal_level` is `logical`.
    pub is_enabled: bool,
    /// `hot_standby_feedback`.
    pub has_feedback: bool,
    /// Whether the slot synchronization worker has copied the slots, and waits for its next round.
    pub has_copied: bool,
}

/// A logical slot with the option `failover`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogicalSlot {
    /// The name.
    pub name: String,
    /// A process uses the slot.
    pub is_active: bool,
    /// It is neither temporary nor invalidated.
    pub is_usable: bool,
    /// It was copied from another server.
    pub is_copy: bool,
    /// `confirmed_flush_lsn`.
    pub confirmed_lsn: u64,
    /// [`crate::cluster::SlotPosition::id`]
    pub id: u64,
}

impl LogicalSlot {
    /// Whether the slot is usable on a primary, or would be after the promotion of a standby.
    pub(super) fn is_ready(&self, server: &Server) -> bool {
        self.is_usable && (self.is_copy || server.is_primary())
    }
}

pub(super) fn report(server: &Server) -> SlotReport {
    let Logical { slots, is_enabled, has_feedback, .. } = &server.logical;
    let mut report = SlotReport {
        can_synchronize: *is_enabled && *has_feedback,
        is_managed: server.settings.synchronized_standby_slots.contains("pgraft_"),
        ..SlotReport::default()
    };
    for slot in slots.iter().filter(|slot| slot.is_ready(server)) {
        report.ready += 1;
        report.names = report.names.wrapping_add(crc32c::crc32c(slot.name.as_bytes()));
        report.progress = report.progress.wrapping_add(slot.confirmed_lsn);
    }
    report
}

#[derive(Debug, Default)]
pub(super) struct Synchronization {
    /// The slots of the primary when PostgreSQL was last asked to copy them.
    requested: SlotReport,
    next_record_ns: u64,
    /// The WAL receiver that streams, and since when it has done so.
    stream: Option<(i32, u64)>,
    /// Since when no observation has shown that the worker has copied the slots.
    awaited_since_ns: Option<u64>,
    /// Whether the copies are no longer updated. The primary may have other slots by now.
    is_stale: bool,
}

impl Synchronization {
    /// The slots of the server without stale copies.
    pub(super) fn current(&self, slots: SlotReport, server: &Server) -> SlotReport {
        match self.is_stale && server.is_standby() {
            true => SlotReport { ready: 0, names: 0, progress: 0, ..slots },
            false => slots,
        }
    }

    /// `should_copy`: the copying is on, and the primary can be reached.
    fn watch(&mut self, should_copy: bool, server: &Server) {
        let (now_ns, has_copied) = (server.now_ns, server.logical.has_copied);
        let since_ns = self.awaited_since_ns.unwrap_or(now_ns);
        self.awaited_since_ns = (should_copy && !has_copied).then_some(since_ns);
        let is_overdue = self.awaited_since_ns.is_some_and(|ns| now_ns >= ns + STALE_AFTER_NS);
        self.is_stale = (self.is_stale && !has_copied) || is_overdue;
    }

    pub(super) fn plan(
        &mut self,
        desired: &DesiredState,
        primary: SlotReport,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let (role, wanted) = (&desired.role, desired.failover_slots.as_ref());
        let replayed = server.recovery.replayed_timeline;
        let follows = server.is_standby()
            && matches!(role, DesiredRole::Standby { timeline, .. } if replayed >= *timeline);
        let streams = follows && server.receiver.streaming_pid.is_some();
        let is_on = server.settings.sync_replication_slots;
        self.watch(is_on && streams, server);
        if is_on && server.is_standby() && !follows && *role != DesiredRole::Unchanged {
            to_do.actions.push(Action::EndSlotSync);
        } else if is_on && streams && std::mem::replace(&mut self.requested, primary) != primary {
            to_do.actions.push(Action::WakeSlotSync);
        }
        let pid = server.receiver.streaming_pid.filter(|_| streams);
        let same = self.stream.filter(|(known, _)| Some(*known) == pid);
        self.stream = same.or(pid.map(|pid| (pid, server.now_ns)));
        let is_steady = self.stream.is_some_and(|(_, ns)| server.now_ns >= ns + STEADY_AFTER_NS);
        // A primary that this standby does not follow may be restored from a backup, which has no
        // slots. PostgreSQL would drop the copies, although the restore can still be given up.
        let has_copies = server.is_standby() && server.logical.slots.iter().any(|it| it.is_copy);
        if desired.is_paused && has_copies && !is_steady {
            if is_on {
                to_do.set("sync_replication_slots", "off".to_owned());
                to_do.commands.push(AdminCommand::Reload);
            }
            return;
        }
        let is_settled = streams
            || server.is_standby()
                && match role {
                    DesiredRole::SiteLeader { needs_primary, .. } => {
                        *needs_primary && server.receiver.streaming_pid.is_some()
                    }
                    role => matches!(role, DesiredRole::ArchiveStandby { .. }),
                };
        let synchronizes =
            wanted.map(|wanted| wanted.synchronizes && report(server).can_synchronize);
        if is_settled {
            // One slot from its time as the primary would keep PostgreSQL from copying any. Copies
            // that nothing advances would fill the disk.
            let keeps_copies = is_on || synchronizes != Some(false);
            let useless = server
                .logical
                .slots
                .iter()
                .filter(|slot| !(slot.is_active || slot.is_copy && keeps_copies));
            to_do
                .commands
                .extend(useless.map(|slot| AdminCommand::DropSlot { name: slot.name.clone() }));
        }
        let Some(wanted) = wanted else { return };
        let before = to_do.commands.len();
        let list = standby_slots(wanted, server);
        if list != server.settings.synchronized_standby_slots {
            to_do.set("synchronized_standby_slots", list);
        }
        // A node that has just started may not know of a pause yet.
        let is_too_early = !is_on && has_copies && streams && !is_steady;
        if is_settled && !is_too_early && synchronizes != Some(is_on) {
            to_do.set("sync_replication_slots", if is_on { "off" } else { "on" }.to_owned());
        }
        if to_do.commands.len() > before {
            to_do.commands.push(AdminCommand::Reload);
        }
        // A copy is ready once the original has advanced beyond the point where the copy began.
        if wanted.are_awaited
            && server.is_primary()
            && server.now_ns >= self.next_record_ns
            && server.logical.slots.iter().any(|slot| slot.is_active)
        {
            self.next_record_ns = server.now_ns + RECORD_EVERY_NS;
            to_do.actions.push(Action::LogRunningTransactions);
        }
    }
}

/// The value of `synchronized_standby_slots`. Slots that an administrator has listed stay.
fn standby_slots(wanted: &FailoverSlots, server: &Server) -> String {
    let others = slot_names(&server.settings.synchronized_standby_slots)
        .filter(|name| !name.starts_with("pgraft_"));
    let own = wanted.standbys.iter().map(|node| standby_name(*node));
    own.chain(others.map(str::to_owned)).collect::<Vec<_>>().join(", ")
}
