//! Asks the ramds of all nodes for JSON. A node that does not answer delays the answers of this one
//! only once.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use ureq::http::Uri;

use crate::base::api_client::{Access, ApiClient, SendError};
use crate::base::secrets::read_tokens;
use crate::base::settings::Settings;
use crate::base::threads;

/// Newer answers are used again, so that many clients cause few requests.
const FRESH: Duration = Duration::from_millis(50);
/// Older answers say nothing about the present.
const VALID: Duration = Duration::from_secs(2);
/// How long this node usually waits for the others before it answers its client.
pub const WAIT_MAX: Duration = Duration::from_millis(700);
pub const TIMEOUT: Duration = Duration::from_secs(2);
const FORGET_AFTER: Duration = Duration::from_secs(60);
const BODY_BYTES_MAX: u64 = 4 << 20;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Peers(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    settings: Arc<Settings>,
    /// The HTTP client, and the modification time of the certificate file when it was created.
    /// `None`: the next request creates a new client.
    agent: Mutex<Option<(ApiClient, Option<SystemTime>)>>,
    requests: Mutex<BTreeMap<String, Request>>,
    answered: Condvar,
}

/// The requests to a URL.
#[derive(Debug, Default)]
struct Request {
    is_waiting: bool,
    /// When the last one ended, with its answer if there was one.
    last: Option<(Instant, Option<Value>)>,
    /// Why its TLS handshake has failed.
    refusal: Option<String>,
}

impl Request {
    fn has_failed(&self) -> bool {
        matches!(self.last, Some((_, None)))
    }

    /// The last answer, if it is not older.
    fn answer(&self, age_max: Duration) -> Option<&Value> {
        let (at, answer) = self.last.as_ref()?;
        answer.as_ref().filter(|_| at.elapsed() < age_max)
    }
}

impl Peers {
    pub fn new(settings: &Arc<Settings>) -> Peers {
        Peers(Arc::new(Shared {
            settings: settings.clone(),
            agent: Mutex::default(),
            requests: Mutex::default(),
            answered: Condvar::new(),
        }))
    }

    /// The answers of the nodes that respond, with the URLs of their APIs.
    pub fn ask(
        &self,
        urls: Vec<String>,
        (path, access): (&str, Access),
        wait_max: Duration,
    ) -> Vec<(String, Value)> {
        let full = |url: &str| format!("{url}{path}");
        let mut requests = self.requests();
        let is_recent = |at: &Instant| at.elapsed() < FORGET_AFTER;
        requests.retain(|_, request| {
            request.is_waiting || request.last.as_ref().is_some_and(|(at, _)| is_recent(at))
        });
        for url in &urls {
            let request = requests.entry(full(url)).or_default();
            if !request.is_waiting && request.answer(FRESH).is_none() {
                request.is_waiting = self.start(url.clone(), path.to_owned(), access);
            }
        }
        let started = Instant::now();
        let must_wait = |requests: &BTreeMap<String, Request>| {
            urls.iter().filter_map(|url| requests.get(&full(url))).any(|request| {
                request.is_waiting && !request.has_failed() && request.answer(FRESH).is_none()
            })
        };
        while must_wait(&requests)
            && let Some(rest) = wait_max.checked_sub(started.elapsed())
        {
            let waited = self.0.answered.wait_timeout(requests, rest);
            requests = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        let answer = |url: String| {
            let answer = requests.get(&full(&url))?.answer(VALID)?.clone();
            Some((url, answer))
        };
        urls.into_iter().filter_map(answer).collect()
    }

    /// The hosts for which the last TLS handshake has failed, each with the reason.
    pub fn refusals(&self, path: &str) -> BTreeMap<String, String> {
        let refusal = |(url, request): (&String, &Request)| {
            let uri: Uri = url.strip_suffix(path)?.parse().ok()?;
            Some((uri.host()?.trim_matches(['[', ']']).to_owned(), request.refusal.clone()?))
        };
        self.requests().iter().filter_map(refusal).collect()
    }

    /// False if the system has no thread for the request.
    fn start(&self, url: String, path: String, access: Access) -> bool {
        let peers = self.clone();
        let request = move || {
            let result = peers.get(&url, &path, access);
            let error = result.as_ref().err().inspect(|error| log::debug!("{url}{path}: {error}"));
            let refusal = match error.and_then(|error| error.downcast_ref()) {
                Some(SendError::Handshake { reason, .. }) => Some(reason.clone()),
                _ => None,
            };
            if refusal.is_some() {
                // The certificates may have been renewed.
                *threads::lock(&peers.0.agent) = None;
            }
            let mut requests = peers.requests();
            let request = requests.entry(url + &path).or_default();
            (request.is_waiting, request.refusal) = (false, refusal);
            request.last = Some((Instant::now(), result.ok()));
            peers.0.answered.notify_all();
        };
        threads::spawn("ramd query", request).is_ok()
    }

    fn get(&self, url: &str, path: &str, access: Access) -> Result<Value, Box<dyn Error>> {
        let file = self.0.settings.http_token.as_deref();
        let tokens = file.and_then(|file| read_tokens(file).ok()).unwrap_or_default();
        let mut response = self.agent()?.send(url, path, None, access, &tokens)?;
        if !response.status().is_success() {
            return Err(format!("status {}", response.status()).into());
        }
        let text = response.body_mut().with_config().limit(BODY_BYTES_MAX).read_to_string()?;
        Ok(serde_json::from_str(&text)?)
    }

    fn agent(&self) -> Result<ApiClient, String> {
        let mut agent = threads::lock(&self.0.agent);
        let cert = self.0.settings.http_cert.as_ref();
        let modified = cert.and_then(|file| file.metadata().ok()?.modified().ok());
        if let Some((agent, _)) = agent.as_ref().filter(|(_, read)| *read == modified) {
            return Ok(agent.clone());
        }
        let new = ApiClient::of_node(&self.0.settings, TIMEOUT)?;
        Ok(agent.insert((new, modified)).0.clone())
    }

    fn requests(&self) -> MutexGuard<'_, BTreeMap<String, Request>> {
        threads::lock(&self.0.requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::TcpListener;

    fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        (listener, url)
    }

    #[test]
    fn a_node_that_does_not_answer_delays_only_one_answer() {
        let (listener, url) = listen();
        let (_silent, silent_url) = listen();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let _ = stream.read(&mut [0; 1024]).unwrap();
                let head = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n";
                stream.write_all(format!("{head}42").as_bytes()).unwrap();
            }
        });
        let peers = Peers::new(&Arc::new(Settings::for_tests("postgresql_data_directory = /data")));
        let urls = vec![url.clone(), silent_url.clone()];
        let ask = || peers.ask(urls.clone(), ("/x", Access::Open), 10 * TIMEOUT);
        ask();
        assert!(peers.requests()[&format!("{silent_url}/x")].has_failed());
        let started = Instant::now();
        assert_eq!(ask(), [(url, Value::from(42))]);
        assert!(started.elapsed() < TIMEOUT, "{:?}", started.elapsed());
    }
}
