//! Adds a witness for a machine with a join code.

use std::thread::sleep;
use std::time::Duration;

use pgraft::cluster::Address;
use serde::de::DeserializeOwned;

use super::{Operator, SQL_TIMEOUT};
use crate::base::api_error::api_error;
use crate::base::error::SqlError;
use crate::model::answer::ApiError;
use crate::observe::sql::{Target, first_value, literal, query};

const MEMBERS: &str = "SELECT json_agg(json_build_object('id', node_id, 'host', address, \
    'port', port, 'name', name, 'voter', voter)) FROM pgraft_get_nodes()";
/// Another node has just taken the id (duplicate_object).
const TAKEN: &str = "42710";
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub fn members<T: DeserializeOwned>(operator: &Operator) -> Result<T, ApiError> {
    select(operator, MEMBERS)
}

pub fn remove(operator: &Operator, id: u32) -> Result<(), ApiError> {
    select::<bool>(operator, &format!("SELECT 'true' FROM pgraft_remove_node({id})")).map(drop)
}

/// Returns the id of the node. It has one already if an earlier attempt has added it.
pub fn add(operator: &Operator, address: &str) -> Result<u32, ApiError> {
    let address = Address::parse(address).map_err(|it| ApiError::malformed(it.to_string()))?;
    let (host, port) = (literal(Some(address.host())), address.port());
    let sql = format!(
        "SELECT id FROM coalesce((SELECT node_id FROM pgraft_get_nodes() \
           WHERE (address, port) = ({host}, {port}) AND NOT voter), pgraft_next_node_id()) id, \
         pgraft_add_node({}, id)",
        literal(Some(&address.to_string()))
    );
    let (target, mut attempts) = (Target::local(&operator.daemon)?, 0);
    loop {
        attempts += 1;
        match query(&target, &sql, SQL_TIMEOUT) {
            Err(SqlError::Server { sqlstate, .. })
                if sqlstate == TAKEN && attempts < ATTEMPTS_MAX =>
            {
                sleep(RETRY_INTERVAL)
            }
            rows => return parse(first_value(rows.map_err(|error| api_error(&error))?)),
        }
    }
}

/// Executes a query that returns JSON.
fn select<T: DeserializeOwned>(operator: &Operator, sql: &str) -> Result<T, ApiError> {
    let rows = query(&Target::local(&operator.daemon)?, sql, SQL_TIMEOUT);
    parse(first_value(rows.map_err(|error| api_error(&error))?))
}

fn parse<T: DeserializeOwned>(json: Option<String>) -> Result<T, ApiError> {
    serde_json::from_str(&json.unwrap_or_default())
        .map_err(|_| ApiError::new(503, "not_a_member", "this node knows no members"))
}
