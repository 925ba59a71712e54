//! The machines of a story, and how they are set up.

use std::fmt;
use std::path::PathBuf;

use super::Soak;
use super::outside::Outside;
use super::story::Story;
use crate::chaos::{self, Mode};
use crate::check::{SOON, await_version, expect};
use crate::random::Random;
use crate::{Cluster, Failure, Node, Options, Result, Stop, small_disk, wait_for};

/// The role that `pgraftctl init` creates.
const ROLE: &str = include_str!("../../../../conf/role.sql");
const PASSWORD: &str = "everybody-knows-this-password";
const NAMES: [&str; 2] = ["east", "west"];

/// What the caller fixes, and the seed does not choose.
#[derive(Clone, Debug, Default)]
pub struct Wishes {
    /// `pg_config` for each major version that has pgraft; none: that of `PG_CONFIG`.
    pub installs: Vec<(u32, PathBuf)>,
    /// That of PostgreSQL 18 with the last release of pgraft.
    pub release: Option<PathBuf>,
    /// The kind of cluster.
    pub shape: Option<Shape>,
    /// The replication mode at the beginning.
    pub mode: Option<Mode>,
    /// The number of servers in the shapes `Chaos` and `Stalls`; by default, three.
    pub nodes: Option<u32>,
    /// In the shape `Chaos`, each round has a fault whose name contains this text.
    pub fault: String,
}

/// The kind of cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// Two to five servers.
    Servers,
    /// Two or four servers, and a witness.
    Witness,
    /// Two clusters, of which one follows the other.
    Sites,
    /// Servers with many writers, and only faults.
    Chaos,
    /// Servers that stop for a moment.
    Stalls,
}

/// The machines.
#[derive(Clone, Debug)]
pub struct Layout {
    pub(super) shape: Shape,
    /// The ids of the servers of each site.
    pub(super) sites: Vec<Vec<u32>>,
    pub(super) witness: Option<u32>,
    pub(super) shares_archive: bool,
    pub(super) major: u32,
    pub(super) install: Option<PathBuf>,
    pub(super) release: Option<PathBuf>,
    pub(super) mode: Mode,
    /// Commands of `pgraftctl`, separated by semicolons.
    pub(super) roles: &'static str,
}

impl Layout {
    /// Whether the story has only faults, and no administrator.
    pub(super) fn has_only_faults(&self) -> bool {
        matches!(self.shape, Shape::Chaos | Shape::Stalls)
    }

    /// The folder of this node's WAL archive.
    pub(super) fn archive_of(&self, id: u32) -> &'static str {
        if self.site_of(id) == 1 && !self.shares_archive { "archive-west" } else { "archive" }
    }

    pub(super) fn draw(random: &mut Random, wishes: &Wishes) -> Layout {
        let shape = random.pick(&[Shape::Servers, Shape::Servers, Shape::Witness, Shape::Sites]);
        let shape = wishes.shape.unwrap_or(shape);
        let (own, other) = match shape {
            Shape::Servers => (random.pick(&[2, 3, 3, 3, 3, 4, 5]), 0),
            Shape::Witness => (random.pick(&[2, 2, 2, 4]), 0),
            Shape::Sites => (3, random.pick(&[1, 3, 3])),
            Shape::Chaos | Shape::Stalls => (wishes.nodes.unwrap_or(3), 0),
        };
        let mut sites = vec![Vec::from_iter(1..=own), Vec::from_iter(own + 1..=own + other)];
        sites.retain(|site| !site.is_empty());
        // With 19, ramd has the libpq of Debian 12, which is too old for the proof of a site.
        let major = random.pick(&[17, 18, 18, 19]).min(if other > 0 { 18 } else { 19 });
        let install = wishes.installs.iter().min_by_key(|(known, _)| known.abs_diff(major));
        let roles: &[&str] = match own {
            _ if matches!(shape, Shape::Chaos | Shape::Stalls) => &[""],
            2 => &["", "node node2 --failover-priority 2"],
            3 => &["", "", "node node3 --failover-priority 0", "node node3 --synchronous off"],
            _ => &[
                "",
                "node node4 --apply-delay 1s",
                "node node4 --replicate-from node3",
                "node node1 --zone a; node node2 --zone a; node node3 --zone b; \
                 node node4 --zone b; config set synchronous_zones=2",
            ],
        };
        Layout {
            shape,
            shares_archive: random.coin() || sites.len() == 1,
            sites,
            witness: (shape == Shape::Witness).then_some(own + 1),
            major: install.map_or(18, |(major, _)| *major),
            install: install.map(|(_, pg_config)| pg_config.clone()),
            release: wishes.release.clone(),
            mode: wishes.mode.unwrap_or(random.pick(&[
                Mode::Auto,
                Mode::Auto,
                Mode::Async,
                Mode::Quorum,
            ])),
            roles: random.pick(roles),
        }
    }

    pub(super) fn site_of(&self, id: u32) -> usize {
        usize::from(!self.sites[0].contains(&id))
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "servers {:?}, {:?}", self.sites, self.mode)?;
        f.write_str(if self.witness.is_some() { ", a witness" } else { "" })?;
        f.write_str(if self.shares_archive { "" } else { ", no shared archive" })
    }
}

impl Story {
    pub(super) fn has(&self, habit: &str) -> bool {
        self.habits.iter().any(|(_, it)| it.name() == habit)
    }

    /// The values of a key in all its habits.
    pub(super) fn lines(&self, key: &'static str) -> Vec<&'static str> {
        self.habits.iter().flat_map(|(_, habit)| habit.lines(key)).collect()
    }

    pub(super) fn postgresql_conf(&self) -> String {
        let mut own = chaos::options(1, Mode::Async, self.has("archive")).postgresql;
        if self.has("slow-copy") {
            // The archive must keep up with the WAL of `huge-records`.
            let seconds = if self.has("small-segments") { 0.1 } else { 1.0 };
            own = own.replace("&& mv", &format!("&& sleep {seconds} && mv"));
        }
        if self.has("dead-connections") && self.has("archive") {
            own += chaos::RESTORE_THAT_STAYS_HUNG;
        }
        format!("{own}\n{}", self.lines("conf").join("\n"))
    }

    /// Creates the files of the servers, and starts none of them.
    pub(super) fn prepare(&self) -> Result<Cluster> {
        let Layout { sites, witness, mode, install, release, .. } = &self.layout;
        Cluster::prepare(
            &format!("soak-{}", self.seed % 1000),
            Options {
                witness: witness.is_some(),
                postgresql: self.postgresql_conf(),
                initdb: self.lines("initdb").join(" "),
                pg_config: if self.is_upgraded() { release } else { install }.clone(),
                ..chaos::options(sites.concat().len() as u32, *mode, false)
            },
        )
    }
}

/// Runs a command in the data directory as the user of the server, and returns its output.
pub(super) fn shell(node: &Node, command: &str) -> Result<String> {
    let path = format!("/usr/bin:/bin:{}", node.install.bin.display());
    let mut sh = node.command("/bin/sh");
    sh.current_dir(node.data()).env("N", node.id().to_string()).env("PATH", path);
    let output = sh.args(["-ec", command]).output().map_err(Failure::while_doing("run sh"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    expect(output.status.success(), || format!("{command}: {text}")).map(|()| text)
}

impl Soak<'_> {
    /// Copies the standbys from a server with the habits, and forms the clusters.
    pub(super) fn set_up(&mut self) -> Result<()> {
        let (story, cluster) = (self.story, &mut *self.cluster);
        if story.has("own-file-system") && small_disk::has_loop_devices() {
            let ids = story.layout.sites.concat().into_iter();
            cluster.disks = ids.map(|id| cluster.loop_disk(id)).collect::<Result<_>>()?;
        }
        cluster.prepare_disk_faults()?;
        cluster.prepare_machine_pauses()?;
        cluster.make_folder("archive")?;
        cluster.make_folder("archive-west")?;
        cluster.node_mut(1).start()?;
        let first = cluster.node(1);
        first.session()?.run(&ROLE.replace("{password}", PASSWORD))?;
        if story.layout.shape == Shape::Chaos {
            first.session()?.run(chaos::condition::TABLES)?;
        }
        for sql in story.lines("sql") {
            first.session()?.run(&sql.replace("FOLDER", &first.place.folder.to_string_lossy()))?;
        }
        cluster.nodes()[1..].iter().try_for_each(|node| node.base_backup(first))?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        for id in self.servers() {
            self.configure(id)?;
            story.lines("sh").iter().try_for_each(|sh| shell(self.node(id), sh).map(drop))?;
        }
        self.start_machines()?;
        for id in self.servers() {
            wait_for("pgraft starts", 2 * SOON, || {
                Ok(Some(self.node(id).session()?.run("SELECT pgraft_init(), pgraft_start()")?))
            })?;
        }
        self.cluster.nodes().iter().try_for_each(await_version)?;
        self.node(1).await_healthy_cluster()?;
        if let [_, second] = &story.layout.sites[..] {
            self.node(second[0]).await_output(&["status"], "no server has been named")?;
            self.insist(second[0], &format!("site demote --follow {}", self.node(1).pg_address()))?;
        }
        let roles = story.layout.roles.split_terminator("; ");
        let commands = story.lines("pgraftctl");
        roles.chain(commands).try_for_each(|command| self.insist(1, command))?;
        self.start_writers()?;
        self.outside = Outside::start(story, self.cluster)?;
        Ok(())
    }

    fn configure(&self, id: u32) -> Result<()> {
        let (node, layout) = (self.node(id), &self.story.layout);
        let site = layout.site_of(id);
        let settings = format!("fsync = off\n{}", self.story.postgresql_conf());
        let settings = settings.replace("/archive/", &format!("/{}/", layout.archive_of(id)));
        node.configure(true, &settings)?;
        let members = layout.sites[site].iter().chain(&layout.witness);
        let peers = Vec::from_iter(members.map(|id| self.node(*id).raft_address()));
        let passfile = node.write_private("passfile", &format!("*:*:*:pgraft:{PASSWORD}\n"))?;
        // The servers trust each other, so they cannot prove that they know the password.
        let conninfo =
            format!("user=pgraft passfile={} channel_binding=disable", passfile.display());
        let mut changes = vec![("replication_conninfo", conninfo.as_str())];
        let peers = peers.join(",");
        if layout.sites.len() > 1 {
            changes.extend([("raft_cluster_id", NAMES[site]), ("raft_peer_addresses", &peers)]);
        }
        node.write_pgraft_conf(&node.pgraft_conf_with(&changes)?)?;
        self.configure_ramd(id)
    }

    pub(super) fn configure_ramd(&self, id: u32) -> Result<()> {
        let (node, layout) = (self.node(id), &self.story.layout);
        let urls = layout.sites[layout.site_of(id)].iter().map(|id| self.node(*id).api_url());
        node.configure_ramd(&format!(
            "http_cluster_urls = \"{}\"\npostgresql_user = pgraft\npostgresql_bin_directory = {}",
            Vec::from_iter(urls).join(", "),
            node.install.bin.display()
        ))?;
        let context = format!("ramd_config_file = {}", node.ramd_conf().display());
        node.write_private("pgraftctl.conf", &context).map(drop)
    }
}
