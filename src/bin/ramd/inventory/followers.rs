//! The programs that watch this node, and for which pgraft waits before a switchover.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use pgraft::cluster::NodeRequest;
use pgraft::node::host::local;

use super::Collector;
use crate::base::threads::lock;
use crate::model::watch::Follower;

/// The limit for the followers, and for all requests that wait at the same time.
pub const WATCHERS_MAX: usize = 192;
/// A follower shows by its next request that it runs.
pub const FOLLOWER_WAIT: Duration = Duration::from_secs(1);
const SILENT_AFTER: Duration = Duration::from_secs(2);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);
const TELL_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct Followers {
    /// Each with the announcement for which it has paused, and the time of its last request.
    followers: Mutex<BTreeMap<Follower, (u32, Instant)>>,
    changed: Condvar,
}

impl Followers {
    pub fn all(&self) -> Vec<Follower> {
        let all = lock(&self.followers);
        Vec::from_iter(all.iter().map(|(follower, (_, seen))| {
            let is_silent = seen.elapsed() >= SILENT_AFTER;
            Follower {
                is_silent,
                is_failing: follower.is_failing && !is_silent,
                ..follower.clone()
            }
        }))
    }

    pub fn note(&self, follower: Follower, paused_for: u32) {
        let mut all = lock(&self.followers);
        all.remove(&Follower { is_failing: !follower.is_failing, ..follower.clone() });
        if all.len() >= WATCHERS_MAX {
            all.retain(|_, (_, seen)| seen.elapsed() < SILENT_AFTER);
        }
        if all.len() < WATCHERS_MAX || all.contains_key(&follower) {
            let before = all.insert(follower, (paused_for, Instant::now()));
            if before
                .is_none_or(|(before, seen)| before != paused_for || seen.elapsed() >= SILENT_AFTER)
            {
                self.changed.notify_one();
            }
        }
    }
}

/// Reports to pgraft whether the followers have paused their clients: after each change, and every
/// second while there are followers.
pub fn run(Collector { daemon, followers, .. }: &Collector) {
    let Followers { followers, changed } = &**followers;
    let mut told = None;
    while !daemon.is_exiting() {
        let paused_for = |all: &mut BTreeMap<Follower, (u32, Instant)>| {
            all.retain(|_, (_, seen)| seen.elapsed() < FORGOTTEN_AFTER);
            let heard = all.values().filter(|(_, seen)| seen.elapsed() < SILENT_AFTER);
            let numbers = heard.map(|(paused_for, _)| *paused_for);
            numbers.reduce(|one, other| if one == other { one } else { 0 })
        };
        let waited = changed
            .wait_timeout_while(lock(followers), FOLLOWER_WAIT, |all| paused_for(all) == told);
        let now = waited.ok().and_then(|(mut all, _)| paused_for(&mut all));
        if now.or(told).is_some() {
            // Without an answer, a switchover waits for its time limit at worst.
            let _ = local::ask(
                &daemon.current_pgraft_conf().data_dir,
                &NodeRequest::Followers(now),
                TELL_TIMEOUT,
            );
        }
        told = now;
    }
}
