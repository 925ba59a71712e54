//! Writes the settings of the cluster to the files of this server, and takes back those with which
//! it does not work (docs/decisions/settings-on-trial.md).
//!
//! The server is checked before a change and after it. A failed check counts against the change
//! only if it has passed before.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Changes, SavedSetting, Server};
use crate::bugs::{self, Bug};
use crate::cluster::settings::is_auth_file;
use crate::cluster::{SettingChanges, SettingValues};
use crate::raft::LogIndex;
use crate::server::DesiredState;
use crate::server::ledger::{self, Ledger};

/// A verdict is repeated until the log has it, and a change if it could not be written.
const AGAIN_NS: u64 = 500_000_000;
/// An agreed value is taken back after so many failed checks. A server may stall for other reasons.
const ATTEMPTS_MAX: u32 = 3;
/// A value of these that is too small ends the replication only at the first late message. So
/// their check waits for [`EXPIRY_NS`].
const TIMEOUTS: [&str; 2] = ["wal_receiver_timeout", "wal_sender_timeout"];
const EXPIRY_NS: u64 = 1_000_000_000;
/// The key in [`Failures`] which means that the checks could not be run.
pub const NO_CHECK: &str = "check";
/// A part of PostgreSQL's message, unless that is translated.
pub const WRONG_PASSWORD: &str = "password authentication failed";

/// The checks that have failed, each with the message of PostgreSQL.
pub type Failures = BTreeMap<String, String>;

/// The state of the files that hold the settings of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SharedFiles {
    /// The values in `postgresql.auto.conf`, and the digests of the authentication files. `None`:
    /// the files or the ledger cannot be read.
    pub present: Option<SettingValues>,
    /// What pgraft knows about them.
    pub ledger: Ledger,
    /// The settings in the ledger that need a restart, and whether one is pending for each.
    pub restarts: BTreeMap<String, bool>,
    /// The result of [`Action::Check`], in the first observation after its end.
    pub checked: Option<Failures>,
}

#[derive(Debug, Default)]
pub(super) struct Shared {
    is_checking: bool,
    /// The result of the last check, until a plan uses it.
    checked: Option<Failures>,
    /// The number of consecutive failed checks of the present values.
    attempts: u32,
    /// The entry of the log with the last change of a setting.
    changed_at: Option<LogIndex>,
    /// The processes that streamed WAL before the change.
    streams: BTreeSet<i32>,
    /// The values that have passed a check, but still need a restart or the end of their trial.
    passed: SettingChanges,
    /// The last trial in which this server had to take part, and when its verdict is due again.
    trial: Option<(LogIndex, u64)>,
    /// Nothing is begun before this time.
    retry_ns: u64,
    /// Whether the last plan was to write the ledger or a configuration file.
    has_written: bool,
    /// Why the last write has failed, or why the server could not be checked.
    error: Option<String>,
}

impl Shared {
    /// Takes the result of a check, also if nothing is planned now.
    pub(super) fn observe(&mut self, server: &Server) {
        if let Some(failures) = &server.shared.checked {
            // All logins fail during a shutdown.
            self.checked = (!server.refuses_clients).then(|| failures.clone());
            self.is_checking = false;
        }
    }

    /// The server gets another role or primary. That interrupts replication, whatever the settings.
    pub(super) fn forget_streams(&mut self) {
        self.streams.clear();
    }

    /// Takes the reason why an action of the last plan has failed, if one has.
    pub(super) fn plan_ended(&mut self, failure: &str) {
        self.is_checking &= failure.is_empty();
        if std::mem::take(&mut self.has_written) {
            self.error = (!failure.is_empty()).then(|| failure.to_owned());
        }
    }

    pub(super) fn plan(&mut self, desired: &DesiredState, server: &Server, to_do: &mut Changes) {
        let (Some(values), Some(present)) = (&desired.settings, &server.shared.present) else {
            return;
        };
        let (wanted, mut ledger) = (ledger::wanted(values), server.shared.ledger.clone());
        if let Some(trial) = desired.trial.as_ref().filter(|trial| trial.is_awaited)
            && self.trial.is_none_or(|(known, _)| known != trial.began_at)
        {
            (self.trial, self.error) = (Some((trial.began_at, 0)), None);
            ledger.failed.retain(|name, _| !trial.names.contains(name));
            // Setting the same text again overwrites manual edits of the file.
            ledger
                .settled
                .retain(|name, text| !trial.names.contains(name) || wanted.get(name) != Some(text));
        }
        if self.changed_at.replace(desired.settings_at).is_some_and(|at| at != desired.settings_at)
        {
            // A failed removal is retried at the next change of any setting, because it has no
            // trial.
            ledger.failed.retain(|_, (value, _)| value.is_some());
        }
        let mut is_blind = false;
        let mut is_prepared = !self.unchecked(&ledger, present).is_empty();
        if let Some(mut failures) = self.checked.take() {
            let streams_before = std::mem::replace(&mut self.streams, streams(server));
            if is_prepared {
                // Replication can be interrupted for other reasons, so this counts only in a trial.
                if desired.trial.is_some() && !streams_before.is_subset(&self.streams) {
                    let why = "it has interrupted the replication".to_owned();
                    failures.insert("replication".to_owned(), why);
                }
                // The password may have changed or expired long after the check before the change.
                failures.retain(|_, why| desired.trial.is_some() || !why.contains(WRONG_PASSWORD));
                self.streams.clear();
                let attempts_max = if desired.trial.is_some() { 1 } else { ATTEMPTS_MAX };
                self.judge(&failures, attempts_max, &mut ledger, server);
                is_prepared = false;
            } else {
                (is_prepared, is_blind) = (true, failures.contains_key(NO_CHECK));
                self.error = failures.get(NO_CHECK).cloned().or(self.error.take());
                ledger.excused = Some(failures.into_keys().collect());
            }
        }
        let due = ledger.changes(&wanted, present);
        let mut changes = due.clone();
        changes.retain(|name, value| {
            // A new value is not written while a reload would fail, or while a trial cannot check
            // the server.
            let is_provable =
                server.configuration_error.is_empty() && !(is_blind && desired.trial.is_some());
            ledger.undoes(name, value.as_ref()) || value.is_none() || is_provable
        });
        let may_begin = !self.is_checking && server.now_ns >= self.retry_ns;
        let is_new = |name: &String, value: &Option<String>| !ledger.undoes(name, value.as_ref());
        let needs_check = !is_prepared && changes.iter().any(|(name, value)| is_new(name, value));
        changes.retain(|name, value| may_begin && (is_prepared || !is_new(name, value)));
        ledger.begin(&changes, &wanted, present);
        let unchecked = self.unchecked(&ledger, present);
        if changes.is_empty() {
            self.prove(desired.trial.is_some(), &mut ledger, present, server);
        }
        if ledger != server.shared.ledger {
            to_do.actions.push(Action::SaveSetting(SavedSetting::Ledger, ledger.to_string()));
            self.has_written = true;
        }
        to_do.warnings.extend(ledger.warning());
        let accepts_clients = (server.is_primary() || server.recovery.is_consistent)
            && !server.recovery.lacks_snapshot
            && !server.refuses_clients;
        if !changes.is_empty() {
            if desired.trial.is_some() && TIMEOUTS.iter().any(|name| changes.contains_key(*name)) {
                self.retry_ns = server.now_ns + EXPIRY_NS;
            }
            to_do.actions.push(write(changes, values, &ledger));
            (self.has_written, to_do.check_again) = (true, self.error.is_none());
        } else if (needs_check || !unchecked.is_empty()) && may_begin && accepts_clients {
            let skipped = ledger.excused.clone().filter(|_| !unchecked.is_empty());
            to_do.actions.push(Action::Check { skipped: skipped.unwrap_or_default() });
            self.is_checking = true;
        }
        if self.error.is_some() && may_begin {
            self.retry_ns = server.now_ns + AGAIN_NS;
        }
        let is_done = due.is_empty() && unchecked.is_empty();
        self.give_verdict(desired, &ledger, is_done, server, to_do);
    }

    /// The settings whose present values wait for a check.
    fn unchecked(&self, ledger: &Ledger, present: &SettingValues) -> Vec<String> {
        let waits = |name: &&String| {
            let now = present.get(*name);
            !ledger.undoes(name, now)
                && ledger.failed.get(*name).is_none_or(|(failed, _)| failed.as_ref() != now)
                && self.passed.get(*name).is_none_or(|passed| passed.as_ref() != now)
        };
        ledger.proven.keys().filter(waits).cloned().collect()
    }

    /// Takes the result of a check after a change.
    fn judge(
        &mut self,
        failures: &Failures,
        attempts_max: u32,
        ledger: &mut Ledger,
        server: &Server,
    ) {
        let Some(present) = &server.shared.present else { return };
        let attempts = std::mem::take(&mut self.attempts) + 1;
        let names = self.unchecked(ledger, present);
        let is_new =
            |check: &String| ledger.excused.as_ref().is_some_and(|old| !old.contains(check));
        let failure = failures.iter().find(|(check, _)| is_new(check));
        match failure.filter(|_| !bugs::on(Bug::FailedValueStays)) {
            None => self.passed.extend(names.iter().map(|n| (n.clone(), present.get(n).cloned()))),
            Some(_) if attempts < attempts_max => {
                (self.attempts, self.retry_ns) = (attempts, server.now_ns + AGAIN_NS);
            }
            Some((_, why)) => {
                log::warn!("taking back the change of {}: {why}", names.join(", "));
                let is_in_force = |name| server.shared.restarts.get(name) == Some(&false);
                ledger.needs_restart |= names.iter().any(is_in_force);
                ledger.fail(&names, present, why);
            }
        }
    }

    /// Forgets the former values of settings that are in force and have worked.
    fn prove(&mut self, is_tried: bool, ledger: &mut Ledger, now: &SettingValues, server: &Server) {
        let is_pending = |name: &String| server.shared.restarts.get(name) == Some(&true);
        self.passed.retain(|name, value| now.get(name) == value.as_ref());
        if !is_tried {
            ledger.proven.retain(|name, _| !self.passed.contains_key(name) || is_pending(name));
        }
        self.passed.retain(|name, _| ledger.proven.contains_key(name));
        ledger.needs_restart &= !ledger.proven.is_empty() || ledger.failed.keys().any(is_pending);
    }

    /// Tells the leader whether the values on trial work here, once that is known.
    fn give_verdict(
        &mut self,
        desired: &DesiredState,
        ledger: &Ledger,
        is_done: bool,
        server: &Server,
        to_do: &mut Changes,
    ) {
        let trial = desired.trial.as_ref().filter(|trial| trial.is_awaited);
        let (Some(trial), Some((_, due_ns))) = (trial, &mut self.trial) else { return };
        let failed = trial.names.iter().find_map(|name| ledger.failed.get(name));
        let why = failed.map(|(_, why)| why.clone());
        let why = why.or(self.error.clone()).or(server.misconfiguration());
        if (is_done || why.is_some()) && server.now_ns >= *due_ns {
            *due_ns = server.now_ns + AGAIN_NS;
            to_do.actions.push(Action::Judge(trial.began_at, why));
        }
    }
}

/// The WAL receiver, and the WAL senders for standbys.
fn streams(server: &Server) -> BTreeSet<i32> {
    let senders = server.slots.iter().filter_map(|slot| slot.sender);
    let senders = senders.filter(|sender| sender.serves_standby).map(|sender| sender.pid);
    senders.chain(server.receiver.streaming_pid).collect()
}

/// The action for changes in which a digest stands for an authentication file.
fn write(mut changes: SettingChanges, values: &SettingValues, ledger: &Ledger) -> Action {
    for (name, value) in &mut changes {
        if is_auth_file(name) {
            *value = values.get(name).filter(|_| !ledger.undoes(name, value.as_ref())).cloned();
        }
    }
    Action::WriteSettings(changes)
}
