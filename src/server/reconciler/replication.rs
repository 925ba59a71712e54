//! The source of a standby's WAL: streaming from the primary (`primary_conninfo`,
//! `primary_slot_name`), restoring from an archive (`restore_command`), or neither.
//!
//! A former primary that still runs archives WAL that the next timeline does not have. A standby
//! that restores such WAL must be rewound. Therefore the gate to the archive is closed while
//! replication is paused, and until the standby replays the timeline of its primary.

use std::time::Duration;

use crate::bugs::{self, Bug};
use crate::cluster::Address;
use crate::cluster::site::SITE_SLOT;
use crate::conninfo::Conninfo;
use crate::protection;
use crate::raft::NodeId;
use crate::server::{DIVERGED, standby_name};

use super::{Action, AdminCommand, AdminWorker, Changes, SavedSetting, Server, Source};

const CONNINFO: &str = "primary_conninfo";
const SLOT_NAME: &str = "primary_slot_name";
const APPLY_DELAY: &str = "recovery_min_apply_delay";

/// The primary closes the connection of a WAL receiver that it refuses within this time.
const ACCEPTED_AFTER_NS: u64 = Duration::from_millis(400).as_nanos() as u64;
/// A standby that receives no WAL for so long reports that.
const REPORTED_AFTER_NS: u64 = Duration::from_secs(5).as_nanos() as u64;
/// The pause between two attempts to start a WAL receiver. PostgreSQL's own pause,
/// `wal_retrieve_retry_interval`, is 5 s.
const RETRY_EVERY_NS: u64 = Duration::from_millis(500).as_nanos() as u64;
/// The time limit for a connection attempt while the site is being promoted.
const CONNECT_NS_MAX: u64 = Duration::from_secs(5).as_nanos() as u64;
/// If the startup process does not confirm that it has applied the settings, so much time without a
/// WAL receiver proves it: the process checks the settings many times in it.
const QUIET_NS: u64 = Duration::from_secs(1).as_nanos() as u64;
/// The most that the time between two observations counts for that. If all processes were stopped,
/// the startup process has checked nothing meanwhile.
const QUIET_STEP_NS: u64 = Duration::from_millis(200).as_nanos() as u64;

/// What a standby is to follow.
pub(super) struct Upstream {
    /// For messages.
    name: String,
    /// The parameters of the connection that pgraft sets.
    target: Conninfo,
    slot: String,
    timeline: u32,
}

impl Upstream {
    pub(super) fn member(node: NodeId, address: &Address, timeline: u32, own: &Server) -> Upstream {
        let slot = standby_name(own.node);
        Upstream {
            name: format!("node {node} ({address})"),
            target: Conninfo::default().to(address, &slot),
            slot,
            timeline,
        }
    }

    /// ramd advances the slot for this site. If a WAL receiver used it, a lost leader would keep
    /// its successor out.
    pub(super) fn site(servers: &[Address], needs_primary: bool) -> Upstream {
        let list =
            |part: fn(&Address) -> String| Vec::from_iter(servers.iter().map(part)).join(",");
        let target = Conninfo::default()
            .with("host", &list(|address| address.host().to_owned()))
            .with("port", &list(|address| address.port().to_string()))
            .with("application_name", SITE_SLOT)
            .with("target_session_attrs", if needs_primary { "read-write" } else { "any" });
        Upstream { name: "the other site".to_owned(), target, slot: String::new(), timeline: 0 }
    }
}

/// What the reconciler remembers about replication to this server.
#[derive(Debug, Default)]
pub(super) struct Replication {
    /// The startup process has applied the settings that turn replication off.
    is_off: bool,
    /// For how long no WAL receiver has run, and when that was observed.
    quiet: Option<(u64, u64)>,
    /// The process id of the streaming WAL receiver, and since when it streams.
    streaming: Option<(i32, u64)>,
    /// The process id of a WAL receiver that is connecting, and when it was first seen.
    connecting: Option<(i32, u64)>,
    /// The WAL receiver that was connected when `primary_conninfo` was changed.
    former_receiver: Option<i32>,
    /// When WAL last arrived, or when the present primary was set.
    received_ns: u64,
    /// The server from which WAL should arrive.
    source: Option<String>,
    /// The epoch of the primary that sent WAL which this server can never replay. The server must
    /// not receive more of it: what it confirms would release synchronous commits.
    diverged_in: Option<u64>,
    retried_ns: u64,
    /// Since when each observation has found `restore_command` running.
    restoring_since_ns: Option<u64>,
}

impl Replication {
    /// Makes the server stream from the primary.
    pub(super) fn follow(
        &mut self,
        primary: &Upstream,
        epoch: u64,
        server: &Server,
        to_do: &mut Changes,
    ) {
        if self.diverged_in == Some(epoch) {
            self.pause(server, to_do);
            (to_do.blocker, to_do.has_diverged) = (DIVERGED.to_owned(), true);
            return;
        }
        let wanted = match parameters(server) {
            Ok(parameters) => server
                .settings
                .protection
                .apply(primary.target.clone().and(&parameters))
                .to_string(),
            Err(why) => return to_do.blocker = why,
        };
        let is_set = server.settings.primary_conninfo == wanted;
        remember_own_parameters(is_set, server, to_do);
        let requests_in_vain = server.recovery.requested_timeline > server.timeline;
        if (!is_set || requests_in_vain) && server.recovery.ends_within_record {
            // The server must not receive WAL meanwhile, not even from the former primary.
            if !self.is_paused(server) {
                return self.pause(server, to_do);
            }
            to_do.actions.push(Action::EndRecord);
        }
        (self.is_off, self.quiet) = (false, None);
        if !is_set {
            close_archive(server, to_do);
            self.set_conninfo(wanted, server, to_do);
        } else if server.recovery.replayed_timeline >= primary.timeline
            || self.lacks_wal(server.now_ns)
        {
            // A standby far behind may need WAL that only the archive has.
            open_archive(server, to_do);
        }
        if is_set {
            self.end_former_receiver(server, to_do);
        }
        if server.settings.primary_slot_name != primary.slot {
            to_do.set(SLOT_NAME, primary.slot.clone());
        }
        if !to_do.commands.is_empty() {
            to_do.commands.push(AdminCommand::Reload);
        }
        self.check_stream(primary, server, to_do);
        if self.streaming.is_some() && server.recovery.has_diverged {
            self.diverged_in = Some(epoch);
            (to_do.blocker, to_do.has_diverged) = (DIVERGED.to_owned(), true);
        }
    }

    /// Ends an attempt to connect that hangs. PostgreSQL does not use the archive meanwhile.
    pub(super) fn limit_connecting(&mut self, server: &Server, to_do: &mut Changes) {
        let (pid, now_ns) = (server.receiver.connecting_pid, server.now_ns);
        let same = self.connecting.filter(|(known, _)| Some(*known) == pid);
        self.connecting = same.or(pid.map(|pid| (pid, now_ns)));
        if let Some((pid, since_ns)) = same
            && now_ns >= since_ns + CONNECT_NS_MAX
            && server.can_restore()
        {
            to_do.actions.push(Action::EndWalReceiver(pid));
        }
    }

    /// Whether WAL does not arrive yet.
    pub(super) fn is_waiting(&self, now_ns: u64) -> bool {
        self.source.is_none() || self.received_ns < now_ns
    }

    /// Checks that WAL arrives, and has the startup process try again if it does not.
    fn check_stream(&mut self, primary: &Upstream, server: &Server, to_do: &mut Changes) {
        let (now_ns, receiver) = (server.now_ns, server.receiver);
        let source = primary.name.clone();
        if self.source.as_ref() != Some(&source) {
            (self.source, self.received_ns, self.streaming) = (Some(source), now_ns, None);
        }
        self.streaming = receiver.streaming_pid.map(|pid| match self.streaming {
            Some((same, since_ns)) if same == pid => (pid, since_ns),
            _ => (pid, now_ns),
        });
        let is_connecting = receiver.is_running && receiver.connected_pid.is_none();
        if let Some((_, since_ns)) = self.streaming {
            if now_ns.saturating_sub(since_ns) >= ACCEPTED_AFTER_NS {
                self.received_ns = now_ns;
            }
        } else if server.recovery.is_delaying {
            // PostgreSQL starts a WAL receiver only after it has replayed all that it has.
            self.received_ns = now_ns;
        } else if !is_connecting && now_ns.saturating_sub(self.retried_ns) >= RETRY_EVERY_NS {
            self.retried_ns = now_ns;
            let is_late = now_ns.saturating_sub(self.received_ns) >= RETRY_EVERY_NS;
            if is_late && (1..primary.timeline).contains(&server.recovery.replayed_timeline) {
                to_do.actions.push(Action::ResetTargetTimeline(primary.timeline));
            }
            let is_stuck = server.recovery.unreplayed_bytes > 0 && !server.recovery.is_replaying;
            if is_stuck && self.lacks_wal(now_ns) {
                to_do.actions.push(Action::DiscardDamagedWal);
            }
            to_do.actions.push(Action::WakeStartupProcess);
        }
        let since_ns = self.restoring_since_ns.unwrap_or(now_ns);
        self.restoring_since_ns = server.recovery.is_restoring_file.then_some(since_ns);
        if self.lacks_wal(now_ns) {
            let why = match server.recovery.is_paused {
                true => "because its replay is paused",
                false if now_ns >= since_ns + REPORTED_AFTER_NS => "and waits for restore_command",
                false => "see its log",
            };
            to_do.blocker = format!("does not receive WAL from {}, {why}", primary.name);
        }
    }

    /// Whether the server has received no WAL for so long that waiting does not help.
    fn lacks_wal(&self, now_ns: u64) -> bool {
        self.source.is_some() && now_ns.saturating_sub(self.received_ns) >= REPORTED_AFTER_NS
    }

    /// Makes the server receive no WAL.
    pub(super) fn pause(&mut self, server: &Server, to_do: &mut Changes) {
        self.source = None;
        let now_ns = server.now_ns;
        let quiet_ns = self.quiet.map_or(0, |(quiet_ns, observed_ns)| {
            quiet_ns + now_ns.saturating_sub(observed_ns).min(QUIET_STEP_NS)
        });
        self.quiet = (!server.receiver.is_running).then_some((quiet_ns, now_ns));
        let closes = !bugs::on(Bug::RestoreWhilePaused) && close_archive(server, to_do);
        if !server.settings.primary_conninfo.is_empty() {
            save_parameters(server, to_do);
            self.set_conninfo(String::new(), server, to_do);
        }
        if closes || !to_do.commands.is_empty() {
            (self.is_off, self.quiet) = (false, None);
            to_do.commands.extend([AdminCommand::Reload, AdminCommand::AwaitReload]);
            return;
        }
        self.end_former_receiver(server, to_do);
        // The startup process does not apply the settings while it waits for a query.
        to_do.actions.push(Action::CancelConflictingQueries);
        self.is_off |= self.quiet.is_some_and(|(quiet_ns, _)| quiet_ns >= QUIET_NS);
        if !self.is_off {
            to_do.commands.push(AdminCommand::AwaitReload);
        }
    }

    /// Makes the server get its WAL from the archive only.
    pub(super) fn restore_only(&mut self, server: &Server, to_do: &mut Changes) {
        (self.source, self.is_off, self.quiet) = (None, false, None);
        open_archive(server, to_do);
        if !server.settings.primary_conninfo.is_empty() {
            save_parameters(server, to_do);
            self.set_conninfo(String::new(), server, to_do);
        }
        if !to_do.commands.is_empty() {
            return to_do.commands.push(AdminCommand::Reload);
        }
        self.end_former_receiver(server, to_do);
        if server.settings.restore_command.is_empty() {
            to_do.blocker = "follows only the WAL archive, but has no restore_command".to_owned();
        }
    }

    fn set_conninfo(&mut self, value: String, server: &Server, to_do: &mut Changes) {
        self.former_receiver = server.receiver.connected_pid;
        to_do.set(CONNINFO, value);
    }

    /// Ends the WAL receiver that still uses the former settings. The startup process does this,
    /// too, but not while it waits for conflicting queries, nor if the receiver is idle.
    fn end_former_receiver(&mut self, server: &Server, to_do: &mut Changes) {
        if let Some(pid) = self.former_receiver.take()
            && server.receiver.connected_pid == Some(pid)
        {
            to_do.actions.push(Action::EndWalReceiver(pid));
        }
    }

    /// The startup process has applied the settings that were in force when the command began.
    pub(super) fn reload_applied(&mut self, server: &Server) {
        self.is_off = server.settings.primary_conninfo.is_empty();
    }

    /// Whether the server receives no WAL and will not start to: its position is final.
    pub(super) fn is_paused(&self, server: &Server) -> bool {
        (self.is_off || bugs::on(Bug::PauseNotAwaited))
            && server.settings.primary_conninfo.is_empty()
            && (!server.receiver.is_running || bugs::on(Bug::PausedWhileReceiving))
    }
}

/// The parameters of the connection that do not name the primary: from pgraft.conf, from the
/// present `primary_conninfo`, or from the one before the last pause.
pub fn parameters(server: &Server) -> Result<Conninfo, String> {
    let settings = &server.settings;
    let saved = server.saved.primary_conninfo.as_deref().unwrap_or_default();
    let (text, source) = if !settings.replication_conninfo.is_empty() {
        (settings.replication_conninfo.as_str(), "replication_conninfo in pgraft.conf")
    } else if let Some(own) = &server.saved.own_conninfo {
        (own.as_str(), "pgraft.own_conninfo in the data directory")
    } else if !settings.primary_conninfo.is_empty() {
        (settings.primary_conninfo.as_str(), CONNINFO)
    } else {
        (saved, "pgraft.conninfo in the data directory")
    };
    let parameters = Conninfo::parse(text).map(|info| match info.get("dbname") {
        // PostgreSQL reads the failover slots of the primary by SQL.
        None if server.logical.is_enabled => info.base().with("dbname", "postgres"),
        _ => info.base(),
    });
    parameters.map_err(|error| format!("{source} cannot be read: {error}"))
}

/// Keeps the parameters that `replication_conninfo` replaces, so that its removal undoes that.
fn remember_own_parameters(is_set: bool, server: &Server, to_do: &mut Changes) {
    let base = |text: &str| Conninfo::parse(text).unwrap_or_default().base();
    let [own, configured] =
        [&server.settings.primary_conninfo, &server.settings.replication_conninfo]
            .map(|text| base(text));
    let added = protection::KEYWORDS.into_iter().chain(["dbname"]);
    let added = Vec::from_iter(added.filter(|keyword| configured.get(keyword).is_none()));
    let differs = own != configured && own.clone().without(&added) != configured;
    match server.saved.own_conninfo {
        None if !own.is_empty() && !configured.is_empty() && differs => {
            to_do.actions.push(Action::SaveSetting(SavedSetting::OwnConninfo, own.to_string()))
        }
        Some(_) if is_set && configured.is_empty() => {
            to_do.actions.push(Action::ForgetSetting(SavedSetting::OwnConninfo))
        }
        _ => {}
    }
}

/// Saves the parameters of `primary_conninfo`. An invalid value is saved as it is, and reported
/// when it is needed.
fn save_parameters(server: &Server, to_do: &mut Changes) {
    let present = &server.settings.primary_conninfo;
    let parameters =
        Conninfo::parse(present).map_or(present.clone(), |info| info.base().to_string());
    if server.saved.primary_conninfo.as_ref() != Some(&parameters) {
        to_do.actions.push(Action::SaveSetting(SavedSetting::PrimaryConninfo, parameters));
    }
}

/// Sets `recovery_min_apply_delay`, or removes a value that pgraft has set.
pub(super) fn delay(ms: u32, server: &Server, to_do: &mut Changes) {
    let (settings, is_own) = (&server.settings, server.saved.apply_delay.is_some());
    if settings.apply_delay_source == Source::CommandLine {
        return;
    }
    if ms > 0 && ms != settings.apply_delay_ms {
        to_do.actions.push(Action::SaveSetting(SavedSetting::ApplyDelay, String::new()));
        to_do.set(APPLY_DELAY, ms.to_string());
        to_do.commands.push(AdminCommand::Reload);
    } else if ms == 0 && is_own && settings.apply_delay_source == Source::AlterSystem {
        to_do
            .commands
            .extend([AdminCommand::Reset { name: APPLY_DELAY.to_owned() }, AdminCommand::Reload]);
    } else if ms == 0 && is_own && server.admin_worker != AdminWorker::Running {
        // A command in progress may still set it.
        to_do.actions.push(Action::ForgetSetting(SavedSetting::ApplyDelay));
    }
}

/// Closes the gate to the archive, and returns whether it was open. A server that restores a backup
/// would end its recovery before it has replayed the whole archive.
fn close_archive(server: &Server, to_do: &mut Changes) -> bool {
    let closes = server.can_restore() && server.recovery.is_standby;
    if closes {
        to_do.actions.push(Action::SaveSetting(SavedSetting::ClosedArchive, String::new()));
    }
    closes
}

/// Opens the gate to the archive, and returns whether it was closed.
pub(super) fn open_archive(server: &Server, to_do: &mut Changes) -> bool {
    let opens = server.saved.closed_archive.is_some();
    if opens {
        to_do.actions.push(Action::ForgetSetting(SavedSetting::ClosedArchive));
    }
    opens
}
