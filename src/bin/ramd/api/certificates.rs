//! The certificates that ramd issues to itself. They exist only in memory.

use std::io;
use std::sync::{Arc, Mutex};

use rustls::ServerConfig;
use rustls::pki_types::ServerName;

use super::{Api, hosts};
use crate::base::authority::{Authority, Purpose};
use crate::base::clock::unix_ms;
use crate::base::join_codes::JoinCodes;
use crate::base::threads;

/// Much less than the validity of a certificate.
const RENEWAL_MS: u64 = 90 * 86_400_000;

#[derive(Default)]
pub struct Certificates(Mutex<Option<Issued>>);

struct Issued {
    basis: Basis,
    /// For each token, the server name of its authority, and a certificate for all names.
    all: Vec<(String, Arc<ServerConfig>)>,
}

/// The certificates are issued again when any of this changes.
#[derive(PartialEq)]
struct Basis {
    tokens: Vec<String>,
    names: Vec<String>,
    period: u64,
}

/// The certificate for a client that asks for this name. `None`: the one in `http_ssl_cert_file`,
/// if there is one.
pub fn choose(api: &Api, name: Option<&str>) -> Option<Arc<ServerConfig>> {
    let (settings, name) = (&api.daemon.settings, name.unwrap_or_default());
    let code = Purpose::Join.id_in(name).and_then(|id| JoinCodes::of(&settings.state).find(id));
    let issued = match code {
        Some(code) => Authority::derive(Purpose::Join, &code.key)
            .and_then(|authority| authority.issue(&[authority.server_name()]).map(Some)),
        None if settings.http_tls().is_some() => Ok(None),
        None => {
            let mut names = hosts::own_names(api);
            names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
            names
                .extend((!settings.http_ip.is_unspecified()).then(|| settings.http_ip.to_string()));
            names.retain(|name| ServerName::try_from(name.as_str()).is_ok());
            names.sort_unstable();
            names.dedup();
            let basis = Basis { tokens: api.token.all(), names, period: unix_ms() / RENEWAL_MS };
            api.certificates.get(basis, name)
        }
    };
    issued.inspect_err(|error| log::warn!("could not issue a certificate: {error}")).ok()?
}

impl Certificates {
    /// Clients that name no authority get the certificate of the first token.
    fn get(&self, basis: Basis, name: &str) -> io::Result<Option<Arc<ServerConfig>>> {
        let mut issued = threads::lock(&self.0);
        let current = match issued.take().filter(|issued| issued.basis == basis) {
            Some(current) => current,
            None => Issued::new(basis)?,
        };
        let all = &issued.insert(current).all;
        let chosen = all.iter().find(|(own, _)| own == name).or(all.first());
        Ok(chosen.map(|(_, config)| config.clone()))
    }
}

impl Issued {
    fn new(basis: Basis) -> io::Result<Issued> {
        let issue = |token: &String| {
            let authority = Authority::derive(Purpose::Token, token)?;
            let name = authority.server_name();
            let config = authority.issue(&[&basis.names, std::slice::from_ref(&name)].concat())?;
            Ok((name, config))
        };
        Ok(Issued { all: basis.tokens.iter().map(issue).collect::<io::Result<_>>()?, basis })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_in_time_and_follows_the_token() {
        let certificates = Certificates::default();
        let get = |tokens: &[&str], period| {
            let tokens = tokens.iter().map(ToString::to_string).collect();
            certificates.get(Basis { tokens, names: vec!["db1".into()], period }, "db1").unwrap()
        };
        let mut last = get(&["a"], 0).unwrap();
        for (token, period, is_new) in [("a", 0, false), ("a", 1, true), ("b", 1, true)] {
            let next = get(&[token], period).unwrap();
            assert_eq!(!Arc::ptr_eq(&last, &next), is_new, "{token} {period}");
            last = next;
        }
        assert!(get(&[], 1).is_none());
    }
}
