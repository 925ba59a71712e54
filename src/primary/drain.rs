//! The clients of a primary that is about to leave: by a switchover, a shutdown, or a move to the
//! other site.
//!
//! 1. The primary announces it in its report. Followers, such as that of a PgBouncer, pause their
//!    clients, and each node reports when those have done so that watch it.
//! 2. New transactions wait at their beginning, and those that run may end. Not earlier: a pooler
//!    would wait for the end of a transaction that the server holds.
//! 3. When the next primary accepts writes, the former one ends its sessions.
//!
//! A switchover first waits for long transactions, while all others go on. A session that has ended
//! one does not begin the next.
//!
//! With `synchronous_mode = auto`, a standby announces its shutdown, too, and waits until the rule
//! does without it.
//!
//! Each step ends after a limited time. Safety depends on none of this, but only on the fence.

use super::auto;
use super::observed::Observed;
use crate::cluster::PgRole;
use crate::numbered::numbered;

/// How long a former primary keeps its sessions while the next one does not accept writes.
const PROMOTION_NS_MAX: u64 = 1_000_000_000;
/// A drain ends if nobody has asked for it for so long.
const LINGER_NS: u64 = 1_000_000_000;
/// How long followers may pause while slow sessions are held, which may be those of their pools.
const FOLLOWERS_NS_MAX: u64 = 100_000_000;
/// A transaction of this age is long.
pub const LONG_MS: u32 = 100;

/// The transactions of clients that are running.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Transactions {
    /// Whether all new ones wait at their beginning.
    pub are_held: bool,
    /// The ages of the youngest and the oldest; `None` if none runs.
    pub ages_ms: Option<(u32, u32)>,
}

numbered! {
    /// What happens to a transaction that begins on this server.
    #[derive(Default)]
    pub enum Admission {
        /// It runs.
        #[default]
        Open = 0 "open",
        /// It waits.
        Hold = 1 "hold",
        /// Its session ends, because this is a former primary.
        End = 2 "end",
        /// It waits if the last transaction of its session was long.
        HoldSlow = 3 "hold slow",
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Announced,
    Holding,
    Done,
}

#[derive(Debug)]
struct Drain {
    /// Tells this announcement from earlier ones.
    id: u32,
    step: Step,
    /// The end of the step.
    until_ns: u64,
    /// When it was last asked for, other than by a switchover.
    asked_ns: u64,
}

impl Drain {
    fn announce(now: &Observed<'_>) -> Drain {
        let id = (now.now_ns / 1000) as u32 | 1;
        Drain { id, step: Step::Announced, until_ns: end_of_step(now), asked_ns: 0 }
    }
}

fn end_of_step(now: &Observed<'_>) -> u64 {
    now.now_ns + u64::from(now.settings.drain_ms) * 1_000_000
}

/// The state of this server's clients.
#[derive(Debug, Default)]
pub(super) struct Clients {
    drain: Option<Drain>,
    /// Since when the switchover has waited for long transactions.
    awaited_ns: Option<u64>,
    /// Whether it has found one.
    has_long: bool,
    /// Whether some have outlasted that wait.
    has_overdue: bool,
    /// Since when this is a former primary.
    deposed_ns: Option<u64>,
    pub(super) admission: Admission,
    /// [`crate::cluster::ServerReport::leaving`]
    pub(super) announcement: u32,
}

impl Clients {
    /// Begins or continues to drain this server, and returns whether that is done. The caller
    /// repeats this until then, and makes the server leave at once.
    pub(super) fn drain(&mut self, now: &Observed<'_>) -> bool {
        let is_done = match now.own_report().pg_role {
            Some(PgRole::Standby) => self.leave_rule(now),
            _ => self.drain_for_switchover(now),
        };
        self.drain.iter_mut().for_each(|drain| drain.asked_ns = now.now_ns);
        is_done
    }

    /// Announces the end of this standby, and returns whether no commit would wait for it.
    fn leave_rule(&mut self, now: &Observed<'_>) -> bool {
        let has_primary = now.leader_is_heard && now.leader == now.primary().map(|it| it.node);
        if !(now.settings.is_auto() && has_primary) || now.leads {
            return true;
        }
        let drain = self.drain.get_or_insert_with(|| Drain::announce(now));
        !auto::is_counted(now, now.node) || now.now_ns >= drain.until_ns
    }

    /// Begins or continues the wait for long transactions, and returns whether it has ended. Any
    /// transaction from before its beginning may be a long one.
    pub(super) fn await_long(&mut self, now: &Observed<'_>) -> bool {
        if now.settings.drain_ms == 0 || !serves(now) {
            return true;
        }
        let waited_ms = ms_since(now, *self.awaited_ns.get_or_insert(now.now_ns));
        let oldest_ms = now.transactions.ages_ms.map(|(_, oldest)| oldest);
        let runs = oldest_ms.is_some_and(|age| age >= waited_ms.min(LONG_MS));
        self.has_long |= oldest_ms.is_some_and(|age| age >= LONG_MS);
        self.has_overdue = runs && waited_ms >= now.settings.drain_ms;
        !runs || self.has_overdue
    }

    /// Whether only such transactions run as have had their time.
    fn is_drained(&self, now: &Observed<'_>) -> bool {
        let overdue_ms = self.awaited_ns.filter(|_| self.has_overdue).map(|ns| ms_since(now, ns));
        let youngest_ms = now.transactions.ages_ms.map(|(youngest, _)| youngest);
        now.transactions.are_held
            && youngest_ms.is_none_or(|age| overdue_ms.is_some_and(|limit| age >= limit))
    }

    /// Not for long: the next primary may need minutes to catch up, and a pool cannot pause while
    /// the server holds one of its sessions.
    fn holds_slow(&self, now: &Observed<'_>) -> bool {
        let Some(since_ns) = self.awaited_ns.filter(|_| self.has_long) else { return false };
        match &self.drain {
            Some(drain) => end_of_step(now) < drain.until_ns + FOLLOWERS_NS_MAX,
            None => ms_since(now, since_ns) < 2 * now.settings.drain_ms,
        }
    }

    /// Like [`Clients::drain`] for a primary, until the switchover ends.
    pub(super) fn drain_for_switchover(&mut self, now: &Observed<'_>) -> bool {
        if now.settings.drain_ms == 0 || !serves(now) {
            return true;
        }
        let is_drained = self.is_drained(now);
        let drain = self.drain.get_or_insert_with(|| Drain::announce(now));
        let is_over = now.now_ns >= drain.until_ns;
        match drain.step {
            Step::Announced if is_over || have_followers_paused(now, drain.id) => {
                (drain.step, drain.until_ns) = (Step::Holding, end_of_step(now));
            }
            Step::Holding if is_over || is_drained => drain.step = Step::Done,
            _ => {}
        }
        drain.step == Step::Done
    }

    pub(super) fn is_draining(&self) -> bool {
        self.drain.is_some()
    }

    /// Ends a drain that is no longer needed, and decides on the admission.
    pub(super) fn update(&mut self, now: &Observed<'_>, is_switching_over: bool) {
        self.drain.take_if(|drain| {
            let is_asked = drain.asked_ns != 0 && now.now_ns < drain.asked_ns + LINGER_NS;
            !is_switching_over && !is_asked
        });
        if !is_switching_over {
            (self.awaited_ns, self.has_long, self.has_overdue) = (None, false, false);
        }
        let is_other = now.primary().is_some_and(|primary| primary.node != now.node);
        let is_deposed = now.settings.drain_ms != 0
            && now.own_report().pg_role == Some(PgRole::Primary)
            && (is_other || now.cluster.site.follows());
        // After a start, a node reads the names of former primaries.
        let is_known =
            now.has_applied_own_log || matches!(self.admission, Admission::Hold | Admission::End);
        self.deposed_ns = (is_deposed && is_known).then(|| self.deposed_ns.unwrap_or(now.now_ns));
        self.admission = match (self.deposed_ns, &self.drain) {
            (Some(since_ns), _) if now.now_ns >= since_ns + PROMOTION_NS_MAX => Admission::End,
            (Some(_), _) if self.admission == Admission::End => Admission::End,
            (Some(_), _) if is_other && is_successor_ready(now) => Admission::End,
            (Some(_), _) => Admission::Hold,
            (None, Some(drain)) if drain.step != Step::Announced => Admission::Hold,
            (None, _) if self.holds_slow(now) => Admission::HoldSlow,
            (None, _) => Admission::Open,
        };
        // Other nodes may get this report before they apply the name of the next primary.
        self.announcement = match &self.drain {
            Some(drain) => drain.id,
            None if self.admission == Admission::Hold => self.announcement,
            None => 0,
        };
    }
}

fn ms_since(now: &Observed<'_>, ns: u64) -> u32 {
    ((now.now_ns - ns) / 1_000_000) as u32
}

fn serves(now: &Observed<'_>) -> bool {
    now.is_leading_primary() && now.own_report().pg_role == Some(PgRole::Primary)
}

fn have_followers_paused(now: &Observed<'_>, id: u32) -> bool {
    let answers = now.nodes.keys().filter(|node| now.is_alive(**node));
    answers.filter_map(|node| now.report_of(*node).followers).all(|paused_for| paused_for == id)
}

fn is_successor_ready(now: &Observed<'_>) -> bool {
    now.primary().is_some_and(|primary| {
        now.leader == Some(primary.node)
            && now.report_of(primary.node).pg_role == Some(PgRole::Primary)
    })
}
