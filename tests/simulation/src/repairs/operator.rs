//! People who type commands: at random during the faults, and as the manual says afterwards.

use pgraft::cluster::SiteRole;
use pgraft::drill::Drill;
use pgraft::repair::site::{self, Facts, SiteChange, Step};
use pgraft::repair::turn::{self, Event};
use pgraft::repair::{Halt, Known};

use super::site::NAMES;
use super::{World, address, machine_at, require};

/// The time that a person lets pass before the next command for a recovery.
const PATIENCE_MS: u64 = 20_000;

/// A command of `pgraftctl site` that a ramd executes.
#[derive(Debug)]
struct Command {
    at: usize,
    change: SiteChange,
    facts: Facts,
    /// When its present step began.
    since_ms: u64,
}

#[derive(Debug, Default)]
pub struct Operator {
    commands: Vec<Command>,
    /// The ticks between two commands, and whether some are forced; drawn in the first tick.
    habits: Option<(u64, bool)>,
    next_ms: u64,
    /// The last refusal at each site has advised `--force`.
    needs_force: [bool; 2],
    /// A person has decided which site keeps its commits, and does not change that decision.
    has_decided: bool,
}

impl World {
    pub(super) fn command_at_random(&mut self) {
        let habits = (self.random.scaled(20, 600), self.random.coin());
        let (ticks, is_bold) = *self.operator.habits.get_or_insert(habits);
        let at = self.random.index(self.machines.len());
        if self.machines[at].ramd.is_none() {
            return;
        } else if self.random.one_in(ticks) {
            self.command_server(at);
        }
        if self.logs.len() < 2 || !self.random.one_in(ticks) {
            return;
        }
        let force = is_bold && self.random.coin();
        match self.random.below(12) {
            0 if force && self.may_detach() => self.command(at, SiteChange::Detach),
            0..=2 => self.demote(at, force),
            3 | 4 => self.command(at, SiteChange::Drill),
            5 => self.command(at, SiteChange::EndDrill),
            _ => self.command(at, SiteChange::Promote { force }),
        }
    }

    /// A command for a server or its cluster.
    fn command_server(&mut self, at: usize) {
        use turn::Command::{Reinit, Reload, Restart, Start, Stop};
        let site = self.machines[at].site;
        match self.random.below(16) {
            0 if !self.ramd(at).is_busy() && self.logs[site].named != at => self.order(at, Reinit),
            0..=3 => self.order(at, Start),
            4 => {
                let command = self.random.pick(&[Stop, Restart, Reload]);
                self.order(at, command);
            }
            5 => self.set_pause(site, Some(u64::MAX)),
            6 => {
                let end = self.now_ms + self.random.scaled(1000, 100_000);
                self.set_pause(site, Some(end));
            }
            7..=9 => self.set_pause(site, None),
            10 => self.cancel_restart(site),
            _ => self.begin_restart(site),
        }
    }

    fn order(&mut self, at: usize, command: turn::Command) {
        self.note(|| format!("{command:?} at m{at}"));
        self.ramd(at).requests.push_back(Event::Command(command, "a user".to_owned()));
    }

    /// A detached site needs a primary site to return to. A single server may need the other site
    /// to end its repair.
    fn may_detach(&self) -> bool {
        self.logs.iter().any(|log| log.site.role == SiteRole::Primary)
            && (0..2).all(|it| self.members(it).len() > 1)
    }

    fn demote(&mut self, at: usize, force: bool) {
        let site = self.machines[at].site;
        let others = self.members(1 - site);
        let is_paired = self.logs.iter().all(|log| !log.site.other.is_empty());
        let follow = (!is_paired).then(|| address(self.random.pick(&others)));
        self.command(at, SiteChange::Demote { follow, archive_only: false, force });
    }

    fn command(&mut self, at: usize, change: SiteChange) {
        self.note(|| format!("{change:?} at m{at} of {}", NAMES[self.machines[at].site]));
        self.stats.wishes += 1;
        let servers = self.members(self.machines[at].site).into_iter().map(address).collect();
        let drill = Drill(self.rules.drills[self.machines[at].site].clone());
        let facts = Facts { servers, drill, unix_ms: self.now_ms, ..Facts::default() };
        self.operator.commands.push(Command { at, change, facts, since_ms: self.now_ms });
    }

    /// Does what `status` and docs/operations/second-site.md advise.
    pub(super) fn follow_the_manual(&mut self) {
        for at in 0..self.machines.len() {
            let site = self.machines[at].site;
            if self.machines[at].is_stopped_by_user && !self.ramd(at).is_busy() {
                self.order(at, turn::Command::Start);
            } else if self.logs[site].pause == Some(u64::MAX) {
                self.set_pause(site, None);
            }
        }
        if self.logs.len() < 2 || !self.operator.commands.is_empty() {
            self.operator.next_ms = self.now_ms + PATIENCE_MS;
        }
        if self.now_ms < self.operator.next_ms {
            return;
        }
        self.operator.next_ms = self.now_ms + PATIENCE_MS;
        let at = self.random.index(self.machines.len());
        let site = self.machines[at].site;
        let (own, other) = (&self.logs[site].site, &self.logs[1 - site].site);
        let is_paired = !own.other.is_empty() && !other.other.is_empty();
        // `status` shows the refusal of any member of the site.
        let mut ramds = self.machines.iter().filter(|it| it.site == site).flat_map(|it| &it.ramd);
        let asks = ramds.any(|ramd| ramd.refusal.contains("--force"));
        match (own.role, other.role) {
            (SiteRole::Primary, SiteRole::Primary) if !is_paired => self.demote(at, true),
            (SiteRole::Drill, _) => self.command(at, SiteChange::EndDrill),
            (SiteRole::Primary, _) | (_, SiteRole::Drill) => {}
            (SiteRole::Promoting, _) => self.demote(at, false),
            _ if !is_paired => self.demote(at, false),
            (_, SiteRole::Primary) if asks => {
                match self.random.coin() || std::mem::replace(&mut self.operator.has_decided, true)
                {
                    true => self.demote(at, true),
                    false => self.command(at, SiteChange::Promote { force: true }),
                }
            }
            (_, SiteRole::Primary) => {}
            _ => self.command(at, SiteChange::Promote { force: self.operator.needs_force[site] }),
        }
    }

    pub(super) fn has_commands(&self) -> bool {
        !self.operator.commands.is_empty()
    }

    /// Each command does a step, unless its ramd has ended.
    pub(super) fn continue_commands(&mut self) {
        for mut command in std::mem::take(&mut self.operator.commands) {
            if self.machines[command.at].ramd.is_none() {
                continue;
            }
            match site::next(&command.change, &command.facts) {
                Err(Halt::Do(step)) => {
                    self.site_step(&mut command, step);
                    self.operator.commands.push(command);
                }
                result => {
                    self.note(|| format!("the command at m{} ends with {result:?}", command.at));
                    self.stats.granted += u64::from(result.is_ok());
                    let site = self.machines[command.at].site;
                    let advises =
                        |words| matches!(&result, Err(Halt::Fail(it)) if it.hint.contains(words));
                    self.operator.needs_force[site] = advises("--force");
                    if advises("`pgraftctl switchover` at the other site") {
                        self.switch_over(self.logs[1 - site].named);
                    }
                }
            }
        }
    }

    /// An answer may be lost before or after the effect of its step.
    fn site_step(&mut self, command: &mut Command, step: Step) {
        let Command { at, ref change, ref mut facts, since_ms } = *command;
        let heard = require(!self.step_fails(), "no answer");
        match step {
            Step::Ask(servers) => facts.views.add(heard.and(self.ask(at, &servers))),
            Step::Await(servers, until) => {
                let answer = self.ask(at, &servers);
                let is_over = self.now_ms >= since_ms + until.timeout().as_millis() as u64;
                if !is_over && !answer.as_ref().is_ok_and(|view| until.holds(view)) {
                    return;
                }
                facts.views.add(answer);
            }
            Step::Prove(server) => {
                let view = heard.and(self.ask(at, &[server]));
                facts.proofs.add(view.map(|view| view.servers));
            }
            Step::Compare(_) => facts.differences.add(heard.map(|()| Vec::new())),
            Step::Set(server, next, primary) => {
                let to = machine_at(&server);
                let arrives = self.reaches(at, to) && (heard.is_ok() || self.random.coin());
                let done =
                    require(arrives, "no answer").and_then(|()| self.set_site(to, *next, primary));
                if done.is_ok() {
                    self.commanded(
                        self.machines[at].site,
                        change,
                        primary.is_some_and(|(node, _)| node != 0),
                        facts.unix_ms,
                    );
                }
                facts.outcomes.add(done.and(heard));
            }
            _ => facts.outcomes.add(Known::Ok(())),
        }
        command.since_ms = self.now_ms;
    }
}
