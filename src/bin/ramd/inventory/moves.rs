//! Tells the log what only the ramds know about a change of the primary.

use std::time::Duration;

use pgraft::cluster::{AdminRequest, Amendment};
use pgraft::node::host::local;

use super::Collector;
use crate::base::daemon::Daemon;
use crate::report::settlement;
use crate::report::status::Status;

/// After an error, the next round tries again.
const TIMEOUT: Duration = Duration::from_secs(1);

pub fn amend(Collector { daemon, .. }: &Collector, status: &Status) {
    let last = status.snapshot.moves.iter().rfind(|it| it.from_id == status.snapshot.node_id);
    let Some(last) =
        last.filter(|_| status.page().is_ok_and(|it| it.has_quorum && it.primary_id != it.node_id))
    else {
        return;
    };
    let server = status.server().map_or(u64::MAX, |it| it.started_unix_ms);
    let events = daemon.history.latest(usize::MAX);
    for amendment in settlement::of(last, &events, daemon.started_unix_ms.min(server)) {
        tell(daemon, last.epoch, amendment);
    }
}

/// On a new primary, reviews the entry about its promotion once. `reviewed` is the last such epoch.
pub fn review(Collector { daemon, .. }: &Collector, status: &Status, reviewed: &mut u64) {
    let last = status.snapshot.moves.last().filter(|it| {
        it.to_id == status.snapshot.node_id
            && it.epoch > *reviewed
            && it.unix_ms > daemon.started_unix_ms
    });
    if let Some((last, server)) = last.zip(status.server().ok())
        && settlement::doubt(last, &server.waivers).is_none_or(|it| tell(daemon, last.epoch, it))
    {
        *reviewed = last.epoch;
    }
}

fn tell(daemon: &Daemon, epoch: u64, amendment: Amendment) -> bool {
    let request = AdminRequest::Amend { epoch, amendment }.into();
    matches!(local::ask(&daemon.current_pgraft_conf().data_dir, &request, TIMEOUT), Ok(Ok(_)))
}
