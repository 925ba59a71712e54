//! Sends requests to the first of several nodes that can answer them.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::time::Duration;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use ureq::http::Response;

use super::{Connection, Exit, Failure, context};
use crate::api;
use crate::base::api_client::{ApiClient, SendError};
use crate::base::authority::{Authority, Purpose};
use crate::base::client_tls::TlsFiles;
use crate::base::threads;
use crate::model::answer::{Envelope, Refusal};
use crate::model::change::Command;
use crate::model::cluster::Cluster;
use crate::model::member::Member;

/// ramd's answers are shorter.
const BODY_BYTES_MAX: u64 = 16 << 20;
/// How long the others may take after a node with a majority has answered.
const OTHERS_TIMEOUT: Duration = Duration::from_millis(300);
const TOKEN_HINT: &str = "Give the file in http_token_file (ramd.conf) with --token-file, or as \
                          token_file in pgraftctl.conf.";

#[derive(Clone, Debug)]
pub struct Client {
    urls: Vec<String>,
    /// Two during a change of the token.
    tokens: Vec<String>,
    token_file: Option<PathBuf>,
    http: ApiClient,
}

#[derive(Debug)]
pub struct Answer {
    /// The URL of the node.
    pub url: String,
    pub status: u16,
    /// `--json` prints it as it is.
    pub body: Value,
}

impl Client {
    pub fn new(connection: &Connection) -> Result<Client, Failure> {
        Client::without_context(&context::complete(connection)?)
    }

    /// A client that reads no `pgraftctl.conf`.
    pub fn without_context(connection: &Connection) -> Result<Client, Failure> {
        let mut urls = Vec::new();
        for url in &connection.url {
            let url = url.trim().trim_end_matches('/');
            let full = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
            let host = full.strip_prefix("http://").or_else(|| full.strip_prefix("https://"));
            if host.is_none_or(str::is_empty) {
                let message = format!(
                    "invalid URL \"{url}\": it must be http://host:port or https://host:port"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            urls.push(full);
        }
        let needs_tls = urls.iter().any(|url| url.starts_with("https://"));
        let files = TlsFiles {
            ca: connection.ca_file.clone(),
            with_system: false,
            identity: connection.cert_file.clone().zip(connection.key_file.clone()),
        };
        let http =
            ApiClient::new(needs_tls.then_some(&files), Duration::from_secs(connection.timeout));
        let http = http.map_err(|error| Failure::new(Exit::Usage, error))?;
        let token_file = connection.token_file.clone();
        Ok(Client { urls, tokens: read_tokens(token_file.as_deref())?, token_file, http })
    }

    /// The certificates of the tokens' authorities, in PEM format.
    pub fn authorities(&self) -> Result<String, Failure> {
        if self.tokens.is_empty() {
            return Err(Failure::new(Exit::Usage, "a token is required").hint(TOKEN_HINT));
        }
        let pem = |token: &String| Authority::derive(Purpose::Token, token).map(|it| it.pem());
        self.tokens.iter().map(pem).collect::<Result<_, _>>().map_err(Failure::refused)
    }

    /// The state of the cluster, from the node that knows most. An isolated node may not know that
    /// the others have a new primary.
    pub fn cluster(&self) -> Result<Cluster, Failure> {
        self.answers().map(best)
    }

    /// The URLs that answer, in their order, each with its state of the cluster. At least one does.
    pub fn answers(&self) -> Result<Vec<(String, Cluster)>, Failure> {
        let (sender, receiver) = channel();
        for (at, url) in self.urls.iter().enumerate() {
            let (node, sender) = (self.only(url), sender.clone());
            // The receiver may be gone.
            let ask =
                move || drop(sender.send((at, node.read::<Cluster>("/api/v1/cluster/status"))));
            threads::spawn("pgraftctl", ask)?;
        }
        drop(sender);
        let mut answers: Vec<(usize, Result<Cluster, Failure>)> = Vec::new();
        let mut timeout = Duration::MAX;
        while let Ok((at, answer)) = receiver.recv_timeout(timeout) {
            if answer.as_ref().is_ok_and(|cluster| cluster.has_quorum) {
                timeout = OTHERS_TIMEOUT;
            }
            answers.push((at, answer));
        }
        answers.sort_by_key(|(at, _)| *at);
        let with_url = |(at, answer): (usize, Result<_, _>)| Ok((self.urls[at].clone(), answer?));
        let (answers, errors): (Vec<Result<_, Failure>>, Vec<_>) =
            answers.into_iter().map(with_url).partition(Result::is_ok);
        if answers.is_empty() {
            let errors = errors.into_iter().filter_map(Result::err).map(|error| error.to_string());
            return Err(Failure::new(Exit::NoAnswer, Vec::from_iter(errors).join("\n")));
        }
        let answers = without_namesakes(answers.into_iter().collect::<Result<_, _>>()?);
        check_recoveries(&answers).map(|()| answers)
    }

    /// A client of all nodes that answer. The given ones come first. A ramd that hangs would take a
    /// change, and leave its outcome unknown.
    pub fn with_members(&self) -> Result<Client, Failure> {
        let answers = self.answers()?;
        let urls = answers.iter().map(|(url, _)| url.clone()).collect();
        let mut client = Client { urls, ..self.clone() };
        for url in best(answers).members.into_iter().filter_map(|member| member.api_url) {
            if !client.urls.contains(&url) {
                client.urls.push(url);
            }
        }
        Ok(client)
    }

    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// A client for only one of the nodes.
    pub fn only(&self, url: &str) -> Client {
        self.among(vec![url.to_owned()])
    }

    pub fn among(&self, urls: Vec<String>) -> Client {
        Client { urls, ..self.clone() }
    }

    /// The data of a successful answer.
    pub fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.get(path)?.expect(200)?.data()
    }

    pub fn get(&self, path: &str) -> Result<Answer, Failure> {
        self.first(path, None)
    }

    /// Requests a change. Nodes that cannot execute it are skipped.
    pub fn post(&self, path: &str, body: &Value) -> Result<Answer, Failure> {
        let (body, max) = (body.to_string(), api::BODY_BYTES_MAX);
        // ramd would close the connection in the middle of the request.
        if body.len() > max {
            return Err(Failure::refused(format!("the request is longer than {max} bytes")));
        }
        self.first(path, Some(&body))
    }

    /// The tokens that the file has now: a command may outlast a change of the token.
    fn tokens(&self) -> Vec<String> {
        let file = self.token_file.as_deref().filter(|file| file.is_file());
        let now = file.and_then(|file| read_tokens(Some(file)).ok());
        now.filter(|tokens| !tokens.is_empty()).unwrap_or_else(|| self.tokens.clone())
    }

    fn first(&self, path: &str, body: Option<&str>) -> Result<Answer, Failure> {
        let (is_change, tokens) = (body.is_some(), self.tokens());
        let (mut errors, mut hint) = (Vec::new(), "");
        let mut unavailable = None;
        for url in &self.urls {
            let response = self.http.send(url, path, body, api::access(path), &tokens);
            match response.map(|response| read(url, response)) {
                Ok(Ok(answer)) if answer.is_unavailable() => {
                    unavailable.get_or_insert(answer);
                }
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) if is_change => return Err(unknown_outcome(url, &error)),
                Ok(Err(error)) => errors.push(format!("{url}: {error}")),
                Err(SendError::Handshake { reason, hint: help }) => {
                    hint = help;
                    errors.push(format!("{url}: {reason}"));
                }
                Err(SendError::Other(error)) if is_change && !was_not_sent(&error) => {
                    return Err(unknown_outcome(url, &error));
                }
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }
        let no_answer =
            || Failure::new(Exit::NoAnswer, format!("no ramd answers: {}", errors.join("; ")));
        unavailable.ok_or_else(|| no_answer().hint(hint))
    }
}

/// If several clusters have the same name, keeps only the answers of the cluster from which most
/// nodes have answered. In a tie, the cluster with more members is kept.
/// The machine of a former member may have formed a cluster of its own.
fn without_namesakes(mut answers: Vec<(String, Cluster)>) -> Vec<(String, Cluster)> {
    let all =
        Vec::from_iter(answers.iter().map(|(_, it)| it.clone()).filter(|it| it.lineage.0 != 0));
    let weight = |of: &&Cluster| (all.iter().filter(|it| it.is_same(of)).count(), of.members.len());
    answers.retain(|(_, answer)| {
        let chosen = all.iter().rev().filter(|it| it.scope == answer.scope).max_by_key(weight);
        chosen.is_none_or(|chosen| chosen.is_same(answer))
    });
    answers
}

/// Fails if the answers come from both a cluster and a recovery of it on other machines. The
/// recovered cluster may be a test copy or the replacement, so the user has to choose.
fn check_recoveries(answers: &[(String, Cluster)]) -> Result<(), Failure> {
    let servers = |of: &Cluster| {
        BTreeSet::from_iter(of.members.iter().filter_map(|it| it.host.clone().zip(it.port)))
    };
    for (url, recovered) in answers {
        let is_former = |it: &Cluster| {
            (it.is_same(recovered) && it.recovered_unix_ms < recovered.recovered_unix_ms)
                && (!servers(it).is_empty() && servers(it).is_disjoint(&servers(recovered)))
        };
        if let Some((other, _)) = answers.iter().find(|(_, it)| is_former(it)) {
            let message = format!("{url} belongs to a cluster that was recovered without {other}");
            return Err(Failure::refused(message)
                .hint("Give the URLs of only one of the two, with --url or in pgraftctl.conf."));
        }
    }
    Ok(())
}

/// The answer that knows most.
pub fn best(answers: Vec<(String, Cluster)>) -> Cluster {
    // The last of several maxima counts, and the first URL is preferred.
    let known = answers.into_iter().rev().map(|(_, cluster)| cluster);
    // A former member does not ask the ramds of the nodes that were added later.
    let ramds = |of: &Cluster| of.members.iter().filter(|it| it.api_url.is_some()).count();
    known.max_by_key(|it| (it.has_quorum, it.term, ramds(it))).unwrap_or_default()
}

/// The node may have started the change, and another node would repeat it.
fn unknown_outcome(url: &str, error: &dyn Display) -> Failure {
    Failure::new(Exit::NoAnswer, format!("{url}: {error}; the outcome is unknown"))
}

/// Whether it is certain that no node has received the request.
fn was_not_sent(error: &ureq::Error) -> bool {
    use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    match error {
        ureq::Error::Io(error) => {
            matches!(error.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable)
        }
        ureq::Error::Timeout(ureq::Timeout::Connect | ureq::Timeout::Resolve)
        | ureq::Error::HostNotFound
        | ureq::Error::ConnectionFailed => true,
        _ => false,
    }
}

impl Answer {
    /// Converts an answer with another status to a failure.
    pub fn expect(self, status: u16) -> Result<Answer, Failure> {
        let hint = match self.status {
            given if given == status => return Ok(self),
            401 => TOKEN_HINT.to_owned(),
            _ => self.refusal().hint.unwrap_or_default(),
        };
        let exit = if self.status == 504 { Exit::NoAnswer } else { Exit::Refused };
        Err(Failure {
            reason: self.refusal().reason,
            ..Failure::new(exit, self.message()).hint(hint)
        })
    }

    pub fn data<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        T::deserialize(&self.body["data"])
            .map_err(|error| Failure::new(Exit::NoAnswer, format!("unexpected answer: {error}")))
    }

    pub fn message(&self) -> String {
        Envelope::<IgnoredAny>::deserialize(&self.body).unwrap_or_default().message
    }

    fn refusal(&self) -> Refusal {
        self.data().unwrap_or_default()
    }

    /// Whether another node may be able to execute the request.
    fn is_unavailable(&self) -> bool {
        match (self.status, self.refusal().reason.as_str()) {
            (503, "unknown" | "no_server" | "busy") | (_, "no_quorum" | "not_a_member") => true,
            // A copy takes hours, and concerns only that node.
            (409, "busy") => self.refusal().operation.as_deref() == Some(Command::Reinit.name()),
            _ => false,
        }
    }

    /// Whether the change was refused because there is no leader or no primary, or because the next
    /// primary does not run as a standby.
    pub fn is_temporary_refusal(&self) -> bool {
        let temporary = ["no_quorum", "no_primary", "no_candidate", "not_a_standby"];
        temporary.contains(&self.refusal().reason.as_str())
    }
}

pub fn read(url: &str, mut response: Response<ureq::Body>) -> Result<Answer, String> {
    let status = response.status().as_u16();
    let text = response.body_mut().with_config().limit(BODY_BYTES_MAX).read_to_string();
    let text = text.map_err(|error| error.to_string())?;
    let body = serde_json::from_str(&text).map_err(|_| {
        let line = text.lines().next().unwrap_or_default().replace(char::is_control, " ");
        format!("unexpected answer with status {status}: {line:.200}")
    })?;
    Ok(Answer { url: url.to_owned(), status, body })
}

/// Reads the token from a file or the environment. All users can read arguments.
fn read_tokens(file: Option<&Path>) -> Result<Vec<String>, Failure> {
    let text = match file {
        Some(file) => Some(fs::read_to_string(file).map_err(|error| {
            let message = format!("could not read \"{}\": {error}", file.display());
            Failure::new(Exit::Usage, message)
        })?),
        None => std::env::var("PGRAFT_TOKEN").ok(),
    };
    // During a change of the token, the file of ramd has two.
    let text = text.unwrap_or_default();
    let tokens = Vec::from_iter(text.trim().lines().take(2).map(|line| line.trim().to_owned()));
    if !tokens.concat().bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Failure::new(Exit::Usage, "the token contains invalid characters"));
    }
    Ok(tokens)
}

/// The member with this name or id.
pub fn find<'a>(cluster: &'a Cluster, node: &str) -> Result<&'a Member, Failure> {
    let is_it = |member: &&Member| member.name == node || node.parse() == Ok(member.id);
    if let Some(Member { name, .. }) = cluster.witnesses.iter().find(is_it) {
        let message = format!("{name} is a witness, which has neither a server nor a ramd");
        return Err(Failure::new(Exit::Refused, message)
            .hint("Use systemctl and journalctl on its machine."));
    }
    cluster.members.iter().find(is_it).ok_or_else(|| {
        let names: Vec<&str> = cluster.members.iter().map(|m| m.name.as_str()).collect();
        Failure::new(Exit::Refused, format!("there is no member \"{node}\""))
            .hint(format!("Members: {}.", names.join(", ")))
    })
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use serde_json::json;
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::time::Instant;

    fn listen() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        (listener, url)
    }

    /// The URL of a server that answers with these data, one after the other.
    pub fn answers(bodies: Vec<Value>) -> String {
        let (listener, url) = listen();
        std::thread::spawn(move || {
            for body in bodies {
                let (mut stream, _) = listener.accept().unwrap();
                let _ = stream.read(&mut [0; 1024]).unwrap();
                let (head, body) =
                    ("HTTP/1.1 200 OK\r\nConnection: close", json!({ "data": body }).to_string());
                write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
            }
        });
        url
    }

    pub fn client(urls: Vec<String>) -> Client {
        let http = ApiClient::new(None, Duration::from_secs(60)).unwrap();
        Client { urls, tokens: Vec::new(), token_file: None, http }
    }

    /// An isolated node may be the first one to answer.
    #[test]
    fn the_node_with_a_majority_and_the_latest_term_counts() {
        let node = |has_quorum: bool, term: u64| {
            answers(vec![json!({ "has_quorum": has_quorum, "term": term })])
        };
        let urls = vec![node(false, 9), node(true, 6), node(true, 7)];
        assert_eq!(client(urls).cluster().unwrap().term, Some(7));
    }

    #[test]
    fn among_equal_answers_the_one_that_knows_most_ramds_counts() {
        let node = |url: Option<&str>| answers(vec![json!({ "members": [{ "api_url": url }] })]);
        let cluster = client(vec![node(None), node(Some("http://db1"))]).cluster().unwrap();
        assert!(cluster.members[0].api_url.is_some());
    }

    #[test]
    fn another_cluster_of_the_same_name_does_not_count() {
        let node = |lineage: u64, term: u64, members: usize| {
            let members = vec![json!({}); members];
            answers(vec![json!({ "lineage": lineage, "term": term, "members": members })])
        };
        assert_eq!(client(vec![node(2, 9, 1), node(1, 6, 3)]).cluster().unwrap().term, Some(6));
    }

    #[test]
    fn a_recovery_on_a_machine_that_was_no_member_needs_a_choice() {
        let node = |recovered: u64, host: &str| {
            let members = [json!({ "host": host, "port": 5432 })];
            answers(vec![json!({ "recovered_unix_ms": recovered, "members": members })])
        };
        assert!(client(vec![node(0, "db1"), node(5, "db1")]).cluster().is_ok());
        assert!(client(vec![node(0, "db1"), node(5, "db2")]).cluster().is_err());
    }

    #[test]
    fn a_node_that_does_not_answer_hardly_delays_the_state_of_the_cluster() {
        let (_silent, silent_url) = listen();
        let url = answers(vec![json!({ "has_quorum": true, "term": 7 })]);
        let started = Instant::now();
        assert_eq!(client(vec![silent_url, url]).cluster().unwrap().term, Some(7));
        assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    }
}
