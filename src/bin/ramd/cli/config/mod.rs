//! `pgraftctl config`: the settings of the cluster (docs/operations/settings.md).

mod apply;
mod file;
mod superuser;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use pgraft::cluster::{SettingChanges, SettingValues};
use pgraft::postgresql_conf;
use pgraft::server::ledger::TAKEN_BACK;
use serde_json::json;

use super::change::{confirm, dry_run, execute};
use super::client::{Client, find};
use super::servers::{POLL_INTERVAL, client_of};
use super::show::text;
use super::{Connection, Exit, Failure, Force, How, output, print, restart, roles};
use crate::act::config_copy::member::NO_EDITS;
use crate::api::BODY_BYTES_MAX;
use crate::base::clock::unix_ms;
use crate::model::change::{Change, NodeName};
use crate::model::member::{Member, Role, State};
use crate::model::settings::{KEEPS_LIMIT, NodeSettings, Progress, lines};
use crate::report::plan::check_settings;
use file::{File, Part};

/// How long the servers may need to write and load a change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time to wait for a former primary to restart as a standby.
const START_TIMEOUT: Duration = Duration::from_secs(20);
const NO_LOGIN: &str = "ramd cannot log in, so the values in force are unknown";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Show the settings, rules and roles, and where nodes differ. With --node: all settings that
    /// are in force there
    Show {
        /// The id or name of one node, instead of all.
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Make the settings, rules and roles those of a file, as `config show` writes it
    Apply {
        /// What it lacks is removed. -: the standard input.
        file: PathBuf,
        #[command(flatten)]
        force: Force,
        #[command(flatten)]
        how: How,
    },
    /// Change settings of PostgreSQL or pgraft
    Set {
        #[arg(required = true, conflicts_with = "file", value_name = "NAME=VALUE")]
        #[arg(value_parser = assignment)]
        settings: Vec<(String, String)>,
        /// Take a long or secret value from a file. Repeat the option for further ones.
        #[arg(long, value_name = "NAME=FILE", value_parser = assignment)]
        file: Vec<(String, String)>,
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
        Command::Apply { file, force, how } => apply::run(file, &how.with(*force)),
        Command::Set { settings, file, scope } => {
            let mut changes = SettingChanges::new();
            for (name, path) in file {
                let text = read_text(Path::new(path))?;
                changes.insert(name.clone(), Some(text.trim_end_matches(['\r', '\n']).to_owned()));
            }
            changes.extend(settings.iter().cloned().map(|(name, value)| (name, Some(value))));
            change(scope, &changes)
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
        print("No restart is pending.\n");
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

/// What the Raft log holds.
fn present(client: &Client, answers: &Answers) -> Result<File, Failure> {
    let settings = latest(answers).cloned().map_or_else(|| read(client), Ok)?;
    let mut file = File([(Part::All, values(&settings, None))].into());
    for (Member { id, name, roles, .. }, _) in answers {
        file.0.insert(Part::Node(name.clone()), values(&settings, Some(*id)));
        file.0.insert(Part::Roles(name.clone()), roles::lines(roles));
    }
    Ok(file)
}

/// The text of a file, or of the standard input for `-`.
fn read_text(path: &Path) -> Result<String, Failure> {
    let read = || {
        let source: Box<dyn Read> = match path == Path::new("-") {
            true => Box::new(std::io::stdin()),
            false => Box::new(fs::File::open(path)?),
        };
        let mut bytes = Vec::new();
        source.take(BODY_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > BODY_BYTES_MAX {
            return Err(std::io::Error::other(format!("it is longer than {BODY_BYTES_MAX} bytes")));
        }
        String::from_utf8(bytes).map_err(|_| std::io::Error::other("its encoding is not UTF-8"))
    };
    let unread = |error| Failure::new(Exit::Usage, format!("could not read {path:?}: {error}"));
    Ok(read().map_err(unread)?.trim_start_matches('\u{feff}').to_owned())
}

/// In the syntax of `postgresql.conf`.
fn text_of(values: &SettingValues) -> String {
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
        output::show(&own, &parts.join("\n"));
        return Ok(Exit::Success);
    }
    let answers = read_all(&client)?;
    let remarks = remarks(&answers, |_| true);
    // At the end, they would be a part of the rules.
    let comments = String::from_iter(remarks.lines().map(|line| format!("# {line}\n")));
    let nodes = answers.iter().map(|(member, node)| (&member.name, node.as_ref().ok()));
    let text = format!("{comments}# all nodes\n{}", present(&client, &answers)?.text());
    output::show(BTreeMap::from_iter(nodes), &text);
    Ok(Exit::Success)
}

fn change(Scope { node, how }: &Scope, changes: &SettingChanges) -> Result<Exit, Failure> {
    check_settings(changes).map_err(|error| Failure::refused(error.message))?;
    let client = Client::new(&how.connection)?.with_members()?;
    let is_effective = !has(&client, node.as_deref(), changes).unwrap_or(false);
    let request =
        Change::SetSettings { node: node.clone().map(NodeName), settings: changes.clone() };
    if let Some(outcome) = superuser::execute(how, &request, how.mode.dry_run) {
        outcome?;
        let names = Vec::from_iter(changes.keys().map(String::as_str)).join(", ");
        let done = if how.mode.dry_run { "this would change" } else { "changed" };
        let on = node.as_deref().unwrap_or("all nodes");
        output::changed(is_effective);
        print(&format!("{done} {names} on {on} as the superuser\n"));
    } else {
        how.request_known(&client, request, is_effective)?;
    }
    if !how.mode.dry_run {
        let is_changed = |name: &str| changes.keys().any(|key| key.eq_ignore_ascii_case(name));
        print(&remarks(&applied(&client)?, is_changed));
    }
    Ok(Exit::Success)
}

/// Whether the Raft log has these values.
fn has(client: &Client, node: Option<&str>, changes: &SettingChanges) -> Result<bool, Failure> {
    let id = node.map(|node| Ok::<_, Failure>(find(&client.cluster()?, node)?.id)).transpose()?;
    let now = values(&read(client)?, id);
    Ok(changes.iter().all(|(name, value)| now.get(&name.to_lowercase()) == value.as_ref()))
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
    // The files of a server may be the reason why it refuses logins.
    let runs = |it: &&Member| it.is_up() || matches!(it.state, State::Rejecting | State::Hung);
    let (running, down): (Vec<&Member>, Vec<_>) = members.into_iter().partition(runs);
    let request = Change::CopyConfig { from: NodeName(source.to_string()) };
    let say = |text: &str| print(&format!("{text}\n"));
    let (mut differing, mut plans) = (Vec::new(), BTreeMap::new());
    for member in running {
        let own = client_of(&client, member)?;
        let plan = dry_run(&own, &request)?.message();
        say(&plan);
        differing.extend((!plan.ends_with(NO_EDITS)).then_some((&member.name, own)));
        plans.insert(&member.name, plan);
    }
    output::report(json!({ "plans": plans }));
    output::changed(how.mode.dry_run && !differing.is_empty());
    if !how.mode.dry_run && !differing.is_empty() {
        if !how.mode.yes {
            confirm("change these files, and reload the servers")?;
        }
        for (name, own) in differing {
            let on_node =
                |it: Failure| Failure { message: format!("{name}: {}", it.message), ..it };
            say(&format!("{name}: {}", execute(&own, &request).map_err(on_node)?));
            output::changed(true);
        }
        remarks(&applied(&client)?, |_| false).lines().for_each(say);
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
    let edited =
        run_editor(&path, &text_of(&old)).map_err(|error| format!("could not edit: {error}"));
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
