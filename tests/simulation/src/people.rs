//! Requests to the cluster from operators, and their answers.

use std::collections::BTreeMap;

use pgraft::cluster::{AdminRequest, Answer, FailureKind, NodeRequest, RoleChange, Source};

use crate::mix::{WISHES, Wish};
use crate::nemesis::Mend;
use crate::world::{What, World, address, id};

/// Nodes that never run. Adding one makes a log entry.
const ABSENT: [u32; 3] = [21, 22, 23];
/// The timeout of a request.
const PATIENCE_MS: u32 = 3000;

/// The requests in progress, and the answers for which a test waits.
#[derive(Debug, Default)]
pub struct People {
    /// The token of the last request.
    pub last_token: u64,
    /// The answers that the test has not taken yet.
    pub answers: BTreeMap<u64, Answer>,
    /// Whether `answers` is kept.
    pub keep_answers: bool,
    /// Requests to stop a worker. The worker ends when its request is answered.
    pub stops: BTreeMap<u64, u32>,
}

/// The site of a machine.
pub(crate) fn zone(host: u32) -> u32 {
    host % 2
}

/// The default roles, and the zone.
pub(crate) fn ordinary_roles(host: u32) -> Vec<RoleChange> {
    vec![
        RoleChange::Priority(1),
        RoleChange::Synchronous(true),
        RoleChange::Source(Source::Primary),
        RoleChange::Delay(0),
        RoleChange::Zone(zone(host).to_string()),
    ]
}

impl World {
    /// Sends a random request to the cluster.
    pub(crate) fn wish(&mut self) {
        if self.mix.wish_every_ns == 0 {
            return;
        }
        let pause = 1 + self.random.below(self.mix.wish_every_ns);
        let weights = self.mix.wishes;
        if let Some(at) = self.random.weighted(&weights) {
            self.stats.wishes += 1;
            self.ask_for(WISHES[at]);
        }
        self.schedule(self.now_ns + pause, What::Wish);
    }

    fn some_running(&mut self) -> Option<u32> {
        let leader = self.leader();
        if leader.is_some() && self.random.coin() {
            return leader;
        }
        let running: Vec<u32> =
            self.hosts.values().filter(|host| host.up.is_some()).map(|host| host.node).collect();
        (!running.is_empty()).then(|| self.random.pick(&running))
    }

    fn ask_for(&mut self, wish: Wish) {
        let Some(asked) = self.some_running().filter(|node| self.has_worker(*node)) else { return };
        let all: Vec<u32> = self.hosts.keys().copied().collect();
        let (some, absent) = (self.random.pick(&all), self.random.pick(&ABSENT));
        let request = match wish {
            Wish::AddAbsent => AdminRequest::AddNode { node: id(absent), address: address(absent) },
            Wish::RemoveAbsent => AdminRequest::RemoveNode { node: id(absent), force: false },
            Wish::Add => AdminRequest::AddNode { node: id(some), address: address(some) },
            Wish::Remove => {
                let force = self.random.chance(100_000);
                // Enough voters must remain for the cluster to survive faults.
                if self.members_known() <= 3 {
                    return;
                }
                AdminRequest::RemoveNode { node: id(some), force }
            }
            Wish::Transfer => AdminRequest::TransferLeadership { node: id(some) },
            Wish::Force => {
                self.request(asked, NodeRequest::ForceElection, PATIENCE_MS);
                return;
            }
            Wish::Stop => return self.hand_off(asked, PATIENCE_MS),
            Wish::PauseFailover => {
                let end_ns = self.now_ns + self.random.scaled(100, 15_000) * 1_000_000;
                match self.random.chance(500_000) {
                    true => AdminRequest::PauseUntil { unix_ms: end_ns / 1_000_000 },
                    false => {
                        self.schedule(end_ns, What::Mend(Mend::Unpause(asked)));
                        AdminRequest::SetPaused { paused: true }
                    }
                }
            }
            Wish::ResumeFailover => AdminRequest::SetPaused { paused: false },
            Wish::Roles => {
                let changes = match self.random.below(12) {
                    0..=2 => vec![RoleChange::Priority(self.random.below(3) as u32)],
                    3 | 4 => vec![RoleChange::Synchronous(false)],
                    5 => vec![RoleChange::Source(Source::Node(id(self.random.pick(&all))))],
                    6 if self.mix.archives => vec![RoleChange::Source(Source::Archive)],
                    6 => vec![RoleChange::Delay(1000)],
                    _ => ordinary_roles(some),
                };
                AdminRequest::SetRoles { node: id(some), changes }
            }
            Wish::Settings => self.random_settings(some),
            Wish::Rejoin => {
                let apart = all.into_iter().find(|&node| self.rejoin(node));
                return apart.into_iter().for_each(|node| self.mend_later(Mend::Start(node)));
            }
        };
        self.request(asked, request, PATIENCE_MS);
    }

    /// The number of voters according to the node with the highest commit index.
    pub(crate) fn members_known(&self) -> usize {
        let ups = self.hosts.values().filter_map(|host| host.up.as_ref());
        let newest = ups.max_by_key(|up| up.consensus.raft().commit());
        newest.map_or(0, |up| up.consensus.raft().membership().voters.len())
    }

    /// Handles an answer.
    pub(crate) fn answer_for(&mut self, host: u32, token: u64, answer: Answer) {
        if self.client_hears(token, &answer) {
            match &answer {
                Ok(_) => self.stats.answers += 1,
                Err(_) => self.stats.answers_failed += 1,
            }
            return;
        }
        match &answer {
            Ok(_) => self.stats.granted += 1,
            Err(failure) if failure.kind == FailureKind::OutcomeUnknown => self.stats.open += 1,
            Err(_) => self.stats.refused += 1,
        }
        if self.people.stops.remove(&token) == Some(host) {
            self.end_worker(host);
            self.mend_later(Mend::Start(host));
        }
        if self.people.keep_answers {
            self.people.answers.insert(token, answer);
        }
    }

    /// Drops the requests to a process that has ended.
    pub(crate) fn lose_answers(&mut self, host: u32) {
        self.people.stops.retain(|_, stopping| *stopping != host);
        self.clients_lose(host);
    }
}
