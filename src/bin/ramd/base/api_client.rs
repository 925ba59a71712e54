//! The HTTP client of `pgraftctl`, and of ramd for the other ramds. It decides how a request
//! travels, so that a secret leaves the machine only encrypted, and only to a verified server.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ureq::config::Config;
use ureq::http::{Response, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Body};

use super::authority::{Authority, Purpose};
use super::client_tls::{self, TlsFiles};
use super::settings::Settings;
use super::threads;

/// A machine without power does not answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// ramd checks files and other servers before it answers a change, which is slow on a busy machine.
const CHANGE_TIMEOUT_MIN: Duration = Duration::from_secs(20);

/// Who may use a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Open,
    /// Everybody gets an answer, but its details need the token.
    Details,
    Token,
}

#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The TLS handshake has failed, so the server has not received the request.
    #[error("{reason}")]
    Handshake { reason: String, hint: &'static str },
    #[error(transparent)]
    Other(ureq::Error),
}

/// One way to send a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route<'a> {
    /// As the URL says, with this token.
    Direct(Option<&'a str>),
    /// By TLS, whatever the URL says, to a server that proves that it has this secret.
    Proven(&'a str),
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct ApiClient {
    purpose: Purpose,
    timeout: Duration,
    direct: Agent,
    /// Whether the user has named the authorities for URLs with https://.
    has_authorities: bool,
    proven: Arc<Mutex<ProvenAgents>>,
}

/// For each URL and secret, the agent and the URL that it needs.
type ProvenAgents = BTreeMap<(String, String), (Agent, String)>;

impl ApiClient {
    /// `files` are for URLs with https://; `None`: there are no such URLs.
    pub fn new(files: Option<&TlsFiles>, timeout: Duration) -> Result<ApiClient, String> {
        let tls = files.map(client_tls::config).transpose()?.unwrap_or_default();
        let has_authorities = files.is_some_and(|files| files.ca.is_some());
        Ok(ApiClient { has_authorities, ..ApiClient::with(Purpose::Token, tls, timeout) })
    }

    /// The client of a ramd for the others. It shows them its own certificate. It accepts the
    /// authorities of client certificates, and the certificates in its own file, which
    /// may be shared.
    pub fn of_node(settings: &Settings, timeout: Duration) -> Result<ApiClient, String> {
        let files = settings.http_tls().map(|own| TlsFiles {
            ca: Some(own.ca.unwrap_or_else(|| own.cert.clone())),
            identity: Some((own.cert, own.key)),
            with_system: true,
        });
        let needs_tls = settings.http_cluster_urls.iter().any(|url| url.starts_with("https:"));
        ApiClient::new(files.or(needs_tls.then(TlsFiles::default)).as_ref(), timeout)
    }

    /// A client whose secret is a join code.
    pub fn for_join() -> ApiClient {
        ApiClient::with(Purpose::Join, TlsConfig::default(), CHANGE_TIMEOUT_MIN)
    }

    fn with(purpose: Purpose, tls: TlsConfig, timeout: Duration) -> ApiClient {
        let direct = config(tls, timeout).into();
        ApiClient { purpose, timeout, direct, has_authorities: false, proven: Arc::default() }
    }

    /// Sends a GET request, or a POST request with a body. During a change of the token, `secrets`
    /// has two. If no route succeeds, returns the server's refusal, or else the first error.
    pub fn send(
        &self,
        url: &str,
        path: &str,
        body: Option<&str>,
        access: Access,
        secrets: &[String],
    ) -> Result<Response<Body>, SendError> {
        let send = |route| self.send_by(route, url, path, body, access);
        let mut routes = self.routes(url, access, secrets).into_iter();
        let mut outcome = send(routes.next().unwrap_or(Route::Direct(None)));
        for route in routes {
            if !is_refused(&outcome) {
                break;
            }
            let next = send(route);
            if !matches!(next, Err(SendError::Handshake { .. })) {
                outcome = next;
            }
        }
        outcome
    }

    /// The routes to try, in their order.
    fn routes<'a>(&self, url: &str, access: Access, secrets: &'a [String]) -> Vec<Route<'a>> {
        let proven = secrets.iter().map(|secret| Route::Proven(secret));
        let direct = match access {
            Access::Details | Access::Token if !secrets.is_empty() => {
                secrets.iter().map(|token| Route::Direct(Some(token))).collect()
            }
            _ => vec![Route::Direct(None)],
        };
        if self.purpose == Purpose::Join {
            proven.collect()
        } else if url.starts_with("https://") {
            direct.into_iter().chain(proven.filter(|_| !self.has_authorities)).collect()
        } else if is_loopback(url) {
            direct
        } else {
            // The state of the cluster must also be known of a ramd that has another token, or no
            // TLS, as during an upgrade.
            let may_be_plain = access != Access::Token || secrets.is_empty();
            proven.chain(may_be_plain.then_some(Route::Direct(None))).collect()
        }
    }

    fn send_by(
        &self,
        route: Route,
        url: &str,
        path: &str,
        body: Option<&str>,
        access: Access,
    ) -> Result<Response<Body>, SendError> {
        let ((agent, url), token) = match route {
            Route::Direct(token) => ((self.direct.clone(), url.to_owned()), token),
            Route::Proven(secret) => {
                (self.proven_agent(url, secret).map_err(SendError::Other)?, Some(secret))
            }
        };
        let mut request = ureq::http::Request::builder().uri(url + path);
        if let Some(token) = token.filter(|_| access != Access::Open) {
            request = request.header("Authorization", format!("Bearer {token}"));
        }
        let send = || match body {
            None => agent.run(request.body(())?),
            Some(body) => {
                let request = request.method("POST").header("Content-Type", "application/json");
                let timeout = Some(self.timeout.max(CHANGE_TIMEOUT_MIN));
                let request = agent.configure_request(request.body(body)?);
                agent.run(request.timeout_global(timeout).build())
            }
        };
        send().map_err(|error| {
            let refusal = client_tls::tls_error(&error).and_then(|error| match route {
                Route::Direct(_) => Some((error.to_string(), client_tls::hint(error)?)),
                Route::Proven(_) => self.missing_proof(error),
            });
            refusal.map_or(SendError::Other(error), |(reason, hint)| SendError::Handshake {
                reason,
                hint,
            })
        })
    }

    /// The reason and a hint if the server has not proved that it has the secret.
    fn missing_proof(&self, error: &rustls::Error) -> Option<(String, &'static str)> {
        use rustls::Error::{InvalidCertificate, InvalidMessage};
        let (reason, hint) = match (error, self.purpose) {
            (InvalidMessage(rustls::InvalidMessage::InvalidContentType), _) => (
                "it does not use TLS, so it got no secret",
                "ramd uses TLS since version 1.4. Upgrade it, or run the command on its machine.",
            ),
            (InvalidCertificate(_), Purpose::Token) => (
                "invalid token: the server has another one, so it was not sent",
                "Use the token in that node's http_token_file. If the node has a certificate of \
                 your own, use a URL with https://.",
            ),
            (InvalidCertificate(_), Purpose::Join) => (
                "it does not know this join code",
                "Copy the whole command that `pgraftctl init` prints on a member.",
            ),
            _ => return None,
        };
        Some((reason.to_owned(), hint))
    }

    /// An agent that connects to `url`, and trusts only the authority of this secret.
    fn proven_agent(&self, url: &str, secret: &str) -> Result<(Agent, String), ureq::Error> {
        let (mut agents, key) = (threads::lock(&self.proven), (url.to_owned(), secret.to_owned()));
        if let Some(known) = agents.get(&key) {
            return Ok(known.clone());
        }
        let target: Uri = url.parse().map_err(|_| ureq::Error::BadUri(url.to_owned()))?;
        let authority = Authority::derive(self.purpose, secret)?;
        let root = Certificate::from_der(authority.der()).to_owned();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(pgraft::tls::provider())
            .root_certs(RootCerts::new_with_certs(&[root]));
        let url = format!("https://{}{}", authority.server_name(), target.path());
        let config = config(tls.build(), self.timeout);
        let agent = Agent::with_parts(config, DefaultConnector::new(), Always(target));
        Ok(agents.entry(key).or_insert((agent, url.trim_end_matches('/').to_owned())).clone())
    }
}

fn config(tls: TlsConfig, timeout: Duration) -> Config {
    Agent::config_builder()
        .tls_config(tls)
        .timeout_global(Some(timeout))
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .build()
}

/// Whether the server has certainly not acted, and another route may succeed.
fn is_refused(outcome: &Result<Response<Body>, SendError>) -> bool {
    match outcome {
        Ok(response) => response.status() == 401,
        Err(error) => matches!(error, SendError::Handshake { .. }),
    }
}

/// Other names do not count, because a name server decides where they lead.
fn is_loopback(url: &str) -> bool {
    let uri = url.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Resolves each name to the addresses of this URL.
#[derive(Debug)]
struct Always(Uri);

impl Resolver for Always {
    fn resolve(
        &self,
        _: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        DefaultResolver::default().resolve(&self.0, config, timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::Route::{Direct, Proven};
    use super::*;

    #[test]
    fn a_token_travels_in_the_clear_only_on_loopback() {
        let client = ApiClient::new(None, CONNECT_TIMEOUT).unwrap();
        let tokens = ["old", "new"].map(str::to_owned);
        let direct = [Direct(Some("old")), Direct(Some("new"))];
        let proven = [Proven("old"), Proven("new")];
        for (url, access, expected) in [
            ("http://127.0.0.1:8008", Access::Token, direct.to_vec()),
            ("http://[::1]:8008", Access::Details, direct.to_vec()),
            ("http://localhost", Access::Open, vec![Direct(None)]),
            ("http://db1:8008", Access::Token, proven.to_vec()),
            ("http://localhost.example", Access::Token, proven.to_vec()),
            ("http://127.0.0.1@db1", Access::Token, proven.to_vec()),
            ("http://db1:8008", Access::Details, [&proven[..], &[Direct(None)]].concat()),
            ("http://db1:8008", Access::Open, [&proven[..], &[Direct(None)]].concat()),
            ("https://db1:8008", Access::Token, [direct, proven].concat()),
            ("https://db1:8008", Access::Open, [&[Direct(None)], &proven[..]].concat()),
        ] {
            assert_eq!(client.routes(url, access, &tokens), expected, "{url} {access:?}");
        }
        let with_file = ApiClient { has_authorities: true, ..client };
        assert_eq!(with_file.routes("https://db1", Access::Token, &tokens), direct);
        let join = ApiClient::for_join();
        assert_eq!(join.routes("http://127.0.0.1", Access::Token, &tokens), proven);
    }
}
