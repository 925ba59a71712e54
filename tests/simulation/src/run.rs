//! Plays one seed, from an empty world to a cluster that has recovered from all faults.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

use pgraft::cluster::{AdminRequest, NodeRequest, Roles, Runner, Version};
use pgraft::raft::{Membership, NodeId};

use crate::host::Host;
use crate::mix::Mix;
use crate::people::ordinary_roles;
use crate::world::{What, World, address, id};
use pgraft::random::Random;

/// The cluster must recover within this time after the faults. It covers some hundred ticks, the
/// longest pause between two attempts to connect, the timeout of a silent connection, and the
/// repair of wiped members.
const TOGETHER_NS: u64 = 90_000_000_000;
/// The interval between two checks of the recovery.
const LOOK_NS: u64 = 250_000_000;

macro_rules! stats {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The statistics of a run.
        #[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
        pub struct Stats {
            $($(#[$doc])* pub $name: u64,)*
        }
        impl Stats {
            /// Adds the statistics of another run.
            pub fn add(&mut self, other: &Stats) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

stats! {
    /// Seeds played.
    seeds,
    /// Steps of the worlds.
    steps,
    /// Faults, except those of packets.
    faults,
    /// Checks made.
    checks,
    /// The worlds' time.
    world_ns,
    /// Packets delivered.
    packets,
    /// Packets that were delayed by up to a second.
    packets_delayed,
    /// Packets that were lost.
    packets_lost,
    /// Packets that arrived twice.
    packets_doubled,
    /// Packets that overtook others.
    packets_reordered,
    /// Packets that were dropped because a queue was full.
    packets_dropped,
    /// Connections that were closed because nothing arrived on them.
    connections_silent,
    /// Attempts to connect that were refused because no process listened.
    ports_refused,
    /// Handshakes that were refused.
    handshakes_refused,
    /// Durable writes.
    writes,
    /// Snapshots that nodes took.
    snapshots,
    /// Snapshots installed from a leader.
    installed,
    /// Writes that failed.
    writes_failed,
    /// Processes started.
    starts,
    /// Stand-ins among them.
    stand_ins,
    /// Directories lost.
    wipes,
    /// Entries committed.
    committed,
    /// Terms that had a leader.
    terms,
    /// Requests of operators.
    wishes,
    /// Requests of operators that succeeded.
    granted,
    /// Requests of operators that failed.
    refused,
    /// Requests of operators with an unknown outcome.
    open,
    /// Requests of store clients.
    questions,
    /// Requests of store clients that succeeded.
    answers,
    /// Requests of store clients that failed.
    answers_failed,
    /// Operations in the histories whose outcome is known.
    known,
    /// Writes in the histories whose outcome is unknown.
    unknown,
    /// Servers promoted.
    promotions,
    /// Fences that opened.
    openings,
    /// Commits begun.
    commits_begun,
    /// Commits acknowledged.
    commits,
    /// Commits that were not acknowledged because the lease had expired.
    commits_open,
    /// Commits that the fence refused.
    commits_refused,
    /// Messages with WAL received.
    wal_received,
    /// Times that a standby restored WAL from the archive.
    wal_restored,
    /// Servers rewound.
    rewinds,
    /// Servers copied.
    copies,
    /// Standbys whose data was replaced by an older copy.
    restores,
    /// Builds of pgraft installed.
    builds,
    /// Nodes that did not start because a later build had written their log.
    outdated,
    /// Seeds that ended without a quorum of disks because of the operators' requests. Only safety
    /// was checked.
    hopeless,
}

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The statistics of a run.
    pub stats: Stats,
    /// The hash of the trace.
    pub hash: u64,
}

/// The violation of a guarantee in one seed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The panic message.
    pub what: String,
}

impl Failure {
    /// The name of the check that failed, which precedes the colon, or the place of the assertion.
    pub fn check(&self) -> &str {
        self.what.split(':').next().unwrap_or("")
    }
}

/// What a seed simulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Raft and failover in a cluster with so many initial members.
    Cluster(u32),
    /// The repairs of ramd, and two sites.
    Repairs,
    /// The loss of a majority, and `pgraftctl recover`.
    Recovery,
    /// A major upgrade.
    Upgrades,
}

/// Plays a seed. Panics if a guarantee is violated.
pub fn run(seed: u64, subject: Subject, aloud: bool) -> Outcome {
    let nodes = match subject {
        Subject::Cluster(nodes) => nodes,
        Subject::Repairs => return crate::repairs::run(seed, aloud),
        Subject::Upgrades => return crate::upgrades::run(seed, aloud),
        Subject::Recovery => return crate::recovery::run(seed, aloud),
    };
    let mut random = Random::new(seed);
    let mix = Mix::of_seed(&mut random, nodes);
    if aloud {
        println!("seed {seed}: {mix:#?}");
    }
    let mut world = World::new(mix, random, aloud);
    world.found();
    world.run_until(world.mix.chaos_ns);
    world.heal();
    let mut hopeless = !world.come_together();
    if !hopeless {
        world.read_all();
        world.run_until(world.now_ns + 2_000_000_000);
        hopeless = !world.come_together();
    }
    let checked = world.check_history();
    let mut stats = world.stats;
    stats.seeds = 1;
    stats.steps = world.trace.steps;
    stats.checks = world.judge.checks + world.auditor.checks;
    stats.world_ns = world.now_ns;
    stats.committed = world.judge.committed();
    stats.terms = world.judge.terms();
    stats.known = checked.known as u64;
    stats.unknown = checked.unknown as u64;
    stats.hopeless = u64::from(hopeless);
    Outcome { stats, hash: world.trace.hash() }
}

thread_local! {
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Like [`run`], but returns a violation as an error.
pub fn run_caught(seed: u64, subject: Subject, aloud: bool) -> Result<Outcome, Failure> {
    static QUIET: Once = Once::new();
    QUIET.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            // Panics of other threads are reported as usual.
            if std::thread::current().name().is_some_and(|name| name.starts_with("seeds")) {
                let text = info.payload_as_str().unwrap_or("no message").to_owned();
                let place = info.location().map(|at| at.file().to_owned()).unwrap_or_default();
                LAST_PANIC.set(match place.contains("simulation") {
                    true => text,
                    false => format!("assertion in {place}: {text}"),
                });
            } else {
                before(info);
            }
        }));
    });
    catch_unwind(AssertUnwindSafe(|| run(seed, subject, aloud)))
        .map_err(|_| Failure { seed, what: LAST_PANIC.take() })
}

impl World {
    /// Installs the initial members, which have one another as peers, and the spare machines.
    fn found(&mut self) {
        let (nodes, spares) = (self.mix.nodes, self.mix.spares);
        let first: Vec<u32> = (1..=nodes).collect();
        for node in 1..=nodes + spares {
            // A spare machine has the initial members as peers, and waits to be added.
            self.install(node, &first);
            if node <= nodes {
                self.start(node);
            } else {
                let after = self.random.below(10_000_000_000);
                let start = crate::nemesis::Mend::Start(node);
                self.schedule(2_000_000_000 + after, What::Mend(start));
            }
        }
        self.schedule(self.random.clone().below(5_000_000_000), What::Fault);
        self.schedule(2_000_000_000, What::Wish);
        if self.mix.upgrades {
            self.schedule(self.random.clone().below(20_000_000_000), What::Install);
        }
        self.schedule(1_000_000_000, What::Client);
        if self.mix.integration {
            // With a witness, strict mode depends on the number of servers.
            self.auditor.demand = self
                .mix
                .witness
                .is_none()
                .then(|| self.hosts[&1].config().demand(&Default::default()));
            self.auditor.nothing_fails = self.mix.theme == crate::themes::Theme::Stops;
            self.auditor.is_auto = self.hosts[&1].config().is_auto() && !self.mix.upgrades;
            self.auditor.by_hand = !self.mix.auto_failover;
            self.schedule(1_500_000_000, What::Write);
        }
    }

    /// Waits until there is a leader and all nodes have all committed entries. Returns `false` if
    /// the remaining disks are no quorum, so that no leader is possible.
    fn come_together(&mut self) -> bool {
        let until = self.now_ns + TOGETHER_NS;
        let mut asked_ns = 0;
        while self.now_ns < until {
            self.run_until(self.now_ns + LOOK_NS);
            self.check_stranger();
            match self.apart() {
                None => return true,
                Some(_) if self.now_ns >= asked_ns + 3_000_000_000 => {
                    asked_ns = self.now_ns;
                    self.repair();
                }
                Some(_) => {}
            }
        }
        if self.is_hopeless() {
            return false;
        }
        let why = self.apart().unwrap_or_default();
        let seconds = TOGETHER_NS / 1_000_000_000;
        panic!("comes together after the faults: not in {seconds} s: {why}{}", self.overview())
    }

    /// The state of each node, for the panic message.
    fn overview(&self) -> String {
        let mut lines = String::new();
        for host in self.hosts.values() {
            let Some(up) = &host.up else { continue };
            let (raft, cluster) = (up.consensus.raft(), up.consensus.cluster());
            let voters: Vec<u32> = raft.membership().voters.iter().map(|n| n.get()).collect();
            let line = format!(
                "\n  n{} {:?} in term {}, log {}/{}, committed {}, applied {}, voters {voters:?}, \
                 membership committed: {}, directory on record: {}",
                host.node,
                raft.role(),
                raft.term().0,
                raft.last().term.0,
                raft.last().index.0,
                raft.commit().0,
                cluster.applied.0,
                raft.membership() == raft.committed_membership(),
                host.memory.named,
            );
            lines.push_str(&line);
            if host.integration {
                lines.push_str(&format!(
                    "\n    {:?}; {}, {:?}, {:?}, synchronous: {}, {:?}",
                    host.pg,
                    up.main.summary(),
                    cluster.primary,
                    raft.leader(),
                    cluster.synchronous,
                    cluster.rule,
                ));
            }
        }
        lines
    }

    /// The reason why the cluster has not recovered yet.
    fn apart(&self) -> Option<String> {
        let Some(leader) = self.leader().filter(|leader| self.holds_lease(*leader)) else {
            return Some("nobody holds a lease".to_owned());
        };
        let state = self.hosts[&leader].up.as_ref()?.consensus.cluster();
        if state.applied.0 < self.judge.committed() {
            return Some(format!("the leader applied {:?}", state.applied));
        }
        for host in self.hosts.values() {
            let Some(member) = state.members.get(&host.identity.node) else { continue };
            let Some(up) = &host.up else { return Some(format!("n{} is down", host.node)) };
            if up.runner == Runner::StandIn {
                return Some(format!("n{} has no worker", host.node));
            }
            if member.directory != Some(host.identity.directory) {
                return Some(format!("n{} was wiped and not added again", host.node));
            }
            if up.consensus.cluster() != state {
                let applied = up.consensus.cluster().applied;
                return Some(format!(
                    "n{} applied {applied:?}, not {:?}",
                    host.node, state.applied
                ));
            }
            if !member.voter {
                return Some(format!("n{} is not a voter yet", host.node));
            }
        }
        // A member without a machine may have any version of pgraft.
        let all_run = state.members.keys().all(|node| self.hosts.contains_key(&node.get()));
        if all_run && state.version != Version::LATEST {
            return Some(format!("the cluster version is {}", state.version));
        }
        if !self.mix.integration {
            return None;
        }
        let members: Vec<NodeId> = state.members.data_nodes().collect();
        let named = state.primary.map(|primary| primary.node.get());
        if state.paused || named != Some(leader) {
            return Some(format!("n{leader} leads, primary is {named:?}, {}", state.paused));
        }
        self.servers_apart(leader, &members).or_else(|| self.settings_apart(leader))
    }

    /// Removes wiped members and adds them again, as the documentation says. Rewinds servers, ends
    /// a pause, resets roles, and replaces a removed primary.
    fn repair(&mut self) {
        let Some(leader) = self.leader() else { return };
        let all: Vec<u32> = self.hosts.keys().copied().collect();
        if let Some(node) = all.into_iter().find(|&node| self.mix.integration && self.rejoin(node))
        {
            let start = crate::nemesis::Mend::Start(node);
            self.schedule(self.now_ns + 100_000_000, What::Mend(start));
        }
        // The rewind may have stopped the leader.
        let Some(up) = self.up(leader) else { return };
        if up.consensus.cluster().paused {
            self.request(leader, AdminRequest::SetPaused { paused: false }, 2500);
        }
        for member in self.cluster(leader).members.clone().values() {
            // It keeps the cluster at a version whose rule for commits counts the witness.
            if self.mix.witness.is_some() && !self.hosts.contains_key(&member.id.get()) {
                self.request(
                    leader,
                    AdminRequest::RemoveNode { node: member.id, force: false },
                    2500,
                );
            }
            if (Roles { zone: String::new(), ..member.roles }) != Roles::default() {
                let changes = ordinary_roles(member.id.get());
                self.request(leader, AdminRequest::SetRoles { node: member.id, changes }, 2500);
            }
        }
        let Some(up) = self.up(leader) else { return };
        let cluster = up.consensus.cluster();
        let voters = &up.consensus.raft().membership().voters;
        let is_removed = cluster.primary.is_some_and(|primary| !voters.contains(&primary.node));
        if self.mix.integration && is_removed {
            // After the removal of the primary by force, the other servers may not have all
            // acknowledged commits. Only a manual failover accepts that.
            self.request(leader, NodeRequest::ForceElection, 10_000);
            return;
        }
        let members = &cluster.members;
        let wiped = self.hosts.values().find(|host| {
            let member = members.get(&host.identity.node);
            let bound = member.and_then(|member| member.directory);
            bound.is_some_and(|bound| bound != host.identity.directory)
        });
        let lost: Option<u32> = wiped.map(|host| host.node);
        let removed = self.hosts.keys().copied().find(|node| !members.contains_key(&id(*node)));
        if let Some(node) = lost {
            self.request(leader, AdminRequest::RemoveNode { node: id(node), force: true }, 2500);
        } else if let Some(node) = removed {
            let request = AdminRequest::AddNode { node: id(node), address: address(node) };
            self.request(leader, request, 2500);
        }
    }

    /// Whether no leader can be elected: a membership has no majority of disks that remember it.
    /// Only nodes with all committed entries count: others, such as removed nodes that do not know
    /// of their removal, may use an old membership.
    fn is_hopeless(&self) -> bool {
        let sound: BTreeSet<NodeId> = self
            .hosts
            .values()
            .filter(|host| !self.is_lost(host))
            .map(|host| host.identity.node)
            .collect();
        let lacks = |membership: &Membership| {
            let left = membership.voters.intersection(&sound).count();
            !membership.voters.is_empty() && left * 2 <= membership.voters.len()
        };
        let of = |host: &Host| {
            let raft = host.up.as_ref()?.consensus.raft();
            if raft.last().index.0 < self.judge.committed() {
                return None;
            }
            Some(lacks(raft.membership()) || lacks(raft.committed_membership()))
        };
        let known: Vec<bool> = self.hosts.values().filter_map(of).collect();
        // If no node has all committed entries, they were lost with the wiped disks.
        let forgotten = known.is_empty() && sound.len() < self.hosts.len();
        forgotten || known.contains(&true)
    }
}
