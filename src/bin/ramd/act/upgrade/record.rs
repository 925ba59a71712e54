//! Reads and changes the record of the last major upgrade. Like that of a rolling restart, it needs
//! no server.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use pgraft::cluster::store::UPGRADE_KEY;
use pgraft::cluster::{AdminRequest, Done, FailureKind, Found, NodeRequest, Query, Read};
use pgraft::node::host::local;
use pgraft::repair::upgrade::{Event, Phase, Stage, Upgrade};
use pgraft::repair::{Cause, Fault};

use super::journal::Journal;
use super::refusal;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::observe::monitor::Monitor;
use crate::observe::page::Page;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(13);
/// The vote of a node passes to another process whenever its server stops or starts.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

fn busy(message: impl Into<String>) -> Error {
    Error::Refused(Fault::of(Cause::Busy, message))
}

fn ask(daemon: &Daemon, request: NodeRequest) -> Result<Done> {
    match local::ask(&daemon.current_pgraft_conf().data_dir, &request, ANSWER_TIMEOUT) {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(why)) if why.kind == FailureKind::WrongState => Err(refusal(why.message, &why.hint)),
        Ok(Err(why)) => Err(busy(why.message)),
        Err(error) => Err(busy(format!("pgraft does not answer: {error}"))),
    }
}

/// The highest timeline that the log has assigned.
pub(super) fn last_timeline(daemon: &Daemon) -> Result<u32> {
    Ok(ask(daemon, NodeRequest::LastTimeline)?.found.number().unwrap_or(0))
}

/// An election after the loss of a leader takes a second, but a leader hands over at once.
pub(super) fn lead(daemon: &Daemon) {
    if Page::of_stand_in(daemon.stand_in_page).is_some_and(|page| page.leader != page.node_id) {
        let _ = ask(daemon, NodeRequest::ForceElection); // it only saves time
    }
}

/// The record as this node has it, and its text. `consistent`: it has all committed changes.
fn read(daemon: &Daemon, consistent: bool) -> Result<(Upgrade, Option<String>)> {
    let query = Query::Get { key: UPGRADE_KEY.to_owned() };
    let Found::Value(Some(text)) = ask(daemon, Read { query, consistent }.into())?.found else {
        return Ok((Upgrade { phase: Phase::Aborted, ..Upgrade::default() }, None));
    };
    let record: Upgrade = serde_json::from_str(&text)
        .map_err(|error| refusal(format!("invalid record of an upgrade: {error}"), ""))?;
    let known = &mut daemon.upgrade().1;
    if known.as_ref().is_none_or(|known| known.serial < record.serial) {
        *known = Some(Arc::new(record.clone()));
    }
    Ok((record, Some(text)))
}

/// The latest record that this ramd has seen. It is read again if the node has applied more of the
/// log. After a start, a node first shows an old part, which does not count.
pub fn refresh(daemon: &Daemon, monitor: &Monitor) -> Option<Arc<Upgrade>> {
    let pages = monitor.read_page().into_iter().chain(Page::of_stand_in(daemon.stand_in_page));
    if let Some(applied) = pages.filter(|it| it.is_current()).map(|it| it.applied).max()
        && daemon.upgrade().0 != applied
        && read(daemon, false).is_ok()
    {
        daemon.upgrade().0 = applied;
    }
    daemon.upgrade().1.clone()
}

/// The record by which a node with this journal acts. If the node has missed the end of its
/// upgrade, the version from which the next one begins shows how that has ended.
pub(super) fn for_node(latest: Option<Arc<Upgrade>>, own: Option<&Journal>) -> Option<Upgrade> {
    let Some(own) = own.map(|journal| &journal.record) else { return latest.as_deref().cloned() };
    Some(match latest.filter(|latest| latest.serial > own.serial) {
        None => own.clone(),
        Some(latest) if latest.id == own.id => Upgrade::clone(&latest),
        Some(next) => {
            let phase = if next.from == own.from { Phase::Aborted } else { Phase::Finished };
            let mut ended = Upgrade { phase, serial: next.serial, ..own.clone() };
            (ended.needs_upkeep, ended.needs_backup) = (false, false);
            ended.members.values_mut().for_each(|member| member.stage = Stage::Cleaned);
            ended
        }
    })
}

/// Replaces the record by `next` of it, until that returns `None`. Returns the last record.
fn change(
    daemon: &Daemon,
    consistent: bool,
    next: impl Fn(&Upgrade) -> Result<Option<Upgrade>>,
) -> Result<Upgrade> {
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let attempt = || {
        let (now, text) = read(daemon, consistent)?;
        let Some(next) = next(&now)? else { return Ok(Some(now)) };
        let change = now.entry(&next, (text, serde_json::json!(next).to_string())).into();
        ask(daemon, AdminRequest::Upgrade { change }.into())?;
        let (after, _) = read(daemon, false)?;
        match after.serial > now.serial {
            true => Ok(Some(after).filter(|after| *after == next)),
            false => Err(busy("the log has refused the step of the upgrade")),
        }
    };
    loop {
        match attempt() {
            Ok(Some(record)) => return Ok(record),
            _ if daemon.is_exiting() => return Err(Error::Exiting),
            Ok(None) => {}
            Err(error) if error.cause() != Cause::Busy || Instant::now() >= deadline => {
                return Err(error);
            }
            Err(_) => sleep(RETRY_INTERVAL),
        }
    }
}

/// Applies an event to the upgrade with this id.
pub fn report(daemon: &Daemon, id: u64, event: &Event) -> Result<Upgrade> {
    let known = daemon.upgrade().1.as_ref().map_or(0, |it| it.serial);
    change(daemon, false, |now| match now.serial < known {
        true => Err(busy("this node has not applied its log yet")),
        false => Ok(now.after(event).filter(|_| now.id == id)),
    })
}

/// Begins an upgrade, unless it has begun.
pub fn begin(daemon: &Daemon, next: &Upgrade) -> Result<Upgrade> {
    change(daemon, true, |&Upgrade { serial, needs_backup, id, .. }| match serial == next.serial {
        _ if id == next.id => Ok(None),
        true => Ok(Some(Upgrade { serial: serial + 1, needs_backup, ..next.clone() })),
        false => Err(refusal("another upgrade has begun", "See `pgraftctl upgrade status`.")),
    })
}
