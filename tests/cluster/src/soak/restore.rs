//! "Restore an earlier state" in backup.md, and the test of a backup.

use std::thread::sleep;
use std::time::Duration;

use super::layout::shell;
use super::{Loss, Soak, archive, fault};
use crate::check::SOON;
use crate::clock::now_ns;
use crate::random::Random;
use crate::{Result, wait_for};

/// Unlike pg_basebackup, tar keeps the links. It exits with 1 if a file changes while it is read.
const BACK_UP: &str = "tar -cPf ../../backup.tar --exclude './pg_wal/*' \
    --exclude './pg_replslot/*' --exclude 'postmaster.*' --exclude '.s.PGSQL.*' \
    . $(ls -d ../ts 2>/dev/null) || [ $? = 1 ]";
/// The backup lacks the other files on the disk for WAL, so they stay.
const RESTORE: &str = "rm -rf pg_wal/0* pg_wal/archive_status pg_wal/summaries ../ts/*; \
    rm -rf ./*; tar -xpPf ../../backup.tar; \
    chmod u+w postgresql.auto.conf; sed -i /^recovery_target/d postgresql.auto.conf; \
    touch recovery.signal";
/// The shutdown archives the first segment of the new timeline.
const TEST_RESTORE: &str = "cd ../test; rm -f postgresql.auto.conf; touch recovery.signal; \
    trap 'pg_ctl -D . stop || cat ../test.log; cd ..; rm -rf test test-ts' EXIT; \
    pg_ctl -D . -l ../test.log start; \
    timeout 60 sh -c 'until grep -q ^ready postmaster.pid; do sleep 0.1; done'";
const TEST_SETTINGS: &str = "fsync = off\nhot_standby = off\nshared_preload_libraries = ''\n\
    listen_addresses = ''\nunix_socket_directories = '.'\nmax_logical_replication_workers = 0\n\
    recovery_target_timeline = current";

impl Soak<'_> {
    pub(super) fn restore_backup(&mut self, random: &mut Random) -> Result<()> {
        // A reduced story may have this step, but no archive.
        if !self.story.has("archive") {
            return Ok(());
        }
        let (id, point) = (self.primary(), now_ns());
        let label = self.back_up(id)?;
        let kept = self.ledger().last().expect("the cluster is healthy").key;
        let sql = format!("SELECT pg_create_restore_point('{point}')");
        self.say(id, &format!("psql -c \"{sql}\""));
        self.node(id).session()?.run(&sql)?;
        sleep(Duration::from_millis(random.scaled(1, 2000)));
        let has_switched = random.coin() && self.change(id, "switchover")?.0 == 0;
        if has_switched {
            self.heal()?;
            if self.change(id, &format!("switchover --to node{id}"))?.0 != 0 {
                return Ok(());
            }
            self.heal()?;
        }
        (self.round.loss, self.round.replaces_data) = (Loss::Any, true);
        let sites = Vec::from_iter([id].into_iter().chain(self.other_site(id).first().copied()));
        sites.iter().try_for_each(|at| self.insist(*at, "pause"))?;
        self.insist(id, &format!("stop node{id}"))?;
        self.say(id, &format!("# the backup is restored with recovery_target_name = {point}"));
        let mut target =
            format!("recovery_target_name = {point}\nrecovery_target_action = promote");
        // failover.md asks for this until a switchover has begun a later timeline.
        if self.story.has_test_restore() && !has_switched {
            target += "\nrecovery_target_timeline = current";
        }
        let node = self.node(id);
        shell(node, &format!("{RESTORE}; echo '{target}' >>postgresql.auto.conf"))?;
        node.account.write_file(&node.data().join("backup_label"), &label)?;
        self.insist(id, &format!("start node{id}"))?;
        let sql = format!(
            "SELECT NOT pg_is_in_recovery() AND {kept:?} IN (SELECT client, seq FROM written)"
        );
        let has_ended = || Ok(self.node(id).session()?.is_true(&sql)?.then_some(()));
        if wait_for("", SOON, has_ended).is_err() {
            return fault("a backup is not restored", self.node(id).log_tail(15));
        }
        sleep(Duration::from_millis(random.scaled(1, 5000)));
        sites.iter().try_for_each(|at| self.insist(*at, "resume --force"))
    }

    /// Restores a backup beside the cluster, and forgets to turn `archive_mode` off.
    pub(super) fn test_restore(&self) -> Result<()> {
        if !self.story.is_restored() {
            return Ok(());
        }
        let node = self.node(self.primary());
        self.say(node.id(), "# a backup is restored on a test server that uses the same archive");
        let folder = node.data().with_file_name("test");
        archive::back_up_to(node, &folder)?;
        let settings = format!("{}\n{TEST_SETTINGS}", self.story.postgresql_conf());
        node.account.write_file(&folder.join("postgresql.conf"), &settings)?;
        node.account.write_file(&folder.join("pg_hba.conf"), "local all all trust")?;
        shell(node, TEST_RESTORE).map(drop)
    }

    /// Returns the label of the backup.
    fn back_up(&self, id: u32) -> Result<String> {
        self.say(id, "# a backup is made");
        let mut session = self.node(id).session()?;
        session.run("SET statement_timeout = '60s'; SET transaction_timeout = 0")?;
        session.run("SELECT pg_backup_start('soak', true)")?;
        shell(self.node(id), BACK_UP)?;
        Ok(session.value("SELECT labelfile FROM pg_backup_stop()")?.unwrap_or_default())
    }
}
