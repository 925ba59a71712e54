//! The faults. Each seed has its own rates, of which some are 0.

use pgraft::cluster::Switch;
use pgraft::random::Random;

use super::World;
use super::server::Ailment;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillServer,
    KillRamd,
    /// The same in the middle of a repair.
    InterruptRepair,
    /// The same in the middle of a turn of a rolling restart.
    InterruptRestart,
    Ail,
    PowerCut,
    /// A power cut of all machines of a site.
    LoseSite,
    Cut,
    /// No packet passes between the sites.
    Part,
    ArchiveRefuses,
    /// A server removes old WAL that others may need.
    RemoveWal,
    DamageControl,
    SpoilRewind,
    /// A new machine takes the place of a standby.
    Replace,
    /// A standby gets the history file of a test restore.
    StrayHistory,
}

/// Each fault with the fewest ticks between two of them, on average.
const FAULTS: [(Fault, u64); 15] = [
    (Fault::InterruptRestart, 3),
    (Fault::Ail, 60),
    (Fault::Replace, 300),
    (Fault::StrayHistory, 60),
    (Fault::KillServer, 40),
    (Fault::KillRamd, 40),
    (Fault::InterruptRepair, 5),
    (Fault::PowerCut, 60),
    (Fault::LoseSite, 200),
    (Fault::Cut, 60),
    (Fault::Part, 100),
    (Fault::ArchiveRefuses, 50),
    (Fault::RemoveWal, 100),
    (Fault::DamageControl, 300),
    (Fault::SpoilRewind, 100),
];

#[derive(Debug, Default)]
pub struct Faults {
    ticks_between: Vec<(Fault, u64)>,
    /// The average duration of a fault.
    ticks: u64,
    /// The average number of steps between two that fail. 0 means that none fails.
    steps_between: u64,
    /// The average number of steps between two slow ones. 0 means that none is slow.
    steps_between_slow: u64,
    /// How fast standbys are at most.
    pub records_per_tick: u64,
    pub parts: bool,
    pub archive_refuses: bool,
}

impl Faults {
    pub fn of_seed(random: &mut Random) -> Faults {
        let mut rate =
            |(fault, least)| random.coin().then(|| (fault, random.scaled(least, 8 * least)));
        Faults {
            ticks_between: FAULTS.into_iter().filter_map(&mut rate).collect(),
            ticks: random.scaled(5, 300),
            steps_between: random.pick(&[0, 0, 30, 200]),
            steps_between_slow: random.pick(&[0, 10, 50]),
            records_per_tick: random.pick(&[1, 2, 8]),
            ..Faults::default()
        }
    }
}

impl World {
    pub(super) fn step_fails(&mut self) -> bool {
        self.faults.steps_between > 0 && self.random.one_in(self.faults.steps_between)
    }

    pub(super) fn step_is_slow(&mut self) -> bool {
        self.faults.steps_between_slow > 0 && self.random.one_in(self.faults.steps_between_slow)
    }

    /// Begins and ends the faults of one tick.
    pub(super) fn strike(&mut self) {
        for (fault, ticks) in self.faults.ticks_between.clone() {
            if self.random.one_in(ticks) {
                // Faults of a named server are the most important ones.
                let any = self.random.index(self.machines.len());
                let named = self.logs[self.machines[any].site].named;
                let at = self.random.pick(&[any, named]);
                self.begin_fault(fault, at);
            }
        }
        for at in 0..self.machines.len() {
            let ticks = if self.machines[at].is_on { 10 } else { self.faults.ticks };
            if self.machines[at].ramd.is_none() && self.random.one_in(ticks) {
                self.switch_on(at);
            }
            self.machines[at].is_cut &= !self.random.one_in(self.faults.ticks);
        }
        self.faults.parts &= !self.random.one_in(self.faults.ticks);
        self.faults.archive_refuses &= !self.random.one_in(self.faults.ticks);
    }

    fn begin_fault(&mut self, fault: Fault, at: usize) {
        self.note(|| format!("{fault:?} at m{at}"));
        self.stats.faults += 1;
        let site = self.machines[at].site;
        let is_spare = self.logs[site].named != at
            && self.members(site).iter().all(|it| self.machines[*it].takes_clients());
        let machine = &mut self.machines[at];
        match fault {
            Fault::KillServer => machine.crash(),
            Fault::KillRamd => machine.ramd = None,
            Fault::InterruptRepair => drop(machine.ramd.take_if(|ramd| ramd.is_busy())),
            Fault::InterruptRestart => drop(machine.ramd.take_if(|ramd| ramd.runner.is_busy())),
            Fault::Ail if machine.takes_clients() => {
                use Ailment::*;
                let all = [
                    Hangs,
                    AwaitsPassphrase,
                    ShutsDownForEver,
                    FailsLogins,
                    LacksPgraft,
                    HasBadSettings,
                ];
                machine.ailment = Some(self.random.pick(&all));
            }
            Fault::Replace
                if is_spare && machine.is_receiving && machine.progress == Default::default() =>
            {
                (machine.data.lacks_control, machine.data.is_empty) = (true, true);
                (machine.is_joining, machine.is_stopped_by_user) = (true, false);
                self.switch_off(at);
            }
            Fault::StrayHistory if machine.data.is_standby => {
                let mut stray = machine.data.timeline();
                stray.history.push(Switch { timeline: stray.timeline, ends: 1 });
                stray.timeline += 1;
                machine.data.histories.entry(stray.timeline).or_insert(stray);
            }
            Fault::PowerCut => self.switch_off(at),
            Fault::LoseSite => self.members(site).into_iter().for_each(|at| self.switch_off(at)),
            Fault::Cut => machine.is_cut = true,
            Fault::Part => self.faults.parts = true,
            Fault::ArchiveRefuses => self.faults.archive_refuses = true,
            Fault::RemoveWal => machine.data.oldest = machine.data.wal.len().saturating_sub(4),
            // Nothing could help a site that loses the only copy of a commit.
            Fault::DamageControl if is_spare && machine.is_receiving => {
                machine.data.lacks_control = true;
                self.switch_off(at);
            }
            Fault::DamageControl | Fault::Ail | Fault::Replace | Fault::StrayHistory => {}
            Fault::SpoilRewind => machine.data.defies_rewind = Some(self.random.coin()),
        }
    }

    fn switch_off(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.crash();
        (machine.is_on, machine.ramd) = (false, None);
    }

    fn switch_on(&mut self, at: usize) {
        self.machines[at].is_on = true;
        self.start_ramd(at);
    }

    /// Ends all faults.
    pub(super) fn heal(&mut self) {
        self.note(|| "the faults end".to_owned());
        self.faults = Faults { records_per_tick: 8, ..Faults::default() };
        for at in 0..self.machines.len() {
            self.machines[at].is_cut = false;
            if self.machines[at].ramd.is_none() {
                self.switch_on(at);
            }
        }
    }
}
