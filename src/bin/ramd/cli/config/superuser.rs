//! Changes settings as the superuser of this machine's server, if ramd's role lacks a grant.
//!
//! With a grant for `archive_command` or `pg_hba`, the token would be as good as a superuser's
//! password, so `pgraftctl init` grants none. But root and the user of the server need no token to
//! be the superuser.

use crate::base::settings::Settings;
use crate::cli::change::dry_run;
use crate::cli::client::{Client, find};
use crate::cli::init::server::Server;
use crate::cli::{Exit, Failure, How, context};
use crate::model::change::Change;
use crate::report::plan::settings_statement;

/// `None` if the change needs no grant, or if this user cannot log in as the superuser.
pub fn execute(how: &How, change: &Change, only_checks: bool) -> Option<Result<(), Failure>> {
    let Change::SetSettings { node, settings } = change else { return None };
    let (server, client) = (local_server(how)?, Client::new(&how.connection).ok()?);
    dry_run(&client, change).err().filter(|refusal| refusal.reason == "not_set_up")?;
    let mut local = server.connect().ok()?;
    Some(client.cluster().and_then(|cluster| {
        let id = node.as_ref().map(|node| find(&cluster, &node.0)).transpose()?.map(|it| it.id);
        let sql = settings_statement(id, settings, only_checks);
        let sql = sql.map_err(|error| Failure::refused(error.message))?;
        local.query(&sql).map(drop).map_err(|error| {
            // statement_completion_unknown, or a lost connection
            let is_unknown = ["40003", ""].contains(&error.sqlstate.as_str());
            let exit = if is_unknown { Exit::NoAnswer } else { Exit::Refused };
            Failure::new(exit, error.message).hint(error.hint)
        })
    }))
}

/// The server of this machine, unless the command is for another ramd than that of this machine.
fn local_server(how: &How) -> Option<Server> {
    let (connection, ramd_conf) = context::with_ramd_conf(&how.connection).ok()?;
    let settings = Settings::load(&ramd_conf).ok()?;
    settings.own_url().filter(|own| connection.url.first() == Some(own))?;
    Server::find(Some(&settings.data)).ok()
}
