//! HAProxy in front of a cluster. It checks the servers by the API of ramd.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::check::SOON;
use crate::{Cluster, Failure, Node, Result, Session, wait_for};

/// The path in Debian.
const PROGRAMS: [&str; 3] = ["/usr/sbin/haproxy", "/usr/local/sbin/haproxy", "/usr/bin/haproxy"];
/// The offset of the proxies' ports in a cluster's block of ports.
const PROXY_PORTS: u16 = 48;

/// A running HAProxy. It is killed when the value is dropped.
#[derive(Debug)]
pub struct Haproxy {
    /// The port for connections to the primary. The next port is for connections to standbys.
    pub port: u16,
    child: Child,
}

/// The installed configuration file.
const SHIPPED: &str = include_str!("../../../conf/haproxy.cfg");

/// The installed configuration file with the servers and ports of this cluster.
fn config(nodes: &[Node], port: u16) -> Result<String> {
    let mut text = SHIPPED.to_owned();
    let mut put = |from: &str, to: &str| {
        let found = text.contains(from);
        text = text.replace(from, to);
        let no = || Failure::new(format!("\"{from}\" is not in conf/haproxy.cfg"));
        found.then_some(()).ok_or_else(no)
    };
    put("bind 127.0.0.1:5000", &format!("bind 127.0.0.1:{port}"))?;
    put("bind 127.0.0.1:5001", &format!("bind 127.0.0.1:{}", port + 1))?;
    for node in nodes {
        let (id, api) = (node.id(), node.api_port());
        let server = format!("server db{id} {} check port {api}", node.pg_address());
        put(&format!("server db{id} db{id}:5432 check port 8008"), &server)?;
    }
    Ok(text)
}

fn program() -> Result<&'static Path> {
    let program = PROGRAMS.iter().map(Path::new).find(|path| path.exists());
    program.ok_or_else(|| {
        Failure::new("there is no haproxy on this machine: run \".ci/need-packages haproxy\"")
    })
}

/// Checks the installed configuration file with HAProxy. Replaces the names of the servers, which
/// HAProxy looks up.
pub fn check_shipped() -> Result<()> {
    let file = std::env::temp_dir().join(format!("pgraft-haproxy-{}.cfg", std::process::id()));
    let text = (1..=3).fold(SHIPPED.to_owned(), |text, id| {
        text.replace(&format!(" db{id}:5432 "), &format!(" 127.0.0.{id}:5432 "))
    });
    std::fs::write(&file, text).map_err(Failure::while_doing("write a file for haproxy -c"))?;
    let output = Command::new(program()?).args(["-c", "-f"]).arg(&file).output();
    let _ = std::fs::remove_file(&file); // the file is not needed
    let output = output.map_err(Failure::while_doing("run haproxy -c"))?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let well = output.status.success() && !said.contains("[WARNING]");
    if well { Ok(()) } else { Err(Failure::new(format!("haproxy -c: {said}"))) }
}

impl Haproxy {
    /// Starts a proxy for all nodes.
    pub fn start(cluster: &Cluster) -> Result<Haproxy> {
        Haproxy::start_with(cluster, config)
    }

    /// The same with the configuration that a function makes for the nodes and the port.
    pub fn start_with(
        cluster: &Cluster,
        config: fn(&[Node], u16) -> Result<String>,
    ) -> Result<Haproxy> {
        let program = program()?;
        let port = cluster.node(1).place.pg_port + PROXY_PORTS;
        let file: PathBuf = cluster.folder().join("haproxy.cfg");
        std::fs::write(&file, config(cluster.nodes(), port)?)
            .map_err(Failure::while_doing("write haproxy.cfg"))?;
        let child = Command::new(program)
            .args(["-db", "-f"])
            .arg(&file)
            .stdin(Stdio::null())
            .spawn()
            .map_err(Failure::while_doing("start haproxy"))?;
        Ok(Haproxy { port, child })
    }

    /// Waits until only node 1 gets the clients. HAProxy uses every server until its first check.
    pub fn await_checks(&self) -> Result<()> {
        let mut in_a_row = 0;
        wait_for("the proxy has checked all nodes", SOON, || {
            let server = Session::connect(self.port)?.value("SHOW cluster_name")?;
            in_a_row = if server.as_deref() == Some("node1") { in_a_row + 1 } else { 0 };
            Ok((in_a_row == 20).then_some(()))
        })
    }

    /// The processes of HAProxy.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Haproxy {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may have ended already
        let _ = self.child.wait(); // the status is not needed
    }
}
