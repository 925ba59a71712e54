//! Asks the server of a primary whose ramd does not answer. The log does not tell whether its
//! commits wait, because a stricter rule is recorded only once the standbys have met it.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use pgraft::cluster::Address;

use crate::base::daemon::Daemon;
use crate::base::threads;
use crate::model::member::Member;
use crate::model::reporter::Postgres;
use crate::observe::probe::{WaitingCommit, probe};
use crate::observe::sql::{Client, Target};

const TIMEOUT: Duration = Duration::from_millis(500);
/// How long an answer is used again, so that many clients cause few logins.
const FRESH: Duration = Duration::from_millis(500);
/// How long a failure is remembered, so that few clients wait for the timeout.
const RETRY_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct SilentPrimary(Mutex<Last>);

#[derive(Default)]
struct Last {
    node_id: u32,
    valid_until: Option<Instant>,
    answer: Option<Postgres>,
    client: Client,
    waiting: WaitingCommit,
}

impl SilentPrimary {
    /// The answer has only the fields that concern commits.
    pub fn ask(&self, daemon: &Daemon, primary: &Member) -> Option<Postgres> {
        let address = Address::new(primary.host.as_ref()?, primary.port?).ok()?;
        let mut last = threads::lock(&self.0);
        if last.node_id != primary.id {
            *last = Last { node_id: primary.id, ..Last::default() };
        }
        if last.valid_until.is_none_or(|end| Instant::now() >= end) {
            let probe = probe(&last.client, &Target::member(daemon, &address), TIMEOUT);
            let info = last.waiting.judge(probe).result.ok().filter(|info| !info.in_recovery);
            last.answer = info.as_ref().map(Postgres::of_commits);
            let lifetime = if info.is_some() { FRESH } else { RETRY_AFTER };
            last.valid_until = Some(Instant::now() + lifetime);
        }
        last.answer.clone()
    }
}
