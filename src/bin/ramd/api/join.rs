//! Gives the secrets of the cluster to a machine with a join code, and adds a witness for it.

use std::sync::Mutex;
use std::thread::sleep;
use std::time::Duration;

use pgraft::cluster::Address;
use pgraft::http::{Method, Request, Response};
use serde::de::DeserializeOwned;

use super::changes::{SQL_TIMEOUT, api_error};
use super::{Api, auth, envelope};
use crate::base::clock::{iso8601, unix_ms};
use crate::base::error::SqlError;
use crate::base::join_codes::{IssuedCode, JoinCodes};
use crate::base::secrets::{Secrets, read_secret};
use crate::base::threads;
use crate::model::answer::ApiError;
use crate::model::join::{self, ForWitness, Step};
use crate::observe::sql::{Target, first_value, literal, query};

const NEW_CODE: &str = "`pgraftctl init` on a member prints new codes.";
const MEMBERS: &str = "SELECT json_agg(json_build_object('id', node_id, 'host', address, \
    'port', port, 'name', name, 'voter', voter)) FROM pgraft_get_nodes()";
/// Another node has just taken the id (duplicate_object).
const TAKEN: &str = "42710";
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Answers each request on a connection to the authority of a join code with this id. No other path
/// exists there, because `http_ssl_ca_file` does not apply to such a connection.
pub fn answer(api: &Api, id: &str, request: &Request) -> Response {
    if request.path != join::PATH || request.method != Method::Post {
        return Response::not_found();
    }
    redeem(api, id, request).unwrap_or_else(|error| error.response())
}

fn redeem(api: &Api, id: &str, request: &Request) -> Result<Response, ApiError> {
    // Of two machines with the same code, only one may find it unused.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _alone = threads::lock(&ONE_AT_A_TIME);
    let codes = JoinCodes::of(&api.daemon.settings.state);
    let given = auth::given(request).unwrap_or_default();
    let mut code = (codes.find(id).filter(|code| auth::is_same(&given, &code.key)))
        .ok_or_else(|| refusal("unknown_code", "this join code is unknown"))?;
    let asked: join::Request = serde_json::from_slice(&request.body)
        .map_err(|error| ApiError::malformed(error.to_string()))?;
    let is_first = code.machine.is_none();
    claim(&mut code, &asked, unix_ms())?;
    codes.store(id, &code)?;
    if let Some(from) = request.from.filter(|_| is_first) {
        log::info!("{} has used a join code", from.ip());
    }
    let config = api.daemon.current_pgraft_conf();
    Ok(match asked.step {
        Step::Server => {
            envelope::answer(200, "the secrets", Secrets::read(&api.daemon.settings, &config)?)
        }
        Step::Witness => {
            let (secret, cluster) = (read_secret(&config)?, config.cluster_id.clone());
            let members = select(api, MEMBERS)?;
            envelope::answer(200, "the cluster", ForWitness { secret, cluster, members })
        }
        Step::AddWitness(address) => {
            code.added = Some(add(api, &address)?);
            codes.store(id, &code)?;
            envelope::answer(200, "the witness was added", code.added)
        }
        Step::RemoveWitness => {
            let added = code.added.take().ok_or_else(|| ApiError::malformed("no witness"))?;
            select::<bool>(api, &format!("SELECT 'true' FROM pgraft_remove_node({added})"))?;
            codes.store(id, &code)?;
            envelope::answer(200, "the witness was removed", ())
        }
    })
}

/// Gives the code to this machine, which may go on using it until it expires: after a dry run, a
/// refused check, or an error.
fn claim(code: &mut IssuedCode, asked: &join::Request, now_ms: u64) -> Result<(), ApiError> {
    let is_other = code.machine.as_ref().is_some_and(|own| !auth::is_same(&asked.machine, own));
    if is_other {
        return Err(refusal("used_code", "another machine or user has used this join code"));
    }
    if code.added.is_some() && matches!(asked.step, Step::AddWitness(_)) {
        return Err(refusal("used_code", "a witness has used this join code"));
    }
    if now_ms >= code.expires_unix_ms {
        let message = format!("this join code has expired at {}", iso8601(code.expires_unix_ms));
        return Err(refusal("expired_code", &message));
    }
    let is_server = matches!(asked.step, Step::Server);
    if is_server && code.is_for_witness {
        return Err(refusal("witness_code", "this join code is for a witness"));
    }
    (code.machine, code.is_for_witness) = (Some(asked.machine.clone()), !is_server);
    Ok(())
}

fn refusal(reason: &'static str, message: &str) -> ApiError {
    ApiError::new(403, reason, message).hint(NEW_CODE)
}

/// Returns the id of the node. It has one already if an earlier attempt has added it.
fn add(api: &Api, address: &str) -> Result<u32, ApiError> {
    let address = Address::parse(address).map_err(|it| ApiError::malformed(it.to_string()))?;
    let (host, port) = (literal(Some(address.host())), address.port());
    let sql = format!(
        "SELECT id FROM coalesce((SELECT node_id FROM pgraft_get_nodes() \
           WHERE (address, port) = ({host}, {port}) AND NOT voter), pgraft_next_node_id()) id, \
         pgraft_add_node({}, id)",
        literal(Some(&address.to_string()))
    );
    let (target, mut attempts) = (Target::local(&api.daemon)?, 0);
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
fn select<T: DeserializeOwned>(api: &Api, sql: &str) -> Result<T, ApiError> {
    let rows = query(&Target::local(&api.daemon)?, sql, SQL_TIMEOUT);
    parse(first_value(rows.map_err(|error| api_error(&error))?))
}

fn parse<T: DeserializeOwned>(json: Option<String>) -> Result<T, ApiError> {
    serde_json::from_str(&json.unwrap_or_default())
        .map_err(|_| ApiError::new(503, "not_a_member", "this node knows no members"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_serves_one_machine_until_it_expires() {
        let issued = |is_for_witness| IssuedCode {
            key: String::new(),
            expires_unix_ms: 100,
            is_for_witness,
            machine: None,
            added: None,
        };
        let check = |code: &mut IssuedCode, machine: &str, step, now_ms| {
            let asked = join::Request { machine: machine.to_owned(), step };
            claim(code, &asked, now_ms).err().map_or("", |refusal| refusal.reason)
        };
        let code = &mut issued(false);
        assert_eq!(check(code, "db3", Step::Server, 100), "expired_code");
        assert_eq!(check(code, "db2", Step::Server, 0), "");
        assert_eq!(check(code, "db3", Step::Server, 1), "used_code");
        assert_eq!(check(code, "", Step::Witness, 1), "used_code");
        assert_eq!(check(code, "db2", Step::Server, 99), "");
        assert_eq!(check(code, "db2", Step::Server, 100), "expired_code");

        let code = &mut issued(true);
        assert_eq!(check(code, "db2", Step::Server, 0), "witness_code");
        assert_eq!(check(code, "db3", Step::Witness, 0), "");
        code.added = Some(3);
        assert_eq!(check(code, "db3", Step::AddWitness("db3:7401".into()), 0), "used_code");

        // A witness may use the code of a server, which then gives no more.
        let code = &mut issued(false);
        assert_eq!(check(code, "db3", Step::Witness, 0), "");
        assert_eq!(check(code, "db3", Step::Server, 0), "witness_code");
    }
}
