//! Shows what happened in the cluster, in plain words, or at one node: ramd's history and pgraft's
//! log, ordered by time.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::Duration;

use serde_json::{Value, json};

use super::client::Client;
use super::servers::{client_of, find};
use super::{Connection, Exit, Failure, pretty, print};
use crate::base::clock::iso8601;

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

pub fn history(connection: &Connection, lines: usize) -> Result<Exit, Failure> {
    let answer = Client::new(connection)?.get("/api/v1/cluster/history")?.expect(200)?;
    let history = answer.body["data"]["history"].as_array().cloned().unwrap_or_default();
    let latest = &history[history.len().saturating_sub(lines)..];
    let text = |value: &Value| value.as_str().unwrap_or_default().replace(char::is_control, " ");
    let line = |moment: &Value| format!("{}  {}\n", text(&moment["time"]), text(&moment["text"]));
    print(&match connection.json {
        true => pretty(&json!(latest)),
        false => latest.iter().map(line).collect(),
    });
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
            Ok(all) => {
                let new = all.iter().filter(|line| !printed.contains(*line));
                if !print(&new.map(|line| line.format(connection.json)).collect::<String>()) {
                    return Ok(Exit::Success);
                }
                printed = all.into_iter().collect();
            }
            Err(failure) if is_first || !follow => return Err(failure),
            Err(failure) => eprintln!("pgraftctl: {}", failure.message),
        }
        if !follow {
            return Ok(Exit::Success);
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
    fn new(value: &Value, source: &'static str, text: &str) -> Line {
        // Control characters could change the terminal.
        let text = text.replace(char::is_control, " ");
        Line { unix_ms: value["unix_ms"].as_u64().unwrap_or(0), source, text }
    }

    fn format(&self, as_json: bool) -> String {
        let (time, source, text) = (iso8601(self.unix_ms), self.source, &self.text);
        match as_json {
            true => json!({ "time": time, "source": source, "text": text }).to_string() + "\n",
            false => format!("{time}  {source:<6}  {text}\n"),
        }
    }
}

fn read(client: &Client, lines: u64, is_first: bool) -> Result<Vec<Line>, Failure> {
    let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
    let event = |event: &Value| {
        let (name, detail) = (text(event, "name"), text(event, "detail"));
        let line = match text(event, "outcome").as_str() {
            "" => format!("{name}: {detail}"),
            outcome => {
                let count = event["count"].as_u64().filter(|count| *count > 1);
                let count = count.map_or(String::new(), |count| format!(", {count} times"));
                format!("{name} ({detail}): {outcome} ({} ms{count})", event["duration_ms"])
            }
        };
        Line::new(event, "ramd", &line)
    };
    let log_line = |line: &Value| {
        Line::new(line, "pgraft", &format!("{}: {}", text(line, "level"), text(line, "message")))
    };
    let history = client.get(&format!("/api/v1/history?limit={lines}"))?.expect(200)?;
    let events = history.body["data"]["events"].as_array().into_iter().flatten();
    let mut all: Vec<Line> = events.map(event).collect();
    let log = client.only(&history.url).get(&format!("/api/v1/logs?lines={lines}"))?;
    match log.status {
        200 => all.extend(log.body["data"]["lines"].as_array().into_iter().flatten().map(log_line)),
        _ if is_first => eprintln!("pgraftctl: could not read pgraft's log: {}", log.message()),
        _ => {}
    }
    all.sort();
    Ok(all.split_off(all.len().saturating_sub(lines as usize)))
}
