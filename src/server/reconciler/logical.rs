//! Logical failover slots, which all shared logical slots become (`copies`). PostgreSQL copies them
//! to the standbys; this file keeps its settings for that right, and shortens its waits.

use super::{Action, AdminCommand, Changes, Scope, Server};
use crate::cluster::settings::slot_names;
use crate::cluster::{ServerMessage, SlotReport};
use crate::server::{DesiredRole, DesiredState, FailoverSlots, standby_name};

/// The setting that keeps the primary from removing catalog rows which the copies need.
pub const FEEDBACK: &str = "hot_standby_feedback";
/// The value with which pgraft turns it on. The spelling tells it from that of an administrator,
/// also in a copy of the data directory.
pub const FEEDBACK_ON: &str = "YES";

/// How long the feedback stays on without a slot. PostgreSQL would need up to 10 s to copy slots
/// again, and a consumer may drop its slot only to create it anew.
const FEEDBACK_STAYS_NS: u64 = 60_000_000_000;
/// The pause between two attempts to get a missing copy.
const ATTEMPT_EVERY_NS: u64 = 100_000_000;
const RECORD_EVERY_NS: u64 = 500_000_000;
/// How long a WAL receiver must stream before the standby counts as following its primary. A
/// receiver that cannot follow the primary's timeline reports streaming briefly before it fails.
const STEADY_AFTER_NS: u64 = 1_000_000_000;
/// PostgreSQL starts its slot synchronization worker again 10 s after a failure.
const STALE_AFTER_NS: u64 = 15_000_000_000;

/// The logical slots of a server, and its settings for them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Logical {
    /// The slots with the option `failover`.
    pub slots: Vec<LogicalSlot>,
    /// The names of the other slots that are valid.
    pub others: Vec<(String, Scope)>,
    /// Whether the WAL allows logical decoding.
    pub is_enabled: bool,
    /// `hot_standby_feedback`.
    pub has_feedback: bool,
    /// Whether that setting has its default, so that pgraft may turn it on.
    pub is_feedback_unset: bool,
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
    let Logical { slots, is_enabled, has_feedback, is_feedback_unset, .. } = &server.logical;
    let mut report = SlotReport {
        can_synchronize: *is_enabled && (*has_feedback || *is_feedback_unset),
        is_managed: *is_enabled || server.settings.synchronized_standby_slots.contains("pgraft_"),
        ..SlotReport::default()
    };
    for slot in slots.iter().filter(|slot| slot.is_ready(server)) {
        report.ready += 1;
        report.names = report.names.wrapping_add(crc32c::crc32c(slot.name.as_bytes()));
        report.progress = report.progress.wrapping_add(slot.confirmed_lsn);
    }
    // These are about to get the option, and a switchover must wait for them.
    let new = server.logical.others.iter().filter(|(_, scope)| *scope == Scope::New);
    for (name, _) in new.filter(|_| server.is_primary()) {
        report.ready += 1;
        report.names = report.names.wrapping_add(crc32c::crc32c(name.as_bytes()));
    }
    report
}

#[derive(Debug, Default)]
pub(super) struct Synchronization {
    /// The slots of the primary in the last plan.
    requested: SlotReport,
    next_record_ns: u64,
    /// The WAL receiver that streams, and since when it has done so.
    stream: Option<(i32, u64)>,
    /// Since when no observation has shown that the worker has copied the slots.
    awaited_since_ns: Option<u64>,
    /// Whether the copies are no longer updated. The primary may have other slots by now.
    is_stale: bool,
    /// Since when this standby has streamed without having all slots of the primary.
    lacks_since_ns: Option<u64>,
    next_attempt_ns: u64,
    /// Whether the last attempt has asked the primary, instead of waking PostgreSQL.
    has_asked: bool,
    /// Whether it has got all slots since the start of the worker, or has tried in vain.
    has_tried: bool,
    /// Whether its roles keep it from copying logical slots.
    is_excluded: bool,
    /// When there last was a slot to copy, or when the worker started.
    needed_ns: Option<u64>,
}

impl Synchronization {
    /// The slots of the server without stale copies.
    pub(super) fn current(&self, slots: SlotReport, server: &Server) -> SlotReport {
        if !server.is_standby() {
            return slots;
        }
        let slots = SlotReport {
            can_synchronize: slots.can_synchronize && !self.is_excluded,
            is_copying: !self.has_failed(server),
            ..slots
        };
        if self.is_stale { SlotReport { ready: 0, names: 0, progress: 0, ..slots } } else { slots }
    }

    fn has_failed(&self, server: &Server) -> bool {
        self.lacks_since_ns.is_some_and(|ns| server.now_ns >= ns + STALE_AFTER_NS)
    }

    /// Whether this standby has streamed from its primary for a while.
    pub(super) fn is_steady(&self, server: &Server) -> bool {
        self.stream.is_some_and(|(_, ns)| server.now_ns >= ns + STEADY_AFTER_NS)
    }

    /// Whether this standby may still need its old WAL for copies that it has not got yet. A rewind
    /// removes the logical slots, and ramd leaves their positions in the slots of the members.
    pub(super) fn needs_wal(&self, desired: &DesiredState, server: &Server) -> bool {
        let copies = desired.failover_slots.as_ref().is_none_or(|wanted| wanted.synchronizes);
        server.is_standby() && server.logical.is_enabled && copies && !self.has_tried
    }

    /// Has PostgreSQL create the copies that are missing, and asks the primary where their
    /// originals begin. The two alternate, because a copy cannot move while PostgreSQL works on it.
    fn hasten(&mut self, role: &DesiredRole, server: &Server, to_do: &mut Changes) {
        let DesiredRole::Standby { primary, .. } = *role else { return };
        let has_failed = self.has_failed(server);
        to_do.check_soon |= !has_failed;
        if server.now_ns < self.next_attempt_ns {
            return;
        }
        // PostgreSQL logs each failure.
        let pause_ns = if has_failed { STALE_AFTER_NS } else { ATTEMPT_EVERY_NS };
        self.next_attempt_ns = server.now_ns + pause_ns;
        self.has_asked = !self.has_asked;
        if !self.has_asked {
            return to_do.actions.push(Action::WakeSlotSync);
        }
        let unready = server.logical.slots.iter().filter(|slot| slot.is_copy && !slot.is_usable);
        let requests = unready.map(|it| ServerMessage::SlotStartRequest { name: it.name.clone() });
        to_do.actions.extend(requests.map(|request| Action::Tell(primary, request)));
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
        own: SlotReport,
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
        } else if is_on && streams && self.requested != primary {
            to_do.actions.push(Action::WakeSlotSync);
        }
        // Another slot gets its own time.
        if (self.requested.names, self.requested.physical) != (primary.names, primary.physical) {
            (self.lacks_since_ns, self.next_attempt_ns) = (None, 0);
        }
        self.requested = primary;
        self.is_excluded = wanted.is_some_and(|wanted| !wanted.synchronizes);
        let lacks = streams && (own.lacks(&primary) || own.lacks_physical(&primary));
        self.lacks_since_ns = self.lacks_since_ns.or(Some(server.now_ns)).filter(|_| lacks);
        if is_on && streams && own.lacks(&primary) {
            self.hasten(role, server, to_do);
        } else {
            self.next_attempt_ns = 0;
        }
        let pid = server.receiver.streaming_pid.filter(|_| streams);
        let same = self.stream.filter(|(known, _)| Some(*known) == pid);
        self.stream = same.or(pid.map(|pid| (pid, server.now_ns)));
        let is_steady = self.is_steady(server);
        self.has_tried |= is_steady && !own.lacks(&primary) || self.has_failed(server);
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
        let is_needed = primary.ready > 0 || has_copies;
        let needed_ns = self.needed_ns.filter(|_| !is_needed).unwrap_or(server.now_ns);
        self.needed_ns = Some(needed_ns);
        let owns_feedback = owns_feedback(desired, server);
        // `None`: the settings stay as they are.
        let synchronizes = wanted.and_then(|wanted| {
            let can = wanted.synchronizes && report(server).can_synchronize;
            let is_over = owns_feedback && server.now_ns >= needed_ns + FEEDBACK_STAYS_NS;
            (!can || is_needed || is_over).then_some(can && is_needed)
        });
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
        if let Some(synchronizes) = synchronizes.filter(|_| is_settled && !is_too_early) {
            if synchronizes && !server.logical.has_feedback {
                to_do.set(FEEDBACK, FEEDBACK_ON.to_owned());
            }
            if synchronizes != is_on {
                to_do.set("sync_replication_slots", if is_on { "off" } else { "on" }.to_owned());
            }
            if !synchronizes && owns_feedback {
                to_do.commands.push(AdminCommand::Reset { name: FEEDBACK.to_owned() });
            }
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

/// Whether pgraft has turned `hot_standby_feedback` on.
fn owns_feedback(desired: &DesiredState, server: &Server) -> bool {
    let value = server.shared.present.as_ref().and_then(|values| values.get(FEEDBACK));
    value.is_some_and(|value| value == FEEDBACK_ON)
        && desired.settings.as_ref().is_some_and(|shared| !shared.contains_key(FEEDBACK))
}

/// The value of `synchronized_standby_slots`. Slots that an administrator has listed stay.
fn standby_slots(wanted: &FailoverSlots, server: &Server) -> String {
    let others = slot_names(&server.settings.synchronized_standby_slots)
        .filter(|name| !name.starts_with("pgraft_"));
    let own = wanted.standbys.iter().map(|node| standby_name(*node));
    own.chain(others.map(str::to_owned)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::tests::{follow, standby};
    use super::*;

    #[test]
    fn feedback_is_on_while_slots_need_it_unless_the_administrator_has_set_it() {
        // The value in the file, whether the roles allow copies, the slots of the primary, the
        // seconds for which all this holds, and the change.
        for (value, synchronizes, ready, seconds, expected) in [
            (None, true, 1, 0, Some("Set")),
            (None, true, 0, 99, None),
            (None, false, 1, 0, None),
            (Some("off"), true, 1, 0, None),
            (Some("on"), true, 0, 99, None),
            (Some("on"), false, 1, 0, None),
            (Some(FEEDBACK_ON), true, 1, 99, None),
            (Some(FEEDBACK_ON), true, 0, 59, None),
            (Some(FEEDBACK_ON), true, 0, 60, Some("Reset")),
            (Some(FEEDBACK_ON), false, 1, 0, Some("Reset")),
        ] {
            let mut server = standby();
            server.logical = Logical {
                is_enabled: true,
                has_feedback: value.is_some_and(|value| value != "off"),
                is_feedback_unset: value.is_none(),
                ..Logical::default()
            };
            let present = value.map(|value| (FEEDBACK.to_owned(), value.to_owned()));
            server.shared.present = Some(present.into_iter().collect());
            let slots = FailoverSlots { standbys: [].into(), synchronizes, are_awaited: false };
            let desired = DesiredState {
                failover_slots: Some(slots),
                settings: Some(Default::default()),
                ..follow("db1", 3)
            };
            let (own, primary) = (report(&server), SlotReport { ready, ..SlotReport::default() });
            let (mut state, mut to_do) = (Synchronization::default(), Changes::default());
            state.plan(&desired, own, primary, &server, &mut Changes::default());
            server.now_ns += seconds * 1_000_000_000;
            state.plan(&desired, own, primary, &server, &mut to_do);
            let change = to_do.commands.iter().find(|it| it.sets(FEEDBACK));
            let change = change.map(|it| format!("{it:?}"));
            let kind = change.as_deref().and_then(|text| text.split(' ').next());
            assert_eq!(kind, expected, "{value:?}, {synchronizes}, {ready}, {seconds}");
        }
    }
}
