//! Changes settings as the superuser of this machine's server, if ramd's role lacks a grant.
//!
//! With a grant for `archive_command` or `pg_hba`, the token would be as good as a superuser's
//! password, so `pgraftctl init` grants none. But root and the user of the server need no token to
//! be the superuser.

use pgraft::cluster::SettingChanges;
use pgraft::sys::libpq::Connection;

use super::change::dry_run;
use super::client::Client;
use super::init::server::Server;
use super::servers::find;
use super::{Exit, Failure, How, context, pretty, print};
use crate::base::settings::Settings;
use crate::model::change::{Change, NodeName};
use crate::report::plan::settings_statement;

/// `None` if the change needs no grant, or if this user cannot log in as the superuser.
pub fn set_settings(
    how: &How,
    node: Option<&str>,
    changes: &SettingChanges,
) -> Option<Result<Exit, Failure>> {
    let (server, client) = (local_server(how)?, Client::new(&how.connection).ok()?);
    let request = Change::SetSettings {
        node: node.map(|node| NodeName(node.to_owned())),
        settings: changes.clone(),
    };
    dry_run(&client, &request).err().filter(|refusal| refusal.reason == "not_set_up")?;
    Some(execute(&mut server.connect().ok()?, how, &client, node, changes))
}

/// The server of this machine, unless the command is for another ramd than that of this machine.
fn local_server(how: &How) -> Option<Server> {
    let (connection, ramd_conf) = context::with_ramd_conf(&how.connection).ok()?;
    let settings = Settings::load(&ramd_conf).ok()?;
    settings.own_url().filter(|own| connection.url.first() == Some(own))?;
    Server::find(Some(&settings.data)).ok()
}

fn execute(
    local: &mut Connection,
    how: &How,
    client: &Client,
    node: Option<&str>,
    changes: &SettingChanges,
) -> Result<Exit, Failure> {
    let cluster = client.cluster()?;
    let id = node.map(|node| find(&cluster, node)).transpose()?.map(|member| member.id);
    let sql = settings_statement(id, changes, how.mode.dry_run);
    let sql = sql.map_err(|error| Failure::refused(error.message))?;
    local.query(&sql).map_err(|error| {
        // statement_completion_unknown, or a lost connection
        let is_unknown = ["40003", ""].contains(&error.sqlstate.as_str());
        let exit = if is_unknown { Exit::NoAnswer } else { Exit::Refused };
        Failure::new(exit, error.message).hint(error.hint)
    })?;
    let names = Vec::from_iter(changes.keys().map(String::as_str)).join(", ");
    let done = if how.mode.dry_run { "this would change" } else { "changed" };
    let message = format!("{done} {names} on {} as the superuser", node.unwrap_or("all nodes"));
    let json = || pretty(serde_json::json!({ "message": message }));
    print(&if how.connection.json { json() } else { format!("{message}\n") });
    Ok(Exit::Success)
}
