//! Runs the user's programs when this server becomes the primary, and when it is not the primary
//! any more (`on_promote`, `on_demote`). They have a thread of their own, so nothing waits for
//! them. The arguments are those of Patroni's callbacks: action, role, cluster.

use std::time::{Duration, Instant};

use pgraft::shmem::FenceMode;
use pgraft::sys::now_boottime_ns;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::program::{Program, last_part};
use crate::base::threads;
use crate::observe::monitor::Monitor;

const INTERVAL: Duration = Duration::from_millis(50);
/// A primary that accepts no writes for this time counts as demoted, even if no other is known. A
/// busy machine causes shorter pauses.
const SILENT_MAX: Duration = Duration::from_secs(1);

/// Does nothing if there are no programs.
pub fn start(daemon: &Daemon, monitor: &Monitor) -> Result<()> {
    if daemon.settings.on_promote.is_none() && daemon.settings.on_demote.is_none() {
        return Ok(());
    }
    let (daemon, monitor) = (daemon.clone(), monitor.clone());
    let run = move || run(&daemon, &monitor);
    threads::spawn("ramd hooks", run)
}

fn run(daemon: &Daemon, monitor: &Monitor) {
    let mut role = Role::default();
    while !daemon.is_exiting() {
        let action = if role.is_primary.is_none() { "on_start" } else { "on_role_change" };
        if let Some(is_primary) = role.changed(observe(daemon, monitor), Instant::now()) {
            call(daemon, is_primary, action);
        }
        std::thread::sleep(INTERVAL);
    }
}

/// Whether this server accepts writes. `None`: it does not, but no other server is the primary.
fn observe(daemon: &Daemon, monitor: &Monitor) -> Option<bool> {
    let page = monitor.read_page().ok()?;
    let now_ns = now_boottime_ns();
    let accepts = match page.fence.mode {
        FenceMode::Off => now_ns < page.lease_until_ns(),
        _ => page.may_commit(now_ns),
    };
    let is_other = ![0, daemon.pgraft.node_id.get()].contains(&page.primary_id);
    match accepts {
        true => Some(true),
        false => is_other.then_some(false),
    }
}

/// The role for which a program ran last.
#[derive(Debug, Default)]
struct Role {
    is_primary: Option<bool>,
    unknown_since: Option<Instant>,
}

impl Role {
    /// Returns the new role if it has changed.
    fn changed(&mut self, observed: Option<bool>, now: Instant) -> Option<bool> {
        let is_primary = match observed {
            Some(is_primary) => {
                self.unknown_since = None;
                is_primary
            }
            None => {
                let since = *self.unknown_since.get_or_insert(now);
                (now - since >= SILENT_MAX).then_some(false)?
            }
        };
        let is_new = self.is_primary != Some(is_primary);
        self.is_primary = Some(is_primary);
        is_new.then_some(is_primary)
    }
}

fn call(daemon: &Daemon, is_primary: bool, patroni_action: &str) {
    let settings = &daemon.settings;
    let (name, program, role) = match is_primary {
        true => ("on_promote", &settings.on_promote, "primary"),
        false => ("on_demote", &settings.on_demote, "replica"),
    };
    let Some(program) = program else { return };
    let started = Instant::now();
    let cluster = &daemon.pgraft.cluster_id;
    let action = if settings.hooks_as_patroni { patroni_action } else { name };
    let command = Program::new(program).args([action, role, cluster]);
    let result = command
        .may_start_services()
        .run_with(daemon, settings.hook_timeout, last_part)
        .and_then(|ended| match (ended.timed_out, ended.status.success()) {
            (true, _) => Err(Error::HookTimeout { seconds: settings.hook_timeout.as_secs() }),
            (_, true) => Ok(String::new()),
            (_, false) => Err(ended.error()),
        });
    daemon.history.action(name, &program.display().to_string(), &result, started.elapsed());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_reported_once_and_short_pauses_do_not_count() {
        let (mut role, start) = (Role::default(), Instant::now());
        let mut changed = |observed, ms| role.changed(observed, start + Duration::from_millis(ms));
        assert_eq!(changed(None, 0), None);
        assert_eq!(changed(Some(true), 100), Some(true));
        assert_eq!(changed(Some(true), 200), None);
        assert_eq!(changed(None, 300), None);
        assert_eq!(changed(Some(true), 1200), None);
        assert_eq!(changed(None, 1300), None);
        assert_eq!(changed(None, 2300), Some(false));
        assert_eq!(changed(None, 9000), None);
        assert_eq!(changed(Some(true), 9100), Some(true));
        assert_eq!(changed(Some(false), 9200), Some(false), "another server is the primary");
    }
}
