//! `pgraft-witness init`: adds a witness on this machine to a cluster. Its files and its systemd
//! unit have the name of its port, so that one machine can serve many clusters.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::net::TcpListener;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use nix::unistd::User;
use pgraft::cluster::Address;
use pgraft::config::Config;
use pgraft::security::Secret;

use super::cluster::{Cluster, Member};
use super::files::{bind_line, value};
use super::join_string::JoinCode;
use super::plan::name_and_host;
use super::witness_service::{self, STATE_DIRECTORY, USER, Witness};
use super::{access, checks, host, join_string, refused, systemd};
use crate::cli::{Exit, Failure, output, print};
use crate::model::join::{ForWitness, Step};

const CONFIG_DIRECTORY: &str = "/etc/pgraft-witness";
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Subcommand, Debug)]
pub enum Setup {
    /// Configure a witness on this machine, add it to a cluster, and start it
    Init(Options),
}

#[derive(Args, Debug)]
pub struct Options {
    /// The code for a witness that `pgraftctl init` prints on each member. -: ask for it.
    #[arg(long, value_name = "CODE", value_parser = join_string)]
    join: JoinCode,
    /// The Raft port. Each witness on a machine needs its own.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// The name of this node. Default: the name of the host.
    #[arg(long)]
    name: Option<String>,
    /// The host name or IP address at which the servers reach this machine.
    #[arg(long, value_name = "HOST", value_parser = host)]
    address: Option<String>,
    /// Print one JSON document, also after an error.
    #[arg(long)]
    json: bool,
}

impl Setup {
    pub fn run(&self) -> ExitCode {
        let Setup::Init(options) = self;
        output::end("pgraft-witness", init(options).map(|()| Exit::Success))
    }
}

/// After an error, the same command continues.
fn init(options: &Options) -> Result<(), Failure> {
    if !access::is_root() {
        return Err(refused("only root can configure a witness", "Use sudo."));
    }
    access::ignore_umask();
    let user = User::from_name(USER).ok().flatten().ok_or_else(|| {
        let hint = format!("Install the package pgraft-witness, or run `useradd --system {USER}`.");
        refused(format!("user \"{USER}\" does not exist"), hint)
    })?;
    let (port, (found, secret)) = (options.port, read_cluster(&options.join)?);
    let path = PathBuf::from(format!("{CONFIG_DIRECTORY}/{port}.conf"));
    let is_new = !path.exists();
    witness_service::prepare(port, &user)?;
    if is_new {
        add(options, &found, &secret, &path, &user)?;
        output::changed(true);
    }
    let config = Config::load(&path).map_err(|error| refused(&error, error.hint()))?;
    if config.security.token != Secret::new(&secret) {
        return Err(in_use(port));
    }
    let address = config.advertise_address.as_ref().map_or(String::new(), Address::to_string);
    // Whether the witness votes. `None`: it is not a member.
    let votes = || read_cluster(&options.join).map(|(all, _)| Some(all.member_at(&address)?.voter));
    if !is_new && votes()?.is_none() {
        return Err(refused(
            format!("the witness in \"{}\" was removed from the cluster", path.display()),
            format!(
                "To set up a new one, stop it, and delete this file and \"{}\".",
                config.data_dir.display()
            ),
        ));
    }
    let mut witness = Witness::start(port, &path, &user)?;
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while votes()? != Some(true) {
        witness.check()?;
        if Instant::now() >= deadline {
            let hint = format!("The servers must reach port {port}. See {}.", witness.log());
            return Err(refused("the witness has no vote yet", hint));
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    print(&format!(
        "{} is a witness of the cluster \"{}\".\n",
        config.node_name, config.cluster_id
    ));
    if !systemd::is_running() {
        print(&format!("\n{}", witness_service::instructions(&path)));
    }
    Ok(())
}

/// The members of the cluster, and the secret of its nodes.
fn read_cluster(code: &JoinCode) -> Result<(Cluster, String), Failure> {
    let ForWitness { secret, cluster, members } = code.ask(Step::Witness)?;
    code.check(&secret)?;
    Ok((Cluster { name: cluster, members, ..Cluster::default() }, secret))
}

fn in_use(port: u16) -> Failure {
    refused(format!("port {port} is in use"), "Choose another one with --port.")
}

/// Writes the configuration, and adds the witness to the cluster. The file gets its name last, so
/// its existence means that both have happened.
fn add(
    options: &Options,
    found: &Cluster,
    secret: &str,
    path: &Path,
    user: &User,
) -> Result<(), Failure> {
    let port = options.port;
    TcpListener::bind(("0.0.0.0", port)).map_err(|_| in_use(port))?;
    checks::no_raft_state(&Path::new(STATE_DIRECTORY).join(port.to_string()))?;
    let (name, host) = name_and_host(options.name.as_deref(), options.address.as_deref())?;
    let address = Address::new(&host, port).map_err(|error| refused(error, ""))?;
    found.check_name(&name, &address.to_string())?;
    let text = |id| configuration(id, &name, &address, found, secret);
    let expected = text(found.next_id(&address.to_string())?);
    Config::parse(path, &expected).map_err(|error| refused(&error, error.hint()))?;

    let draft = path.with_extension("new");
    let failed = |error| refused(format!("could not write \"{}\": {error}", path.display()), "");
    let result = write(&draft, &expected, user).map_err(failed).and_then(|()| {
        // The member chooses the number.
        let id = options.join.ask(Step::AddWitness(address.to_string()))?;
        let written = write(&draft, &text(id), user).and_then(|()| fs::rename(&draft, path));
        written.map_err(|error| match options.join.ask(Step::RemoveWitness) {
            Ok(()) => failed(error),
            Err(_) => failed(error).and(&format!("The cluster still has node {id}. Remove it.")),
        })
    });
    // The draft contains the secret. After a success, it does not exist.
    let _ = fs::remove_file(&draft);
    result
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
         raft_data_dir = {STATE_DIRECTORY}/{port}\n\
         authentication_token = {secret}\n"
    )
}

/// Writes a file that only the user of the witness can read.
fn write(path: &Path, text: &str, user: &User) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(CONFIG_DIRECTORY)?;
    // If a file remains, the next call fails.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    fchown(&file, Some(user.uid.as_raw()), Some(user.gid.as_raw()))?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    // The directory may be closed to this user.
    access::as_user(user.uid, user.gid, || fs::File::open(path).map(drop))
}
