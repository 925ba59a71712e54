//! The HTTP API (docs/ramd-api.md) for users, load balancers, Prometheus, and `pgraftctl`. Health
//! checks and metrics come from memory. For the state of the cluster, ramd asks the ramds of the
//! other nodes. Changes, pgraft's log and the doctor need the server.
//!
//! Nothing here asks a server or judges its answer; `inventory`, `report` and `changes` do that.
//!
//! - `v1`, `envelope`, `changes`: `/api/v1`
//! - `watch`: changes of the primary
//! - `auth`, `attempts`, `hosts`: the token, the limit for wrong ones, and allowed host names
//! - `certificates`, `withheld`: the certificates for HTTPS; what needs the token in open answers
//! - `join`: a new machine with a join code
//! - `traffic`, `metrics`: `/metrics`
//! - `node`, `patroni`: the adapter for clients of Patroni
//! - `references`: tests that generate the documentation of the schemas and the metrics

mod attempts;
mod auth;
mod certificates;
mod changes;
mod envelope;
mod hosts;
mod join;
mod metrics;
mod node;
pub mod patroni;
#[cfg(test)]
mod references;
mod traffic;
mod v1;
mod watch;
mod withheld;

use std::net::TcpListener;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pgraft::http::{Limits, Method, Request, Response, Server, Service};
use pgraft::metrics::CONTENT_TYPE;
use pgraft::tls::ServerFiles;
use ring::rand::{SecureRandom, SystemRandom};
use rustls::ServerConfig;

use crate::base::api_client::Access;
use crate::base::authority::Purpose;
use crate::base::error::{Error, Result};
use crate::base::settings::Settings;
use crate::base::threads;
use crate::changes::Operator;
use crate::inventory::{Collector, followers};
use crate::report::checks::{Check, Query, route};
use crate::report::status::Reason;
use auth::Token;
use traffic::Traffic;
pub use v1::access;

/// How long `/primary?drain` fails with status 404.
const DRAIN_STATUS_MAX: Duration = Duration::from_secs(1);

/// The web page, one file. `NONCE` stands for a random text that only its own script and style
/// have.
const UI: &str = include_str!("../ui.html");
const NONCE: &str = "NONCE";
/// The page loads nothing from other servers. Its icon is inline.
const UI_POLICY: &str = "default-src 'none'; style-src 'nonce-NONCE'; script-src 'nonce-NONCE'; \
                         img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
                         frame-ancestors 'none'";
const OPENAPI: &str = include_str!("../../../../docs/openapi.yaml");

struct Api {
    operator: Arc<Operator>,
    token: Token,
    certificates: certificates::Certificates,
    traffic: Mutex<Traffic>,
    /// The requests that wait for a change of the primary.
    watchers: AtomicUsize,
    /// Since when `/primary?drain` fails.
    not_primary_since: Mutex<Option<Instant>>,
}

impl Deref for Api {
    type Target = Collector;

    fn deref(&self) -> &Collector {
        &self.operator
    }
}

/// The listening socket, opened before ramd goes to the background, so that errors are visible.
pub struct Listener {
    socket: TcpListener,
    token: Token,
    tls: Option<Arc<ServerConfig>>,
}

impl Listener {
    /// `None`: the API is disabled.
    pub fn open(settings: &Settings) -> Result<Option<Listener>> {
        let Some(address) = settings.http() else { return Ok(None) };
        let token = Token::open(settings.http_token.as_deref())?;
        let tls = settings.http_tls().as_ref().map(ServerFiles::load).transpose()?;
        let socket = TcpListener::bind(address);
        let socket = socket.map_err(|error| Error::HttpAddress { address, error })?;
        Ok(Some(Listener { socket, token, tls }))
    }
}

pub fn start(operator: Arc<Operator>, listener: Listener) -> Result<Server> {
    let watched = operator.clone();
    threads::spawn("ramd followers", move || followers::run(&watched))?;
    let api = Api {
        operator,
        token: listener.token,
        certificates: Default::default(),
        traffic: Mutex::default(),
        watchers: AtomicUsize::default(),
        not_primary_since: Mutex::default(),
    };
    let spawn = Arc::new(|name: String, body: Box<dyn FnOnce() + Send>| {
        threads::spawn(&name, body).map_err(std::io::Error::other)
    });
    let scheme = if listener.tls.is_some() { "https" } else { "http" };
    let mut limits = Limits { body_bytes_max: BODY_BYTES_MAX, ..Limits::default() };
    limits.connections_max += followers::WATCHERS_MAX;
    let server = Server::start(listener.socket, listener.tls, limits, spawn, ApiService(api));
    let server = server.map_err(Error::system("start the API"))?;
    log::info!("the API listens on {scheme}://{}; the web page is at /ui", server.address());
    Ok(server)
}

/// Enough for all settings of a cluster, with the escapes of JSON.
pub const BODY_BYTES_MAX: usize = 1 << 20;

/// Loads new versions of the certificate, key, and client authorities.
pub fn reload(server: &Server, settings: &Settings) {
    match settings.http_tls().as_ref().map(ServerFiles::load) {
        Some(Ok(tls)) => server.renew_tls(tls),
        Some(Err(error)) => {
            log::error!("{error}; the API keeps its old certificate ({})", error.hint());
        }
        None => {}
    }
}

struct ApiService(Api);

impl Service for ApiService {
    fn answer(&self, request: &Request) -> Response {
        let started = Instant::now();
        // A bug in the API must not end the daemon.
        let answered = catch_unwind(AssertUnwindSafe(|| answer(&self.0, request)));
        let (path, response) = answered.unwrap_or_else(|_| {
            log::error!("the answer to {} {} panicked", request.method.name(), request.path);
            ("other", Response::text(500, "internal error; see ramd's log"))
        });
        let mut traffic = threads::lock(&self.0.traffic);
        traffic.count(path, response.status, started.elapsed());
        response
    }

    fn has_certificates(&self) -> bool {
        true
    }

    fn certificate(&self, server_name: Option<&str>) -> Option<Arc<ServerConfig>> {
        certificates::choose(&self.0, server_name)
    }

    fn delay(&self, request: &Request) -> Duration {
        let route = route(&request.path);
        match access(&request.path) != Access::Open || patroni::CHANGES.contains(&route) {
            true => self.0.token.delay(request),
            false => Duration::ZERO,
        }
    }
}

/// Returns the path for the statistics and the answer.
fn answer(api: &Api, request: &Request) -> (&'static str, Response) {
    if let Some(id) = request.server_name.as_deref().and_then(|name| Purpose::Join.id_in(name)) {
        return (crate::model::join::PATH, join::answer(api, id, request));
    }
    let path = route(&request.path);
    // Load balancers and Prometheus may use host names that this node does not know.
    let is_monitoring = path == "/metrics" || Check::at(path).is_some();
    if !is_monitoring && let Err(refusal) = hosts::check(api, request) {
        return ("other", refusal);
    }
    if request.path.starts_with("/api/v1/") {
        return v1::answer(api, request);
    }
    if let Some(path) = patroni::CHANGES.into_iter().find(|change| *change == path) {
        if request.method != Method::Post {
            return (path, Response::method_not_allowed("POST"));
        }
        let change = || patroni::change(api, request).unwrap_or_else(|error| error.response());
        return (path, api.token.check(request).err().unwrap_or_else(change));
    }
    type Get = fn(&Api, &Request) -> Response;
    let (path, get): (&'static str, Get) = match path {
        // Monitoring of Patroni asks for it.
        "/patroni" => ("/patroni", |api, _| envelope::json(200, node::json(&api.status(), None))),
        "/cluster" => ("/cluster", |api, _| envelope::json(200, patroni::cluster(&api.cluster()))),
        "/history" => ("/history", timelines),
        "/config" => ("/config", |api, _| envelope::json(200, patroni::config(api))),
        "/metrics" => ("/metrics", metrics),
        "/openapi.yaml" => {
            ("/openapi.yaml", |_, _| Response::new(200, "application/yaml", OPENAPI))
        }
        "/ui" => ("/ui", |_, _| page()),
        _ => match Check::at(path) {
            Some((path, _)) => (path, check),
            None => return ("other", Response::not_found()),
        },
    };
    match request.method {
        Method::Post => (path, Response::method_not_allowed("GET, HEAD, OPTIONS")),
        Method::Options => {
            let mut response = get(api, request).with("Allow", "GET, HEAD, OPTIONS");
            response.body.clear();
            (path, response)
        }
        Method::Get | Method::Head => (path, get(api, request)),
    }
}

fn page() -> Response {
    let mut random = [0; 16];
    if SystemRandom::new().fill(&mut random).is_err() {
        return Response::text(500, "the system has no random numbers");
    }
    let nonce = pgraft::text::hex(&random);
    Response::new(200, "text/html; charset=utf-8", UI.replace(NONCE, &nonce))
        .with("Content-Security-Policy", &UI_POLICY.replace(NONCE, &nonce))
        .with("X-Content-Type-Options", "nosniff")
        .with("X-Frame-Options", "DENY")
        .with("Referrer-Policy", "no-referrer")
}

fn check(api: &Api, request: &Request) -> Response {
    let Some((_, check)) = Check::at(&request.path) else { return Response::not_found() };
    // Only this check needs the settings, which take longer to get than the status.
    let settings = (check == Check::Readiness).then(|| api.daemon.pgraft_in_force());
    let query = Query::new(request, settings.and_then(|settings| settings.failover_max_lag));
    let status = api.status();
    let (mut outcome, mut code) = (check.run(&status, &query), 503);
    if check == Check::Primary && request.param("drain").is_some() {
        if status.page().is_ok_and(|page| page.leaving != 0) {
            outcome = outcome.and(Err(Reason::IsLeaving));
        }
        // After 404, HAProxy sends no new clients, but leaves the present ones alone.
        let mut since = threads::lock(&api.not_primary_since);
        *since = match outcome {
            Ok(()) | Err(Reason::IsLeaving) => None,
            Err(_) => since.or(Some(Instant::now())),
        };
        if since.is_none_or(|since| since.elapsed() < DRAIN_STATUS_MAX) {
            code = 404;
        }
    }
    match outcome {
        Ok(()) => envelope::json(200, node::json(&status, None)),
        Err(reason) => envelope::json(code, node::json(&status, Some(&reason))),
    }
}

fn timelines(api: &Api, _: &Request) -> Response {
    let timeline = api.status().server().map_or(0, |server| server.timeline);
    let wal = api.daemon.settings.data.join("pg_wal");
    envelope::json(200, patroni::history(&wal, timeline))
}

fn metrics(api: &Api, _: &Request) -> Response {
    let traffic = threads::lock(&api.traffic).clone();
    let text =
        metrics::text(&api.status(), &api.rounds.cluster(), api.monitor.failovers(), &traffic);
    Response::new(200, CONTENT_TYPE, text)
}
