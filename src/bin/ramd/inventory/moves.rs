//! Tells the log what only a former primary knows about its replacement.

use std::time::Duration;

use pgraft::cluster::AdminRequest;
use pgraft::node::host::local;

use super::Collector;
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
        let request = AdminRequest::Amend { epoch: last.epoch, amendment }.into();
        let _ = local::ask(&daemon.current_pgraft_conf().data_dir, &request, TIMEOUT);
    }
}
