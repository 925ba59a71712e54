//! `pgraftctl status` and `pgraftctl wait`.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::json;

use super::client::Client;
use super::{Connection, Exit, Failure, output, show};
use crate::api::patroni;
use crate::model::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn once(connection: &Connection) -> Result<Exit, Failure> {
    let cluster = Client::new(connection)?.cluster()?;
    // Scripts read the output of `--json` as they read `/cluster`.
    output::show(patroni::cluster(&cluster), &show::status(&cluster));
    Ok(if cluster.problems.is_empty() { Exit::Success } else { Exit::Unhealthy })
}

pub fn refresh(connection: &Connection, interval: Duration) -> Result<Exit, Failure> {
    let client = Client::new(connection)?;
    if !connection.json {
        output::stream("\x1b[2J");
    }
    loop {
        let screen = match (client.cluster(), connection.json) {
            (Ok(cluster), true) => format!("{:#}\n", json!(patroni::cluster(&cluster))),
            (Err(it), true) => {
                format!("{:#}\n", json!({ "state": "unknown", "message": it.message }))
            }
            (answer, false) => {
                let text = answer.map_or_else(|it| it.to_string(), |it| show::status(&it));
                // Overwriting the lines flickers less than clearing the screen.
                let lines: String = text.lines().map(|line| format!("{line}\x1b[K\n")).collect();
                format!("\x1b[H{lines}\x1b[J")
            }
        };
        if !output::stream(&screen) {
            return Ok(Exit::Success);
        }
        sleep(interval);
    }
}

/// Returns when `status` would exit with 0.
pub fn wait(connection: &Connection, limit: Duration) -> Result<Exit, Failure> {
    let (client, began) = (Client::new(connection)?, Instant::now());
    loop {
        match client.cluster().and_then(check_health) {
            Ok(()) => {
                output::print("The cluster is healthy.\n");
                return Ok(Exit::Success);
            }
            Err(failure) if began.elapsed() >= limit => return Err(failure),
            Err(_) => sleep(POLL_INTERVAL),
        }
    }
}

fn check_health(cluster: Cluster) -> Result<(), Failure> {
    if cluster.problems.is_empty() {
        return Ok(());
    }
    let message = format!("the cluster is not healthy: {}", cluster.problems.join("; "));
    Err(Failure::new(Exit::Unhealthy, show::text(&message)).hint("See `pgraftctl status`."))
}
