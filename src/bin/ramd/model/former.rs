//! What earlier versions have written, or their clients read: the names that JSON fields had
//! before pgraft 1.0, and events that are only sentences.

use serde::Serialize;
use serde_json::Value;

use super::event::{Event, Kind, NO_LOSS, Occurrence};

/// The former name of `name` in events and operations.
const WHAT: (&str, &str) = ("name", "what");
/// The former names of other fields.
const FIELDS: [(&str, &str); 8] = [
    ("reported_by", "told_by"),
    ("outdated", "stale"),
    ("activity", "doing"),
    ("detail", "why"),
    ("duration_ms", "took_ms"),
    ("count", "times"),
    ("requester", "who"),
    ("started_unix_ms", "began_unix_ms"),
];

/// The JSON of a value, with the former names beside the present ones.
pub fn with_names(value: impl Serialize) -> Value {
    let mut json = serde_json::json!(value);
    add_names(&mut json);
    json
}

fn add_names(json: &mut Value) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(add_names),
        Value::Object(fields) => {
            fields.values_mut().for_each(add_names);
            let has_what = fields.contains_key("detail") || fields.contains_key("requester");
            let what = has_what.then_some(WHAT);
            for (name, former) in FIELDS.into_iter().chain(what) {
                if let Some(value) = fields.get(name).cloned() {
                    fields.insert(former.to_owned(), value);
                }
            }
        }
        _ => {}
    }
}

/// Gives the fields of an event their present names.
pub fn replace_names(event: &mut Value) {
    let Value::Object(fields) = event else { return };
    for (name, former) in FIELDS.into_iter().chain([WHAT]) {
        if let Some(value) = fields.remove(former) {
            fields.entry(name).or_insert(value);
        }
    }
}

impl Event {
    /// Reads the value of an event from its sentences, if it has none.
    pub fn with_value(mut self) -> Event {
        if self.value == Occurrence::Unknown {
            self.value = value_of(&self).unwrap_or_default();
        }
        self
    }
}

/// Changes of the role and of the leader are left out, because nothing depends on them.
fn value_of(event: &Event) -> Option<Occurrence> {
    if event.kind == Kind::Action {
        let Some(result) = event.outcome.strip_prefix("ok") else {
            return Some(Occurrence::Failed);
        };
        let result = result.trim_start_matches(", ");
        let (loses_nothing, result) =
            (result.ends_with(NO_LOSS), result.trim_end_matches(NO_LOSS).into());
        return Some(Occurrence::Done { result, loses_nothing });
    }
    let (text, (from, to)) =
        (event.detail.clone(), event.detail.split_once(" -> ").unwrap_or_default());
    let node = |text: &str| text.strip_prefix("node ")?.parse().ok();
    let state = |name: &str| serde_json::from_value(name.into()).ok();
    Some(match event.name.as_str() {
        "postgres" => {
            let (to, reason) = to.split_once(": ").unwrap_or((to, ""));
            Occurrence::Postgres { from: state(from)?, to: state(to)?, reason: reason.into() }
        }
        "primary" => Occurrence::Primary { from: node(from), to: node(to)?, was_announced: false },
        "silent" => Occurrence::Silent { node: node(&text)? },
        "answers" => Occurrence::Answers { node: node(&text)? },
        "failover" => Occurrence::Failover { paused: text == "paused" },
        "writes" => Occurrence::Writes { text },
        "settings" => Occurrence::Settings { text },
        "site" => Occurrence::Site { text },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// ramds read the events of each other from the API.
    #[test]
    fn an_event_with_both_names_is_read() {
        let sample = include_str!("../../../../tests/released/1.3/history.jsonl");
        let event: Event = serde_json::from_str(sample.lines().next().unwrap()).unwrap();
        let body = with_names(&event);
        assert_eq!(body["what"], "postgres");
        assert_eq!(serde_json::from_value::<Event>(body).unwrap(), event);
    }

    #[test]
    fn events_and_the_reporter_keep_their_former_names() {
        let mut body = json!({
            "reported_by": { "name": "db1", "outdated": null },
            "events": [{ "name": "stop", "detail": "requested", "duration_ms": 3, "count": 1 }],
        });
        add_names(&mut body);
        assert_eq!(body["told_by"], json!({ "name": "db1", "outdated": null, "stale": null }));
        let event = &body["events"][0];
        assert_eq!([&event["what"], &event["why"]], ["stop", "requested"]);
        assert_eq!([&event["took_ms"], &event["times"]], [3, 1]);
    }
}
