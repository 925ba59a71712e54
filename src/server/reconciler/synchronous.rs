//! `synchronous_standby_names`: its value, whether it is in force, and whether enough standbys have
//! all commits from before it was.

use std::time::Duration;

use crate::bugs::{self, Bug};
use crate::server::{SynchronousStandbys, standby_name};

use super::{Action, AdminCommand, Changes, Server, Settings, Source};

/// The setting.
pub const SYNCHRONOUS_STANDBY_NAMES: &str = "synchronous_standby_names";
/// The name of pgraft's value in `postgresql.auto.conf` (`src/pg/fence/names.rs`).
pub const STORED_NAMES: &str = "pgraft.synchronous_standby_names";

/// How long the lease must still last when a primary changes the setting. With the shortest
/// election timeout, a lease lasts 25 ms when it is renewed.
pub const LEASE_LEFT_NS: u64 = Duration::from_millis(20).as_nanos() as u64;

/// Each WAL sender applies a reload between two messages, within this time. Commits that it
/// released by the former setting until then count as earlier ones.
const RELOAD_NS: u64 = Duration::from_millis(100).as_nanos() as u64;

/// The checkpointer gets this long to switch PostgreSQL's wait after a reload.
const CHECKPOINTER_NS: u64 = Duration::from_millis(250).as_nanos() as u64;

/// Returns the value of `synchronous_standby_names`.
pub fn synchronous_standby_names(wanted: &SynchronousStandbys) -> String {
    if wanted.needed == 0 {
        return String::new();
    }
    if wanted.standbys.is_empty() {
        // The list must not be empty, and no node has this number.
        return format!("ANY {} (pgraft_0)", wanted.needed);
    }
    let names: Vec<String> = wanted.standbys.iter().map(|&node| standby_name(node)).collect();
    format!("ANY {} ({})", wanted.needed, names.join(", "))
}

/// Sets `synchronous_standby_names`. While commits wait for no members, names that the operator has
/// set stay.
pub(super) fn set_names(wanted: &SynchronousStandbys, server: &Server, to_do: &mut Changes) {
    if wanted.needed > 0 && server.synchronous.is_waived {
        let text = "commits do not wait for standbys, because of synchronous_commit in the \
                    configuration of this server";
        to_do.warnings.push(text.to_owned());
    }
    let (present, names) =
        (&server.settings.synchronous_standby_names, synchronous_standby_names(wanted));
    // pgraft 1.3 has stored its value under the name that also applies without pgraft.
    let must_move = wanted.needed > 0
        && server.settings.synchronous_standby_names_source == Source::AlterSystem;
    if (*present == names && !must_move) || are_of_operator(wanted, &server.settings) {
        return;
    }
    if server.synchronous.may_change {
        // A value that the administrator has written, but not yet loaded, must stay.
        if !present.is_empty() && server.settings.synchronous_standby_names_source != Source::Other
        {
            to_do.commands.push(AdminCommand::HideStandbyNames);
        }
        to_do.set(SYNCHRONOUS_STANDBY_NAMES, names);
        to_do.commands.push(AdminCommand::Reload);
    } else {
        to_do.check_soon = true;
    }
}

/// Whether `synchronous_standby_names` is the administrator's own, and stays.
fn are_of_operator(wanted: &SynchronousStandbys, settings: &Settings) -> bool {
    wanted.needed == 0 && has_own_standbys(settings)
}

/// Whether the administrator has set `synchronous_standby_names`. pgraft's values are in
/// `postgresql.auto.conf`, and have the form `ANY 1 (pgraft_2, pgraft_3)`.
pub(super) fn has_own_standbys(settings: &Settings) -> bool {
    let names = &settings.synchronous_standby_names;
    let list = || names.strip_prefix("ANY ")?.strip_suffix(')')?.split_once(" (");
    let is_member =
        |name: &str| name.strip_prefix("pgraft_").is_some_and(|id| id.parse::<u32>().is_ok());
    let are_own = settings.synchronous_standby_names_source != Source::ConfigurationFile
        && list().is_some_and(|(_, list)| list.split(", ").all(is_member));
    settings.synchronous_standby_names_source == Source::CommandLine
        || !(names.is_empty() || are_own)
}

/// The last change of the setting. Until a WAL sender has applied it, a standby that the log does
/// not name may release commits.
#[derive(Debug, Default)]
pub(super) struct LastChange {
    names: String,
    applied_ns: u64,
}

impl LastChange {
    /// Whether a WAL sender may still use former names.
    pub(super) fn is_recent(&mut self, server: &Server) -> bool {
        let names = &server.settings.synchronous_standby_names;
        if *names != self.names && !std::mem::replace(&mut self.names, names.clone()).is_empty() {
            self.applied_ns = server.now_ns + RELOAD_NS;
        }
        server.now_ns < self.applied_ns
    }
}

/// Follows the setting on a primary until all commits are confirmed.
#[derive(Debug, Default)]
pub(super) struct Confirmation {
    wanted: Option<SynchronousStandbys>,
    in_force_since_ns: Option<u64>,
    /// The end of the commits that the former setting may have released.
    lsn: Option<u64>,
    is_confirmed: bool,
    /// The number of standbys that counted at the last check.
    standbys: usize,
    /// Since when PostgreSQL's wait is on although it should be off, or the reverse.
    late_since_ns: Option<u64>,
}

impl Confirmation {
    /// Checks the setting and the standbys. `is_changing`: a change of the setting is in progress.
    pub(super) fn check(
        &mut self,
        wanted: &SynchronousStandbys,
        is_changing: bool,
        server: &Server,
        to_do: &mut Changes,
    ) {
        if self.wanted.as_ref() != Some(wanted) {
            *self = Confirmation { wanted: Some(wanted.clone()), ..Confirmation::default() };
        }
        let needed = wanted.needed as usize;
        if needed == 0 {
            // This comes before the names are removed: without names, no standby counts.
            to_do.actions.push(Action::RequireStandbys(0));
        }
        let is_changing = is_changing && !bugs::on(Bug::NamesStillChanging);
        let names = &server.settings.synchronous_standby_names;
        let stay = are_of_operator(wanted, &server.settings);
        let is_set = (stay || *names == synchronous_standby_names(wanted)) && !is_changing;
        self.switch_wait(!names.is_empty() && (stay || needed > 0), server, to_do);
        if !is_set || !(stay || server.synchronous.is_active == (needed > 0)) {
            (self.in_force_since_ns, self.lsn, self.is_confirmed) = (None, None, false);
            // The checkpointer is about to activate it.
            to_do.check_now |= is_set || is_changing;
            return;
        }
        to_do.actions.push(Action::RequireStandbys(wanted.needed));
        let since_ns = *self.in_force_since_ns.get_or_insert(server.now_ns);
        // PostgreSQL ignores the answers of a standby until that has caught up. If no WAL is left
        // to send by then, the next answer comes after `wal_receiver_status_interval`.
        let standbys = server.synchronous.flushed.len();
        if std::mem::replace(&mut self.standbys, standbys) < standbys && self.lsn.is_some() {
            to_do.actions.push(Action::PromptStandbys);
        }
        if self.is_confirmed {
            return;
        }
        to_do.check_now = true;
        if server.now_ns < since_ns + RELOAD_NS && needed > 0 {
            return;
        }
        if self.lsn.is_none() && needed > 0 {
            to_do.actions.push(Action::PromptStandbys);
        }
        let lsn = *self.lsn.get_or_insert(server.lsn);
        let confirmed = server.synchronous.flushed.iter().filter(|flushed| **flushed >= lsn);
        self.is_confirmed = confirmed.count() >= needed || bugs::on(Bug::ConfirmedTooEarly);
    }

    /// Does the work of a checkpointer that has not loaded the setting: it may be syncing files,
    /// or a configuration file may have an error.
    fn switch_wait(&mut self, is_on: bool, server: &Server, to_do: &mut Changes) {
        if server.synchronous.is_active == is_on {
            self.late_since_ns = None;
            return;
        }
        to_do.check_soon = true;
        if server.now_ns >= *self.late_since_ns.get_or_insert(server.now_ns) + CHECKPOINTER_NS {
            to_do.actions.push(Action::SwitchWait(is_on));
        }
    }

    /// The version of the names in force; 0: none.
    pub(super) fn in_force(&self) -> u64 {
        self.version_if(self.in_force_since_ns.is_some())
    }

    /// The same version, once enough standbys also have all earlier commits; 0: not yet.
    pub(super) fn confirmed(&self) -> u64 {
        self.version_if(self.is_confirmed)
    }

    fn version_if(&self, holds: bool) -> u64 {
        self.wanted.as_ref().filter(|_| holds).map_or(0, |wanted| wanted.version)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{node, primary};
    use super::*;

    /// A primary whose commits wait for node 3.
    fn waiting() -> (SynchronousStandbys, Server) {
        let standbys = [node(3)].into();
        let wanted = SynchronousStandbys { loss_ms: 0, needed: 1, standbys, version: 1 };
        let mut server = primary();
        server.settings.synchronous_standby_names = synchronous_standby_names(&wanted);
        server.synchronous.is_active = true;
        (wanted, server)
    }

    #[test]
    fn a_standby_that_returns_with_all_wal_is_prompted_once() {
        let ((wanted, mut server), mut confirmation) = (waiting(), Confirmation::default());
        // The number of standbys that stream, and whether they are prompted.
        let steps = [(1, false), (1, true), (1, false), (0, false), (1, true), (1, false)];
        for (step, (standbys, is_prompted)) in steps.into_iter().enumerate() {
            server.now_ns += RELOAD_NS;
            server.synchronous.flushed = vec![server.lsn; standbys];
            let mut to_do = Changes::default();
            confirmation.check(&wanted, false, &server, &mut to_do);
            assert_eq!(to_do.actions.contains(&Action::PromptStandbys), is_prompted, "{step}");
        }
    }

    #[test]
    fn the_wait_is_switched_if_the_checkpointer_is_late() {
        const OURS: &str = "ANY 1 (pgraft_3)";
        // The standbys that the log demands, the loaded names, and whether PostgreSQL waits.
        let cases = [
            (0, "", true, Some(false)),
            (0, OURS, true, Some(false)),
            (1, OURS, false, Some(true)),
            (0, "mine", false, Some(true)),
            (0, "mine", true, None),
            (1, OURS, true, None),
            (1, "", false, None),
        ];
        for (needed, names, is_active, expected) in cases {
            let ((mut wanted, mut server), mut confirmation) = (waiting(), Confirmation::default());
            (wanted.needed, server.synchronous.is_active) = (needed, is_active);
            server.settings.synchronous_standby_names = names.to_owned();
            for expected in [None, expected] {
                let mut to_do = Changes::default();
                confirmation.check(&wanted, false, &server, &mut to_do);
                let has = |is_on: &bool| to_do.actions.contains(&Action::SwitchWait(*is_on));
                assert_eq!([true, false].into_iter().find(has), expected, "{needed} {names}");
                server.now_ns += CHECKPOINTER_NS;
            }
        }
    }

    #[test]
    fn the_names_that_pgraft_1_3_has_stored_are_set_again() {
        for (source, is_set) in [(Source::AlterSystem, true), (Source::Other, false)] {
            let ((wanted, mut server), mut to_do) = (waiting(), Changes::default());
            server.settings.synchronous_standby_names_source = source;
            set_names(&wanted, &server, &mut to_do);
            assert_eq!(!to_do.commands.is_empty(), is_set, "{source:?}");
        }
    }
}
