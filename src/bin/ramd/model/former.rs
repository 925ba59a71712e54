//! Reads the history that earlier versions have stored: the names that fields had before pgraft
//! 1.0, and events that are only sentences.

use serde_json::Value;

use super::event::{Event, Kind, NO_LOSS, Occurrence};

/// The present and the former names of the fields of an event.
const FIELDS: [(&str, &str); 4] =
    [("name", "what"), ("detail", "why"), ("duration_ms", "took_ms"), ("count", "times")];

/// Gives the fields of an event their present names.
pub fn replace_names(event: &mut Value) {
    let Value::Object(fields) = event else { return };
    for (name, former) in FIELDS {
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
        return Some(Occurrence::Done { result, loses_nothing, transactions: 0 });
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
