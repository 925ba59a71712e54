//! HTTPS of ramd with pgraftctl as its client, and HTTPS of the metrics port.

use std::error::Error;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use pgraft::tls::{self, client_config};
use pgraft_cluster::check::{SOON, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, wait_for, with};
use rcgen::SanType;
use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};

use crate::authority::{Authority, Files};

/// Copies a PEM file to the node's folder, where ramd can read it.
fn give(node: &Node, from: &Path, name: &str) -> Result<PathBuf> {
    let text = fs::read_to_string(from).map_err(Failure::while_doing("read a PEM file"))?;
    node.write_private(name, &text)
}

/// Creates a certificate of this authority for the node's address, as api.crt and api.key.
fn certify(node: &Node, ca: &Authority) -> Result<()> {
    let address = node.place.host.parse().map_err(Failure::while_doing("read an address"))?;
    let files = ca.issue(1, |params| params.subject_alt_names.push(SanType::IpAddress(address)));
    give(node, &files.cert, "api.crt")?;
    give(node, &files.key, "api.key").map(drop)
}

/// Uses the API of this node over HTTPS, by `pgraftctl`.
#[derive(Clone, Copy)]
struct Client<'a> {
    /// pgraftctl.
    program: &'a Path,
    node: &'a Node,
    /// The authority that it trusts.
    ca: Option<&'a Path>,
    cert: Option<&'a Files>,
}

impl Client<'_> {
    /// Pauses failover. Returns the exit code and the output of pgraftctl.
    fn pause(&self) -> Result<(i32, String)> {
        let mut ctl = Command::new(self.program);
        ctl.args(["pause", "--url", &format!("https://{}", self.node.api_address())]);
        ctl.arg("--token-file").arg(self.node.token_file());
        if let Some(ca) = self.ca {
            ctl.arg("--ca-file").arg(ca);
        }
        if let Some(Files { cert, key }) = self.cert {
            ctl.arg("--cert-file").arg(cert).arg("--key-file").arg(key);
        }
        let output = ctl.output().map_err(Failure::while_doing("run pgraftctl"))?;
        let all = [output.stdout, output.stderr].concat();
        Ok((output.status.code().unwrap_or(-1), String::from_utf8_lossy(&all).into_owned()))
    }

    fn is_served(&self) -> Result<()> {
        wait_for("pgraftctl pauses failover", SOON, || {
            let (code, text) = self.pause()?;
            if code == 0 { Ok(Some(())) } else { Err(Failure::new(text)) }
        })
    }

    fn is_refused(&self, hint: &str) -> Result<()> {
        let (code, text) = self.pause()?;
        equal(code, 3, &text)?;
        expect(text.contains(hint), || format!("no \"{hint}\" in: {text}"))
    }
}

/// Returns the response of the node's metrics port over HTTPS.
fn scrape(node: &Node, ca: &Path) -> std::result::Result<String, Box<dyn Error>> {
    let trusted = tls::Authority::load(ca, None)?;
    let client = Arc::new(client_config(&trusted, None));
    let client = ClientConnection::new(client, ServerName::try_from("node1")?)?;
    let port = node.place.metrics_port.unwrap_or_default();
    let socket = TcpStream::connect((node.place.host.as_str(), port))?;
    socket.set_read_timeout(Some(SOON))?;
    let mut stream = StreamOwned::new(client, socket);
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: node1\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn a_reload_turns_on_https_for_metrics() {
    let options = Options { nodes: 1, metrics: true, ..Options::default() };
    with(Cluster::form("metrics-https", options), |cluster| {
        let node = cluster.node(1);
        let ca = Authority::new();
        certify(node, &ca)?;
        let file = |name: &str| node.place.folder.join(name).display().to_string();
        let (cert, key) = (file("api.crt"), file("api.key"));
        let conf = fs::read_to_string(node.conf_file());
        let conf = conf.map_err(Failure::while_doing("read pgraft.conf"))?;
        let lines = format!("ssl_cert_file = {cert}\nssl_key_file = {key}\nmetrics_ssl = on\n");
        node.write_pgraft_conf(&format!("{conf}\n{lines}"))?;
        let postmaster = node.postmaster().ok_or_else(|| Failure::new("the server is down"))?;
        postmaster.signal(Signal::HUP);
        wait_for("metrics over HTTPS", SOON, || {
            let answer = scrape(node, &ca.cert());
            let answer = answer.map_err(|error| Failure::new(error.to_string()))?;
            Ok(answer.contains("\npgraft_up 1\n").then_some(()))
        })
    });
}

#[test]
fn pgraftctl_uses_https_with_and_without_a_client_certificate() {
    let options = Options { nodes: 1, ..Options::default() };
    with(Cluster::form("ramd-https", options), |cluster| {
        let node = cluster.node(1);
        let (ca, other) = (Authority::new(), Authority::new());
        let (ca_file, other_file) = (ca.cert(), other.cert());
        certify(node, &ca)?;
        let file = |name: &str| node.place.folder.join(name).display().to_string();
        let (cert, key) = (file("api.crt"), file("api.key"));
        let https = format!("http_ssl_cert_file = {cert}\nhttp_ssl_key_file = {key}\n");
        node.configure_ramd(&https)?;
        let mut ramd = node.start_ramd()?;
        let program = &cluster.install().program("pgraftctl");
        let client = Client { program, node, ca: Some(&ca_file), cert: None };
        client.is_served()?;
        Client { ca: None, ..client }.is_refused("--ca-file")?;

        // A new certificate, of another authority, without a restart.
        certify(node, &other)?;
        let pid = i32::try_from(ramd.pid()).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| Failure::new("ramd has no pid"))?;
        kill_process(pid, Signal::HUP).map_err(Failure::while_doing("send SIGHUP"))?;
        let anonymous = Client { ca: Some(&other_file), ..client };
        anonymous.is_served()?;
        client.is_refused("--ca-file")?;

        // Clients need certificates of the first authority.
        ramd.terminate()?;
        let clients = give(node, &ca_file, "clients.crt")?;
        node.configure_ramd(&format!("{https}http_ssl_ca_file = {}", clients.display()))?;
        let _ramd = node.start_ramd()?;
        Client { cert: Some(&ca.issue(2, |_| {})), ..anonymous }.is_served()?;
        anonymous.is_refused("--cert-file")?;
        Client { cert: Some(&other.issue(2, |_| {})), ..anonymous }.is_refused("--cert-file")
    });
}

#[test]
fn ramds_trust_the_authority_in_their_certificate_files_and_say_if_it_is_missing() {
    let options = Options { nodes: 2, failover: true, ..Options::default() };
    with(Cluster::form("ramd-https-peers", options), |cluster| {
        let ca = Authority::new();
        let url = |node: &Node| format!("https://{}:{}", node.place.host, node.api_port());
        let urls = Vec::from_iter(cluster.nodes().iter().map(url)).join(",");
        let mut ramds = Vec::new();
        for node in cluster.nodes() {
            certify(node, &ca)?;
            let folder = node.place.folder.display();
            node.configure_ramd(&format!(
                "http_ssl_cert_file = {folder}/api.crt\nhttp_ssl_key_file = {folder}/api.key\n\
                 http_cluster_urls = \"{urls}\""
            ))?;
            ramds.push(node.start_ramd()?);
        }
        let (node, ca_file) = (cluster.node(1), ca.cert());
        let await_status = |is_expected: fn(&str) -> bool| {
            wait_for("the status", SOON, || {
                let mut command = Command::new(cluster.install().program("pgraftctl"));
                command.args(["status", "--url", &url(node), "--ca-file"]).arg(&ca_file);
                let output = command.output().map_err(Failure::while_doing("run pgraftctl"))?;
                let text = String::from_utf8_lossy(&output.stdout);
                if is_expected(&text) { Ok(Some(())) } else { Err(Failure::new(text)) }
            })
        };
        await_status(|text| text.contains("no HTTPS connection to the ramd of node2"))?;
        let read = |file: &Path| fs::read_to_string(file).map_err(Failure::while_doing("read it"));
        let chain = read(&node.place.folder.join("api.crt"))? + &read(&ca_file)?;
        node.write_private("api.crt", &chain)?;
        await_status(|text| text.contains("Writes OK") && !text.contains("ramd"))?;
        // A renewal without the authority must not go unnoticed until the next restart.
        certify(node, &ca)?;
        await_status(|text| text.contains("no HTTPS connection"))
    });
}
