//! Executes the requests for a major upgrade, and records what
//! [`pgraft::repair::upgrade::oversight`] finds.

use std::time::{Duration, Instant};

use pgraft::repair::upgrade::oversight::Oversight;
use pgraft::repair::upgrade::{Event, Phase, Upgrade};
use pgraft::sys::now_boottime_ns;

use super::operations::Outcome;
use super::{Operator, rolling};
use crate::act::upgrade::record;
use crate::inventory::rolling::page;
use crate::model::answer::ApiError;

/// The interval of the turns while clients wait, and otherwise.
const URGENT_INTERVAL: Duration = Duration::from_millis(250);
const INTERVAL: Duration = Duration::from_secs(1);

pub fn begin(operator: &Operator, next: &Upgrade) -> Outcome {
    record::begin(&operator.daemon, next)?;
    Ok("the upgrade has begun".to_owned())
}

pub fn report(operator: &Operator, id: u64, event: &Event) -> Outcome {
    let now = record::report(&operator.daemon, id, event)?;
    let is_done = match event {
        Event::Fail(_) => matches!(now.phase, Phase::Returning | Phase::Aborted),
        Event::GoBack => matches!(now.phase, Phase::GoingBack | Phase::Aborted),
        _ => true,
    };
    match is_done && now.id == id {
        true => Ok("done".to_owned()),
        false => Err(ApiError::new(409, "refused", "the upgrade has gone on meanwhile")
            .hint("See `pgraftctl upgrade status`.")),
    }
}

#[derive(Default)]
pub struct Overseer {
    oversight: Oversight,
    last: Option<Instant>,
}

impl Overseer {
    pub fn turn(&mut self, operator: &Operator) {
        let record = record::refresh(&operator.daemon, &operator.monitor);
        let Some(record) = record.filter(|it| Oversight::is_needed(it)) else { return };
        let interval = if record.phase.is_outage() { URGENT_INTERVAL } else { INTERVAL };
        if self.last.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        self.last = Some(Instant::now());
        let Some(page) = page(operator).ok().filter(|page| page.is_current()) else {
            // What this node has seen without a majority says nothing about the others.
            return self.oversight = Oversight::default();
        };
        let view = rolling::view(operator, &page, &operator.cluster());
        // The view must not be ahead of the record, or the reverse.
        let is_same = record::refresh(&operator.daemon, &operator.monitor) == Some(record.clone());
        let event = self.oversight.event(&record, &view, now_boottime_ns() / 1_000_000);
        if let Some(event) = event.filter(|_| is_same)
            && let Err(error) = record::report(&operator.daemon, record.id, &event)
        {
            log::debug!("the upgrade waits: {error}");
        }
    }
}
