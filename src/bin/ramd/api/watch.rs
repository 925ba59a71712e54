//! `/api/v1/watch` answers when the primary changes, or is about to. It also keeps the list of
//! followers, for which pgraft waits before a switchover.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use pgraft::cluster::NodeRequest;
use pgraft::http::{Request, Response};
use pgraft::node::host::local;
use pgraft::sys::now_boottime_ns;

use super::{Api, envelope};
use crate::base::threads::lock;
use crate::model::answer::ApiError;
use crate::model::watch::{Follower, Watch};
use crate::observe::page::{Page, PageReader};

/// The requests that wait at the same time, and the followers.
pub const WATCHERS_MAX: usize = 192;
const WAIT_MS_DEFAULT: u64 = 30_000;
const WAIT_MS_MAX: u64 = 60_000;
/// A follower shows by its next request that it runs.
const FOLLOWER_WAIT: Duration = Duration::from_secs(1);
const SILENT_AFTER: Duration = Duration::from_secs(2);
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);
const NAME_BYTES_MAX: usize = 100;
/// Nothing reports the end of a lease, or of a killed worker.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const TELL_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct Watchers {
    waiting: AtomicUsize,
    /// Each with the announcement for which it has paused, and the time of its last request.
    followers: Mutex<BTreeMap<Follower, (u32, Instant)>>,
    changed: Condvar,
}

impl Watchers {
    pub fn followers(&self) -> Vec<Follower> {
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

    fn note(&self, follower: Follower, paused_for: u32) {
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

pub fn answer(api: &Api, request: &Request) -> Response {
    wait(api, request).unwrap_or_else(|error| error.response())
}

fn wait(api: &Api, request: &Request) -> Result<Response, ApiError> {
    let number = |name: &str, default, max: u64| {
        let value = request.param(name).map_or(Some(default), |text| text.parse().ok());
        let invalid = || ApiError::malformed(format!("{name} must be a number from 0 to {max}"));
        value.filter(|value| *value <= max).ok_or_else(invalid)
    };
    let mut wait = Duration::from_millis(number("wait_ms", WAIT_MS_DEFAULT, WAIT_MS_MAX)?);
    if let Some(name) = request.param("follower") {
        if !(1..=NAME_BYTES_MAX).contains(&name.len())
            || !name.bytes().all(|it| it.is_ascii_graphic())
        {
            let message =
                format!("follower must have 1 to {NAME_BYTES_MAX} visible ASCII characters");
            return Err(ApiError::malformed(message));
        }
        let address = request.from.map(|from| from.ip().to_string()).unwrap_or_default();
        let paused_for = number("paused_for", 0, u32::MAX.into())? as u32;
        let is_failing = number("failing", 0, 1)? == 1;
        let follower = Follower { name: name.to_owned(), is_silent: false, address, is_failing };
        api.watchers.note(follower, paused_for);
        wait = wait.min(FOLLOWER_WAIT);
    }
    // The other connections remain for health checks.
    let has_room = api.watchers.waiting.fetch_add(1, Ordering::Relaxed) < WATCHERS_MAX;
    let watch = has_room.then(|| next(api, request.param("since"), Instant::now() + wait));
    api.watchers.waiting.fetch_sub(1, Ordering::Relaxed);
    let watch =
        watch.ok_or_else(|| ApiError::new(503, "busy", "too many clients watch this node"))?;
    Ok(envelope::answer(200, "where clients should connect", watch))
}

fn next(api: &Api, since: Option<&str>, deadline: Instant) -> Watch {
    let mut watch = Watch::default();
    PageReader::new(&api.daemon.settings, &api.daemon.current_pgraft_conf()).watch(
        CHECK_INTERVAL,
        |page| {
            let page = page.or_else(|| Page::of_stand_in(api.daemon.stand_in_page));
            let snapshot = api.monitor.latest();
            watch = Watch::of(page.as_ref(), snapshot.server.info.as_ref(), now_boottime_ns());
            since != Some(&watch.version) || Instant::now() >= deadline
        },
    );
    watch
}

/// Reports to pgraft whether the followers have paused their clients: after each change, and every
/// second while there are followers.
pub fn run(api: &Api) {
    let Watchers { followers, changed, .. } = &api.watchers;
    let mut told = None;
    while !api.daemon.is_exiting() {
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
                &api.daemon.current_pgraft_conf().data_dir,
                &NodeRequest::Followers(now),
                TELL_TIMEOUT,
            );
        }
        told = now;
    }
}
