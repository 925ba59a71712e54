//! Conditions that matter only after some time. They are followed from snapshot to snapshot, so a
//! time without snapshots does not count.

use std::time::Duration;

use pgraft::cluster::{Impairment, PgRole};
use pgraft::repair::policy::ServerState;
use pgraft::shmem::Replication;
use pgraft::sys::now_boottime_ns;

use super::page::Page;
use super::snapshot::{ServerInfo, Snapshot};

/// A server that has worked for this time starts again without earlier failures.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// A standby follows again once it has streamed for this time.
const FOLLOWS_AFTER: Duration = Duration::from_secs(1);
/// Recovery that has not advanced for this time waits for something.
const STUCK_AFTER: Duration = Duration::from_secs(15);

/// All times are on `CLOCK_BOOTTIME`.
#[derive(Debug, Default)]
pub struct Trends {
    state: Option<(ServerState, u64)>,
    not_following_since: Option<u64>,
    working_since: Option<u64>,
    /// The position of recovery, and since when it is there.
    recovery: Option<(u64, u64)>,
    /// The end of the server's WAL by the status page, and since when it is there.
    wal: Option<(u64, u64)>,
    low_settings_since: Option<u64>,
    no_logins_since: Option<u64>,
    /// The last action. Snapshots from before it are outdated.
    acted_ns: u64,
}

impl Trends {
    /// Records that ramd has just changed the server.
    pub fn acted(&mut self) {
        self.acted_ns = now_boottime_ns();
    }

    /// Whether the snapshot shows the effect of the last action.
    pub fn is_current(&self, snapshot: &Snapshot) -> bool {
        snapshot.taken_ns > self.acted_ns
    }

    pub fn observe(&mut self, snapshot: &Snapshot) {
        let now = snapshot.taken_ns;
        let since = |since: Option<u64>, is_so: bool| is_so.then(|| since.unwrap_or(now));
        let info = snapshot.server.info.as_ref();
        let diverged = snapshot.page.as_ref().is_ok_and(Page::cannot_follow);
        // A WAL receiver reports "streaming" for a moment even if the primary then refuses it.
        let is_in_doubt = self.not_following_since.is_some()
            && self
                .working_since
                .is_none_or(|since| snapshot.duration_since(since) < FOLLOWS_AFTER);
        let is_lost =
            |info: &ServerInfo| info.in_recovery && (!info.streaming || diverged || is_in_doubt);
        let page = snapshot.page.as_ref().ok();
        // The WAL receiver of a standby that the primary refuses runs for a moment at a time.
        let was_lost = self.not_following_since.is_some();
        // In a standby site, the status page does not show that a standby has diverged. So each
        // standby there is examined if ramd cannot log in.
        let is_lost_by_page = |page: &Page| {
            (info.is_none() && snapshot.server.is_ready && page.pg_role == Some(PgRole::Standby))
                && (was_lost
                    || page.site.follows()
                    || page.replication != Some(Replication::Receiving))
        };
        let is_lost = info.is_some_and(is_lost) || page.is_some_and(is_lost_by_page);
        self.not_following_since = since(self.not_following_since, is_lost);
        let has_low = page.is_some_and(|page| page.impairment == Some(Impairment::SettingsTooLow));
        self.low_settings_since = since(self.low_settings_since, has_low);
        let has_none = page.is_some_and(|page| page.impairment == Some(Impairment::NoLogins));
        self.no_logins_since = since(self.no_logins_since, has_none);
        let lsn = page.map(|page| page.wal_lsn);
        self.wal = lsn.map(|lsn| self.wal.filter(|(same, _)| *same == lsn).unwrap_or((lsn, now)));
        let is_primary = snapshot.primary_id() == snapshot.node_id;
        let works = info.is_some_and(|info| info.streaming || is_primary);
        self.working_since = since(self.working_since, works);
        match (snapshot.server.state, info) {
            // Also while it streams: a WAL receiver does so for a moment before it is refused.
            (_, Some(info)) if info.in_recovery => self.observe_recovery(snapshot, info.lsn),
            // The position is unknown here; see `observe_recovery`.
            (ServerState::Rejecting | ServerState::Hung, _) => {}
            _ => self.recovery = None,
        }
        let state = snapshot.server.state;
        let same = self.state.filter(|(same, _)| *same == state);
        self.state = Some(same.unwrap_or((state, now)));
    }

    /// Records the position of recovery, for servers that do not accept connections.
    pub fn observe_recovery(&mut self, snapshot: &Snapshot, lsn: u64) {
        let same = self.recovery.filter(|(same, _)| *same == lsn);
        self.recovery = Some(same.unwrap_or((lsn, snapshot.taken_ns)));
    }

    /// Whether recovery has been at its position for long.
    pub fn is_recovery_stuck(&self, snapshot: &Snapshot) -> bool {
        self.recovery.is_some_and(|(_, since)| {
            snapshot.duration_since(since.max(self.acted_ns)) >= STUCK_AFTER
        })
    }

    /// How long the server has been in its state.
    pub fn in_state(&self, snapshot: &Snapshot) -> Duration {
        self.state.map_or(Duration::ZERO, |(_, since)| snapshot.duration_since(since))
    }

    /// How long the standby has received no WAL that it can replay, since the last action.
    pub fn not_following(&self, snapshot: &Snapshot) -> Duration {
        let since = self.not_following_since.map(|since| since.max(self.acted_ns));
        since.map_or(Duration::ZERO, |since| snapshot.duration_since(since))
    }

    /// How long the server has written no WAL.
    pub fn without_wal(&self, snapshot: &Snapshot) -> Duration {
        self.wal.map_or(Duration::MAX, |(_, since)| snapshot.duration_since(since))
    }

    /// How long replay has waited for higher settings, since the last action.
    pub fn with_low_settings(&self, snapshot: &Snapshot) -> Option<Duration> {
        self.low_settings_since.map(|since| snapshot.duration_since(since.max(self.acted_ns)))
    }

    /// How long the server has been impaired by failing logins, since the last action.
    pub fn without_logins(&self, snapshot: &Snapshot) -> Option<Duration> {
        self.no_logins_since.map(|since| snapshot.duration_since(since.max(self.acted_ns)))
    }

    /// Whether the server is the primary or streams from it.
    pub fn is_working(&self) -> bool {
        self.working_since.is_some()
    }

    /// Whether the server has worked for long.
    pub fn is_stable(&self, snapshot: &Snapshot) -> bool {
        self.working_since.is_some_and(|since| snapshot.duration_since(since) >= STABLE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::snapshot::ServerStatus;
    use pgraft::shmem::{Replication, View};

    const SECOND: u64 = 1_000_000_000;

    /// Observes one snapshot a second, and leaves the last one in `snapshot`.
    fn observe(
        trends: &mut Trends,
        snapshot: &mut Snapshot,
        seconds: std::ops::RangeInclusive<u64>,
        info: &ServerInfo,
    ) {
        for second in seconds {
            snapshot.set_taken(second * SECOND);
            let (state, info) = (ServerState::Running, Some(info.clone()));
            snapshot.server = ServerStatus { state, info, ..ServerStatus::default() };
            trends.observe(snapshot);
        }
    }

    #[test]
    fn a_condition_lasts_only_while_snapshots_show_it() {
        let (mut trends, mut snapshot) = (Trends::default(), Snapshot::default());
        snapshot.node_id = 1;
        let standby = |lsn| ServerInfo { in_recovery: true, lsn, ..ServerInfo::default() };
        let streaming = |lsn| ServerInfo { streaming: true, ..standby(lsn) };
        observe(&mut trends, &mut snapshot, 100..=114, &standby(7));
        assert_eq!(trends.not_following(&snapshot).as_secs(), 14);
        assert!(!trends.is_recovery_stuck(&snapshot));
        observe(&mut trends, &mut snapshot, 115..=115, &standby(7));
        assert!(trends.is_recovery_stuck(&snapshot));
        // Progress.
        observe(&mut trends, &mut snapshot, 116..=130, &standby(8));
        assert_eq!(trends.not_following(&snapshot).as_secs(), 30);
        assert!(!trends.is_recovery_stuck(&snapshot));
        // Streaming for a moment without progress.
        observe(&mut trends, &mut snapshot, 131..=131, &streaming(8));
        observe(&mut trends, &mut snapshot, 132..=140, &standby(8));
        assert_eq!(trends.not_following(&snapshot).as_secs(), 40);
        assert!(trends.is_recovery_stuck(&snapshot));
        // A gap between the snapshots.
        observe(&mut trends, &mut snapshot, 150..=160, &standby(8));
        assert_eq!(trends.not_following(&snapshot).as_secs(), 10);
        assert!(!trends.is_recovery_stuck(&snapshot));
        // The standby streams WAL that it cannot replay.
        let view = View { replication: Some(Replication::Diverged), ..View::default() };
        let page = Ok(Page { view, ..Page::default() });
        let mut diverged = Snapshot { page, ..snapshot.clone() };
        observe(&mut trends, &mut diverged, 161..=161, &streaming(8));
        assert_eq!(trends.not_following(&diverged).as_secs(), 11);
        // An action.
        trends.acted_ns = 165 * SECOND;
        observe(&mut trends, &mut snapshot, 162..=178, &standby(8));
        assert_eq!(trends.not_following(&snapshot).as_secs(), 13);
        assert!(!trends.is_recovery_stuck(&snapshot));
        // Streaming that lasts.
        observe(&mut trends, &mut snapshot, 179..=180, &streaming(8));
        assert_eq!(trends.not_following(&snapshot), Duration::ZERO);
    }
}
