//! The clients of a primary that is about to leave: by a switchover, a shutdown, or a move to the
//! other site.
//!
//! 1. The primary announces it in its report. Followers, such as that of a PgBouncer, pause their
//!    clients, and each node reports when those have done so that watch it.
//! 2. New transactions wait at their beginning, and those that run may end. Not earlier: a pooler
//!    would wait for the end of a transaction that the server holds.
//! 3. When the next primary accepts writes, the former one ends its sessions.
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

    /// Like [`Clients::drain`] for a primary, until the switchover ends.
    pub(super) fn drain_for_switchover(&mut self, now: &Observed<'_>) -> bool {
        if now.settings.drain_ms == 0 || !serves(now) {
            return true;
        }
        let drain = self.drain.get_or_insert_with(|| Drain::announce(now));
        let is_over = now.now_ns >= drain.until_ns;
        match drain.step {
            Step::Announced if is_over || have_followers_paused(now, drain.id) => {
                (drain.step, drain.until_ns) = (Step::Holding, end_of_step(now));
            }
            Step::Holding if is_over || now.is_drained => drain.step = Step::Done,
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
        let is_other = now.primary().is_some_and(|primary| primary.node != now.node);
        let is_deposed = now.settings.drain_ms != 0
            && now.own_report().pg_role == Some(PgRole::Primary)
            && (is_other || now.cluster.site.follows());
        // After a start, a node reads the names of former primaries.
        let is_known = now.has_applied_own_log || self.admission != Admission::Open;
        self.deposed_ns = (is_deposed && is_known).then(|| self.deposed_ns.unwrap_or(now.now_ns));
        self.admission = match (self.deposed_ns, &self.drain) {
            (Some(since_ns), _) if now.now_ns >= since_ns + PROMOTION_NS_MAX => Admission::End,
            (Some(_), _) if self.admission == Admission::End => Admission::End,
            (Some(_), _) if is_other && is_successor_ready(now) => Admission::End,
            (Some(_), _) => Admission::Hold,
            (None, Some(drain)) if drain.step != Step::Announced => Admission::Hold,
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
