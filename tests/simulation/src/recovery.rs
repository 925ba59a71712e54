//! A cluster loses its majority or all of its logs, and a person runs `pgraftctl recover`. Machines
//! fail in the middle of that, and the lost ones return afterwards. The name of a check precedes
//! the colon in its panic message, and docs/testing.md lists the names.

use std::collections::BTreeSet;

use pgraft::cluster::{
    AdminRequest, Change, Found, NodeRequest, PgRole, Survivor, WalPosition, WalPositions,
};
use pgraft::random::Random;
use pgraft::repair::recovery::{Plan, plan};
use pgraft::shmem::Verdict;
use pgraft::storage::testing::MemDisk;

use crate::host::Host;
use crate::mix::Mix;
use crate::run::{Outcome, Stats};
use crate::world::{World, address, id};

/// Plays a seed. Panics if a rule is violated.
pub fn run(seed: u64, aloud: bool) -> Outcome {
    let mut random = Random::new(seed);
    let mix = Mix {
        integration: true,
        synchronous: random.coin(),
        stand_ins: random.coin(),
        write_every_ns: 100_000_000,
        recovery_ms: (1, 50),
        slow_names_ppm: 0,
        ..Mix::calm()
    };
    let mut nodes = Vec::from_iter(1..=random.pick(&[3, 5, 5]));
    let mut world = World::new(mix, random, aloud);
    (world.keep_views, world.people.keep_answers) = (true, true);
    nodes.iter().for_each(|node| world.boot(*node, &nodes));
    world.wait_for("a server accepts commits", 20_000, |world| world.committing().is_some());
    world.write();
    world.run_ms(2500);
    world.random.shuffle(&mut nodes);
    let loses_logs = world.random.one_in(5);
    let count = world.random.between(1, (nodes.len() / if loses_logs { 1 } else { 2 }) as u64);
    let (survivors, lost) = nodes.split_at(count as usize);

    world.drift_apart(survivors);
    let keys = world.stored_keys(survivors);
    world.lose_majority(lost);
    if loses_logs {
        survivors.iter().for_each(|node| world.kill(*node));
        survivors.iter().for_each(|node| world.wipe(*node));
        survivors.iter().for_each(|node| world.boot(*node, &[]));
    }
    for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (*one, *other))) {
        world.block(one, other, false);
    }
    world.run_ms(5000);
    let before = Vec::from_iter(survivors.iter().map(|node| world.pg(*node).position()));
    let used = BTreeSet::from_iter(nodes.iter().map(|node| world.pg(*node).timeline()));

    let primary = world.recover(survivors, lost);
    world.check_primary(primary, &before, &used);
    let kept = world.stored_keys(&[primary]);
    assert!(
        loses_logs || kept.is_superset(&keys),
        "a recovery keeps the state: {kept:?} of {keys:?}"
    );
    world.gather(survivors);
    world.return_as_strangers(primary, lost);
    for node in lost {
        let request = AdminRequest::AddNode { node: id(*node), address: address(*node) };
        while world.ask(primary, request.clone(), 5000).is_err() {
            world.run_ms(500);
        }
        world.gather(&[*node]);
    }
    let (steps, world_ns) = (world.trace.steps, world.now_ns);
    Outcome { stats: Stats { seeds: 1, steps, world_ns, ..world.stats }, hash: world.trace.hash() }
}

impl World {
    /// As `locked_identity` does for a node that joins a recovered cluster.
    pub(crate) fn discard_log(&mut self, node: u32) {
        let host = self.hosts.get_mut(&node).expect("an installed machine");
        host.directories += 1;
        let directory = Host::fresh_identity(node, host.directories, false).directory;
        host.identity = host.identity.clone().renewed(directory);
        (host.disk, host.wal_positions) = (MemDisk::new(), WalPositions::default());
        host.begun.clear();
    }

    /// Leaves the survivors with different logs and different WAL, and perhaps on an old timeline.
    fn drift_apart(&mut self, survivors: &[u32]) {
        for round in 0..3 {
            let (node, primary) = (self.random.pick(survivors), self.committing());
            match self.random.below(4) {
                0 if round == 0 => self.isolate(node),
                1 => self.stall(node, Some(node) != primary),
                // It receives WAL, but no entries.
                2 => self.filter = Some(Box::new(move |from, to, _| from != node && to != node)),
                _ => {}
            }
            let (key, value) = (format!("key{round}"), String::new());
            // It fails without a majority.
            let _ = self.ask(self.leader().unwrap_or(node), Change::Put { key, value }, 1000);
            let pause_ms = self.random.between(300, 2500);
            self.run_ms(pause_ms);
        }
    }

    fn stored_keys(&self, nodes: &[u32]) -> BTreeSet<String> {
        nodes
            .iter()
            .flat_map(|node| self.cluster(*node).store.items().map(|it| it.0.clone()))
            .collect()
    }

    fn survey(&mut self, node: u32) -> Option<Survivor> {
        self.up(node)?;
        let Found::Survivor(mut survivor) = self.ask(node, NodeRequest::Survey, 1000).ok()?.found
        else {
            return None;
        };
        survivor.position.history = self.pg(node).position().history;
        Some(*survivor)
    }

    /// Repeats the command until a server accepts commits, and returns its node.
    fn recover(&mut self, survivors: &[u32], lost: &[u32]) -> u32 {
        let names = Vec::from_iter(lost.iter().map(u32::to_string));
        let (mut interruptions, mut last) = (self.random.below(3), None);
        self.filter = None;
        for _ in 0..30 {
            survivors.iter().for_each(|node| self.boot(*node, &[]));
            self.run_ms(1000);
            if let Some(primary) = self.committing() {
                return primary;
            }
            let answers =
                survivors.iter().map(|node| self.survey(*node)).collect::<Option<Vec<_>>>();
            last = answers.map(|answers| plan(&answers, &names, None));
            let Some(Ok(Plan { founder: Some((founder, recovery)), .. })) = last.clone() else {
                continue;
            };
            let primary = recovery.primary.expect("a plan names it").get();
            if self.role(primary) == Some(PgRole::Primary) {
                self.kill(primary);
                self.make_standby(primary, primary);
                self.boot(primary, &[]);
            }
            self.run_ms(200);
            self.request(founder, NodeRequest::Recover(recovery), 10_000);
            let (victim, pause_ms) = (self.random.pick(survivors), self.random.scaled(1, 3000));
            self.run_ms(pause_ms);
            if interruptions > 0 {
                interruptions -= 1;
                self.power_cut(victim);
            }
            survivors.iter().for_each(|node| self.stall(*node, false));
        }
        panic!("a recovery ends: the last plan is {last:?}");
    }

    /// `before`: the ends of the survivors' WAL. `used`: the timelines of all servers.
    fn check_primary(&self, primary: u32, before: &[WalPosition], used: &BTreeSet<u32>) {
        let now = self.pg(primary).position();
        assert!(!used.contains(&now.timeline), "a recovery takes a new timeline: {now:?}");
        let most = before.iter().max_by_key(|position| (position.timeline, position.lsn));
        let has_all = most.is_some_and(|most| most.compare(&now) == Some(std::cmp::Ordering::Less));
        assert!(has_all, "a recovery keeps the most WAL: {now:?} of {before:?}");
    }

    /// Waits until these nodes vote and follow the primary. ramd rewinds their servers.
    fn gather(&mut self, nodes: &[u32]) {
        let mut why = None;
        for _ in 0..120 {
            self.run_ms(500);
            let Some(primary) = self.committing() else { continue };
            for node in nodes {
                if self.runs_as(*node, pgraft::shmem::NodeState::Member) && self.rejoin(*node) {
                    self.boot(*node, &[]);
                }
            }
            let voters = Vec::from_iter(self.cluster(primary).members.voters());
            why = self.servers_apart(primary, &voters);
            if why.is_none() && nodes.iter().all(|node| voters.contains(&id(*node))) {
                return;
            }
        }
        panic!("the other nodes follow a recovered primary: not {nodes:?}, {why:?}");
    }

    /// The lost nodes start again, even as a majority of the former cluster. Once they have met the
    /// new one, they commit no more, also when they lose sight of it.
    fn return_as_strangers(&mut self, primary: u32, lost: &[u32]) {
        lost.iter().for_each(|node| self.boot(*node, &[]));
        self.run_ms(2000);
        for is_cut in [true, false] {
            for node in lost {
                self.block(*node, primary, is_cut);
                self.restart(*node);
            }
            for _ in 0..50 {
                self.run_ms(100);
                let commits = |node: &&u32| {
                    let Host { pg, clock, .. } = &self.hosts[*node];
                    pg.role == Some(PgRole::Primary)
                        && matches!(
                            pg.fence.verdict(clock.local_ns(self.now_ns)),
                            Verdict::Pass { .. }
                        )
                };
                let second = lost.iter().find(commits);
                assert!(second.is_none(), "a node that was given up cannot commit: {second:?}");
            }
        }
    }
}
