//! Measures how far this server's replay, or its synchronous standbys, are behind
//! (docs/decisions/brake.md).

use std::collections::VecDeque;

use super::{Action, Changes, Server};
use crate::bugs::{self, Bug};
use crate::cluster::Backlog;
use crate::server::SynchronousStandbys;

const MS: u64 = 1_000_000;
/// Shorter intervals say little about a speed.
const INTERVAL_NS_MIN: u64 = 20 * MS;
/// Less WAL than this is not worth a measurement.
const LITTLE_BYTES: u64 = 32 << 10;
/// A replay that advances so far while it seems idle has probably skipped the rest of a segment.
const LEAP_BYTES: u64 = 4 << 20;
/// A shorter backlog counts as none, because each change is reported at once.
const BACKLOG_MS_MIN: u32 = 20;
/// A replay that has stood still for so long is expected to need that time again.
const STANDSTILL_MS_MIN: u32 = 1000;
/// After this time, the server is impaired.
const STALLED_MS: u32 = 10_000;
/// The most positions of which a primary remembers the time.
const MARKS_MAX: usize = 1024;

/// A moving average of bytes a second.
#[derive(Debug, Default)]
struct Speed {
    bytes: f64,
    seconds: f64,
}

impl Speed {
    /// Earlier values fade within about `memory` seconds.
    fn add(&mut self, bytes: u64, ns: u64, memory: f64) {
        let seconds = ns as f64 / 1e9;
        let kept = memory / (memory + seconds);
        self.bytes = self.bytes * kept + bytes as f64;
        self.seconds = self.seconds * kept + seconds;
    }

    fn get(&self) -> u64 {
        (self.bytes / self.seconds) as u64
    }
}

/// A replay that does not advance, although it has WAL, and waits for no query, pause or delay.
#[derive(Debug)]
struct Standstill {
    record_lsn: u64,
    since_ns: u64,
    /// The end of the received WAL.
    lsn: u64,
    /// When the startup process was last busy, or more WAL arrived. Other time does not count,
    /// because the process may be waiting for the rest of a record.
    urged_ns: u64,
}

impl Standstill {
    /// Returns its duration. The latest WAL does not count yet, because it may just have arrived.
    fn observe(known: &mut Option<Standstill>, server: &Server) -> u32 {
        let Server { now_ns, lsn, record_lsn, recovery, .. } = server;
        let waits = recovery.is_paused || recovery.is_delaying || recovery.has_conflict;
        let new =
            Standstill { record_lsn: *record_lsn, since_ns: *now_ns, lsn: *lsn, urged_ns: *now_ns };
        let same = known.take().filter(|it| it.record_lsn == *record_lsn);
        *known = Some(same.unwrap_or(new)).filter(|_| recovery.unreplayed_bytes > 0 && !waits);
        let Some(it) = known else { return 0 };
        let ms = (it.urged_ns - it.since_ns) / MS;
        if recovery.is_replaying || *lsn > it.lsn {
            (it.lsn, it.urged_ns) = (*lsn, *now_ns);
        }
        u32::try_from(ms).unwrap_or(u32::MAX)
    }
}

/// The replay of a standby. Its speed counts only the time in which it works.
#[derive(Debug)]
pub(super) struct Replay {
    speed: Speed,
    /// The time and the position of the last sample, and whether the replay worked then.
    last: (u64, u64, bool),
    is_moving: bool,
    standstill: Option<Standstill>,
    pub(super) is_stalled: bool,
}

impl Default for Replay {
    fn default() -> Replay {
        let speed = Speed { bytes: Backlog::USUAL_SPEED as f64 * 0.2, seconds: 0.2 };
        Replay { speed, last: (0, 0, false), is_moving: false, standstill: None, is_stalled: false }
    }
}

impl Replay {
    pub(super) fn observe(&mut self, server: &Server, to_do: &mut Changes) -> Backlog {
        let (recovery, (then_ns, lsn, worked)) = (&server.recovery, self.last);
        let (ns, bytes) = (server.now_ns - then_ns, server.record_lsn.saturating_sub(lsn));
        if ns >= INTERVAL_NS_MIN {
            let busy_ns = ns / 2 * (u64::from(worked) + u64::from(recovery.is_replaying));
            if self.is_moving && (busy_ns > 0 || bytes < LEAP_BYTES) {
                self.speed.add(bytes, busy_ns, 10.0);
            }
            self.last = (server.now_ns, server.record_lsn, recovery.is_replaying);
            self.is_moving = bytes.max(recovery.unreplayed_bytes) >= LITTLE_BYTES;
        }
        to_do.check_soon |= self.is_moving && !recovery.is_delaying;
        let speed = self.speed.get().clamp(1 << 20, 1 << 30);
        let mut backlog = Backlog::of(recovery.unreplayed_bytes, speed);
        let still_ms = Standstill::observe(&mut self.standstill, server);
        if still_ms >= STANDSTILL_MS_MIN {
            backlog.ms = backlog.ms.max(still_ms);
        }
        self.is_stalled = still_ms >= STALLED_MS;
        if backlog.ms < BACKLOG_MS_MIN { Backlog::default() } else { backlog }
    }
}

/// The WAL of a primary that its synchronous standbys have not confirmed, under `max_loss`.
#[derive(Debug, Default)]
pub(super) struct Unconfirmed {
    /// The rule to which the other fields belong.
    rule: Option<SynchronousStandbys>,
    /// Pairs of a time and a WAL position that includes all commits before that time.
    marks: VecDeque<(u64, u64)>,
    /// The time of the last mark that the standbys have reached.
    confirmed_ns: Option<u64>,
    /// When their position last advanced, and where to.
    advanced: (u64, u64),
    speed: Speed,
}

impl Unconfirmed {
    /// Tells the backends until when commits need not wait. `rule`: what is in force.
    pub(super) fn observe(
        &mut self,
        rule: &SynchronousStandbys,
        server: &Server,
        to_do: &mut Changes,
    ) -> Backlog {
        if self.rule.as_ref() != Some(rule) {
            *self = Unconfirmed { rule: Some(rule.clone()), ..Unconfirmed::default() };
        }
        if rule.loss_ms == 0 || rule.needed == 0 {
            to_do.actions.extend(server.synchronous.allows_loss.then_some(Action::AllowLoss(None)));
            return Backlog::default();
        }
        let (now_ns, loss_ns) = (server.now_ns, u64::from(rule.loss_ms) * MS);
        to_do.check_soon = true;
        let gap_ns = loss_ns / MARKS_MAX as u64;
        if self.marks.len() < MARKS_MAX && self.marks.back().is_none_or(|it| now_ns > it.0 + gap_ns)
        {
            self.marks.push_back((now_ns, server.lsn));
        }
        let mut flushed = server.synchronous.flushed.clone();
        flushed.sort_unstable();
        let confirmed = flushed.into_iter().nth_back(rule.needed as usize - 1);
        while let Some((ns, _)) = self.marks.pop_front_if(|(_, lsn)| Some(*lsn) <= confirmed) {
            // The standbys may have reached an old mark only now.
            self.confirmed_ns = Some(if bugs::on(Bug::LossFromConfirmation) { now_ns } else { ns });
        }
        to_do.actions.push(Action::AllowLoss(Some(self.confirmed_ns.map_or(0, |ns| ns + loss_ns))));
        // Without standbys, slower commits gain nothing.
        confirmed.map_or(Backlog::default(), |lsn| self.backlog(lsn, server))
    }

    fn backlog(&mut self, confirmed: u64, server: &Server) -> Backlog {
        let (now_ns, (then_ns, before)) = (server.now_ns, self.advanced);
        if confirmed > before && then_ns != 0 {
            self.speed.add(confirmed - before, now_ns - then_ns, 0.3);
        }
        if confirmed > before || self.marks.is_empty() {
            self.advanced = (now_ns, confirmed);
        }
        let age_ms = self.marks.front().map_or(0, |(ns, _)| (now_ns - ns) / MS) as u32;
        if age_ms < BACKLOG_MS_MIN {
            return Backlog::default();
        }
        // The age alone would show a slow standby only when it needs many times as long.
        let backlog =
            Backlog::of(server.lsn.saturating_sub(confirmed), self.speed.get().max(64 << 10));
        Backlog { ms: backlog.ms.clamp(age_ms, age_ms.saturating_mul(3)), ..backlog }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{primary, standby};
    use super::*;

    #[test]
    fn a_replay_that_waits_keeps_its_speed() {
        let (mut replay, mut server) = (Replay::default(), standby());
        server.recovery.unreplayed_bytes = 100_000_000;
        for (is_replaying, step) in [(true, 2_000_000), (false, 0), (false, 16 << 20)] {
            server.recovery.is_replaying = is_replaying;
            let backlogs = (0..500).map(|_| {
                server.now_ns += 100 * MS;
                server.record_lsn += step;
                replay.observe(&server, &mut Changes::default()).ms
            });
            let ms = Vec::from_iter(backlogs)[499];
            assert!((4800..5200).contains(&ms), "{ms} ms with steps of {step}");
        }
    }

    #[test]
    fn a_replay_that_stands_still_is_behind_by_that_time() {
        // Whether it works, whether a query holds it up, the new WAL per second, and the result.
        for (is_replaying, has_conflict, step, ms) in [
            (true, false, 0, 18_000),
            (false, false, 100, 18_000),
            (false, true, 100, 0),
            (false, false, 0, 0),
        ] {
            let (mut replay, mut server) = (Replay::default(), standby());
            (server.recovery.is_replaying, server.recovery.has_conflict) =
                (is_replaying, has_conflict);
            server.recovery.unreplayed_bytes = 100;
            let mut observe = |replayed| {
                server.now_ns += 1000 * MS;
                (server.lsn, server.record_lsn) = (server.lsn + step, server.record_lsn + replayed);
                (replay.observe(&server, &mut Changes::default()).ms, replay.is_stalled)
            };
            let all = Vec::from_iter((0..20).map(|_| observe(0)));
            assert_eq!((all[1], all[19]), ((0, false), (ms, ms > 0)));
            assert_eq!(observe(1), (0, false), "it has advanced");
        }
    }

    #[test]
    fn commits_pass_for_max_loss_after_the_last_moment_that_enough_standbys_have() {
        let rule =
            SynchronousStandbys { needed: 2, loss_ms: 1000, ..SynchronousStandbys::default() };
        let (mut unconfirmed, mut server) = (Unconfirmed::default(), primary());
        // The time, the end of the WAL, the standbys, and the end of the allowance.
        for (ms, lsn, flushed, until_ms) in [
            (100, 10, &[10][..], 0),
            (200, 20, &[20, 10, 5], 1100),
            (300, 30, &[30, 19, 5], 1100),
            (5000, 40, &[40, 30, 5], 1300),
            (5100, 40, &[], 1300),
            (5200, 40, &[40, 40], 6200),
        ] {
            (server.now_ns, server.lsn, server.synchronous.flushed) =
                (ms * MS, lsn, flushed.into());
            let mut to_do = Changes::default();
            unconfirmed.observe(&rule, &server, &mut to_do);
            assert_eq!(to_do.actions, [Action::AllowLoss(Some(until_ms * MS))], "at {ms} ms");
        }
    }
}
