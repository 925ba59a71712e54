//! The steps besides commands of `pgraftctl`: faults, other programs, and procedures of the manual.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::layout::shell;
use super::story::{Action, Step, Who};
use super::{Loss, Soak, archive, fault};
use crate::chaos::{Fault, strike};
use crate::check::SOON;
use crate::clock::now_ns;
use crate::random::Random;
use crate::{Install, Result, Stop, wait_for};

/// How long an interruption waits for a repair.
const REPAIR_AT_MOST: Duration = Duration::from_secs(3);
const PROMOTION_WITHIN: Duration = Duration::from_secs(5);
/// The longest pause between the boots of two machines after a power cut.
const BOOT_MS: u64 = 1500;
const FAILOVER_AT_MOST: Duration = Duration::from_secs(20);

/// Commands in the data directory, and whether they may lose commits in asynchronous mode.
pub(super) const BEHIND_ITS_BACK: [(&str, bool); 7] = [
    ("pg_ctl -D . -t 10 stop -m fast", false),
    ("pg_ctl -D . -t 10 stop -m immediate", true),
    ("pg_ctl -D \"$PWD\" -t 10 -l ../postgres.log restart", false),
    ("pg_ctl -D \"$PWD\" -t 10 -l ../postgres.log start", false),
    ("pg_ctl -D . reload", false),
    ("pg_ctl -D . -t 5 promote", false),
    ("pg_ctl -D . logrotate", false),
];

/// Commands after which a standby may need a copy.
pub(super) const DAMAGES: [&str; 4] = [
    "rm standby.signal; pg_ctl -D \"$PWD\" -t 10 -l ../postgres.log restart",
    "rm standby.signal; pg_ctl -D . -t 10 stop -m immediate",
    "pg_ctl -D . stop; rm standby.signal; postgres --single -D . </dev/null; touch standby.signal",
    "find pg_tblspc -type l -exec sh -c 'rm -r {}/PG_*' ';'",
];

/// The faults that may hit any server at any time. Each entry makes a fault more frequent.
pub(super) const FAULTS: [Fault; 32] = [
    Fault::KillPostmaster,
    Fault::KillWorker,
    Fault::KillAll,
    Fault::KillAll,
    Fault::StopPostmaster,
    Fault::StopWorker,
    Fault::StopBackends,
    Fault::StopAll,
    Fault::PauseMachine,
    Fault::Isolate,
    Fault::Isolate,
    Fault::CutOut,
    Fault::CutIn,
    Fault::CutFromOne,
    Fault::Flap,
    Fault::DiskFull,
    Fault::DiskHangs,
    Fault::WalFull,
    Fault::WalHangs,
    Fault::ReplayHangs,
    Fault::PauseReplay,
    Fault::ArchiveHangs,
    Fault::StopHangs,
    Fault::StopSmart,
    Fault::StopFast,
    Fault::ResetNames,
    Fault::ResetAll,
    Fault::FreezeDisk,
    Fault::RestartStorm,
    Fault::ShortTimeout,
    Fault::OtherMode,
    Fault::Transfer,
];

/// The first of these standbys whose promotion begins. A promotion takes only milliseconds.
fn await_promotion(standbys: &[(u32, PathBuf)]) -> Option<u32> {
    let has_begun =
        |data: &Path| data.join("promote").exists() || !data.join("standby.signal").exists();
    let began = Instant::now();
    while began.elapsed() < PROMOTION_WITHIN {
        if let Some((id, _)) = standbys.iter().find(|(_, data)| has_begun(data)) {
            return Some(*id);
        }
        sleep(Duration::from_micros(500));
    }
    None
}

impl Soak<'_> {
    pub(super) fn take(&mut self, step: &Step) -> Result<()> {
        self.take_on(self.resolve(step.on), step.action, &mut Random::new(step.details))
    }

    fn take_on(&mut self, id: u32, action: Action, random: &mut Random) -> Result<()> {
        match action {
            Action::Command(command, manner, at) => {
                return self.type_command(command, manner, [self.resolve(at), id], random);
            }
            Action::AlterSystem => return self.alter_system(id, random),
            Action::Drill => return self.drill(random),
            Action::ChangePassword => return self.change_password(random),
            Action::MoveNode if random.coin() => return self.change_raft_port(id),
            Action::MoveNode => return self.move_raft_directory(id),
            Action::Upgrade => return self.upgrade(),
            Action::HoldBack => self.hold_back(random)?,
            Action::Disaster => self.disaster(id)?,
            Action::TrustDoctor => self.trust_doctor()?,
            Action::Shell(command, may_lose) => {
                self.allow_loss(may_lose);
                self.type_in_shell(id, command)?;
            }
            Action::Damage(command) => {
                self.round.replaces_data = true;
                let id = self.resolve(Who::Standby(random.index(12)));
                (id != self.primary()).then(|| self.type_in_shell(id, command)).transpose()?;
            }
            Action::Fault(fault) => self.strike(fault, id, random)?,
            Action::Begin(condition) => self.begin_condition(condition)?,
            Action::StopRamds => self.servers().into_iter().for_each(|id| self.kill_ramd(id)),
            Action::Stall => self.stall(id, random)?,
            Action::RestoreSnapshot => self.restore_snapshot(random)?,
            Action::RestoreBackup => self.restore_backup(random)?,
            Action::LoseRaftDirectory => self.lose_raft_directory(random)?,
            Action::TestRestore => self.test_restore()?,
            Action::MountLate => self.mount_late(id, random)?,
            Action::Shutdown => {
                self.say(id, "shutdown now");
                self.allow_loss(!self.round.is_calm);
                self.ramds.remove(&id).map(|mut ramd| ramd.terminate()).transpose()?;
                let node = self.cluster.node_mut(id);
                node.begin_stop(Stop::Fast);
                let _ = wait_for("", REPAIR_AT_MOST * 3, || Ok((!node.is_running()).then_some(())));
                let is_killed = node.is_running();
                node.kill_all();
                self.allow_loss(is_killed);
            }
            Action::KillMachine => self.kill_machines(&[id]),
            Action::KillWithLock => self.kill_with_lock(random),
            Action::PowerCut => self.kill_machines(&self.servers()),
            Action::KillRamd => self.kill_ramd(id),
            Action::InterruptRepair => self.interrupt_repair(id, random)?,
            Action::InterruptPromotion => self.interrupt_promotion(id, random)?,
            Action::LoseLink => self.lose_link()?,
            Action::ArchiveRefuses => {
                self.say(id, "chmod a-w $ARCHIVE; psql -c 'SELECT pg_switch_wal()'");
                archive::set_refusing(self.cluster, true)?;
                strike::begin(self.node(self.primary()), &["SELECT pg_switch_wal()"]);
            }
        }
        self.round.is_calm = false;
        Ok(())
    }

    fn type_in_shell(&self, id: u32, command: &str) -> Result<()> {
        self.say(id, command);
        // A server that pg_ctl starts needs the network of its machine.
        let node = self.node(id);
        let output = node.in_namespace(|| shell(node, &format!("({command}) || true")))?;
        self.note(output.unwrap_or_default().lines().last().unwrap_or_default());
        Ok(())
    }

    fn strike(&mut self, fault: Fault, id: u32, random: &mut Random) -> Result<()> {
        self.say(id, fault.command());
        self.allow_loss(!fault.is_planned());
        self.round.replaces_data |= fault.replaces_data();
        let has_only_faults = self.story.layout.has_only_faults();
        match fault {
            Fault::ResetAll => self.settings.retain(|(node, _), _| *node != id),
            Fault::OtherMode => self.round.changes_mode |= !has_only_faults,
            Fault::PowerCut => self.ramds.clear(),
            Fault::Restore => drop(self.ramds.remove(&id)),
            Fault::RestartStorm | Fault::Reinitialize if has_only_faults => {
                self.start_machine(id)?;
            }
            _ => {}
        }
        let primary = self.primary();
        match strike::strike(self.cluster, fault, id, primary, random) {
            Err(failure) if fault.replaces_data() => return Err(failure),
            // An earlier fault may have ended the processes of this one.
            Err(failure) => self.note(&failure.to_string()),
            Ok(()) => {}
        }
        match fault {
            Fault::PowerCut => self.boot_others(id, random),
            Fault::Restore | Fault::ShortTimeout if has_only_faults => self.start_machine(id),
            _ => Ok(()),
        }
    }

    /// Starts the other machines after a power cut, in a random order.
    fn boot_others(&mut self, last: u32, random: &mut Random) -> Result<()> {
        self.round.has_restarts = true;
        let mut others = Vec::from_iter(self.servers().into_iter().filter(|id| *id != last));
        random.shuffle(&mut others);
        others.into_iter().try_for_each(|id| {
            sleep(Duration::from_millis(random.below(BOOT_MS)));
            self.start_machine(id)
        })
    }

    /// Replaces the data directory of a standby by a copy that is some seconds old.
    fn restore_snapshot(&mut self, random: &mut Random) -> Result<()> {
        let id = self.resolve(Who::Standby(random.index(12)));
        let has_other_disks = self.story.has("tablespace") || self.story.has("wal-on-own-disk");
        if id == self.primary() || has_other_disks {
            return Ok(());
        }
        self.strike(Fault::Restore, id, random)?;
        self.start_machines()
    }

    /// In each site, a standby remains that may be promoted.
    fn hold_back(&mut self, random: &mut Random) -> Result<()> {
        const DIRECT: &str = "node NODE --apply-delay 0 --replicate-from primary";
        let primary = self.primary();
        for mut site in [self.site(primary), self.other_site(primary)] {
            // The roles of the layout must outlast the round.
            let has_role = |id: &u32| self.story.layout.roles.contains(&format!("node{id}"));
            site.retain(|id| *id != primary && !has_role(id));
            if site.len() < 2 {
                continue;
            }
            let source = site.remove(random.index(site.len()));
            let role = match self.story.is_restored() && random.coin() {
                true => "--replicate-from archive",
                false => "--apply-delay 1h",
            };
            let cascade = (random.pick(&site), format!("--replicate-from node{source}"));
            for (id, role) in [(source, role.to_owned()), cascade].iter().take(random.pick(&[1, 2]))
            {
                self.round.undo.push((*id, *id, DIRECT));
                self.change(*id, &format!("node node{id} {role}"))?;
            }
        }
        sleep(Duration::from_secs(2));
        Ok(())
    }

    pub(super) fn allow_loss(&mut self, may_lose: bool) {
        self.round.loss = self.round.loss.max(if may_lose { Loss::OfCrash } else { Loss::None });
    }

    fn kill_ramd(&mut self, id: u32) {
        self.say(id, "pkill -KILL ramd");
        self.ramds.remove(&id);
    }

    fn kill_machines(&mut self, ids: &[u32]) {
        self.allow_loss(true);
        for id in ids {
            self.say(*id, "poweroff --force");
            self.ramds.remove(id);
            self.round.running.retain(|typed| typed.at != *id);
        }
        self.cluster.kill_together(ids);
    }

    /// Until the mount, the directory of the disk is empty. What is written there gets hidden.
    fn mount_late(&mut self, id: u32, random: &mut Random) -> Result<()> {
        let mut disks = vec!["../raft"];
        disks.extend(self.story.has("wal-on-own-disk").then_some("../wal"));
        disks.extend(self.story.has("tablespace").then_some("../ts"));
        let disk = random.pick(&disks);
        let ids = if random.one_in(3) { self.servers() } else { vec![id] };
        self.kill_machines(&ids);
        for id in &ids {
            self.say(*id, &format!("# the machine boots without the disk {disk}"));
            shell(self.node(*id), &format!("mv {disk} {disk}.disk; mkdir -m 700 {disk}"))?;
        }
        self.start_machines()?;
        let hidden = format!("{disk}.{}", now_ns());
        for id in &ids {
            sleep(Duration::from_millis(random.between(500, 15_000) / ids.len() as u64));
            self.say(*id, &format!("mount {disk}"));
            // ramd may create the directory again between the two renames.
            let hide = format!("mv {disk} {hidden}.$((n += 1))");
            shell(self.node(*id), &format!("until mv -T {disk}.disk {disk}; do {hide}; done"))?;
        }
        // Two faults may need a copy, or lose a slot.
        self.round.steps += 1;
        Ok(())
    }

    /// The standbys replay the lock, and then accept no logins until they follow a new primary.
    fn kill_with_lock(&mut self, random: &mut Random) {
        let (primary, catalog) = (self.primary(), random.pick(&["pg_class", "pg_authid"]));
        let sql = format!(
            "BEGIN; LOCK {catalog}; \
             SELECT pg_logical_emit_message(false, 'a', '', true), pg_sleep(9)"
        );
        self.say(primary, &format!("psql -c \"{sql}\" &"));
        strike::begin(self.node(primary), &[&sql]);
        sleep(Duration::from_millis(random.scaled(200, 3000)));
        self.kill_machines(&[primary]);
    }

    fn lose_link(&mut self) -> Result<()> {
        if let Some(witness) = self.story.layout.witness {
            self.say(witness, "poweroff --force");
            self.cluster.node_mut(witness).kill_all();
        }
        for id in self.other_site(self.primary()) {
            self.say(id, "# the link to the other site is cut");
            self.other_site(id).into_iter().try_for_each(|it| self.cluster.cut_both(id, it))?;
        }
        Ok(())
    }

    fn interrupt_repair(&mut self, any: u32, random: &mut Random) -> Result<()> {
        self.end_faults()?;
        let is_repaired = |id: &u32| {
            let text = self.node(*id).ramd_state_file();
            ["rewinding", "configuring", "replacing", "basebackup"]
                .iter()
                .any(|it| text.contains(it))
        };
        let found =
            wait_for("", REPAIR_AT_MOST, || Ok(self.servers().into_iter().find(is_repaired)));
        sleep(Duration::from_millis(random.scaled(0, 500)));
        self.kill_ramd(found.unwrap_or(any));
        Ok(())
    }

    fn interrupt_promotion(&mut self, next: u32, random: &mut Random) -> Result<()> {
        let primary = self.primary();
        let mut standbys =
            Vec::from_iter(self.site(primary).into_iter().map(|id| (id, self.node(id).data())));
        standbys.retain(|(_, data)| data.join("standby.signal").exists());
        if next == primary {
            self.kill_machines(&[primary]);
        } else {
            let sql = format!("SELECT pgraft_transfer_leadership({next})");
            self.say(primary, &format!("psql -c '{sql}' &"));
            strike::begin(self.node(primary), &[&sql]);
        }
        let Some(id) = await_promotion(&standbys) else { return Ok(()) };
        sleep(Duration::from_millis(random.scaled(0, 400)));
        let fault = random.pick(&FAULTS);
        let action = random.pick(&[Action::KillMachine, Action::PowerCut, Action::Fault(fault)]);
        self.take_on(id, action, random)?;
        // Two faults may need a copy, or lose a slot.
        self.round.steps += 1;
        Ok(())
    }

    fn alter_system(&mut self, id: u32, random: &mut Random) -> Result<()> {
        let (name, value) = random.pick(&[
            ("cpu_tuple_cost", "0.02"),
            ("log_min_duration_statement", "9000"),
            ("syslog_ident", "a''b \\ c # d"),
        ]);
        let sql = format!("ALTER SYSTEM SET {name} = '{value}'");
        self.say(id, &format!("psql -c \"{sql}\"; pg_ctl reload"));
        let key = (id, name.to_owned());
        self.settings.remove(&key);
        // A fault may block it, or a repair may have read the file already.
        if !self.round.is_calm || self.round.steps > 0 {
            strike::begin(self.node(id), &[&sql, "SELECT pg_reload_conf()"]);
        } else if self.node(id).session()?.run(&sql).is_ok() {
            self.node(id).reload();
            self.settings.insert(key, value.replace("''", "'"));
        }
        Ok(())
    }

    fn trust_doctor(&mut self) -> Result<()> {
        let primary = self.primary();
        self.say(primary, "pgraftctl doctor");
        let (code, text) = self.ask(primary, "doctor")?;
        self.note(&format!("{code} from doctor: {:.200}", text.replace('\n', " ")));
        self.kill_machines(&[primary]);
        let since_ns = now_ns();
        let next = || Ok(self.ledger().first_elsewhere(since_ns, primary));
        if code == 0 && wait_for("", FAILOVER_AT_MOST, next).is_err() {
            let status = self.ask(
                self.site(primary).into_iter().find(|id| *id != primary).unwrap_or(primary),
                "status",
            )?;
            return fault("doctor has overlooked why a failover fails", status.1);
        }
        Ok(())
    }

    /// "The primary site is lost" in second-site.md, or "A majority is lost" in lost.md.
    fn disaster(&mut self, survivor: u32) -> Result<()> {
        let (own, other) = (self.site(self.primary()), self.other_site(self.primary()));
        self.round.replaces_data = true;
        if let Some(&at) = other.first() {
            self.kill_machines(&own);
            return self.insist(at, "site promote --force");
        }
        let mut lost = Vec::from_iter(own.into_iter().filter(|id| *id != survivor));
        self.kill_machines(&lost);
        self.lose_link()?;
        lost.extend(self.story.layout.witness);
        let ids = Vec::from_iter(lost.iter().map(u32::to_string)).join(",");
        self.round.undo.extend(lost.iter().map(|id| (survivor, *id, "join ID ADDRESS")));
        self.insist(survivor, &format!("recover --give-up {ids} --to {survivor}"))
    }

    /// "Change the password for replication" in lost.md.
    fn change_password(&mut self, random: &mut Random) -> Result<()> {
        let (primary, password) = (self.primary(), format!("password-{}", random.number()));
        self.insist(primary, "pause --for 10m")?;
        self.type_sql(primary, &format!("ALTER ROLE pgraft PASSWORD '{password}'"))?;
        for id in self.servers() {
            sleep(Duration::from_millis(random.scaled(1, 3000)));
            self.type_in_shell(id, &format!("echo '*:*:*:pgraft:{password}' >../passfile"))?;
        }
        self.insist(primary, "resume")?;
        self.heal()
    }

    /// `raft_port` in configuration.md. Each machine has its own network, so the port is free.
    fn change_raft_port(&mut self, id: u32) -> Result<()> {
        let old = self.node(id).raft_address();
        self.cluster.node_mut(id).place.raft_port += 1000;
        let node = self.node(id);
        let (port, new) = (node.place.raft_port.to_string(), node.raft_address());
        self.edit_pgraft_conf(id, &[("raft_port", &port), ("raft_advertise_address", &new)])?;
        // A node that has lost its log finds the others by `raft_peer_addresses`.
        for other in self.site(id).into_iter().chain(self.story.layout.witness) {
            let text = self.node(other).pgraft_conf_with(&[])?;
            self.node(other).write_pgraft_conf(&text.replace(&old, &new))?;
        }
        self.insist(id, &format!("restart node{id} --in-place"))?;
        self.heal()
    }

    /// Moves the directory, and then back, because the faults of disks depend on its path.
    fn move_raft_directory(&mut self, id: u32) -> Result<()> {
        let usual = self.node(id).raft().display().to_string();
        let other = format!("{usual}-moved");
        for (from, to) in [(&usual, &other), (&other, &usual)] {
            self.type_sql(id, "SELECT pgraft_stop()")?;
            self.type_in_shell(id, &format!("mv {from} {to}"))?;
            self.edit_pgraft_conf(id, &[("raft_data_dir", to)])?;
            self.type_sql(id, "SELECT pgraft_start()")?;
            self.heal()?;
        }
        Ok(())
    }

    /// "Replace raft_data_dir" in troubleshooting.md. Another standby may miss the removal. The
    /// next steps of the round happen before the node joins again.
    fn lose_raft_directory(&mut self, random: &mut Random) -> Result<()> {
        let (primary, number) = (self.primary(), random.index(12));
        let [id, absent] = [number, number + 1].map(|it| self.resolve(Who::Standby(it)));
        let voters = self.site(primary).len() + usize::from(self.story.layout.witness.is_some());
        if id == primary || voters < 3 {
            return Ok(());
        }
        self.kill_machines(&[id, absent][..if voters >= 5 { 2 } else { 1 }]);
        self.type_in_shell(id, "rm -rf ../raft/*")?;
        self.insist(primary, &format!("remove node{id}"))?;
        self.round.undo.push((primary, id, "join ID ADDRESS"));
        self.say(id, "# the machine boots");
        self.ramds.insert(id, self.node(id).start_ramd()?.quiet());
        wait_for("the server starts", 2 * SOON, || Ok(Some(self.node(id).session()?)))?;
        self.type_sql(id, "SELECT pgraft_stop()")?;
        self.type_in_shell(id, "rm -rf ../raft/*")?;
        self.type_sql(id, "SELECT pgraft_init(), pgraft_start()")
    }

    fn edit_pgraft_conf(&self, id: u32, changes: &[(&str, &str)]) -> Result<()> {
        for (key, value) in changes {
            self.say(id, &format!("$EDITOR pgraft.conf  # {key} = {value}"));
        }
        self.node(id).write_pgraft_conf(&self.node(id).pgraft_conf_with(changes)?)
    }

    fn type_sql(&self, id: u32, sql: &str) -> Result<()> {
        // A switchover may take longer than the timeouts of the applications.
        const PATIENT: &str = "SET statement_timeout = 0; SET transaction_timeout = 0";
        self.say(id, &format!("psql -c \"{PATIENT}\" -c \"{sql}\""));
        let mut session = self.node(id).session()?;
        session.run(PATIENT)?;
        Ok(session.run(sql)?)
    }

    /// "A drill" in second-site.md. The next steps of the round happen during the drill.
    fn drill(&mut self, random: &mut Random) -> Result<()> {
        let other = self.other_site(self.primary());
        self.writers.iter().for_each(|writers| writers.avoid(&other));
        let at = random.pick(&other);
        let loss = self.round.loss;
        self.insist(at, "site drill")?;
        (self.round.loss, self.round.drill, self.round.replaces_data) = (loss, Some(at), true);
        Ok(())
    }

    /// "pgraft" in upgrades.md. Each machine gets the programs of the new installation.
    fn upgrade(&mut self) -> Result<()> {
        let install =
            Install::find_at(self.story.layout.install.as_deref(), &self.node(1).account)?;
        for id in self.servers().into_iter().rev().chain(self.story.layout.witness) {
            self.say(id, "apt install ./*pgraft*.deb");
            self.cluster.node_mut(id).install = install.clone();
            if let Some(mut ramd) = self.ramds.remove(&id) {
                ramd.terminate()?;
                self.configure_ramd(id)?;
            } else {
                self.cluster.node_mut(id).kill_all();
                let has_ended = || Ok(self.node(id).processes().is_empty().then_some(()));
                wait_for("the witness ends", SOON, has_ended)?;
            }
            self.start_machines()?;
        }
        for site in &self.story.layout.sites {
            self.node(site[0]).await_healthy_cluster()?;
            self.insist(site[0], "restart --all")?;
        }
        self.heal()?;
        self.type_sql(self.primary(), "ALTER EXTENSION pgraft UPDATE")
    }
}
