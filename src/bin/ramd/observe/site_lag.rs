//! How far the standby site is behind the other one.

use std::time::{Duration, Instant};

use pgraft::repair::site::SiteView;

use super::page::Page;

/// A standby site follows a new timeline within this time, unless it needs a repair.
const DIVERGED_AFTER: Duration = Duration::from_secs(5);

/// The positions are timelines and LSNs.
#[derive(Default)]
pub struct Lag {
    follows: bool,
    /// The last known positions of the primary site and of the standby site.
    written: (u32, u64),
    received: (u32, u64),
    /// A position of the primary site with its time, which stays until the standby site is there.
    mark: Option<((u32, u64), Instant)>,
    /// Since when the two timelines differ.
    apart_since: Option<Instant>,
}

impl Lag {
    /// After [`Lag::measure`].
    pub fn is_diverged(&mut self, page: &Page, other: Option<&SiteView>) -> bool {
        let is_apart = other.is_some() && page.site.streams && self.received.0 != self.written.0;
        self.apart_since = is_apart.then(|| self.apart_since.unwrap_or_else(Instant::now));
        self.apart_since.is_some_and(|since| since.elapsed() >= DIVERGED_AFTER)
    }

    pub fn measure(&mut self, page: &Page, other: Option<&SiteView>) -> (Option<u64>, Option<f64>) {
        if self.follows != page.site.follows() || page.site.other.is_empty() {
            *self = Lag { follows: page.site.follows(), ..Lag::default() };
        }
        let (own, others) = match self.follows {
            true => (&mut self.received, &mut self.written),
            false => (&mut self.written, &mut self.received),
        };
        if let Some((named, presence)) = page
            .member(page.primary_id)
            .zip(page.presence(page.primary_id))
            .filter(|(named, _)| named.wal_lsn != 0)
        {
            *own = (presence.timeline, named.wal_lsn);
        }
        if let Some(other) = other {
            *others = (other.timeline, other.lsn.0);
            // A later timeline, such as that of a drill, has none of the primary's WAL.
            let has = |mark| mark <= self.received && self.received.0 <= self.written.0;
            if self.mark.is_none_or(|(mark, _)| has(mark)) {
                self.mark = Some((self.written, Instant::now()));
            }
        }
        self.mark
            .filter(|_| self.received.1 != 0)
            .map(|(_, at)| {
                (self.written.1.saturating_sub(self.received.1), at.elapsed().as_secs_f64())
            })
            .unzip()
    }
}
