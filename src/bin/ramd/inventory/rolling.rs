//! The record of the last rolling restart, which is a value of pgraft's store. It is read and
//! written without a login, so also while ramd stands in for its server.

use std::time::Duration;

use pgraft::cluster::store::OPERATION_KEY;
use pgraft::cluster::{Change, Done, Found, NodeRequest, Query, Read};
use pgraft::node::host::local;
use pgraft::repair::rolling::Restart;

use super::Collector;
use crate::model::answer::ApiError;
use crate::observe::page::Page;

const TIMEOUT: Duration = Duration::from_secs(13);
/// How often a user's change is repeated if the record has changed meanwhile.
const ATTEMPTS_MAX: u32 = 20;

/// The record as this node has it.
#[derive(Default)]
pub struct Stored {
    pub record: Option<Restart>,
    /// A change succeeds only if the store still has this.
    text: Option<String>,
}

/// The status page of this node, if its requests can reach a majority.
pub fn page(facts: &Collector) -> Result<Page, ApiError> {
    let pages = facts.monitor.read_page().into_iter();
    let mut pages = pages.chain(Page::of_stand_in(facts.daemon.stand_in_page));
    let page = pages.find(|page| page.has_quorum && page.leader != 0);
    page.ok_or_else(|| ApiError::new(503, "no_quorum", "this node cannot reach a majority"))
}

/// A request that waits for a majority would delay all others, so it is not sent without one.
pub fn ask(facts: &Collector, request: NodeRequest) -> Result<Done, ApiError> {
    page(facts)?;
    match local::ask(&facts.daemon.current_pgraft_conf().data_dir, &request, TIMEOUT) {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(why)) => Err(ApiError::new(503, "no_quorum", why.message).hint(&why.hint)),
        Err(error) => Err(ApiError::new(503, "no_quorum", error.to_string())),
    }
}

/// `consistent`: it has all changes that are committed.
pub fn read(facts: &Collector, consistent: bool) -> Result<Stored, ApiError> {
    let query = Query::Get { key: OPERATION_KEY.to_owned() };
    let done = ask(facts, NodeRequest::Read(Read { query, consistent }))?;
    let Found::Value(text) = done.found else { return Ok(Stored::default()) };
    Ok(Stored { record: text.as_ref().and_then(|it| serde_json::from_str(it).ok()), text })
}

impl Stored {
    /// The restart, unless it has ended.
    pub fn running(&self) -> Option<&Restart> {
        self.record.as_ref().filter(|record| record.task().is_some())
    }

    /// Fails if the record has changed since it was read.
    pub fn replace(&mut self, facts: &Collector, record: Restart) -> Result<(), ApiError> {
        let (key, value) = (OPERATION_KEY.to_owned(), serde_json::json!(record).to_string());
        let change = Change::Cas { key, expected: self.text.clone(), value: value.clone() };
        if !ask(facts, NodeRequest::Change(change))?.value {
            return Err(ApiError::new(409, "busy", "the restart has gone on meanwhile"));
        }
        *self = Stored { record: Some(record), text: Some(value) };
        Ok(())
    }

    fn check_free(&self, next: &Restart) -> Result<(), ApiError> {
        match self.running().filter(|it| it.id != next.id) {
            None => Ok(()),
            Some(_) => Err(ApiError::new(409, "busy", "a rolling restart is running")
                .hint("Follow it with `pgraftctl restart --watch`, or end it with --cancel.")),
        }
    }
}

/// Fails while another restart than this one is running.
pub fn check_free(facts: &Collector, next: &Restart) -> Result<(), ApiError> {
    read(facts, false)?.check_free(next)
}

pub fn begin(facts: &Collector, next: &Restart) -> Result<String, ApiError> {
    let mut stored = read(facts, true)?;
    stored.check_free(next)?;
    if stored.record.as_ref().is_none_or(|last| last.id != next.id) {
        let serial = stored.record.as_ref().map_or(0, |last| last.serial) + 1;
        stored.replace(facts, Restart { serial, ..next.clone() })?;
    }
    Ok("the restart has begun".to_owned())
}

pub fn cancel(facts: &Collector) -> Result<String, ApiError> {
    let attempt = || {
        let mut stored = read(facts, true)?;
        let nothing = || ApiError::new(409, "refused", "no rolling restart is running");
        let now = stored.running().ok_or_else(nothing)?.clone();
        stored.replace(facts, Restart { is_canceled: true, serial: now.serial + 1, ..now })
    };
    let is_final = |it: &Result<(), ApiError>| !it.as_ref().is_err_and(|it| it.reason == "busy");
    (1..ATTEMPTS_MAX).map(|_| attempt()).find(is_final).unwrap_or_else(attempt)?;
    Ok("no further server is restarted".to_owned())
}
