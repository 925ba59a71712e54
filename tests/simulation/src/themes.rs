//! Each theme concentrates on related faults, so that two of them coincide: for example, a second
//! failover begins before the first one ends, or a standby restarts just after replication to it
//! was paused. A mix of all faults rarely combines them.

use crate::mix::{FAULTS, Fault, Mix, WISHES, Wish};
use pgraft::random::Random;

const MS: u64 = 1_000_000;
/// The settings of [`Theme::Rules`].
const DEMANDS: [&str; 6] = [
    "synchronous_node_count = 1",
    "synchronous_node_count = 3",
    "synchronous_zones = 2",
    "synchronous_mode_strict = off\nstall_timeout_ms = 2000",
    "synchronous_mode_strict = off\nsynchronous_node_count = 1",
    "synchronous_mode_strict = off\nsynchronous_zones = 2",
];

/// The faults on which a seed concentrates.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Theme {
    /// All kinds of faults.
    Anything,
    /// The primary fails together with the standbys that have its commits, while other standbys
    /// lag.
    Copies,
    /// Members are added and removed while standbys lag and primaries fail.
    Voters,
    /// `synchronous_mode` changes around failovers, and new primaries fail early.
    Modes,
    /// The primary continues to commit while its successor is chosen, and standbys restart after
    /// they have reported their WAL status.
    Freezes,
    /// The primary is shut down, and is killed before its commits have ended.
    Shutdowns,
    /// Commits wait by another rule than a majority, while roles change and standbys fail.
    Rules,
    /// Workers and stand-ins replace each other, and fail, while leaders are elected.
    Votes,
    /// Nothing fails, but servers are shut down and started in any order, and copies of them take
    /// their slots. No commit may be lost.
    Stops,
    /// Settings are tried while leaders change.
    Settings,
    /// `max_loss` is set, while standbys lag and primaries fail.
    Loss,
}

impl Theme {
    /// Chooses the theme of a seed. Half of the seeds have one.
    pub fn of_seed(random: &mut Random) -> Theme {
        let (none, theme) = (random.coin(), random.below(11));
        match theme {
            _ if none => Theme::Anything,
            0 => Theme::Copies,
            1 => Theme::Voters,
            2 => Theme::Modes,
            3 => Theme::Freezes,
            4 => Theme::Shutdowns,
            5 => Theme::Votes,
            6 => Theme::Stops,
            7 => Theme::Settings,
            8 => Theme::Loss,
            _ => Theme::Rules,
        }
    }

    /// Applies the theme to a mix.
    pub fn shape(self, mix: &mut Mix, random: &mut Random) {
        if self == Theme::Anything {
            return;
        }
        mix.integration = true;
        mix.auto_failover = true;
        mix.synchronous = true;
        mix.grace_ms = 0;
        mix.write_every_ns = random.scaled(10, 80) * MS;
        mix.promotion_ms = random.scaled(10, 300);
        mix.fault_every_ns = random.scaled(500, 3000) * MS;
        mix.lasts_ns = random.scaled(2000, 8000) * MS;
        // The faults of the theme are about ten times as frequent as all others together.
        mix.faults = mix.faults.map(|weight| weight.min(2));
        mix.wishes = mix.wishes.map(|weight| weight.min(2));
        match self {
            Theme::Anything => {}
            Theme::Copies => {
                (mix.recovery_ms, mix.remote_write) = ((300, 4000), random.clone().coin());
                let faults =
                    [(Fault::StallReceiver, 60), (Fault::LoseCopies, 40), (Fault::Impostor, 20)];
                mix.often(&faults, &[]);
            }
            Theme::Voters => {
                mix.wish_every_ns = random.scaled(50, 400) * MS;
                mix.leader_ppm = 700_000;
                let faults = [(Fault::StallReceiver, 60), (Fault::Kill, 40)];
                mix.often(&faults, &[(Wish::Remove, 40), (Wish::Add, 20)]);
            }
            Theme::Modes => {
                mix.synchronous = random.coin();
                mix.leader_ppm = 700_000;
                mix.slow_names_ppm = 500_000;
                mix.opened_dies_ppm = 300_000;
                mix.backend_stops_ppm = random.pick(&[2_000, 100_000]);
                let faults = [
                    (Fault::SwitchMode, 40),
                    (Fault::StallReceiver, 30),
                    (Fault::Isolate, 15),
                    (Fault::Kill, 15),
                ];
                mix.often(&faults, &[]);
            }
            Theme::Freezes => {
                mix.heartbeat_ms = 150;
                mix.election_ms = 150 * random.between(6, 14) as u32;
                mix.recovery_ms = (2, 50);
                mix.frozen_dies_ppm = random.pick(&[0, 300_000, 600_000]);
                mix.often(&[(Fault::RestartWorker, 60), (Fault::StallReceiver, 20)], &[]);
            }
            Theme::Rules => {
                mix.settings = random.pick(&DEMANDS);
                mix.upgrades = false;
                mix.wish_every_ns = random.scaled(100, 1500) * MS;
                mix.leader_ppm = 300_000;
                let faults = [
                    (Fault::StallReceiver, 50),
                    (Fault::Kill, 30),
                    (Fault::LoseCopies, 20),
                    (Fault::SwitchMode, 0),
                ];
                mix.often(&faults, &[(Wish::Roles, 30)]);
            }
            Theme::Loss => {
                mix.settings = random
                    .pick(&["max_loss = 500ms", "max_loss = 1s\nsynchronous_mode_strict = off"]);
                (mix.synchronous, mix.leader_ppm) = (false, 300_000);
                let faults = [
                    (Fault::StallReceiver, 80),
                    (Fault::Kill, 20),
                    (Fault::LoseCopies, 10),
                    (Fault::SwitchMode, 10),
                ];
                mix.often(&faults, &[]);
            }
            Theme::Votes => {
                (mix.stand_ins, mix.upgrades, mix.synchronous) = (true, false, random.coin());
                mix.fault_every_ns = random.scaled(50, 1000) * MS;
                mix.lasts_ns = random.scaled(200, 3000) * MS;
                mix.wish_every_ns = random.scaled(200, 3000) * MS;
                let faults = [
                    (Fault::Kill, 40),
                    (Fault::RestartWorker, 10),
                    (Fault::Pause, 15),
                    (Fault::DieSoon, 15),
                    (Fault::CutPair, 25),
                    (Fault::RefusePort, 10),
                ];
                mix.often(&faults, &[(Wish::Force, 30)]);
            }
            Theme::Settings => {
                (mix.upgrades, mix.leader_ppm) = (false, 500_000);
                mix.wish_every_ns = random.scaled(300, 3000) * MS;
                mix.lasts_ns = 15_000 * MS;
                let faults = [(Fault::Kill, 20), (Fault::StopServer, 20), (Fault::Isolate, 10)];
                mix.often(
                    &faults,
                    &[(Wish::Settings, 60), (Wish::Transfer, 10), (Wish::Rejoin, 10)],
                );
            }
            Theme::Stops => {
                let Mix { nodes, chaos_ns, write_every_ns, archives, witness, .. } = *mix;
                *mix = Mix {
                    theme: self,
                    fault_every_ns: random.scaled(500, 3000) * MS,
                    lasts_ns: 60_000 * MS,
                    wish_every_ns: 1000 * MS,
                    integration: true,
                    stand_ins: true,
                    synchronous: random.coin(),
                    nodes,
                    chaos_ns,
                    write_every_ns,
                    archives,
                    witness,
                    ..Mix::calm()
                };
                mix.often(&[(Fault::Stop, 2), (Fault::Impostor, 1)], &[(Wish::Rejoin, 1)]);
            }
            Theme::Shutdowns => {
                mix.heartbeat_ms = 150;
                mix.election_ms = 150 * random.between(6, 14) as u32;
                mix.synchronous = random.below(4) == 0;
                mix.promotion_ms = random.scaled(10, 100);
                mix.lasts_ns = random.scaled(1000, 4000) * MS;
                mix.often(&[(Fault::Shutdown, 60), (Fault::StallReceiver, 10)], &[]);
            }
        }
    }
}

impl Mix {
    /// Sets the weights of some faults and requests.
    fn often(&mut self, faults: &[(Fault, u64)], wishes: &[(Wish, u64)]) {
        for (fault, weight) in faults {
            let at = FAULTS.iter().position(|other| other == fault).expect("one of them");
            self.faults[at] = *weight;
        }
        for (wish, weight) in wishes {
            let at = WISHES.iter().position(|other| other == wish).expect("one of them");
            self.wishes[at] = *weight;
        }
    }
}
