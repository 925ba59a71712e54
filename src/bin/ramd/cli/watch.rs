//! `pgraftctl watch`.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use log::LevelFilter;
use serde_json::json;

use super::client::Client;
use super::show::text;
use super::watcher::{TIMEOUT_SECONDS, Watcher};
use super::{Connection, Exit, Failure, output};
use crate::base::clock::{iso8601, unix_ms};
use crate::base::logging;
use crate::model::watch::{Followed, State, Watch};

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    connection: Connection,
    /// A shell command to run for each event, with PGRAFT_STATE, PGRAFT_EPOCH, PGRAFT_PRIMARY_NAME,
    /// PGRAFT_PRIMARY_HOST and PGRAFT_PRIMARY_PORT. While it runs, only the latest event is kept.
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
    /// Exit after so many events. The first one is the present state.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

pub fn run(options: &Options) -> Result<Exit, Failure> {
    logging::start(LevelFilter::Info);
    let client =
        Client::new(&Connection { timeout: TIMEOUT_SECONDS, ..options.connection.clone() })?;
    let cluster = client.answers()?.swap_remove(0).1;
    let cluster = Followed { name: cluster.scope, lineage: cluster.lineage, ..Followed::default() };
    let mut watcher = Watcher::start(&client.with_members()?, cluster, None)?;
    let (mut last, mut count, began) = (None, 0, Instant::now());
    while options.count != Some(count) {
        let watch = watcher.next(Duration::from_secs(TIMEOUT_SECONDS));
        if watch.state == State::Unknown
            && count == 0
            && began.elapsed().as_secs() < TIMEOUT_SECONDS
        {
            continue;
        }
        let event = Some((watch.state, watch.epoch, watch.cluster.clone()));
        if event == std::mem::replace(&mut last, event.clone()) {
            continue;
        }
        count += 1;
        let line =
            if options.connection.json { json!(watch).to_string() } else { sentence(&watch) };
        if !output::stream(&format!("{line}\n")) {
            break;
        }
        options.exec.iter().for_each(|command| execute(command, &watch));
    }
    Ok(Exit::Success)
}

fn sentence(watch: &Watch) -> String {
    let primary = watch.primary.clone().unwrap_or_default();
    let (name, host, epoch) = (text(&primary.name), text(&primary.host), watch.epoch);
    let what = match watch.state {
        State::Ready => {
            format!("{name} accepts writes at {host} port {} (epoch {epoch})", primary.port)
        }
        State::Leaving => format!("{name} is about to stop accepting writes (epoch {epoch})"),
        State::None => format!("no server accepts writes (epoch {epoch})"),
        State::Unknown => "no node that answers knows the primary".to_owned(),
    };
    format!("{}  {what}", iso8601(unix_ms()))
}

fn execute(command: &str, watch: &Watch) {
    let primary = watch.primary.clone().unwrap_or_default();
    let status = Command::new("/bin/sh")
        .args(["-c", command])
        .env("PGRAFT_STATE", json!(watch.state).as_str().unwrap_or_default())
        .env("PGRAFT_EPOCH", watch.epoch.to_string())
        .env("PGRAFT_PRIMARY_NAME", primary.name)
        .env("PGRAFT_PRIMARY_HOST", primary.host)
        .env("PGRAFT_PRIMARY_PORT", primary.port.to_string())
        .stdin(Stdio::null())
        .status();
    match status {
        Ok(status) if status.success() => {}
        Ok(status) => log::warn!("the command has failed: {status}"),
        Err(error) => log::warn!("could not run the command: {error}"),
    }
}
