//! Watches all nodes at once, so that no failure of one delays the news.

use std::sync::{Arc, Condvar, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::Failure;
use super::client::Client;
use crate::base::threads::{self, lock};
use crate::model::watch::{Followed, State, Watch};

/// The time limit for each answer in seconds. A node answers after one second at the latest.
pub const TIMEOUT_SECONDS: u64 = 2;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The interval of requests while the clients are being paused.
const PAUSING_INTERVAL: Duration = Duration::from_millis(20);
/// Longer than an answer can be on its way. A recovered cluster may have a lower epoch.
const REMEMBERED: Duration = Duration::from_secs(5);
/// If the primary has crashed, the other nodes say so within this time.
const DOUBT: Duration = Duration::from_millis(200);
/// A follower that has read no news for so long waits for a PgBouncer that hangs.
const HANGS_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
struct News {
    /// The last answer of each node, unless a later request has failed.
    answers: Vec<Option<Watch>>,
    is_read: bool,
    /// When they were last read.
    read: Option<Instant>,
    paused_for: u32,
    is_failing: bool,
    is_closed: bool,
    /// The last answer of a primary whose ramd or worker has ended, and when that happened.
    lost: Option<(Watch, Instant)>,
}

type Shared = Arc<(Mutex<News>, Condvar)>;

pub struct Watcher {
    shared: Shared,
    /// The site whose server has last accepted writes.
    cluster: Followed,
    /// The latest generation and epoch there, and when a node has last confirmed them.
    latest: ((u64, u64), Instant),
}

impl Watcher {
    /// With the name of a `follower`, each switchover waits for [`Watcher::confirm_pause`].
    pub fn start(
        client: &Client,
        cluster: Followed,
        follower: Option<&str>,
    ) -> Result<Watcher, Failure> {
        let shared = Shared::default();
        lock(&shared.0).answers = vec![None; client.urls().len()];
        for (at, url) in client.urls().iter().enumerate() {
            let (node, shared, name) =
                (client.only(url), shared.clone(), follower.map(str::to_owned));
            threads::spawn("pgraftctl", move || poll(&node, at, &shared, name.as_deref()))?;
        }
        Ok(Watcher { shared, cluster, latest: ((0, 0), Instant::now()) })
    }

    /// The present state, after the next answer or the timeout.
    pub fn next(&mut self, timeout: Duration) -> Watch {
        let (news, changed) = &*self.shared;
        drop(changed.wait_timeout_while(lock(news), timeout, |news| news.is_read));
        let mut news = lock(news);
        (news.is_read, news.read) = (true, Some(Instant::now()));
        let Some(best) = Watch::best(news.answers.iter().flatten(), &self.cluster) else {
            return Watch::default();
        };
        let (position, (latest, confirmed)) = ((best.generation, best.epoch), self.latest);
        let is_same_site = best.cluster == self.cluster.name;
        if is_same_site && position < latest && confirmed.elapsed() < REMEMBERED {
            return Watch::default();
        }
        if is_same_site || best.state == State::Ready {
            self.latest = (position, Instant::now());
        }
        if best.state == State::Ready {
            self.cluster = Followed::of(best);
        }
        best.clone()
    }

    /// Whether the node of this primary has just fallen silent, so that its server may be gone.
    pub fn doubts(&self, watch: &Watch) -> bool {
        lock(&self.shared.0).lost.as_ref().is_some_and(|(last, at)| {
            last.primary == watch.primary && last.epoch == watch.epoch && at.elapsed() < DOUBT
        })
    }

    /// Tells the nodes that no client uses the primary that has made this announcement.
    pub fn confirm_pause(&self, announcement: u32) {
        lock(&self.shared.0).paused_for = announcement;
        self.shared.1.notify_all();
    }

    /// Tells the nodes whether the follower fails to redirect its clients.
    pub fn set_failing(&self, is_failing: bool) {
        lock(&self.shared.0).is_failing = is_failing;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        lock(&self.shared.0).is_closed = true;
    }
}

fn poll(node: &Client, at: usize, shared: &Shared, follower: Option<&str>) {
    let (news, changed) = &**shared;
    let (mut last, mut has_failed) = (Watch::default(), false);
    while !lock(news).is_closed {
        let mut query = format!("since={}&wait_ms=1000", last.version);
        if let Some(name) = follower {
            let is_pausing = |news: &mut News| ![0, news.paused_for].contains(&last.announcement);
            drop(changed.wait_timeout_while(lock(news), PAUSING_INTERVAL, is_pausing));
            let news = &mut *lock(news);
            if is_pausing(news) {
                query = "wait_ms=0".to_owned();
            }
            let hangs = news.read.is_some_and(|at| at.elapsed() >= HANGS_AFTER);
            let (paused_for, failing) = (news.paused_for, u8::from(news.is_failing || hangs));
            query += &format!("&follower={name}&paused_for={paused_for}&failing={failing}");
        }
        let answer = node.read::<Watch>(&format!("/api/v1/watch?{query}"));
        {
            let mut news = lock(news);
            (news.answers[at], news.is_read) = (answer.as_ref().ok().cloned(), false);
            if last.is_of_primary() && !answer.as_ref().is_ok_and(|it| it.state != State::Unknown) {
                news.lost = Some((last, Instant::now()));
            }
        }
        changed.notify_all();
        match (&answer, std::mem::replace(&mut has_failed, answer.is_err())) {
            (Err(failure), false) => log::warn!("could not watch {}: {failure}", node.urls()[0]),
            (Ok(_), true) => log::info!("{} answers again", node.urls()[0]),
            _ => {}
        }
        last = answer.unwrap_or_default();
        if has_failed {
            sleep(RETRY_INTERVAL);
        }
    }
}
