//! What a client without the token learns of events and operations: what has happened, when, and
//! whether it succeeded. Their texts may quote values of settings, or name databases and tables.

use crate::model::event::{Event, Kind, Occurrence};
use crate::model::operation::{Operation, State};

const DETAILS: &str = "the details need the token";

pub fn event(mut event: Event) -> Event {
    let hide = |text: &mut String| DETAILS.clone_into(text);
    // Without a wildcard, so that a new kind of event needs a decision.
    match &mut event.value {
        Occurrence::Done { result, .. } | Occurrence::Unacknowledged { result, .. } => hide(result),
        Occurrence::Settings { text } => *text = format!("a setting or role changed; {DETAILS}"),
        Occurrence::Postgres { reason, .. } => reason.clear(),
        Occurrence::Failed
        | Occurrence::Role { .. }
        | Occurrence::Primary { .. }
        | Occurrence::Leader { .. }
        | Occurrence::Silent { .. }
        | Occurrence::Answers { .. }
        | Occurrence::Failover { .. }
        | Occurrence::Writes { .. }
        | Occurrence::Site { .. }
        | Occurrence::Impaired { .. }
        | Occurrence::Guarantee { .. }
        | Occurrence::Unknown => {}
    }
    (event.detail, event.outcome) = match event.kind {
        Kind::Change => (event.value.describe().1, String::new()),
        Kind::Action => {
            let outcome = if event.has_succeeded() { "ok" } else { DETAILS };
            (event.name.clone(), outcome.to_owned())
        }
    };
    event
}

pub fn operation(mut operation: Operation) -> Operation {
    operation.steps.clear();
    operation.hint.clear();
    operation.message = if operation.state == State::Running { "" } else { DETAILS }.to_owned();
    operation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_of_an_action_or_a_setting_remains() {
        let text = || "shop.orders".to_owned();
        for (kind, value) in [
            (
                Kind::Action,
                Occurrence::Done { result: text(), loses_nothing: false, transactions: 1 },
            ),
            (Kind::Action, Occurrence::Unacknowledged { result: text(), transactions: 1 }),
            (Kind::Action, Occurrence::Failed),
            (Kind::Action, Occurrence::Unknown),
            (Kind::Change, Occurrence::Settings { text: text() }),
            (Kind::Change, Occurrence::Unknown),
        ] {
            let (name, detail, outcome) = ("save_wal".to_owned(), text(), text());
            let full =
                Event { unix_ms: 1, kind, name, detail, outcome, duration_ms: 2, count: 1, value };
            let shown = event(full.clone());
            assert!(!format!("{shown:?}").contains("orders"), "{shown:?}");
            assert_eq!(shown.has_succeeded(), full.has_succeeded());
        }
    }
}
