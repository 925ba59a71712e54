//! `pgraftctl config`: the settings of the cluster (docs/operations/settings.md).

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use pgraft::cluster::{SettingChanges, SettingValues};
use pgraft::postgresql_conf;
use pgraft::server::ledger::TAKEN_BACK;
use serde_json::json;

use super::change::{confirm, dry_run, execute};
use super::client::Client;
use super::servers::{POLL_INTERVAL, client_of, find};
use super::show::text;
use super::{Connection, Exit, Failure, How, pretty, print, restart, superuser};
use crate::act::config_copy::member::NO_EDITS;
use crate::base::clock::unix_ms;
use crate::model::change::{Change, NodeName};
use crate::model::member::{Member, Role, State};
use crate::model::settings::{KEEPS_LIMIT, NodeSettings, Progress, lines};

/// How long the servers may need to write and load a change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time to wait for a former primary to restart as a standby.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const NO_LOGIN: &str = "ramd cannot log in, so the values in force are unknown";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show the settings and where nodes differ. With --node: all that are in force there
    Show {
        /// The id or name of one node, instead of all.
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change settings of PostgreSQL or pgraft
    Set {
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = assignment)]
        settings: Vec<(String, String)>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Remove settings, so that the files of each node count again
    Unset {
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        scope: Scope,
    },
    /// Change settings in $VISUAL or $EDITOR
    Edit(Scope),
    /// Copy the settings, pg_hba.conf and pg_ident.conf from the files of one server to the others
    Copy {
        /// The id or name of the node whose files are right.
        #[arg(long, value_name = "NODE")]
        from: String,
        #[command(flatten)]
        scope: Scope,
    },
}

#[derive(Args, Debug)]
pub struct Scope {
    /// The id or name of one node, instead of all.
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    how: How,
}

type Answers = Vec<(Member, Result<NodeSettings, Failure>)>;

pub fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Show { node, connection } => show(node.as_deref(), connection),
        Command::Set { settings, scope } => {
            let changes = settings.iter().cloned().map(|(name, value)| (name, Some(value)));
            change(scope, &changes.collect())
        }
        Command::Unset { names, scope } => {
            change(scope, &names.iter().map(|name| (name.clone(), None)).collect())
        }
        Command::Edit(scope) => edit(scope),
        Command::Copy { from, scope } => copy(from, scope),
    }
}

/// `pgraftctl restart --pending`.
pub fn restart_pending(how: &How, in_place: bool) -> Result<Exit, Failure> {
    let (mut pending, mut raised, mut has_primary) = (Vec::new(), Vec::new(), false);
    let (client, mut left_out, mut failed) = (Client::new(&how.connection)?, Vec::new(), None);
    await_roles(&client)?;
    for (member, settings) in applied(&client)? {
        if !member.is_up() && member.state != State::Rejecting {
            notice!("{}. Repeat this command when it runs.", member.describe_state());
            // Any other server may still run with its former values.
            left_out.extend((member.state != State::Stopped).then_some(member.name));
            continue;
        }
        let own = settings?;
        if own.lacks_server {
            return Err(Failure::new(Exit::NoAnswer, format!("{}: {NO_LOGIN}", member.name)));
        } else if !own.pending_restart.is_empty() {
            pending.push(member.id);
            has_primary |= member.is_primary();
        } else if own.notes.iter().any(|it| it.ends_with(KEEPS_LIMIT)) {
            raised.push(member.id);
        }
        let taken_back = own.notes.iter().find(|it| it.contains(TAKEN_BACK));
        failed = failed.or(taken_back.map(|note| format!("{}: {note}", member.name)));
    }
    // These standbys can use their configured limits once the primary has lowered its limits.
    pending.extend(raised.into_iter().filter(|_| has_primary));
    if !pending.is_empty() {
        restart::all(how, Some(&pending), in_place)?;
    } else if left_out.is_empty() && failed.is_none() {
        notice!("No restart is pending.");
    }
    if let Some(message) = failed {
        let hint = "To try it again, repeat `pgraftctl config set` or `unset`, then this command.";
        return Err(Failure::new(Exit::Refused, message).hint(hint));
    }
    if left_out.is_empty() {
        return Ok(Exit::Success);
    }
    let message = format!("left out {}, on which a restart may be pending", left_out.join(", "));
    Err(Failure::new(Exit::NoAnswer, message))
}

/// Waits for servers that ramd is about to start, such as the former primary after a failover.
/// Their settings are known only after that.
fn await_roles(client: &Client) -> Result<(), Failure> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let cluster = client.cluster()?;
        let is_due = |it: &Member| it.role == Role::Deposed && !it.rejoin_is_off && !cluster.pause;
        let changes = |it: &Member| it.is_stopping || it.repair.is_some() || is_due(it);
        if !cluster.members.iter().any(changes) || Instant::now() >= deadline {
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
}

fn read(client: &Client) -> Result<NodeSettings, Failure> {
    client.read("/api/v1/settings")
}

fn read_all(client: &Client) -> Result<Answers, Failure> {
    let ask = |member: Member| {
        let settings = match member.is_up() {
            true => client_of(client, &member).and_then(|own| read(&own)),
            false => Err(Failure::new(Exit::NoAnswer, member.describe_state())),
        };
        (member, settings)
    };
    Ok(client.cluster()?.members.into_iter().map(ask).collect())
}

fn latest(answers: &Answers) -> Option<&NodeSettings> {
    answers.iter().flat_map(|(_, settings)| settings).max_by_key(|settings| settings.changed_at)
}

/// The answers once all servers have loaded the last change.
fn applied(client: &Client) -> Result<Answers, Failure> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL);
        let answers = read_all(client)?;
        let last = latest(&answers).map_or(0, |settings| settings.changed_at);
        let has_loaded = |node: &NodeSettings| {
            node.changed_at == last
                && node.loaded_unix_ms >= node.written_unix_ms
                && node.cluster.iter().all(|setting| setting.state != Some(Progress::Unwritten))
        };
        if answers.iter().flat_map(|(_, settings)| settings).all(has_loaded)
            || Instant::now() >= deadline
        {
            return Ok(answers);
        }
    }
}

/// The values for all nodes, or the exceptions of one.
fn values(settings: &NodeSettings, node: Option<u32>) -> SettingValues {
    let own = settings.cluster.iter().filter(|setting| setting.node_id == node);
    own.filter_map(|setting| Some((setting.name.clone(), setting.value.clone()?))).collect()
}

/// In the syntax of `postgresql.conf`.
fn file(values: &SettingValues) -> String {
    values.iter().map(|(name, value)| postgresql_conf::line(name, value)).collect()
}

/// Where nodes differ in the settings that `counts` selects, and which need a restart.
fn remarks(answers: &Answers, counts: impl Fn(&str) -> bool) -> String {
    let mut out = String::new();
    for (member, settings) in answers {
        let mut say = |remark: &str| out += &(text(&format!("! {}: {remark}", member.name)) + "\n");
        match settings {
            Err(failure) => say(&failure.to_string()),
            Ok(node) => {
                let selected = node.cluster.iter().filter(|setting| counts(&setting.name));
                selected
                    .filter_map(|setting| setting.difference())
                    .for_each(|found| say(&found.problem));
                node.notes.iter().for_each(|sentence| say(sentence));
                if node.lacks_server {
                    say(NO_LOGIN);
                }
                if !node.pending_restart.is_empty() {
                    say(&format!("pending restart: {}", node.pending_restart.join(", ")));
                }
            }
        }
    }
    if answers.iter().flat_map(|(_, node)| node).any(|node| !node.pending_restart.is_empty()) {
        out += "-> pgraftctl restart --pending\n";
    }
    out
}

fn show(node: Option<&str>, connection: &Connection) -> Result<Exit, Failure> {
    let client = Client::new(connection)?;
    if let Some(node) = node {
        let own = json!(read(&client_of(&client, find(&client.cluster()?, node)?)?)?);
        let parts = ["postgresql", "pgraft", "ramd"].map(|part| lines(part, &own[part]));
        print(&if connection.json { pretty(&own) } else { parts.join("\n") });
        return Ok(Exit::Success);
    }
    let answers = read_all(&client)?;
    let settings = latest(&answers).cloned().map_or_else(|| read(&client), Ok)?;
    if connection.json {
        let nodes = answers.iter().map(|(member, node)| (&member.name, node.as_ref().ok()));
        print(&pretty(BTreeMap::from_iter(nodes)));
        return Ok(Exit::Success);
    }
    print(&format!("# all nodes\n{}", file(&values(&settings, None))));
    for (member, _) in &answers {
        let exceptions = values(&settings, Some(member.id));
        if !exceptions.is_empty() {
            print(&format!("# {}\n{}", text(&member.name), file(&exceptions)));
        }
    }
    print(&remarks(&answers, |_| true));
    Ok(Exit::Success)
}

fn change(Scope { node, how }: &Scope, changes: &SettingChanges) -> Result<Exit, Failure> {
    let exit = superuser::set_settings(how, node.as_deref(), changes).unwrap_or_else(|| {
        let (node, settings) = (node.clone().map(NodeName), changes.clone());
        how.request(Change::SetSettings { node, settings })
    })?;
    if !how.mode.dry_run && !how.connection.json {
        let is_changed = |name: &str| changes.keys().any(|key| key.eq_ignore_ascii_case(name));
        print(&remarks(&applied(&Client::new(&how.connection)?)?, is_changed));
    }
    Ok(exit)
}

/// Shows the plans of all servers, and then changes one after the other, the primary last. So files
/// with which a server does not work reach only the first one.
fn copy(from: &str, Scope { node, how }: &Scope) -> Result<Exit, Failure> {
    let client = Client::new(&how.connection)?;
    let cluster = client.cluster()?;
    let source = find(&cluster, from)?.id;
    let only = node.as_ref().map(|node| find(&cluster, node)).transpose()?;
    let mut members = Vec::from_iter(cluster.members.iter().filter(|it| it.id != source));
    members.retain(|it| only.is_none_or(|only| only.id == it.id));
    members.sort_by_key(|it| it.is_primary());
    let (running, down): (Vec<&Member>, Vec<_>) = members.into_iter().partition(|it| it.is_up());
    let request = Change::CopyConfig { from: NodeName(source.to_string()) };
    let say = |text: &str| {
        if how.connection.json { notice!("{text}") } else { _ = print(&format!("{text}\n")) }
    };
    let (mut differing, mut plans) = (Vec::new(), BTreeMap::new());
    for member in running {
        let own = client_of(&client, member)?;
        let plan = dry_run(&own, &request)?.message();
        say(&plan);
        differing.extend((!plan.ends_with(NO_EDITS)).then_some((&member.name, own)));
        plans.insert(&member.name, plan);
    }
    if !how.mode.dry_run && !differing.is_empty() {
        if !how.mode.yes {
            confirm("change these files, and reload the servers")?;
        }
        for (name, own) in differing {
            let on_node =
                |it: Failure| Failure { message: format!("{name}: {}", it.message), ..it };
            say(&format!("{name}: {}", execute(&own, &request).map_err(on_node)?));
        }
        remarks(&applied(&client)?, |_| false).lines().for_each(say);
    }
    if how.connection.json {
        print(&pretty(plans));
    }
    match &Vec::from_iter(down.iter().map(|it| it.describe_state()))[..] {
        [] => Ok(Exit::Success),
        states => Err(Failure::new(Exit::NoAnswer, states.join("; "))
            .hint("Repeat this command when all servers run.")),
    }
}

/// Requests only what the user has changed, so that other changes in the meantime stay.
fn edit(scope: &Scope) -> Result<Exit, Failure> {
    let client = Client::new(&scope.how.connection)?.with_members()?;
    let cluster = client.cluster()?;
    let node = scope.node.as_ref().map(|node| find(&cluster, node)).transpose()?;
    let old = values(&read(&client)?, node.map(|member| member.id));
    let path =
        std::env::temp_dir().join(format!("pgraft-{}-{}.conf", std::process::id(), unix_ms()));
    let edited = run_editor(&path, &file(&old)).map_err(|error| format!("could not edit: {error}"));
    let kept = |failure: Failure| failure.and(&format!("Your text is in {}.", path.display()));
    let new = edited
        .and_then(|text| parse(&text))
        .map_err(|why| kept(Failure::new(Exit::Refused, why)))?;
    let names = old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name));
    let changes: SettingChanges =
        names.map(|name| (name.clone(), new.get(name).cloned())).collect();
    let exit =
        if changes.is_empty() { Exit::Success } else { change(scope, &changes).map_err(kept)? };
    if exit == Exit::Success {
        let _ = fs::remove_file(&path); // the editor may have done that
    }
    Ok(exit)
}

fn run_editor(path: &Path, text: &str) -> std::io::Result<String> {
    let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    let mut editor = std::process::Command::new("/bin/sh");
    let status = editor.args(["-c", "${VISUAL:-${EDITOR:-vi}} \"$0\""]).arg(path).status()?;
    if status.success() {
        fs::read_to_string(path)
    } else {
        Err(std::io::Error::other(status.to_string()))
    }
}

fn parse(text: &str) -> Result<SettingValues, String> {
    let settings = postgresql_conf::settings(text);
    let settings =
        settings.map(|setting| setting.map(|(name, value)| (name.to_lowercase(), value)));
    settings.collect::<Result<_, _>>().map_err(|line| format!("expected NAME = 'VALUE': {line}"))
}

/// An argument. A value without quotes is taken as it is, because the shell has removed them.
fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) =
        text.split_once('=').ok_or_else(|| format!("expected NAME=VALUE: {text}"))?;
    let quoted = postgresql_conf::unquote(value.trim()).filter(|(_, rest)| rest.is_empty());
    // A space at the end belongs to values such as that of `log_line_prefix`.
    let value = quoted.map_or(value.trim_start().to_owned(), |(value, _)| value);
    Ok((name.trim().to_lowercase(), value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::tests::{answers, client};

    #[test]
    fn pending_restarts_are_determined_after_a_former_primary_has_become_a_standby() {
        let members = [
            json!({ "role": "deposed", "state": "running" }),
            json!({ "role": "replica", "state": "stopped", "repair": "being started" }),
            json!({ "role": "replica", "state": "streaming" }),
            json!({ "name": "the next answer" }),
        ];
        let client = client(vec![answers(members.map(|it| json!({ "members": [it] })).into())]);
        await_roles(&client).unwrap();
        assert_eq!(client.cluster().unwrap().members[0].name, "the next answer");
    }
}
