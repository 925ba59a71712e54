//! The times in which no server accepted writes. The ramd of the server that ends such a time
//! records it, because any other one may only have lost contact with the primary.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::UNIX_EPOCH;

use pgraft::cluster::PgRole;
use pgraft::shmem::FenceMode;
use pgraft::wal_files::is_segment_name;

use super::page::Page;

/// Snapshots are too far apart to measure shorter times.
const RECORDED_MS_MIN: u64 = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NoMajority,
    NoPrimary,
    Paused,
    NoStandby,
}

#[derive(Debug, Default)]
pub struct Outage {
    /// When some server was last known to accept writes.
    writable_unix_ms: Option<u64>,
    /// Whether the outage may be shorter, because ramd did not run or its node was cut off.
    is_estimate: bool,
    /// The number of snapshots since then that showed each cause.
    causes: BTreeMap<Cause, u32>,
}

impl Outage {
    /// For a server that is down when ramd starts. The cluster accepted writes at least until this
    /// server stored its last WAL.
    pub fn since_last_wal(data: &Path) -> Outage {
        let files = data.join("pg_wal").read_dir().into_iter().flatten().flatten();
        let last = files
            .filter(|file| is_segment_name(&file.file_name().to_string_lossy()))
            .filter_map(|file| file.metadata().ok()?.modified().ok())
            .max();
        let last = last.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let writable_unix_ms = last.map(|time| time.as_millis() as u64);
        Outage { writable_unix_ms, is_estimate: true, causes: BTreeMap::new() }
    }

    /// Takes an observation. Returns a sentence if this node's server has just ended an outage.
    pub fn observe(&mut self, page: Option<&Page>, now_ns: u64, unix_ms: u64) -> Option<String> {
        if page.is_some_and(|page| page.site.follows()) {
            *self = Outage::default();
            return None;
        }
        if let Some(cause) = page.map_or(Some(Cause::NoPrimary), |page| cause(page, now_ns)) {
            *self.causes.entry(cause).or_default() += 1;
            self.is_estimate |= page.is_some_and(|page| {
                page.primary_id != page.node_id && page.reachable <= page.voters / 2
            });
            // A silent primary still counts as the leader for an election timeout.
            if let Some(heard_us) = page.and_then(|page| {
                page.member(page.primary_id)?
                    .last_contact_unix_us
                    .filter(|_| page.leader != page.primary_id && page.node_id != page.primary_id)
            }) {
                self.writable_unix_ms =
                    self.writable_unix_ms.min(Some(heard_us.unsigned_abs() / 1000));
            }
            return None;
        }
        let causes = std::mem::take(&mut self.causes);
        let bound = if std::mem::take(&mut self.is_estimate) { "up to " } else { "" };
        let ms = unix_ms.saturating_sub(self.writable_unix_ms.replace(unix_ms)?);
        let why = match causes.into_iter().max_by_key(|(_, count)| *count)?.0 {
            Cause::NoMajority => "no majority of the nodes could reach each other",
            Cause::NoPrimary => "the primary did not serve",
            Cause::Paused => "the primary did not serve, and automatic failover was paused",
            Cause::NoStandby => "commits waited for a synchronous standby",
        };
        let is_own = page.is_some_and(|page| page.primary_id == page.node_id);
        (is_own && ms >= RECORDED_MS_MIN)
            .then(|| format!("no writes for {bound}{:.1} s, because {why}", ms as f64 / 1000.0))
    }
}

/// Why no server accepts writes; `None` if one does.
fn cause(page: &Page, now_ns: u64) -> Option<Cause> {
    let is_own = page.primary_id == page.node_id;
    let role = page.member(page.primary_id).and_then(|primary| primary.pg_role);
    let is_primary = role == Some(PgRole::Primary);
    let serves = match is_own {
        true => page.may_commit(now_ns) || page.fence.mode == FenceMode::Off,
        false => page.leader == page.primary_id,
    };
    if is_primary && serves {
        page.lacks_standbys().then_some(Cause::NoStandby)
    } else if !page.has_quorum && (page.reachable <= page.voters / 2 || is_own && is_primary) {
        Some(Cause::NoMajority)
    } else if page.paused && page.leaving == 0 && role != Some(PgRole::Standby) {
        // A pause delays neither a switchover nor a promotion.
        Some(Cause::Paused)
    } else {
        Some(Cause::NoPrimary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_is_not_the_cause_of_a_switchover() {
        let mut page = Page { primary_id: 1, ..Page::default() };
        (page.view.paused, page.view.consensus.has_quorum) = (true, true);
        assert_eq!(cause(&page, 0), Some(Cause::Paused));
        page.view.leaving = 1;
        assert_eq!(cause(&page, 0), Some(Cause::NoPrimary));
    }
}
