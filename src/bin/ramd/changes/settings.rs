//! Changes of the settings of the cluster while a setting may keep ramd from its own server.

use std::time::Duration;

use pgraft::cluster::{Address, AdminRequest, Failure, SettingChanges};
use pgraft::raft::NodeId;

use super::operations::Outcome;
use super::{Operator, SQL_TIMEOUT};
use crate::base::api_error::api_error;
use crate::base::error::SqlError;
use crate::model::answer::ApiError;
use crate::observe::settings::{ask, in_log};
use crate::observe::sql::{Target, query};
use crate::report::plan::settings_statement;

const LOGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Executes a statement on the first server of the cluster that lets ramd do so, the local one if
/// it does. `None`: there is none. A setting may refuse the login, or end the session after it.
pub(super) fn on_any_server(operator: &Operator, sql: &str) -> Option<Result<(), ApiError>> {
    // The errors of pgraft_set_config().
    const ANSWERS: [&str; 6] = ["22023", "40003", "42501", "42883", "55000", "57P03"];
    let members = operator.daemon.state.get().members;
    let addresses = members.iter().filter_map(|member| Address::parse(&member.pg_address).ok());
    let others = addresses.map(|address| Target::member(&operator.daemon, &address));
    Target::local(&operator.daemon).into_iter().chain(others).find_map(|target| {
        query(&target, "SELECT 1", LOGIN_TIMEOUT).ok()?;
        match query(&target, sql, SQL_TIMEOUT) {
            Ok(_) => Some(Ok(())),
            Err(ref error @ SqlError::Server { ref sqlstate, .. })
                if ANSWERS.contains(&&**sqlstate) =>
            {
                Some(Err(api_error(error)))
            }
            Err(_) => None,
        }
    })
}

/// Removes settings. If no server can be used, a setting may be the reason, so this does without
/// one. It then cannot check the privileges of ramd's role.
pub(super) fn remove(operator: &Operator, node: Option<u32>, changes: &SettingChanges) -> Outcome {
    let changes: SettingChanges = changes.keys().map(|name| (name.to_lowercase(), None)).collect();
    let of = node.and_then(|id| NodeId::new(id.into()));
    let known =
        in_log(&operator.daemon).filter(|(all, is_applied)| *is_applied && all.trial.is_none());
    let before = known.map(|(all, _)| all.of(of).cloned().unwrap_or_default());
    let was_unset = |name: &&String| before.as_ref().is_some_and(|set| !set.contains_key(*name));
    let notes: String =
        changes.keys().filter(was_unset).map(|name| format!("; {name} was not set")).collect();
    on_any_server(operator, &settings_statement(node, &changes, false)?).unwrap_or_else(|| {
        let request = AdminRequest::SetSettings { node: of, changes, dry_run: false };
        let refusal = |why: Failure| ApiError::new(409, "refused", why.message).hint(&why.hint);
        ask(&operator.daemon, request)?.map(drop).map_err(refusal)
    })?;
    Ok(format!("done{notes}"))
}
