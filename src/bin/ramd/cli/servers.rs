//! Starts, stops and restarts the servers of one or all nodes. Each ramd controls only its own
//! server, so the requests go to the nodes themselves.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::change::Request;
use super::client::Client;
use super::{Connection, Exit, Failure, Mode, Target, restart};

const URL_TIMEOUT: Duration = Duration::from_secs(2);
pub const POLL_INTERVAL: Duration = Duration::from_millis(300);

pub fn run(
    connection: &Connection,
    command: &str,
    target: &Target,
    mode: Mode,
) -> Result<Exit, Failure> {
    match &target.node {
        Some(node) => one(connection, command, node, mode),
        None if command == "restart" => restart::all(connection, mode),
        None => all(connection, command, mode),
    }
}

pub fn one(
    connection: &Connection,
    command: &str,
    node: &str,
    mode: Mode,
) -> Result<Exit, Failure> {
    let client = Client::new(connection)?;
    let cluster = client.cluster()?;
    let member = find(&cluster, node)?;
    control(&client, member, command, connection.json, mode)
}

pub fn members(cluster: &Value) -> &[Value] {
    cluster["members"].as_array().map(Vec::as_slice).unwrap_or_default()
}

pub fn name(member: &Value) -> &str {
    member["name"].as_str().unwrap_or_default()
}

pub fn find<'a>(cluster: &'a Value, node: &str) -> Result<&'a Value, Failure> {
    let id = node.parse::<u64>().ok();
    let is_it =
        |member: &&Value| name(member) == node || id.is_some() && member["id"].as_u64() == id;
    members(cluster).iter().find(is_it).ok_or_else(|| {
        let names: Vec<&str> = members(cluster).iter().map(name).collect();
        let message =
            format!("there is no member \"{node}\"\nhint: Members: {}.", names.join(", "));
        Failure::new(Exit::Refused, message)
    })
}

/// A client of the member's own ramd. The others do not know its URL at once after its start.
pub fn client_of(client: &Client, member: &Value) -> Result<Client, Failure> {
    let deadline = Instant::now() + URL_TIMEOUT;
    let mut url = member["api_url"].clone();
    while url.is_null() && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
        let cluster = client.cluster()?;
        let now = members(&cluster).iter().find(|now| now["id"] == member["id"]);
        url = now.map_or(Value::Null, |now| now["api_url"].clone());
    }
    let url = url.as_str().ok_or_else(|| {
        let message = format!(
            "the ramd of {} does not answer\nhint: Start it, or give its URL with --url.",
            name(member)
        );
        Failure::new(Exit::NoAnswer, message)
    })?;
    Ok(client.only(url))
}

pub fn control(
    client: &Client,
    member: &Value,
    command: &str,
    as_json: bool,
    mode: Mode,
) -> Result<Exit, Failure> {
    let client = client_of(client, member)?;
    let request = Request::new(&format!("nodes/{}/{command}", member["id"]), json!({}));
    let is_harmless = matches!(command, "start" | "reload");
    let request = if is_harmless { request } else { request.interrupts() };
    request.run_on(&client, as_json, mode)
}

/// The primary is started first, and stopped last.
fn all(connection: &Connection, command: &str, mode: Mode) -> Result<Exit, Failure> {
    let client = Client::new(connection)?;
    let cluster = client.cluster()?;
    let is_primary = |member: &Value| member["id"] == cluster["primary_id"];
    let mut failure = None;
    let mut order: Vec<&Value> = members(&cluster).iter().collect();
    order.sort_by_key(|member| is_primary(member) != (command == "start"));
    for member in order {
        let is_stopped = member["state"] == "stopped";
        if matches!((command, is_stopped), ("start", false) | ("stop" | "reload", true)) {
            continue;
        }
        eprintln!("{}:", name(member));
        let result = control(&client, member, command, connection.json, mode);
        if let Err(error) = result.and_then(expect) {
            eprintln!("{}", error.message);
            failure = Some(Failure::new(error.exit, "not all servers were changed"));
        }
    }
    failure.map_or(Ok(Exit::Success), Err)
}

pub fn expect(exit: Exit) -> Result<(), Failure> {
    match exit {
        Exit::Success => Ok(()),
        exit => Err(Failure::new(exit, "the other nodes were not changed")),
    }
}

/// Cancels a planned switchover, whichever node remembers it.
pub fn cancel(connection: &Connection, mode: Mode) -> Result<Exit, Failure> {
    let client = Client::new(connection)?;
    for member in members(&client.cluster()?) {
        if member["api_url"].is_string() {
            let request = Request::new("cluster/cancel", json!({}));
            expect(request.run_on(&client_of(&client, member)?, connection.json, mode)?)?;
        }
    }
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::tests::{answers, client};

    #[test]
    fn a_ramd_that_has_just_started_is_found() {
        let cluster = |url: Value| json!({ "members": [{ "id": 2, "api_url": url }] });
        let later = json!("http://db2:8008");
        let url = answers([json!(null), json!(null), later].map(cluster).into());
        let client = client(vec![url]);
        let before = client.cluster().unwrap();
        assert!(client_of(&client, &members(&before)[0]).is_ok());
    }
}
