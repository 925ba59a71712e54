//! Gives the secrets of the cluster to a machine with a join code, and adds a witness for it.

use std::sync::Mutex;

use pgraft::http::{Method, Request, Response};

use super::{Api, auth, envelope};
use crate::base::clock::{iso8601, unix_ms};
use crate::base::join_codes::{IssuedCode, JoinCodes};
use crate::base::secrets::{Secrets, read_secret};
use crate::base::threads;
use crate::changes::witness;
use crate::model::answer::ApiError;
use crate::model::join::{self, ForWitness, Step};

const NEW_CODE: &str = "`pgraftctl init` on a member prints new codes.";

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
            let members = witness::members(&api.operator)?;
            envelope::answer(200, "the cluster", ForWitness { secret, cluster, members })
        }
        Step::AddWitness(address) => {
            code.added = Some(witness::add(&api.operator, &address)?);
            codes.store(id, &code)?;
            envelope::answer(200, "the witness was added", code.added)
        }
        Step::RemoveWitness => {
            let added = code.added.take().ok_or_else(|| ApiError::malformed("no witness"))?;
            witness::remove(&api.operator, added)?;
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
