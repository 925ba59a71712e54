//! `/api/v1/watch` answers when the primary changes, or is about to.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use pgraft::http::{Request, Response};
use pgraft::sys::now_boottime_ns;

use super::{Api, envelope};
use crate::inventory::followers::{FOLLOWER_WAIT, WATCHERS_MAX};
use crate::model::answer::ApiError;
use crate::model::watch::{Follower, Watch};
use crate::observe::page::{Page, PageReader};

const WAIT_MS_DEFAULT: u64 = 30_000;
const WAIT_MS_MAX: u64 = 60_000;
const NAME_BYTES_MAX: usize = 100;
/// Nothing reports the end of a lease, or of a killed worker.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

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
        api.followers.note(follower, paused_for);
        wait = wait.min(FOLLOWER_WAIT);
    }
    // The other connections remain for health checks.
    let has_room = api.watchers.fetch_add(1, Ordering::Relaxed) < WATCHERS_MAX;
    let watch = has_room.then(|| next(api, request.param("since"), Instant::now() + wait));
    api.watchers.fetch_sub(1, Ordering::Relaxed);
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
            watch.is_upgrading =
                api.daemon.upgrade().1.as_ref().is_some_and(|it| it.phase.is_outage());
            since != Some(&watch.version) || Instant::now() >= deadline
        },
    );
    watch
}
