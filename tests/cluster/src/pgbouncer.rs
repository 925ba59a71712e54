//! PgBouncer in front of a cluster, and `pgraftctl follow pgbouncer` beside it.
//!
//! The variable `PGRAFT_PGBOUNCER` selects another PgBouncer than that of the machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

use crate::check::{SOON, expect};
use crate::variables::variable;
use crate::{Cluster, Failure, Result, Session, wait_for};

/// The offset of the first PgBouncer's port in a cluster's block of ports.
const FIRST_PORT: u16 = 56;

/// A running PgBouncer. It is killed with its follower when the value is dropped.
#[derive(Debug)]
pub struct Pgbouncer {
    /// The port for clients.
    pub port: u16,
    /// Its configuration file.
    pub ini: PathBuf,
    pgraftctl: PathBuf,
    server: Child,
    follower: Option<Child>,
}

impl Pgbouncer {
    /// Starts the PgBouncer with this number, whose database `postgres` leads to node 1. The last
    /// line for a setting wins, so `more` may change any.
    pub fn start(cluster: &Cluster, number: u16, more: &str) -> Result<Pgbouncer> {
        let (node, folder) = (cluster.node(1), cluster.make_folder(&format!("pool{number}"))?);
        let (port, ini) = (node.place.pg_port + FIRST_PORT + number, folder.join("pgbouncer.ini"));
        let text = format!(
            "[databases]\npostgres = host={} port={}\n[pgbouncer]\n\
             listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir = {folder}\n\
             auth_type = trust\nauth_file = {folder}/users\nadmin_users = postgres\n\
             pool_mode = transaction\n{more}\n",
            node.place.host,
            node.place.pg_port,
            folder = folder.display(),
        );
        node.account.write_file(&ini, &text)?;
        node.account
            .write_file(&folder.join("users"), "\"postgres\" \"\"\n\"app\" \"secret\"\n")?;
        let program = variable("PGRAFT_PGBOUNCER").unwrap_or_else(|| "/usr/sbin/pgbouncer".into());
        let server = spawn(node.account.command(program).arg(&ini), &ini)?;
        let pgraftctl = node.install.program("pgraftctl");
        let pgbouncer = Pgbouncer { port, ini, pgraftctl, server, follower: None };
        let socket = folder.join(format!(".s.PGSQL.{port}"));
        wait_for("PgBouncer listens", SOON, || Ok(socket.exists().then_some(pgbouncer.port)))?;
        Ok(pgbouncer)
    }

    /// The same with a follower, of which all nodes know.
    pub fn start_following(cluster: &Cluster, number: u16, more: &str) -> Result<Pgbouncer> {
        let mut pgbouncer = Pgbouncer::start(cluster, number, more)?;
        pgbouncer.set_up(&[cluster.node(1).api_url()])?;
        pgbouncer.start_follower()?;
        cluster.node(1).await_output(&["status"], &format!(":{}", pgbouncer.port))?;
        Ok(pgbouncer)
    }

    /// Lets the user `app` log in only with TLS and SCRAM. Returns the settings that make
    /// PgBouncer require the same.
    pub fn secure(cluster: &Cluster) -> Result<String> {
        let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
            -subj /CN=db -keyout server.key -out server.crt && chmod 600 server.key && \
            sed -i '1i hostssl all app all scram-sha-256\\nhost all app all reject' pg_hba.conf";
        for node in cluster.nodes() {
            node.account
                .run("/bin/sh", &["-c", &format!("cd '{}' && {script}", node.data().display())])?;
            node.session()?.run("ALTER SYSTEM SET ssl = on")?;
            node.reload();
        }
        let role = "CREATE ROLE app LOGIN PASSWORD 'secret'; GRANT ALL ON SCHEMA public TO app";
        cluster.node(1).session()?.run(role)?;
        let data = cluster.node(1).data().display().to_string();
        Ok(format!(
            "auth_type = scram-sha-256\nserver_tls_sslmode = require\n\
             client_tls_sslmode = require\n\
             client_tls_key_file = {data}/server.key\nclient_tls_cert_file = {data}/server.crt"
        ))
    }

    /// Makes the database `postgres` follow the nodes with these URLs.
    pub fn set_up(&self, urls: &[String]) -> Result<()> {
        let mut set_up = self.command();
        set_up.args(["--set-up", "postgres"]).args(urls.iter().flat_map(|url| ["--url", url]));
        let output = set_up.output().map_err(Failure::while_doing("run pgraftctl"))?;
        expect(output.status.success(), || String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// `pgraftctl follow pgbouncer` for this PgBouncer.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.pgraftctl);
        command.args(["follow", "pgbouncer", "--ini"]).arg(&self.ini);
        command
    }

    /// Starts the follower, unless it runs.
    pub fn start_follower(&mut self) -> Result<()> {
        self.follower.take_if(|it| !matches!(it.try_wait(), Ok(None)));
        if self.follower.is_none() {
            self.follower = Some(spawn(&mut self.command(), &self.ini)?);
        }
        Ok(())
    }

    /// Sends a signal to PgBouncer.
    pub fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.server), signal); // it may have ended
    }

    /// Sends a signal to the follower, if there is one.
    pub fn signal_follower(&self, signal: Signal) {
        if let Some(follower) = &self.follower {
            let _ = kill_process(Pid::from_child(follower), signal); // it may have ended
        }
    }

    /// A session of the user `postgres` in a database of PgBouncer.
    pub fn session(&self, database: &str) -> Result<Session> {
        Session::connect_to(self.port, "postgres", database)
    }

    /// What PgBouncer and its follower have logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.ini.with_extension("log")).unwrap_or_default()
    }
}

fn spawn(command: &mut Command, ini: &Path) -> Result<Child> {
    let log = File::options().create(true).append(true).open(ini.with_extension("log"));
    log.and_then(|log| command.stderr(log).spawn())
        .map_err(Failure::while_doing(format!("start {command:?}")))
}

impl Drop for Pgbouncer {
    fn drop(&mut self) {
        for child in self.follower.iter_mut().chain([&mut self.server]) {
            let _ = child.kill(); // it may have ended already
            let _ = child.wait(); // the status is not needed
        }
    }
}
