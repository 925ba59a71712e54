//! Starts, stops and restarts the servers of one or all nodes. Each ramd controls only its own
//! server, so the requests go to the nodes themselves.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use super::client::{Client, find};
use super::{Exit, Failure, How, Servers, change, output, print};
use crate::base::threads;
use crate::model::change::{Change, Command, DRAIN_PATH};
use crate::model::cluster::Cluster;
use crate::model::member::{Member, State};

const URL_TIMEOUT: Duration = Duration::from_secs(2);
/// A drain ends a second after its last request.
const DRAIN_INTERVAL: Duration = Duration::from_millis(100);
pub const POLL_INTERVAL: Duration = Duration::from_millis(300);

impl Servers {
    pub(super) fn run(&self, command: Command) -> Result<Exit, Failure> {
        match &self.target.node {
            Some(node) => one(&self.how, command, node),
            None => all(&self.how, command),
        }
    }
}

pub fn one(how: &How, command: Command, node: &str) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?;
    control(how, &client, find(&client.cluster()?, node)?, command)
}

/// A client of the member's own ramd. The others do not know its URL at once after its start.
pub fn client_of(client: &Client, member: &Member) -> Result<Client, Failure> {
    let deadline = Instant::now() + URL_TIMEOUT;
    let mut url = member.api_url.clone();
    while url.is_none() && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
        url = client.cluster()?.member(member.id).and_then(|now| now.api_url.clone());
    }
    let url = url.as_deref().ok_or_else(|| {
        Failure::new(Exit::NoAnswer, format!("the ramd of {} does not answer", member.name))
            .hint("Start it, check the network between the nodes, or give its URL with --url.")
    })?;
    Ok(client.only(url))
}

pub fn control(
    how: &How,
    client: &Client,
    member: &Member,
    command: Command,
) -> Result<Exit, Failure> {
    // First check that ramd answers. If it hangs, it would execute the command much later.
    let own = client_of(client, member)?;
    own.answers()?;
    how.request_at(&own, Change::Server { command, node: member.id.to_string() })
}

/// The primary is started first, and stopped last.
fn all(how: &How, command: Command) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?;
    let cluster = client.cluster()?;
    if command != Command::Stop {
        return in_order(how, &client, &cluster, command);
    }
    // Otherwise, the primary would go on without its standbys, or a standby would take over.
    for member in cluster.members.iter().filter(|it| it.is_up()) {
        let stop = Change::Server { command, node: member.id.to_string() };
        change::dry_run(&client_of(&client, member)?, &stop)?;
    }
    if !how.mode.dry_run && !how.mode.yes {
        change::confirm("stop all servers")?;
    }
    let stop = || in_order(&how.confirmed(how.may_destroy), &client, &cluster, command);
    match cluster.members.iter().find(|it| it.is_primary() && it.is_up() && !how.mode.dry_run) {
        Some(primary) => while_drained(client_of(&client, primary)?, stop),
        None => stop(),
    }
}

/// Holds the new transactions of the `primary` during `work`. Their commits would wait for the
/// stopped standbys, and their clients would never learn the outcome.
fn while_drained(
    primary: Client,
    work: impl FnOnce() -> Result<Exit, Failure>,
) -> Result<Exit, Failure> {
    // An error is no reason to keep the servers running. ramd 1.3 does not know this request.
    let drain = move || drop(primary.post(DRAIN_PATH, &json!({})));
    drain();
    let (_working, ended) = channel::<()>();
    threads::spawn("pgraftctl drain", move || {
        while ended.recv_timeout(DRAIN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            drain();
        }
    })?;
    work()
}

fn in_order(
    how: &How,
    client: &Client,
    cluster: &Cluster,
    command: Command,
) -> Result<Exit, Failure> {
    let is_primary = |member: &Member| Some(member.id) == cluster.primary_id;
    let mut failure = None;
    let mut order: Vec<&Member> = cluster.members.iter().collect();
    // A standby under repair comes first, so that no server is stopped if its ramd refuses.
    order.sort_by_key(|it| (is_primary(it) != (command == Command::Start), it.repair.is_none()));
    for member in order {
        let is_stopped = member.state == State::Stopped;
        // Without its ramd, a server that is not known to run may be stopped, too.
        let runs = !is_stopped && (member.is_up() || member.api_url.is_some());
        if command == Command::Start && runs && !member.is_stopping {
            continue;
        }
        notice!("{}:", member.name);
        // No standby is left that could take over, whatever the last reports say.
        let stays = command == Command::Stop && is_primary(member) && failure.is_none();
        if stays && how.mode.dry_run && !is_stopped {
            output::changed(true);
            print(&format!("this would stop the server of {} last\n", member.name));
            continue;
        }
        let how = if stays { &how.confirmed(true) } else { how };
        if let Err(error) = control(how, client, member, command) {
            notice!("{error}");
            if command == Command::Stop && error.exit == Exit::Refused {
                // ramd refuses to stop a server that a user has stopped before.
                if is_stopped && member.repair.is_none() {
                    continue;
                }
                // Otherwise, this server would take over.
                return Err(Failure::new(error.exit, "the remaining servers were not stopped"));
            }
            failure = Some(Failure::new(error.exit, "not all servers were changed"));
        }
    }
    failure.map_or(Ok(Exit::Success), Err)
}

/// Cancels the planned switchovers. Each ramd may have a plan of its own.
pub fn cancel(how: &How) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?;
    let mut outcome = Ok(Exit::Success);
    for Member { name, api_url, .. } in client.cluster()?.members {
        match api_url.map(|url| how.request_at(&client.only(&url), Change::Cancel {})) {
            Some(Ok(_)) => {}
            Some(Err(failure)) if failure.exit != Exit::NoAnswer => return Err(failure),
            _ => {
                let message = format!("the ramd of {name} does not answer, and may have a plan");
                outcome =
                    Err(Failure::new(Exit::NoAnswer, message)
                        .hint("Repeat the command when it runs."));
            }
        }
    }
    outcome
}

pub fn cancel_copy(how: &How, node: &str) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?;
    let own = client_of(&client, find(&client.cluster()?, node)?)?;
    how.request_at(&own, Change::CancelCopy {})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::tests::{answers, client};
    use serde_json::json;

    #[test]
    fn a_ramd_that_has_just_started_is_found() {
        let cluster = |url: serde_json::Value| json!({ "members": [{ "id": 2, "api_url": url }] });
        let later = json!("http://db2:8008");
        let url = answers([json!(null), json!(null), later].map(cluster).into());
        let client = client(vec![url]);
        let before = client.cluster().unwrap();
        assert!(client_of(&client, &before.members[0]).is_ok());
    }
}
