//! What `pgraftctl init` will do. It is shown before anything is changed. `execute` does the part
//! that is undone after an error.

use std::fs;
use std::net::{ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use pgraft::server::release::LEFT_FILE;
use pgraft::sys::libpq::Connection;

use super::cluster::{self, Cluster};
use super::files::{self, Change, Node};
use super::join_string::{JoinCode, JoinString};
use super::requirements::Machine;
use super::secrets::{self, Secrets};
use super::server::{self, Facts, Method, Server};
use super::start::FormerSlot;
use super::systemd::{self, FormerUnit};
use super::{Options, access, checks, contents, host, refused, service, sql_failure};
use crate::act::new_directory::{self, OwnSettings};
use crate::act::swap;
use crate::base::error::Error;
use crate::base::place::Place;
use crate::cli::Failure;
use crate::cli::leave::{hold_subscriptions, resume_archiving};

pub struct Plan {
    server: Server,
    local: Connection,
    facts: Facts,
    method: Method,
    node: Node,
    secrets: Secrets,
    join: Option<JoinString>,
    /// Lines about what this machine may lack.
    warnings: String,
    /// The cluster has the new node.
    is_added: bool,
    /// The place to which the empty database was moved.
    set_aside: Option<(Place, PathBuf)>,
}

impl Plan {
    /// Examines the server and the cluster, and fails if the plan could not be executed.
    pub fn new(options: &Options) -> Result<Plan, Failure> {
        let server = Server::find(options.data_directory.as_deref())?;
        let could_not = |error| sql_failure("could not examine the server", error);
        let mut local = server.connect().map_err(|mut error| {
            if error.message.contains("password") {
                error.hint = "Set PGPASSWORD to the password of the superuser.".to_owned();
            }
            could_not(error)
        })?;
        let facts = Facts::read(&mut local).map_err(could_not)?;
        let source = options.join.as_ref().or(options.follow.as_ref()).map(JoinCode::redeem);
        let source = source.transpose()?;
        let (join, source) = (source.clone().filter(|_| options.join.is_some()), source.as_ref());
        let mut cluster = match source {
            Some(join) => Cluster::read_with_configuration(&mut cluster::connect(join)?)?,
            None => Cluster { name: options.cluster().to_owned(), ..Cluster::default() },
        };
        let system = source.map(|_| cluster.system_identifier);
        let method = server::method(&facts, system, || contents::find(&server))?;
        checks::server(&server, &facts, method, &cluster)?;
        if options.follow.is_some() {
            if method != Method::Copy || cluster.name == options.cluster() {
                return Err(refused(
                    "a second site needs an empty database, and a name of its own",
                    "Set the name with --cluster.",
                ));
            }
            (cluster.name, cluster.members) = (options.cluster().to_owned(), Vec::new());
        }
        let (name, host) = name_and_host(options.name.as_deref(), options.address.as_deref())?;
        cluster.check_name(&name, &files::raft_address(&host))?;
        let secrets = secrets::choose(source.map(|join| &join.secrets), &server.owner)?;
        let member = source.map(|join| join.member.to_string());
        let node = Node {
            id: cluster.next_id(&files::raft_address(&host))?,
            name,
            host,
            copy_from: member.filter(|_| method == Method::Copy),
            network: options.network.as_deref().unwrap_or("samenet").to_owned(),
            cluster,
        };
        let mut warnings = String::new();
        if let Some((join, configuration)) = source.zip(node.cluster.configuration.as_ref()) {
            let mut machine = Machine { server: &server, facts: &facts, local: &mut local };
            let connect = |database: &str| cluster::connect_to(join, database);
            warnings = machine.check(configuration, node.kept_settings(), connect)?;
        }
        let (is_added, set_aside) = (false, None);
        let mut plan = Plan {
            server,
            local,
            facts,
            method,
            node,
            secrets,
            join,
            warnings,
            is_added,
            set_aside,
        };
        if systemd::is_running() && !options.mode.dry_run {
            // The administrator may just have corrected the unit.
            systemd::reload()?;
        }
        plan.check_machine()?;
        Ok(plan)
    }

    fn check_machine(&mut self) -> Result<(), Failure> {
        checks::network(&self.node.network)?;
        checks::tls(&mut self.local)?;
        if self.is_configuration_replaced() && !self.node.cluster.has_config_in_data {
            return Err(refused(
                "the configuration of this server is in its data directory, but a copy has none",
                "Move the configuration files out of the data directory, as on the other servers, \
                 and restart PostgreSQL.",
            ));
        }
        checks::directories(&self.server, self.method, &self.node.cluster)?;
        for change in self.changes()?.into_iter().chain([files::pgraft_conf(&self.node)?]) {
            change.check()?;
        }
        checks::ports(&self.facts, &FormerUnit::of(&self.server))?;
        self.check_configuration(false)
    }

    /// Checks the files of PostgreSQL and systemd, before or after the changes are written.
    fn check_configuration(&mut self, is_written: bool) -> Result<(), Failure> {
        if !self.is_configuration_replaced() {
            checks::configuration(&mut self.local, &self.facts, self.method, is_written)?;
            if is_written {
                checks::settings(&self.server, &self.facts)?;
            }
        }
        if systemd::is_running() { systemd::check_unit(&self.server) } else { Ok(()) }
    }

    fn is_configuration_replaced(&self) -> bool {
        self.method == Method::Copy && self.facts.config_file.starts_with(&self.server.data)
    }

    /// The settings of this machine, which a copy of the primary must not change.
    fn own_settings(&self) -> OwnSettings {
        let files = ["ssl_cert_file", "ssl_key_file"].into_iter().filter(|name| {
            // The copy replaces the files in the data directory.
            let file = Path::new(self.facts.setting(name));
            file.is_absolute() && !file.starts_with(&self.server.data)
        });
        let own = |name: &str| match self.facts.setting(name) {
            value if name == "listen_addresses" && checks::is_only_local(value) => "*",
            value => value,
        };
        let names = files::ADDRESSES.into_iter().chain(files);
        names.map(|name| (name.to_owned(), own(name).to_owned())).collect()
    }

    /// The changes of files except for pgraft.conf.
    fn changes(&self) -> Result<Vec<Change>, Failure> {
        files::changes(&self.node, &self.secrets, &self.server, &self.facts, self.method)
    }

    /// Whether the server has more than `initdb` creates.
    pub fn has_data(&self) -> bool {
        self.method != Method::Copy && !contents::find(&self.server).is_empty()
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
        let awaited = super::start::awaited_standbys(&self.facts.synchronous_standby_names);
        let mode = match awaited.filter(|_| self.method == Method::Create) {
            Some(count) => format!(
                "Its commits go on waiting for standbys. Once one has joined, synchronous_mode = \
                 quorum and synchronous_node_count = {count} replace synchronous_standby_names.\n"
            ),
            None => String::new(),
        };
        let equal = match (self.method, self.is_configuration_replaced()) {
            (Method::Create, _) => {
                "Servers that join get its settings, pg_hba.conf and pg_ident.conf"
            }
            (_, true) => "The copy has the settings, pg_hba.conf and pg_ident.conf of the primary",
            (_, false) => "It gets the settings, pg_hba.conf and pg_ident.conf of the cluster",
        };
        let equal = format!("{equal}, except for addresses, paths and certificates.\n");
        let directories = files::missing_directories(node).into_iter();
        let directories = directories.map(|path| format!("Create directory {}\n", path.display()));
        let changes = self.changes()?.into_iter().chain([files::pgraft_conf(node)?]);
        let changes: String = directories.chain(changes.map(|change| change.show())).collect();
        let changes = secrets::show(&self.server.owner) + &changes;
        let start = match systemd::is_running() {
            true => String::new(),
            false => service::instructions()? + "\n",
        };
        let options = self
            .facts
            .options
            .iter()
            .map(String::as_str)
            .filter(|name| !files::ADDRESSES.contains(name));
        let options = match options.collect::<Vec<_>>().join(", ") {
            names if names.is_empty() => names,
            names => format!(
                "warning: ramd starts PostgreSQL without its present command line and \
                 environment, which set {names}. Make sure that postgresql.conf has these settings \
                 before you continue.\n"
            ),
        };
        Ok(format!(
            "The PostgreSQL {} server in {data} becomes node {} of the cluster \"{}\".\n\
             {data_is}\n{equal}{slot}{mode}\n{changes}\n{start}{options}{}",
            self.facts.version, node.id, node.cluster.name, self.warnings,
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
        let (mut changes, last) = (self.changes()?, files::pgraft_conf(&self.node)?);
        access::create_directories(&files::missing_directories(&self.node), &self.server.owner)?;
        secrets::adopt(&self.server.owner)?;
        files::write(&changes)?;
        // `hand_over` writes this file, and an error removes it with the others.
        changes.push(last);
        let unit = FormerUnit::of(&self.server);
        match self.hand_over(&unit) {
            Ok(()) => Ok(FormerSlot::new(&self.facts, self.join)),
            Err(failure) => Err(self.undo(&changes, &unit, failure)),
        }
    }

    fn hand_over(&mut self, unit: &FormerUnit) -> Result<(), Failure> {
        if systemd::is_running() {
            systemd::reload()?;
        }
        self.check_configuration(true)?;
        if let Some(join) = &self.join {
            // Another server that joins at the same time may have taken the number.
            let own = files::raft_address(&self.node.host);
            self.node.id = cluster::add_node(&mut cluster::connect(join)?, &own)?;
            self.is_added = true;
        }
        unit.stop(&self.server)?;
        if self.method == Method::Copy {
            self.set_database_aside()?;
        }
        let left = self.server.data.join(LEFT_FILE);
        if left.exists() {
            hold_subscriptions(&self.server.data, None)?;
            resume_archiving(&self.server.data)?;
            crate::base::files::remove(&left)?;
        }
        // From now on, the server counts as configured.
        files::pgraft_conf(&self.node)?.apply()
    }

    /// Moves the empty database away, so that ramd can copy the primary. ramd names previous data
    /// directories in the same way.
    fn set_database_aside(&mut self) -> Result<(), Failure> {
        let data = self.server.data.clone();
        let owner = &self.server.owner;
        let wal = data.join("pg_wal").canonicalize().ok().filter(|wal| !wal.starts_with(&data));
        let place = || Ok(Place::of(&data));
        let place =
            access::as_user(owner.uid, owner.gid, place).map_err(Error::file("read", &data))?;
        let old = swap::old_dir(&place);
        let move_out = || place.move_out(&old).map_err(std::io::Error::other);
        access::as_user(owner.uid, owner.gid, move_out).map_err(Error::file("move", &data))?;
        self.set_aside = Some((place, old));
        access::create_directories(std::slice::from_ref(&data), owner)?;
        let prepare = || new_directory::prepare(&data, &self.own_settings(), wal.as_deref());
        Ok(access::as_user(owner.uid, owner.gid, prepare)
            .map_err(Error::file("write to", &data))?)
    }

    fn undo(&self, changes: &[Change], unit: &FormerUnit, mut failure: Failure) -> Failure {
        if let Some((place, old)) = &self.set_aside {
            new_directory::remove_if_unused(&self.server.data);
            if let Err(error) = place.move_in(old) {
                let old = old.display();
                failure = failure.and(&format!("could not move \"{old}\" back: {error}"));
            }
        }
        failure = files::undo(changes, failure);
        if Server::find(Some(&self.server.data)).is_err() && !unit.start(&self.server) {
            failure = failure.and("PostgreSQL is stopped.");
        }
        match self.join.as_ref().filter(|_| self.is_added) {
            Some(join) => cluster::undo_add_node(join, self.node.id, failure),
            None => failure,
        }
    }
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
