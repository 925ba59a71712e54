//! The history of the cluster in plain words: the changes of the primary, which the Raft log has,
//! and the events of all ramds.

use std::collections::{BTreeMap, BTreeSet};

use pgraft::repair::policy::ServerState;
use serde_json::json;

use crate::base::clock::iso8601;
use crate::model::event::{Event, Moment, Mood, Occurrence, UNACKNOWLEDGED};
use crate::model::moves::{Loss, Move};

/// The events of an outage may be so far outside of its measured time. Each ramd has its own clock,
/// and looks at its server once a second.
const MARGIN_MS: u64 = 5000;
/// A ramd records the end of an outage so much later at most.
const PROBE_MS: u64 = 1000;
/// A node that was down sees a change of settings later.
const SETTINGS_SEEN_MS_MAX: u64 = 24 * 3_600_000;

/// An event and the node whose ramd recorded it.
pub type NodeEvent = (u32, Event);

/// Tells what happened, oldest first. `names` are those of the members.
pub fn tell(
    mut events: Vec<NodeEvent>,
    moves: &[Move],
    names: &BTreeMap<u32, String>,
) -> Vec<Moment> {
    events.sort_by_key(|(_, event)| event.unix_ms);
    let mut teller = Teller { names: names.clone(), ..Teller::default() };
    // A member that was removed since still has its name in the history.
    for it in moves {
        teller.names.entry(it.from_id).or_insert_with(|| it.from.clone());
    }
    let of_event = |(node, event): NodeEvent| {
        let (mood, text) = teller.tell(node, &event)?;
        let is_told = moves.iter().any(|it| is_part_of(it, node, &event));
        let Event { unix_ms, name: kind, value, .. } = event;
        let (time, node_id, value) = (iso8601(unix_ms), Some(node), json!(value));
        (!is_told).then_some(Moment { unix_ms, time, mood, text, kind, node_id, value })
    };
    let mut all =
        Vec::from_iter(moves.iter().map(of_move).chain(events.into_iter().filter_map(of_event)));
    all.sort_by_key(|moment| moment.unix_ms);
    all
}

fn of_move(it: &Move) -> Moment {
    Moment {
        unix_ms: it.unix_ms,
        time: iso8601(it.unix_ms),
        mood: if it.loss == Loss::Nothing { Mood::Good } else { Mood::Bad },
        text: format!("{}; {}; {}", it.event(), it.outage(), it.losses()),
        kind: "move".to_owned(),
        node_id: None,
        value: json!(it),
    }
}

/// Whether the entry in the log tells what this event does.
fn is_part_of(it: &Move, node: u32, event: &Event) -> bool {
    let distance_ms = it.unix_ms.abs_diff(event.unix_ms);
    let is_then = distance_ms <= it.outage_ms.unwrap_or(0) + MARGIN_MS;
    match event.value {
        Occurrence::Primary { .. } => event.unix_ms + MARGIN_MS >= it.unix_ms,
        // Another outage may follow at once.
        Occurrence::Writes { .. } => distance_ms <= it.outage_ms.unwrap_or(0) + PROBE_MS,
        Occurrence::Silent { node } => is_then && node == it.from_id,
        Occurrence::Postgres { from: ServerState::Running, .. } => is_then && node == it.from_id,
        _ => false,
    }
}

#[derive(Default)]
struct Teller {
    names: BTreeMap<u32, String>,
    primary: Option<u32>,
    paused: Option<bool>,
    /// Servers that are down, and since when.
    down: BTreeMap<u32, u64>,
    /// Nodes that do not answer the leader.
    silent: BTreeSet<u32>,
    /// When each change of settings or roles was told, and which nodes have recorded it since.
    settings: BTreeMap<String, (u64, BTreeSet<u32>)>,
}

impl Teller {
    fn name(&self, node: u32) -> String {
        self.names.get(&node).cloned().unwrap_or_else(|| format!("node {node}"))
    }

    fn tell(&mut self, node: u32, event: &Event) -> Option<(Mood, String)> {
        let name = self.name(node);
        match event.value {
            Occurrence::Done { ref result, loses_nothing, .. } => {
                done(&name, event, result, loses_nothing)
            }
            Occurrence::Unacknowledged { ref result, .. } => Some((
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
            Occurrence::Primary { from: Some(from), to, .. }
                if self.primary.replace(to) != Some(to) =>
            {
                Some((Mood::Good, format!("{} took over from {}", self.name(to), self.name(from))))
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
        | "detach_site" | "drill_site" | "restart_all" | "cancel_restart" | "acknowledge" => {
            (Mood::Neutral, format!("{name}: {}", event.detail))
        }
        // Others show as changes.
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::event::{Kind, NO_LOSS};
    use pgraft::cluster::Cause;

    /// As ramd 1.2 has recorded it.
    fn event(unix_ms: u64, kind: Kind, name: &str, detail: &str, outcome: &str) -> Event {
        let (name, detail, outcome) = (name.into(), detail.into(), outcome.into());
        let value = Occurrence::Unknown;
        Event { unix_ms, kind, name, detail, outcome, duration_ms: 50, count: 1, value }
            .with_value()
    }

    fn outage() -> Vec<NodeEvent> {
        let change = |at, name: &str, detail: &str| event(at, Kind::Change, name, detail, "");
        let with = |at, value| Event { value, ..change(at, "", "") };
        vec![
            (2, change(150, "primary", "unknown -> node 1")),
            (1, change(61_000, "postgres", "running -> stopped")),
            (2, with(61_200, Occurrence::Silent { node: 1 })),
            (2, change(61_300, "primary", "node 1 -> node 2")),
            (3, change(61_400, "primary", "node 1 -> node 2")),
            (2, with(62_000, Occurrence::Writes { text: "no writes".into() })),
            (1, event(63_000, Kind::Action, "rewind", "", &format!("ok, from node 2{NO_LOSS}"))),
            (1, change(63_500, "postgres", "stopped -> running")),
        ]
    }

    fn told(events: Vec<NodeEvent>, moves: &[Move]) -> Vec<Moment> {
        tell(events, moves, &[(1, "db1".to_owned()), (2, "db2".to_owned())].into())
    }

    fn texts(moments: &[Moment]) -> Vec<&str> {
        moments.iter().map(|it| it.text.as_str()).collect()
    }

    #[test]
    fn a_failover_is_one_entry_with_its_cause_its_time_and_its_loss() {
        let (from, to) = ("db1".into(), "db2".into());
        let (cause, outage_ms, loss) = (Some(Cause::Crash), Some(300), Loss::Nothing);
        let it = Move {
            unix_ms: 61_300,
            from_id: 1,
            from,
            to,
            cause,
            outage_ms,
            loss,
            ..Move::default()
        };
        let moments = told(outage(), &[it]);
        let expected = [
            "db2 replaced db1, whose server had crashed; no commits for 0.3 s; no commit was lost",
            "db1 became a standby again by pg_rewind; no commit was lost",
            "db1 runs again, after 2.5 s",
        ];
        assert_eq!(texts(&moments), expected);
        assert_eq!((&*moments[0].kind, &moments[0].value["cause"]), ("move", &json!("crash")));
        assert_eq!((&*moments[1].kind, moments[1].node_id), ("rewind", Some(1)));
    }

    #[test]
    fn a_failover_that_the_log_does_not_have_is_told_from_the_events() {
        let expected =
            ["db1 stopped", "db1 does not answer", "db2 took over from db1", "no writes"];
        assert_eq!(texts(&told(outage(), &[]))[..4], expected);
    }

    #[test]
    fn saved_commits_and_failures_are_told() {
        let action = |name: &str, outcome: &str| (1, event(1, Kind::Action, name, "why", outcome));
        let mut waiting = action("save_wal", "");
        waiting.1.value = Occurrence::Unacknowledged { result: "3".into(), transactions: 3 };
        let events =
            vec![action("save_wal", "ok, 3 transactions"), waiting, action("start", "no space")];
        let expected = [
            "db1 had commits that no other server has: 3 transactions",
            &format!("db1 had unconfirmed commits; {UNACKNOWLEDGED}: 3"),
            "db1: start failed: no space",
        ];
        assert_eq!(texts(&told(events, &[])), expected);
    }
}
