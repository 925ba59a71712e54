//! The admin worker of a simulated server, and the effects of a configuration reload. Each step
//! takes some time. The processes of the server apply a reload one after another.

use std::collections::VecDeque;

use pgraft::conninfo::Conninfo;
use pgraft::server::reconciler::{AdminCommand, SYNCHRONOUS_STANDBY_NAMES, Source};

use crate::streaming::Act;
use crate::world::World;

const MS: u64 = 1_000_000;
/// The limit for `AwaitReload`, as in `src/pg/admin/run.rs`.
const AWAIT_RELOAD_MS_MAX: u32 = 300;

/// An admin worker.
#[derive(Clone, Debug)]
pub struct Admin {
    /// The unique number of this worker.
    pub serial: u64,
    /// The commands that it has not run yet.
    pub commands: VecDeque<AdminCommand>,
    /// The errors of the commands that it has run.
    pub errors: Vec<String>,
    /// How long it has waited for the startup process.
    pub waited_ms: u32,
    /// The worker has ended.
    pub is_finished: bool,
}

impl World {
    /// Starts an admin worker, which replaces the former one, and returns its number.
    pub(crate) fn run_commands(&mut self, host: u32, commands: Vec<AdminCommand>) -> u64 {
        self.last_conn += 1;
        let serial = self.last_conn;
        self.trace.line(self.now_ns, || format!("n{host} runs {commands:?}"));
        let sets_names = commands.iter().any(|command| command.sets(SYNCHRONOUS_STANDBY_NAMES));
        let is_slow = sets_names && self.random.chance(self.mix.slow_names_ppm);
        let starts = self.random.scaled(1, if is_slow { 6000 } else { 100 }) * MS;
        let (commands, errors) = (commands.into(), Vec::new());
        self.pg_mut(host).admin =
            Some(Admin { serial, commands, errors, waited_ms: 0, is_finished: false });
        self.act_later(host, starts, Act::Command(serial));
        serial
    }

    /// The admin worker runs its next command, or ends.
    pub(crate) fn run_command(&mut self, host: u32, serial: u64) {
        let admin = self.pg_mut(host).admin.as_mut();
        let Some(admin) = admin.filter(|admin| admin.serial == serial) else { return };
        let Some(command) = admin.commands.pop_front() else {
            admin.is_finished = true;
            return self.main_soon(host);
        };
        if command == AdminCommand::AwaitReload && admin.waited_ms < AWAIT_RELOAD_MS_MAX {
            admin.waited_ms += 5;
            if !self.pg(host).has_applied_settings() {
                let admin = self.pg_mut(host).admin.as_mut().expect("a worker");
                admin.commands.push_front(command);
                return self.act_later(host, 5 * MS, Act::Command(serial));
            }
        }
        let outcome = self.execute(host, command);
        if let (Some(admin), Err(error)) = (&mut self.pg_mut(host).admin, outcome) {
            admin.errors.push(error);
        }
        let pause = self.random.scaled(50, 5000) * 1000;
        self.act_later(host, pause, Act::Command(serial));
    }

    fn execute(&mut self, host: u32, command: AdminCommand) -> Result<(), String> {
        match command {
            AdminCommand::Set { name, value } => return self.set(host, &name, value),
            AdminCommand::Reset { name } => return self.set(host, &name, String::new()),
            AdminCommand::Reload => self.reload(host),
            AdminCommand::AwaitReload if !self.pg(host).has_applied_settings() => {
                return Err("a process does not apply the configuration".to_owned());
            }
            AdminCommand::AwaitReload => {}
            AdminCommand::CreateSlot { name, reserve }
            | AdminCommand::CopySlot { name, reserve } => {
                let reserved = self.pg_mut(host).reserved_slots.entry(name).or_insert(reserve);
                *reserved |= reserve;
            }
            AdminCommand::KeepWal { name } => {
                self.pg_mut(host).reserved_slots.insert(name, true);
            }
            AdminCommand::DropSlot { name } => {
                let is_active =
                    self.pg(host).slots().iter().any(|slot| slot.name == name && slot.is_active);
                if !is_active {
                    self.pg_mut(host).reserved_slots.remove(&name);
                }
            }
            AdminCommand::Login { .. } => unreachable!("only checks log in"),
            AdminCommand::AdvanceSlot { .. }
            | AdminCommand::HideStandbyNames
            | AdminCommand::SwitchWal => {}
        }
        Ok(())
    }

    /// `ALTER SYSTEM SET`.
    fn set(&mut self, host: u32, name: &str, value: String) -> Result<(), String> {
        let may_change = self.may_change_names(host);
        let pg = self.pg_mut(host);
        let file = &mut pg.auto_conf;
        match name {
            "primary_conninfo" => {
                pg.is_paused &= value.is_empty();
                file.primary_conninfo = value;
            }
            "primary_slot_name" => file.primary_slot_name = value,
            "synchronized_standby_slots" => file.synchronized_standby_slots = value,
            "sync_replication_slots" => file.sync_replication_slots = value == "on",
            "recovery_min_apply_delay" => {
                (file.apply_delay_ms, file.apply_delay_source) = value
                    .parse()
                    .map_or_else(|_| Default::default(), |ms| (ms, Source::AlterSystem));
            }
            SYNCHRONOUS_STANDBY_NAMES if !may_change => return Err("no lease".to_owned()),
            SYNCHRONOUS_STANDBY_NAMES => file.synchronous_standby_names = value,
            _ => panic!("pgraft does not set {name}"),
        }
        Ok(())
    }

    /// The postmaster reads its configuration and tells its children.
    fn reload(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        pg.settings = pg.auto_conf.clone();
        // Less than the second after which the reconciler no longer waits.
        let startup = self.random.scaled(1, 800) * MS;
        self.act_later(host, startup, Act::StartupReloads);
        let senders = self.random.below(100 * MS);
        self.act_later(host, senders, Act::SendersReload);
        self.main_soon(host);
    }

    /// The startup process applies the configuration. If the upstream server has changed, the WAL
    /// receiver ends.
    pub(crate) fn startup_reloads(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        let upstream = upstream(&pg.settings.primary_conninfo);
        if pg.upstream == upstream {
            return;
        }
        pg.upstream = upstream;
        match pg.receiver {
            Some(receiver) => {
                let takes = self.random.scaled(1, 100) * MS;
                let act = Act::ReceiverEnds { stream: receiver.stream };
                self.act_later(host, takes, act);
            }
            None => self.want_receiver(host, 50),
        }
    }

    /// The WAL senders apply the configuration.
    pub(crate) fn senders_reload(&mut self, host: u32) {
        let pg = self.pg_mut(host);
        pg.apply_names();
        let names = pg.names.clone();
        self.trace.line(self.now_ns, || format!("n{host}'s commits wait for {names:?}"));
        self.release_commits(host);
        self.main_soon(host);
    }
}

/// The host to which a connection string leads.
pub fn upstream(conninfo: &str) -> Option<u32> {
    let info = Conninfo::parse(conninfo).expect("a valid connection string");
    info.get("port").map(|port| port.parse::<u32>().expect("a number") - 5400)
}
