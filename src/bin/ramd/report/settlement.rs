//! What the ramds can add to the entry about a change of the primary.

use pgraft::cluster::{self, Amendment, Cause};

use crate::model::event::{Event, Occurrence};
use crate::model::moves::{Loss, Move};

/// The clocks of two machines may differ by so much.
const SKEW_MS: u64 = 60_000;

/// `events` are those of its ramd. `running_since_ms` is the start of that ramd or of its server,
/// whichever was first.
pub fn of(change: &Move, events: &[Event], running_since_ms: u64) -> Vec<Amendment> {
    let cause = match running_since_ms < change.unix_ms {
        true => Cause::CutOff,
        false => Cause::MachineDown,
    };
    let cause = (change.cause == Some(Cause::Silence)).then_some(Amendment::Cause(cause));
    cause.into_iter().chain(loss(change, events).map(Amendment::Loss)).collect()
}

/// The leader knows only of the commits that have waited for a standby. If `waivers` let others do
/// without, only the former primary can tell, unless it has sent all its WAL.
pub fn doubt(change: &Move, waivers: &[String]) -> Option<Amendment> {
    let is_orderly = matches!(change.cause, Some(Cause::Switchover | Cause::NoLogins));
    (change.loss == Loss::Nothing && !is_orderly && !waivers.is_empty())
        .then_some(Amendment::Loss(cluster::Loss::Unknown))
}

/// The loss, if the repair that made a standby of this server has shown another one.
fn loss(change: &Move, events: &[Event]) -> Option<cluster::Loss> {
    let has_role = |it: &Event, role| match it.value {
        Occurrence::Role { is_standby, .. } => is_standby == role,
        _ => false,
    };
    let repair = events[events.iter().rposition(|it| has_role(it, false))?..].iter();
    let repair = repair.take_while(|it| !has_role(it, true));
    let count = repair.filter(|it| it.unix_ms + SKEW_MS >= change.unix_ms).find_map(|it| {
        match it.value {
            // These had no answer, if the next primary has all that the standbys had confirmed.
            Occurrence::Unacknowledged { .. } if change.loss == Loss::Nothing => Some(0),
            Occurrence::Unacknowledged { transactions: count @ 1.., .. }
            | Occurrence::Done { transactions: count @ 1.., .. } => Some(count),
            Occurrence::Done { loses_nothing: true, .. } => Some(0),
            _ => None,
        }
    })?;
    match count {
        0 => (change.loss != Loss::Nothing).then_some(cluster::Loss::Nothing),
        _ => {
            (change.lost_transactions != Some(count)).then_some(cluster::Loss::Transactions(count))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::event::Kind;

    fn event(value: Occurrence) -> Event {
        let [name, detail, outcome] = Default::default();
        Event {
            unix_ms: 1000,
            kind: Kind::Action,
            name,
            detail,
            outcome,
            duration_ms: 0,
            count: 1,
            value,
        }
    }

    #[test]
    fn only_the_repair_of_the_former_primary_settles_its_loss() {
        use cluster::Loss::{Nothing, Transactions};
        let of_word = |word| match word {
            "primary" | "standby" => {
                Occurrence::Role { was_standby: None, is_standby: word == "standby", timeline: 1 }
            }
            "waiting" => Occurrence::Unacknowledged { result: String::new(), transactions: 2 },
            _ => Occurrence::Done {
                result: String::new(),
                loses_nothing: word == "whole",
                transactions: if word == "saved" { 3 } else { 0 },
            },
        };
        for (words, known, expected) in [
            ("primary", Loss::Unknown, None),
            ("primary start whole standby", Loss::Unknown, Some(Nothing)),
            ("primary whole", Loss::Nothing, None),
            ("primary saved rewind standby", Loss::Some, Some(Transactions(3))),
            ("primary saved", Loss::Nothing, Some(Transactions(3))),
            ("primary waiting", Loss::Nothing, None),
            ("primary waiting", Loss::Unknown, Some(Transactions(2))),
            ("primary rewind standby whole", Loss::Unknown, None),
            ("primary saved standby primary", Loss::Unknown, None),
        ] {
            let events = Vec::from_iter(words.split(' ').map(of_word).map(event));
            assert_eq!(
                loss(&Move { loss: known, ..Move::default() }, &events),
                expected,
                "{words}"
            );
        }
    }

    #[test]
    fn commits_that_do_not_wait_make_the_loss_of_a_failover_unknown() {
        for (cause, waivers, is_doubted) in
            [(Cause::Crash, 0, false), (Cause::Crash, 1, true), (Cause::Switchover, 1, false)]
        {
            let change = Move { cause: Some(cause), loss: Loss::Nothing, ..Move::default() };
            assert_eq!(
                doubt(&change, &vec![String::new(); waivers]).is_some(),
                is_doubted,
                "{cause:?}"
            );
        }
    }

    #[test]
    fn a_silent_node_tells_whether_it_has_been_running() {
        let silent = Move { cause: Some(Cause::Silence), unix_ms: 1000, ..Move::default() };
        assert_eq!(of(&silent, &[], 999), [Amendment::Cause(Cause::CutOff)]);
        assert_eq!(of(&silent, &[], 1001), [Amendment::Cause(Cause::MachineDown)]);
        assert_eq!(of(&Move { cause: Some(Cause::Crash), ..silent }, &[], 999), []);
    }
}
