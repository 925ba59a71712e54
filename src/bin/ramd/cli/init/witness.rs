//! `pgraft-witness init`: adds a witness on this machine to a cluster. Its files and its systemd
//! unit have the name of its port, so that one machine can serve many clusters.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::TcpListener;
use std::os::unix::fs::{OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use nix::unistd::User;
use pgraft::cluster::Address;
use pgraft::config::Config;
use pgraft::security::Secret;
use pgraft::sys::effective_uid;

use super::cluster::{self, Cluster, Member};
use super::files::{bind_line, value};
use super::join_string::JoinString;
use super::plan::name_and_host;
use super::{host, join_string, refused, service};
use crate::cli::{Failure, print};

const USER: &str = "pgraft-witness";
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Subcommand, Debug)]
pub enum Setup {
    /// Configure a witness on this machine, add it to a cluster, and start it
    Init(Options),
}

#[derive(Args, Debug)]
pub struct Options {
    /// The text that `pgraftctl init` prints on each member. -: ask for it.
    #[arg(long, value_name = "TEXT", value_parser = join_string)]
    join: JoinString,
    /// The Raft port. Each witness on a machine needs its own.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// The name of this node. Default: the name of the host.
    #[arg(long)]
    name: Option<String>,
    /// The host name or IP address at which the servers reach this machine.
    #[arg(long, value_name = "HOST", value_parser = host)]
    address: Option<String>,
}

impl Setup {
    pub fn run(&self) -> Result<(), String> {
        let Setup::Init(options) = self;
        init(options).map_err(|failure| failure.message)
    }
}

/// After an error, the same command continues.
fn init(options: &Options) -> Result<(), Failure> {
    if effective_uid() != 0 {
        return Err(refused("only root can configure a witness", "Use sudo."));
    }
    let (port, mut member) = (options.port, cluster::connect(&options.join)?);
    let path = PathBuf::from(format!("/etc/pgraft-witness/{port}.conf"));
    let in_use = || refused(format!("port {port} is in use"), "Choose another one with --port.");
    if !path.exists() {
        TcpListener::bind(("0.0.0.0", port)).map_err(|_| in_use())?;
        let (name, host) = name_and_host(options.name.as_deref(), options.address.as_deref())?;
        let address = Address::new(&host, port).map_err(|error| refused(error, ""))?;
        let found = Cluster::read(&mut member)?;
        let text = |id| configuration(id, &name, &address, &found, &options.join.secrets.secret);
        Config::parse(&path, &text(1)).map_err(|error| refused(&error, error.hint()))?;
        write(&path, &text(cluster::add_node(&mut member, &address.to_string())?))?;
    }
    let config = Config::load(&path).map_err(|error| refused(&error, error.hint()))?;
    let address = config.advertise_address.as_ref().map(Address::to_string);
    let is_own = |other: &&Member| Some(other.address()) == address;
    let unit = format!("pgraft-witness@{port}");
    if config.security.token != Secret::new(&options.join.secrets.secret) {
        return Err(in_use());
    }
    service::enable(&unit)?;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while !Cluster::read(&mut member)?.members.iter().find(is_own).is_some_and(|own| own.voter) {
        if Instant::now() >= deadline {
            return Err(refused(
                "the witness has no vote yet",
                format!("The servers must reach port {port}. See `journalctl --unit {unit}`."),
            ));
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    print(&format!(
        "{} is a witness of the cluster \"{}\".\n",
        config.node_name, config.cluster_id
    ));
    Ok(())
}

fn configuration(
    id: u32,
    name: &str,
    address: &Address,
    cluster: &Cluster,
    secret: &str,
) -> String {
    let members: Vec<String> = cluster.members.iter().map(Member::address).collect();
    let (port, members, bind) = (address.port(), members.join(","), bind_line(address.host()));
    let [name, cluster, secret] = [name, &cluster.name, secret].map(value);
    format!(
        "# Written by pgraft-witness init. docs/configuration.md describes all settings.\n\
         raft_node_id = {id}\n\
         node_name = {name}\n\
         raft_cluster_id = {cluster}\n\
         raft_port = {port}\n\
         raft_advertise_address = {address}\n\
         {bind}\
         raft_peer_addresses = {members}\n\
         raft_data_dir = /var/lib/pgraft-witness/{port}\n\
         authentication_token = {secret}\n"
    )
}

/// Writes a file that only the user of the witness can read.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let hint = "Install the package pgraft-witness.";
    let user = User::from_name(USER)
        .ok()
        .flatten()
        .ok_or_else(|| refused(format!("user \"{USER}\" does not exist"), hint))?;
    let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = created.and_then(|mut file| {
        fchown(&file, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
        file.write_all(text.as_bytes()).and_then(|()| file.sync_all())
    });
    written.map_err(|error| refused(format!("could not write \"{}\": {error}", path.display()), ""))
}
