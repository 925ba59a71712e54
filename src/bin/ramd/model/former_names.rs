//! JSON fields by the names that they had before pgraft 1.0: for scripts of that time, and in
//! history files.

use serde_json::Value;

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

/// Adds the former names beside the present ones.
pub fn add(json: &mut Value) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(add),
        Value::Object(fields) => {
            fields.values_mut().for_each(add);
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
pub fn replace(event: &mut Value) {
    let Value::Object(fields) = event else { return };
    for (name, former) in FIELDS.into_iter().chain([WHAT]) {
        if let Some(value) = fields.remove(former) {
            fields.entry(name).or_insert(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::model::event::{Event, Kind};
    use serde_json::json;

    /// ramds read the events of each other from the API.
    #[test]
    fn an_event_with_both_names_is_read() {
        let event = Event {
            unix_ms: 1,
            kind: Kind::Action,
            name: "stop".to_owned(),
            detail: "requested".to_owned(),
            outcome: "ok".to_owned(),
            duration_ms: 3,
            count: 1,
        };
        let mut body = json!(event);
        super::add(&mut body);
        assert_eq!(body["what"], "stop");
        assert_eq!(serde_json::from_value::<Event>(body).unwrap(), event);
    }

    #[test]
    fn events_and_the_reporter_keep_their_former_names() {
        let mut body = json!({
            "reported_by": { "name": "db1", "outdated": null },
            "events": [{ "name": "stop", "detail": "requested", "duration_ms": 3, "count": 1 }],
        });
        super::add(&mut body);
        assert_eq!(body["told_by"], json!({ "name": "db1", "outdated": null, "stale": null }));
        let event = &body["events"][0];
        assert_eq!([&event["what"], &event["why"]], ["stop", "requested"]);
        assert_eq!([&event["took_ms"], &event["times"]], [3, 1]);
    }
}
