//! What `pgraftctl init` will do. It is shown before anything is changed. `execute` does the part
//! that is undone after an error.

use std::fs;
use std::net::{ToSocketAddrs, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::Path;

use pgraft::sys::libpq::Connection;

use super::cluster::{self, Cluster};
use super::files::{self, Change, Node};
use super::join_string::JoinString;
use super::secrets::Secrets;
use super::server::{self, Facts, Method, Server};
use super::service::{self, FormerUnit};
use super::start::FormerSlot;
use super::{Options, contents, host, refused, sandbox, sql_failure};
use crate::cli::Failure;
use crate::clock::unix_ms;
use crate::observe::directory::is_empty;
use crate::settings::beside;

pub struct Plan {
    server: Server,
    local: Connection,
    facts: Facts,
    method: Method,
    node: Node,
    secrets: Secrets,
    join: Option<JoinString>,
    /// The cluster has the new node.
    is_added: bool,
}

impl Plan {
    /// Examines the server and the cluster.
    pub fn new(options: &Options) -> Result<Plan, Failure> {
        if !options.mode.dry_run {
            service::check()?;
        }
        let server = Server::find(options.data_directory.as_deref())?;
        let could_not = |error| sql_failure("could not examine the server", error);
        let mut local = server.connect().map_err(could_not)?;
        let facts = Facts::read(&mut local).map_err(could_not)?;
        let join = options.join.clone();
        let source = join.as_ref().or(options.follow.as_ref());
        let mut cluster = match source {
            Some(join) => Cluster::read(&mut cluster::connect(join)?)?,
            None => Cluster { name: options.cluster.clone(), ..Cluster::default() },
        };
        let system = source.map(|_| cluster.system_identifier);
        let method = server::method(&facts, system, || contents::find(&server))?;
        check(&server, &facts, method, &cluster)?;
        if options.follow.is_some() {
            if method != Method::Copy || cluster.name == options.cluster {
                return Err(refused(
                    "a second site needs an empty database, and a name of its own",
                    "Set the name with --cluster.",
                ));
            }
            (cluster.name, cluster.members) = (options.cluster.clone(), Vec::new());
        }
        let (name, host) = name_and_host(options.name.as_deref(), options.address.as_deref())?;
        let secrets = match source {
            Some(join) => join.secrets.clone(),
            None => Secrets::create().map_err(|error| refused(error, ""))?,
        };
        let member = source.map(|join| join.member.to_string());
        let node = Node {
            id: cluster.next_id(&files::raft_address(&host))?,
            name,
            host,
            copy_from: member.filter(|_| method == Method::Copy),
            network: options.network.clone(),
            cluster,
        };
        Ok(Plan { server, local, facts, method, node, secrets, join, is_added: false })
    }

    /// The changes of files except for pgraft.conf.
    fn changes(&self) -> Result<Vec<Change>, Failure> {
        files::changes(&self.node, &self.secrets, &self.server, &self.facts, self.method)
    }

    pub fn text(&self) -> Result<String, Failure> {
        let (data, node) = (self.server.data.display(), &self.node);
        let data_is = match self.method {
            Method::Create => "It becomes the primary of a new cluster, and keeps its data.",
            Method::Adopt => "It is a standby of the primary already, and keeps its data.",
            Method::Copy => "Its database is empty. A copy of the primary replaces it.",
        };
        let slot = match FormerSlot::new(&self.facts, self.join.clone()) {
            Some(slot) => {
                format!("Its replication slot \"{}\" is replaced by another.\n", slot.name)
            }
            None => String::new(),
        };
        let directories = files::missing_directories(node).into_iter();
        let directories = directories.map(|path| format!("Create directory {}\n", path.display()));
        let changes = self.changes()?.into_iter().chain([files::pgraft_conf(node)?]);
        let changes: String = directories.chain(changes.map(|change| change.show())).collect();
        Ok(format!(
            "The PostgreSQL {} server in {data} becomes node {} of the cluster \"{}\".\n\
             {data_is}\n{slot}\n{changes}\n{}",
            self.facts.version,
            node.id,
            node.cluster.name,
            sandbox::warning(&self.facts)
        ))
    }

    /// Changes the files, and stops the server.
    pub fn execute(mut self) -> Result<Option<FormerSlot>, Failure> {
        // The user may have taken a long time to confirm the plan.
        if self.method == Method::Copy
            && let found @ [_, ..] = &contents::find(&self.server)[..]
        {
            return Err(server::own_data(found));
        }
        let changes = self.changes()?;
        files::create_directories(&files::missing_directories(&self.node), &self.server.owner)?;
        files::write(&changes)?;
        let unit = FormerUnit::of(&self.server);
        match self.hand_over(&unit) {
            Ok(()) => Ok(FormerSlot::new(&self.facts, self.join)),
            Err(failure) => Err(self.undo(&changes, &unit, failure)),
        }
    }

    fn hand_over(&mut self, unit: &FormerUnit) -> Result<(), Failure> {
        check_files(&mut self.local)?;
        service::check_unit(&self.server)?;
        if let Some(join) = &self.join {
            // Another server that joins at the same time may have taken the number.
            let own = files::raft_address(&self.node.host);
            self.node.id = cluster::add_node(&mut cluster::connect(join)?, &own)?;
            self.is_added = true;
        }
        unit.stop(&self.server)?;
        if self.method == Method::Copy {
            set_aside(&self.server.data)?;
        }
        // From now on, the server counts as configured.
        files::write(&[files::pgraft_conf(&self.node)?])
    }

    fn undo(&self, changes: &[Change], unit: &FormerUnit, failure: Failure) -> Failure {
        let mut failure = files::undo(changes, failure);
        if Server::find(Some(&self.server.data)).is_err() && !unit.start() {
            failure = failure.and("PostgreSQL is stopped.");
        }
        if let Some(join) = self.join.as_ref().filter(|_| self.is_added) {
            let id = self.node.id;
            if cluster::remove_node(join, id).is_err() {
                failure = failure.and(&format!("The cluster still has node {id}. Remove it."));
            }
        }
        failure
    }
}

/// Checks that the server can be a member of the cluster.
fn check(server: &Server, facts: &Facts, method: Method, cluster: &Cluster) -> Result<(), Failure> {
    let version = facts.version;
    if !facts.has_pgraft {
        return Err(refused(
            format!("pgraft is not installed for PostgreSQL {version}"),
            format!("On Debian, install the package postgresql-{version}-pgraft."),
        ));
    }
    if method != Method::Create && cluster.version != version {
        return Err(refused(
            format!("this server has PostgreSQL {version}, the cluster {}", cluster.version),
            "Install the same major version.",
        ));
    }
    if method == Method::Copy && is_mount_point(&server.data) {
        return Err(refused(
            format!("a copy cannot replace \"{}\", a mount point", server.data.display()),
            "Use a subdirectory of the mount point as the data directory.",
        ));
    }
    if !facts.synchronous_standby_names.is_empty() {
        return Err(refused(
            "synchronous_standby_names is set, but the names of the standbys will change",
            "Remove the setting. synchronous_mode in pgraft.conf replaces it.",
        ));
    }
    if !is_empty(Path::new(files::RAFT_DATA)).map_err(|error| refused(error, ""))? {
        return Err(refused(
            format!("\"{}\" has the state of another node", files::RAFT_DATA),
            "If this server left its cluster, delete the contents of the directory.",
        ));
    }
    Ok(())
}

/// Errors in pg_hba.conf, and settings in other files that override the new ones.
const FILE_ERRORS: &str = "\
    SELECT format('line %s of %s overrides %s', sourceline, sourcefile, name) \
    FROM (SELECT DISTINCT ON (name) * FROM pg_file_settings ORDER BY name, seqno DESC) latest \
    WHERE name = 'shared_preload_libraries' AND setting !~ 'pgraft' \
      OR name = 'listen_addresses' AND setting IN ('', 'localhost', '127.0.0.1') \
    UNION ALL \
    SELECT format('line %s of pg_hba.conf: %s', line_number, error) \
    FROM pg_hba_file_rules WHERE error IS NOT NULL";

fn check_files(local: &mut Connection) -> Result<(), Failure> {
    let rows = local.query(FILE_ERRORS);
    let rows = rows.map_err(|error| sql_failure("could not check the configuration", error))?;
    let errors: Vec<String> = rows.into_iter().flatten().flatten().collect();
    match errors.is_empty() {
        true => Ok(()),
        false => Err(refused(errors.join("\n"), "Correct this, and run the command again.")),
    }
}

fn is_mount_point(data: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    device(data) != data.parent().and_then(device)
}

/// The name of the node and its host, unless options give them.
pub fn name_and_host(name: Option<&str>, host: Option<&str>) -> Result<(String, String), Failure> {
    let own = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let host = host.map(str::to_owned).or_else(|| own_address(own.trim())).ok_or_else(|| {
        refused(
            "could not find out at which address the other servers reach this one",
            "Set it with --address.",
        )
    })?;
    Ok((name.or(own.trim().split('.').next()).unwrap_or_default().to_owned(), host))
}

/// The address at which other servers reach this machine.
fn own_address(name: &str) -> Option<String> {
    let mut addresses = (name, 0).to_socket_addrs().into_iter().flatten();
    // Debian's installer gives the host's name the address 127.0.1.1.
    if addresses.any(|address| !address.ip().is_loopback()) {
        return host(name).ok();
    }
    // The source address of packets to the internet. Connecting a UDP socket sends nothing.
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect("192.0.2.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}

/// Moves the empty database away, so that ramd can copy the primary. ramd names previous data
/// directories in the same way.
fn set_aside(data: &Path) -> Result<(), Failure> {
    let old = beside(data, &format!("old-{}", unix_ms() / 1000));
    let moved = fs::metadata(data).and_then(|found| {
        fs::rename(data, &old)?;
        fs::DirBuilder::new().mode(0o700).create(data)?;
        lchown(data, Some(found.uid()), Some(found.gid()))
    });
    moved.map_err(|error| {
        let (data, old) = (data.display(), old.display());
        refused(format!("could not move \"{data}\" to \"{old}\": {error}"), "")
    })
}
