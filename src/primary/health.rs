//! Every node's side: whether its own server does the work for which the log names it.
//!
//! A server that hangs still has a node that leads, so the others see nothing wrong. The node
//! itself therefore resigns: it says so in its reports and hands leadership off, and the next
//! leader replaces it like a lost primary. If that leader finds no better server, the resignation
//! expires.
//!
//! The consensus thread decides this, because the worker's main thread may hang with the server.
//! Time is counted in ticks, so a pause of the whole machine does not count.

use super::observed::Observed;
use crate::cluster::{Impairment, PgRole, Primary};

/// Long enough for an election and a search.
const RESIGNATION_MS: u32 = 5000;

/// For so long, `recovery_end_command` counts as progress: a little longer than its limit in
/// `archive/limits.rs`. The next standby would run the same command.
const END_COMMAND_MS: u32 = 16_000;

/// What a process of the server may wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// For WAL to be written.
    WalWrite,
    /// For `recovery_end_command`.
    EndCommand,
}

/// The progress of this node's server.
#[derive(Debug, Default)]
pub struct Health {
    /// The epoch to which `idle_ms` and `resigned_ms` belong.
    epoch: u64,
    /// The role and the position of the server. Each change is progress.
    position: (Option<PgRole>, u64),
    /// What it means if the server makes no progress now.
    suspected: Option<Impairment>,
    idle_ms: u32,
    /// For how long `recovery_end_command` has run.
    end_command_ms: u32,
    /// What the lack of progress has meant, until the server makes progress again.
    stalled: Option<Impairment>,
    /// The entry that named this server before the node started, until some primary serves.
    interrupted: Option<Primary>,
    /// The interrupted promotion has been given up once, or has begun again.
    is_repeated: bool,
    /// For how long the disks with the data have failed.
    without_disks_ms: u32,
    /// On a standby, the end of its WAL, and for how long it has tried in vain to write more.
    receiver: Option<(u64, u32)>,
    /// The rest of the resignation.
    resigned_ms: u32,
}

impl Health {
    /// `named`: the last primary in the log when the node starts.
    pub fn new(named: Option<Primary>) -> Health {
        Health { interrupted: named, ..Health::default() }
    }

    /// Time has passed. `waits`: whether a process of the server is in such a wait.
    pub fn tick(&mut self, ms: u32, waits: impl Fn(Wait) -> bool) {
        self.resigned_ms = self.resigned_ms.saturating_sub(ms);
        let has_work = match self.suspected {
            Some(Impairment::WalStalled) => waits(Wait::WalWrite),
            Some(Impairment::PromotionStalled) if waits(Wait::EndCommand) => {
                self.end_command_ms = self.end_command_ms.saturating_add(ms);
                self.end_command_ms > END_COMMAND_MS
            }
            suspected => suspected.is_some(),
        };
        self.idle_ms = if has_work { self.idle_ms.saturating_add(ms) } else { 0 };
        if let Some((_, waited_ms)) = &mut self.receiver {
            *waited_ms = if waits(Wait::WalWrite) { waited_ms.saturating_add(ms) } else { 0 };
        }
    }

    /// The disks with the data have worked or failed for this time.
    pub fn watch_disks(&mut self, ms: u32, have_failed: bool) {
        self.without_disks_ms =
            if have_failed { self.without_disks_ms.saturating_add(ms) } else { 0 };
    }

    /// Takes a new observation. Returns what is wrong with the server, and the epoch in which it
    /// resigns.
    pub fn update(&mut self, now: &Observed<'_>) -> (Option<Impairment>, Option<u64>) {
        self.follow_progress(now);
        let is_primary = self.position.0 == Some(PgRole::Primary);
        self.suspected = match now.primary().filter(|_| now.is_leading_primary()) {
            Some(_) if is_primary => Some(Impairment::WalStalled),
            Some(named) if awaits_promotion(now, named) => Some(Impairment::PromotionStalled),
            _ => None,
        };
        let is_overdue = self.suspected.is_some() && self.idle_ms >= now.settings.stall_timeout_ms;
        if is_overdue {
            self.stalled = self.suspected;
        }
        // A recovery names its primary before the node starts.
        let interrupted = (self.interrupted)
            .filter(|named| awaits_promotion(now, *named) && !now.cluster.awaits_primary);
        let would_repeat =
            interrupted.is_some() && interrupted == now.primary() && !self.is_repeated;
        let disks = (self.without_disks_ms >= now.settings.stall_timeout_ms)
            .then_some(Impairment::DiskFailed);
        let lacks_disks = disks.is_some() && self.suspected.is_some() && self.resigned_ms == 0;
        if (is_overdue || would_repeat || lacks_disks) && may_resign(now) {
            (self.resigned_ms, self.idle_ms) = (RESIGNATION_MS, 0);
        }
        self.is_repeated |= would_repeat && (now.leads || self.resigned_ms > 0);
        let receiver = self.receiver.filter(|(_, ms)| *ms >= now.settings.stall_timeout_ms);
        let impairment = (self.stalled.or(disks))
            .or(receiver.map(|_| Impairment::WalStalled))
            .or(interrupted.map(|_| Impairment::PromotionInterrupted));
        if impairment.is_none() {
            self.resigned_ms = 0;
        }
        (impairment, (self.resigned_ms > 0).then_some(self.epoch))
    }

    fn follow_progress(&mut self, now: &Observed<'_>) {
        let report = now.own_report();
        let lsn = match report.pg_role {
            Some(PgRole::Primary) => report.wal_lsn,
            _ => report.record_lsn,
        };
        if self.position != (report.pg_role, lsn) {
            (self.position, self.idle_ms, self.stalled) = ((report.pg_role, lsn), 0, None);
        }
        let receiver = self.receiver.filter(|(lsn, _)| *lsn == report.wal_lsn);
        self.receiver = (report.pg_role == Some(PgRole::Standby))
            .then(|| receiver.unwrap_or((report.wal_lsn, 0)));
        if self.epoch != now.cluster.epoch() {
            (self.epoch, self.idle_ms, self.resigned_ms) = (now.cluster.epoch(), 0, 0);
        }
        let serves = |named: &Primary| now.report_of(named.node).pg_role == Some(PgRole::Primary);
        if let Some(serving) = now.primary().filter(serves) {
            self.interrupted.take_if(|named| named.epoch <= serving.epoch);
        }
    }
}

/// Whether the entry names this node's server, which is still a standby on an earlier timeline.
fn awaits_promotion(now: &Observed<'_>, named: Primary) -> bool {
    let report = now.own_report();
    named.node == now.node
        && report.pg_role == Some(PgRole::Standby)
        && !report.restoring
        && !now.cluster.site.follows()
        && report.timeline < named.timeline
}

/// Whether another server may take over.
fn may_resign(now: &Observed<'_>) -> bool {
    now.fails_over() && now.substitute().is_some()
}
