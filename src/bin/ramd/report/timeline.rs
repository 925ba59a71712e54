//! The history of the cluster in plain words, from the events of all ramds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use pgraft::repair::policy::ServerState;

use crate::base::clock::iso8601;
use crate::model::event::{Event, Moment, Mood, Occurrence, UNACKNOWLEDGED};

/// An outage that began longer ago is not the reason for a new primary.
const OUTAGE_MS_MAX: u64 = 60_000;
/// A ramd may see the end of its server this long after a standby has replaced it: the default of
/// `monitor_interval_ms`, and a margin.
const SEEN_LATE_MS_MAX: u64 = 1500;
/// A node that was down sees a change of settings later.
const SETTINGS_SEEN_MS_MAX: u64 = 24 * 3_600_000;
/// The first ramd may see a new primary this long after the end of the request for it.
const PRIMARY_SEEN_MS_MAX: u64 = 300;

/// An event and the node whose ramd recorded it.
pub type NodeEvent = (u32, Event);

/// Tells what happened, oldest first. `names` are those of the members.
pub fn tell(mut events: Vec<NodeEvent>, names: &BTreeMap<u32, String>) -> Vec<Moment> {
    events.sort_by_key(|(_, event)| event.unix_ms);
    let planned = Vec::from_iter(events.iter().filter_map(|(_, event)| planned_time(event)));
    forget_outdated_primaries(&mut events);
    put_outage_before_failover(&mut events, &planned);
    let mut teller = Teller {
        names,
        planned,
        primary: None,
        paused: None,
        down: BTreeMap::new(),
        silent: BTreeSet::new(),
        settings: BTreeMap::new(),
    };
    let moment = |(node, event): NodeEvent| {
        let (mood, text) = teller.tell(node, &event)?;
        Some(Moment { unix_ms: event.unix_ms, time: iso8601(event.unix_ms), mood, text })
    };
    events.into_iter().filter_map(moment).collect()
}

/// The time in which a new primary is a requested one, if the event shows such a request.
fn planned_time(event: &Event) -> Option<RangeInclusive<u64>> {
    let is_change = event.name == "switchover" || event.name == "failover";
    let before_ms = match event.value {
        Occurrence::Primary { was_announced: true, .. } => PRIMARY_SEEN_MS_MAX,
        _ if is_change && event.has_succeeded() => event.duration_ms,
        _ => return None,
    };
    let at = event.unix_ms;
    Some(at.saturating_sub(before_ms)..=at.saturating_add(PRIMARY_SEEN_MS_MAX))
}

/// A node that starts records the primary in its old log before it learns of the present one.
fn forget_outdated_primaries(events: &mut [NodeEvent]) {
    let mut present = None;
    for at in 0..events.len() {
        let (node, Event { value: Occurrence::Primary { from, to, .. }, .. }) = events[at] else {
            continue;
        };
        let next = events[at + 1..].iter().find_map(|(other, event)| match event.value {
            Occurrence::Primary { to, .. } if *other == node => Some(to),
            _ => None,
        });
        if from.is_none() && present.is_some() && next == present {
            events[at].1.value = Occurrence::Unknown;
        } else {
            present = Some(to);
        }
    }
}

/// Corrects the time of outages that a ramd has seen after the failover.
fn put_outage_before_failover(events: &mut [NodeEvent], planned: &[RangeInclusive<u64>]) {
    let failover = |(_, event): &NodeEvent| {
        let Occurrence::Primary { from: Some(from), .. } = event.value else { return None };
        let is_planned = planned.iter().any(|times| times.contains(&event.unix_ms));
        (!is_planned).then_some((from, event.unix_ms))
    };
    let failovers: Vec<(u32, u64)> = events.iter().filter_map(failover).collect();
    for (from, at) in failovers {
        let mut next = events.iter_mut().filter(|(node, event)| {
            *node == from
                && matches!(event.value, Occurrence::Postgres { .. })
                && event.unix_ms >= at
        });
        // If the outage was seen before, the server starts next.
        if let Some((_, event)) = next.next()
            && let Occurrence::Postgres { from: ServerState::Running, .. } = event.value
            && event.unix_ms < at + SEEN_LATE_MS_MAX
        {
            event.unix_ms = at;
        }
    }
    events.sort_by_key(|(_, event)| {
        (event.unix_ms, matches!(event.value, Occurrence::Primary { .. }))
    });
}

struct Teller<'a> {
    names: &'a BTreeMap<u32, String>,
    /// The times of requested switchovers and failovers.
    planned: Vec<RangeInclusive<u64>>,
    primary: Option<u32>,
    paused: Option<bool>,
    /// Servers that are down, and since when.
    down: BTreeMap<u32, u64>,
    /// Nodes that do not answer the leader.
    silent: BTreeSet<u32>,
    /// When each change of settings or roles was told, and which nodes have recorded it since.
    settings: BTreeMap<String, (u64, BTreeSet<u32>)>,
}

impl Teller<'_> {
    fn name(&self, node: u32) -> String {
        self.names.get(&node).cloned().unwrap_or_else(|| format!("node {node}"))
    }

    fn tell(&mut self, node: u32, event: &Event) -> Option<(Mood, String)> {
        let name = self.name(node);
        match event.value {
            Occurrence::Done { ref result, loses_nothing } => {
                done(&name, event, result, loses_nothing)
            }
            Occurrence::Unacknowledged { ref result } => Some((
                Mood::Neutral,
                format!("{name} had unconfirmed commits; {UNACKNOWLEDGED}: {result}"),
            )),
            Occurrence::Failed => {
                let count = Some(event.count).filter(|count| *count > 1);
                let times = count.map_or(String::new(), |count| format!(" {count} times"));
                Some((
                    Mood::Bad,
                    format!("{name}: {} failed{times}: {}", event.name, event.outcome),
                ))
            }
            // Every node records a new primary. The first one counts.
            Occurrence::Primary { to, .. } => {
                let from = self.primary.replace(to).filter(|from| *from != to)?;
                Some(self.new_primary(from, to, event.unix_ms))
            }
            Occurrence::Failover { paused } if self.paused.replace(paused) != Some(paused) => {
                Some((Mood::Neutral, format!("automatic failover was {}", event.detail)))
            }
            Occurrence::Silent { node } if self.silent.insert(node) => {
                Some((Mood::Bad, format!("{} does not answer", self.name(node))))
            }
            Occurrence::Answers { node } if self.silent.remove(&node) => {
                Some((Mood::Good, format!("{} answers again", self.name(node))))
            }
            Occurrence::Site { ref text } => {
                Some((Mood::Neutral, format!("{name} found that {text}")))
            }
            // All nodes record each change, so it is shown once. The same text from the same node
            // is a new change.
            Occurrence::Settings { ref text } => {
                let (since, nodes) = self.settings.entry(text.clone()).or_default();
                let is_new = !nodes.insert(node) || event.unix_ms > *since + SETTINGS_SEEN_MS_MAX;
                if is_new {
                    (*since, *nodes) = (event.unix_ms, [node].into());
                }
                is_new.then(|| (Mood::Neutral, text.clone()))
            }
            Occurrence::Impaired { ref text } => {
                Some((Mood::Bad, format!("{name} is impaired: {text}")))
            }
            Occurrence::Guarantee { holds: false } => {
                Some((Mood::Bad, format!("{name} acknowledges commits without any standby")))
            }
            Occurrence::Guarantee { holds: true } => {
                Some((Mood::Good, format!("standbys confirm the commits of {name}")))
            }
            Occurrence::Writes { ref text } => Some((Mood::Bad, text.clone())),
            Occurrence::Postgres { to: ServerState::Running, .. } => {
                let since = self.down.remove(&node)?;
                let seconds = event.unix_ms.saturating_sub(since) as f64 / 1000.0;
                Some((Mood::Good, format!("{name} runs again, after {seconds:.1} s")))
            }
            Occurrence::Postgres { from: ServerState::Running, to, .. } => {
                self.down.insert(node, event.unix_ms);
                let how = match to {
                    ServerState::Stopped => "stopped",
                    ServerState::Hung => "stopped responding",
                    _ => "accepts no connections",
                };
                Some((Mood::Bad, format!("{name} {how}")))
            }
            _ => None,
        }
    }

    fn new_primary(&self, from: u32, to: u32, at: u64) -> (Mood, String) {
        let (old, new) = (self.name(from), self.name(to));
        if self.planned.iter().any(|times| times.contains(&at)) {
            return (Mood::Good, format!("{new} took over from {old}, as requested"));
        }
        // An outage that was seen late has no known start.
        let since =
            self.down.get(&from).filter(|since| (1..OUTAGE_MS_MAX).contains(&(at - **since)));
        // The clocks of two nodes allow no finer figure.
        let after = match since.map(|since| at - since) {
            None => String::new(),
            Some(..300) => ", within 0.3 s".to_owned(),
            Some(ms) => format!(", {:.1} s after it went down", ms as f64 / 1000.0),
        };
        (Mood::Good, format!("{new} replaced {old} as the primary{after}"))
    }
}

/// Tells a successful action of the node with this name.
fn done(name: &str, event: &Event, result: &str, loses_nothing: bool) -> Option<(Mood, String)> {
    let lost = if loses_nothing { "; no commit was lost" } else { "" };
    Some(match event.name.as_str() {
        "save_wal" => (Mood::Bad, format!("{name} had commits that no other server has: {result}")),
        "rewind" => (Mood::Good, format!("{name} became a standby again by pg_rewind{lost}")),
        "demote" => (Mood::Good, format!("{name} became a standby again without a rewind{lost}")),
        "clone" => (Mood::Good, format!("{name} received a new copy of the primary{lost}")),
        "start" | "stop" | "restart" | "reload" => {
            (Mood::Neutral, format!("{name}: {} ({})", event.name, event.detail))
        }
        "add_node" | "remove_node" | "join" | "set_settings" | "promote_site" | "demote_site"
        | "detach_site" => (Mood::Neutral, format!("{name}: {}", event.detail)),
        // Others show as changes.
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::event::{Kind, NO_LOSS};

    /// As ramd 1.2 has recorded it.
    fn event(unix_ms: u64, kind: Kind, name: &str, detail: &str, outcome: &str) -> Event {
        let (name, detail, outcome) = (name.into(), detail.into(), outcome.into());
        let value = Occurrence::Unknown;
        Event { unix_ms, kind, name, detail, outcome, duration_ms: 50, count: 1, value }
            .with_value()
    }

    fn told(events: &[(u32, Event)]) -> Vec<String> {
        let names = [(1, "db1".to_owned()), (2, "db2".to_owned())].into();
        tell(events.to_vec(), &names).into_iter().map(|moment| moment.text).collect()
    }

    #[test]
    fn a_failover_is_told_once_with_its_duration_and_loss() {
        let change = |at, name: &str, detail: &str| event(at, Kind::Change, name, detail, "");
        let action = |at, name: &str, outcome: &str| event(at, Kind::Action, name, "why", outcome);
        let mut events = vec![
            (1, change(100, "primary", "unknown -> node 1")),
            (2, change(150, "primary", "unknown -> node 1")),
            (1, change(1000, "postgres", "running -> stopped")),
            (2, change(1300, "primary", "node 1 -> node 2")),
            (3, change(1400, "primary", "node 1 -> node 2")),
            (1, action(2000, "rewind", &format!("ok, from node 2{NO_LOSS}"))),
            (1, change(2500, "postgres", "stopped -> running")),
            // Its log is older than the failover.
            (1, change(1500, "primary", "unknown -> node 1")),
            (1, change(1600, "primary", "node 1 -> node 2")),
        ];
        let expected = [
            "db1 stopped",
            "db2 replaced db1 as the primary, 0.3 s after it went down",
            "db1 became a standby again by pg_rewind; no commit was lost",
            "db1 runs again, after 1.5 s",
        ];
        assert_eq!(told(&events), expected);
        events[5].1 = action(2000, "rewind", "ok, from node 2");
        events.push((1, action(1900, "save_wal", "ok, 3 transactions in t; WAL saved in \"x\"")));
        let told = told(&events);
        assert!(told[2].starts_with("db1 had commits that no other server has: 3 transactions"));
        assert_eq!(told[3], "db1 became a standby again by pg_rewind");
        events[9].1.value = Occurrence::Unacknowledged { result: "3 transactions".into() };
        let expected = format!("db1 had unconfirmed commits; {UNACKNOWLEDGED}: 3 transactions");
        assert_eq!(self::told(&events)[2], expected);
    }

    #[test]
    fn the_end_of_the_primary_is_told_before_its_replacement() {
        let change = |at, name: &str, detail: &str| event(at, Kind::Change, name, detail, "");
        let events = [
            (1, change(100, "primary", "unknown -> node 1")),
            (2, change(1000, "primary", "node 1 -> node 2")),
            (3, change(1010, "primary", "node 1 -> node 2")),
            (1, change(1900, "postgres", "running -> stopped")),
            (1, change(2100, "postgres", "stopped -> running")),
            (1, change(2200, "postgres", "running -> stopped")),
        ];
        let expected = [
            "db1 stopped",
            "db2 replaced db1 as the primary",
            "db1 runs again, after 1.1 s",
            "db1 stopped",
        ];
        assert_eq!(told(&events), expected);
    }

    #[test]
    fn a_requested_switchover_is_not_an_outage() {
        let events = [
            (1, event(100, Kind::Change, "primary", "unknown -> node 1", "")),
            (3, event(980, Kind::Change, "primary", "node 1 -> node 2", "")),
            (3, event(1000, Kind::Action, "switchover", "move it", "ok")),
            (1, event(1100, Kind::Action, "start", "the server is down", "no space left")),
        ];
        let expected = ["db2 took over from db1, as requested", "db1: start failed: no space left"];
        assert_eq!(told(&events), expected);
    }
}
