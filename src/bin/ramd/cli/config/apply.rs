//! `pgraftctl config apply`: makes the settings, rules and roles of the cluster those of a file.

use std::collections::BTreeMap;
use std::path::Path;

use pgraft::cluster::SettingChanges;
use pgraft::cluster::settings::{PERMANENT_SLOTS, slot_names};
use serde_json::json;

use super::file::{File, Part};
use super::{applied, present, read_all, read_text, remarks, superuser};
use crate::cli::change::{confirm, dry_run, execute_quietly};
use crate::cli::client::{Client, find};
use crate::cli::{Exit, Failure, How, output, print, roles, show};
use crate::model::change::{Change, NodeName};
use crate::model::cluster::Cluster;

pub fn run(path: &Path, how: &How) -> Result<Exit, Failure> {
    let in_file = |why: String| Failure::new(Exit::Usage, format!("{}: {why}", path.display()));
    let text = read_text(path)?;
    let given = File::parse(&text).map_err(in_file)?;
    let client = Client::new(&how.connection)?.with_members()?;
    let cluster = client.cluster()?;
    let (wanted, old) = (in_usual_form(given, &cluster)?, present(&client, &read_all(&client)?)?);
    let changes = old.changes(&wanted);
    let diff = show::lines(&Vec::from_iter(old.diff(&changes).lines().map(str::to_owned)));
    output::report(json!({ "diff": diff }));
    if changes.is_empty() {
        return output::unchanged("the cluster has the configuration of this file");
    }
    // Such as the output of a command that has failed.
    if text.trim().is_empty() {
        return Err(in_file("the file is empty".to_owned())
            .hint("To remove all settings, rules and roles, apply a file with only a comment."));
    }
    print(&diff);
    let requests = requests(&changes, &wanted)?;
    // So that a wrong value changes nothing. Whether a source is possible depends on the others.
    for mut request in requests.clone() {
        if let Change::SetRoles { roles, .. } = &mut request {
            roles.replicate_from = None;
        }
        let check = || dry_run(&client, &request).map(drop);
        superuser::execute(how, &request, true).unwrap_or_else(check)?;
    }
    let checked = Change::Resume {}.check_losses(&lost_slots(&old, &wanted), how.may_destroy);
    checked.map_err(|error| Failure::refused(error.message).hint(error.hint))?;
    if how.mode.dry_run {
        output::changed(true);
        return Ok(Exit::Success);
    }
    if !how.mode.yes {
        confirm("make these changes")?;
    }
    for (done, request) in requests.iter().enumerate() {
        let execute = || execute_quietly(&client, request).map(drop);
        let rest =
            if done == 0 { "" } else { "Some changes are made. --dry-run shows the others." };
        let outcome = superuser::execute(how, request, false).unwrap_or_else(execute);
        outcome.map_err(|failure| failure.and(rest))?;
        output::changed(true);
    }
    let is_changed = |name: &str| changes.values().any(|own| own.contains_key(name));
    print(&format!("done\n{}", remarks(&applied(&client)?, is_changed)));
    Ok(Exit::Success)
}

/// The file as `config show` would write it: with the names of nodes, and without default roles.
fn in_usual_form(given: File, cluster: &Cluster) -> Result<File, Failure> {
    let mut file = File::default();
    for (part, values) in given.0 {
        let (part, values) = match part {
            Part::All => (part, values),
            Part::Node(node) => (Part::Node(find(cluster, &node)?.name.clone()), values),
            Part::Roles(node) => {
                let roles = roles::resolved(roles::parse(&values)?, cluster)?;
                (Part::Roles(find(cluster, &node)?.name.clone()), roles::lines(&roles))
            }
        };
        file.0.entry(part).or_default().extend(values);
    }
    Ok(file)
}

/// Exceptions come first, because they may keep a value for all nodes from a smaller machine.
/// Nodes that follow the primary again come before the others, so that no circle arises.
fn requests(
    changes: &BTreeMap<Part, SettingChanges>,
    wanted: &File,
) -> Result<Vec<Change>, Failure> {
    let mut parts = Vec::from_iter(changes);
    parts.sort_by_key(|(part, _)| match part {
        Part::Node(_) => 0,
        Part::All => 1,
        Part::Roles(_) => 2 + u8::from(wanted.value(part, "replicate_from").is_some()),
    });
    let request = |(part, changes): (&Part, &SettingChanges)| {
        let set = |node| Change::SetSettings { node, settings: changes.clone() };
        Ok(match part {
            Part::All => set(None),
            Part::Node(name) => set(Some(NodeName(name.clone()))),
            Part::Roles(name) => {
                let roles = roles::parse(&wanted.0.get(part).cloned().unwrap_or_default())?;
                Change::SetRoles { node: NodeName(name.clone()), roles: roles::complete(&roles) }
            }
        })
    };
    parts.into_iter().map(request).collect()
}

/// A file that merely lacks a line must not drop the slot of a consumer.
fn lost_slots(old: &File, new: &File) -> Vec<String> {
    let [old, new] = [old, new].map(|file| {
        let lists = file.0.values().filter_map(|values| values.get(PERMANENT_SLOTS));
        Vec::from_iter(lists.flat_map(|list| slot_names(list)))
    });
    old.iter().filter(|it| !new.contains(it)).map(|it| format!("the slot {it}")).collect()
}
