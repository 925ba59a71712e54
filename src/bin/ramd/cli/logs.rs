//! Shows what happened in the cluster, in plain words, or at one node: ramd's history and pgraft's
//! log, ordered by time.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, find};
use super::servers::client_of;
use super::show::text;
use super::{Connection, Exit, Failure, output};
use crate::base::clock::iso8601;
use crate::model::answer::{Events, Log, LogLine, Moments, TimedEvent};
use crate::model::event::{Event, Kind, Moment};

const HISTORY_LINES: usize = 50;
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

pub fn history(
    connection: &Connection,
    lines: Option<usize>,
    since: Option<u64>,
) -> Result<Exit, Failure> {
    let query = since.map_or(String::new(), |since| format!("?since_unix_ms={since}"));
    let Moments { history } =
        Client::new(connection)?.read(&format!("/api/v1/cluster/history{query}"))?;
    let lines = lines.unwrap_or(if since.is_some() { usize::MAX } else { HISTORY_LINES });
    let latest = &history[history.len().saturating_sub(lines)..];
    let line = |moment: &Moment| text(&format!("{}  {}", moment.time, moment.text)) + "\n";
    output::show(latest, &String::from_iter(latest.iter().map(line)));
    Ok(Exit::Success)
}

pub fn run(
    connection: &Connection,
    node: Option<&str>,
    lines: u64,
    follow: bool,
) -> Result<Exit, Failure> {
    let mut client = Client::new(connection)?;
    if let Some(node) = node {
        client = client_of(&client, find(&client.cluster()?, node)?)?;
    }
    let mut printed = BTreeSet::new();
    let mut is_first = true;
    loop {
        match read(&client, lines, is_first) {
            Ok(all) if !follow => {
                let text = String::from_iter(all.iter().map(|line| line.format(false)));
                output::show(Vec::from_iter(all.iter().map(Line::json)), &text);
                return Ok(Exit::Success);
            }
            Ok(all) => {
                let new = all.iter().filter(|line| !printed.contains(*line));
                if !output::stream(&String::from_iter(new.map(|it| it.format(connection.json)))) {
                    return Ok(Exit::Success);
                }
                printed = all.into_iter().collect();
            }
            Err(failure) if is_first => return Err(failure),
            Err(failure) => notice!("pgraftctl: {failure}"),
        }
        is_first = false;
        sleep(FOLLOW_INTERVAL);
    }
}

/// The fields are in the order of the output.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    unix_ms: u64,
    source: &'static str,
    text: String,
}

impl Line {
    fn json(&self) -> Value {
        json!({ "time": iso8601(self.unix_ms), "source": self.source, "text": self.text })
    }

    fn format(&self, as_json: bool) -> String {
        let (time, source, text) = (iso8601(self.unix_ms), self.source, &self.text);
        match as_json {
            true => self.json().to_string() + "\n",
            false => format!("{time}  {source:<6}  {text}\n"),
        }
    }
}

fn read(client: &Client, lines: u64, is_first: bool) -> Result<Vec<Line>, Failure> {
    let of_event = |TimedEvent { event, .. }| {
        let Event { unix_ms, name, detail, outcome, duration_ms, count, .. } = event;
        let times = if count > 1 { format!(", {count} times") } else { String::new() };
        let line = match event.kind {
            Kind::Change => format!("{name}: {detail}"),
            Kind::Action => format!("{name} ({detail}): {outcome} ({duration_ms} ms{times})"),
        };
        Line { unix_ms, source: "ramd", text: text(&line) }
    };
    let of_log = |LogLine { unix_ms, level, message }| Line {
        unix_ms,
        source: "pgraft",
        text: text(&format!("{level}: {message}")),
    };
    let history = client.get(&format!("/api/v1/history?limit={lines}"))?.expect(200)?;
    let mut all: Vec<Line> = history.data::<Events>()?.events.into_iter().map(of_event).collect();
    match client.only(&history.url).get(&format!("/api/v1/logs?lines={lines}"))?.expect(200) {
        Ok(log) => all.extend(log.data::<Log>()?.lines.into_iter().map(of_log)),
        Err(failure) if is_first => notice!("pgraftctl: could not read pgraft's log: {failure}"),
        Err(_) => {}
    }
    all.sort();
    Ok(all.split_off(all.len().saturating_sub(lines as usize)))
}
