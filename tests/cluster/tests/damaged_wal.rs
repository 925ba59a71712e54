//! One copy of some WAL is damaged before a standby has replayed it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{SOON, await_log, await_value, pause_sender};
use pgraft_cluster::{Cluster, Options, Ramd, Result, wait_for, with};

const ROWS: &str = "SELECT count(*) FROM t";

/// Runs a test in which node 2, the preferred standby, has received 1000 rows, but a query holds up
/// its replay. The test gets the name of the segment that has them.
fn with_backlog(
    name: &str,
    postgresql: &str,
    test: impl FnOnce(&mut Cluster, &mut [Ramd], &str) -> Result<()>,
) {
    let (postgresql, pgraft) = (postgresql.to_owned(), "synchronous_mode = quorum".to_owned());
    let options = Options { failover: true, postgresql, pgraft, ..Options::default() };
    with(Cluster::form_with_table(name, options), |cluster| {
        cluster.make_folder("archive")?;
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["node", "2", "--failover-priority", "5", "--yes"])?;
        let (mut session, mut report) = (cluster.node(1).session()?, cluster.node(2).session()?);
        report.run("BEGIN; TABLE t")?;
        session.run("TRUNCATE t")?;
        // PostgreSQL reads up to 512 kB ahead.
        session.run("SELECT pg_logical_emit_message(true, '', repeat('x', 1000000))")?;
        session.run("SELECT pg_switch_wal()")?;
        session.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        let segment = session.value("SELECT pg_walfile_name(pg_switch_wal())")?.unwrap();
        await_new_record(cluster)?;
        test(cluster, &mut ramds, &segment)
    });
}

/// Waits until the standbys have received a new record. Returns its file on node 2.
fn await_new_record(cluster: &Cluster) -> Result<PathBuf> {
    let mut session = cluster.node(1).session()?;
    let lsn = session.value("SELECT pg_logical_emit_message(true, '', '')")?.unwrap();
    for standby in &cluster.nodes()[1..] {
        await_value(standby, &format!("SELECT pg_last_wal_receive_lsn() > '{lsn}'"), "t")?;
    }
    let name = session.value(&format!("SELECT pg_walfile_name('{lsn}')"))?.unwrap();
    Ok(cluster.node(2).data().join("pg_wal").join(name))
}

fn damage(segment: &Path) {
    overwrite(segment, 20_000, &[0x55; 32]);
}

fn overwrite(segment: &Path, offset: u64, bytes: &[u8]) {
    File::options().write(true).open(segment).unwrap().write_all_at(bytes, offset).unwrap();
}

#[test]
fn a_promotion_does_not_end_at_a_damaged_record() {
    with_backlog("damaged-promotion", "", |cluster, ramds, segment| {
        damage(&cluster.node(2).data().join("pg_wal").join(segment));
        cluster.kill_node(&mut ramds[0]);
        await_log(cluster.node(2), "ending this promotion")?;
        await_value(cluster.node(3), "INSERT INTO t VALUES (0) RETURNING a", "0")?;
        await_value(cluster.node(2), "SELECT count(DISTINCT a) FROM t", "1001")
    });
}

#[test]
fn a_failover_waits_for_commits_that_only_the_damaged_standby_has_confirmed() {
    with_backlog("damaged-alone", "", |cluster, ramds, segment| {
        pause_sender(cluster.node(1), 3)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (0)")?;
        damage(&cluster.node(2).data().join("pg_wal").join(segment));
        // Otherwise node 3 may get that commit during the promotion.
        cluster.node(2).reject_replication()?;
        // At first, the standby cannot record the damage, as with a full disk.
        let obstacle = cluster.node(2).data().join("pgsql_tmp.pgraft_damage.new");
        fs::create_dir(&obstacle).unwrap();
        cluster.kill_node(&mut ramds[0]);
        await_log(cluster.node(2), "could not record")?;
        fs::remove_dir(&obstacle).unwrap();
        cluster.node(3).await_output(&["status"], "its WAL is damaged")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        await_value(cluster.node(3), ROWS, "1001")?;
        cluster.node(2).accept_replication()?;
        cluster.node(2).reload();
        cluster.node(1).await_healthy_cluster()?;
        cluster.nodes().iter().try_for_each(|node| await_value(node, ROWS, "1001"))
    });
}

#[test]
fn a_standby_receives_a_damaged_record_again() {
    with_backlog("damaged-standby", "", |cluster, _, segment| {
        damage(&cluster.node(2).data().join("pg_wal").join(segment));
        let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE state ~ 'idle in'";
        cluster.node(2).session()?.run(end)?;
        await_value(cluster.node(2), ROWS, "1000")
    });
}

#[test]
fn a_record_with_a_wrong_length_is_not_taken_for_an_incomplete_one() {
    with_backlog("damaged-length", "", |cluster, ramds, _| {
        // The first record follows a header of 40 bytes.
        overwrite(&await_new_record(cluster)?, 40, &5000_u32.to_ne_bytes());
        cluster.kill_node(&mut ramds[0]);
        await_log(cluster.node(2), "ending this promotion").map(drop)
    });
}

#[test]
fn a_standby_does_not_overwrite_the_wal_of_another_one_with_its_damage() {
    with_backlog("damaged-source", "", |cluster, _, _| {
        cluster.node(1).session()?.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        damage(&await_new_record(cluster)?);
        cluster.node(1).change(&["node", "3", "--replicate-from", "2", "--yes"])?;
        await_log(cluster.node(3), "cannot send the WAL").map(drop)
    });
}

#[test]
fn a_damaged_segment_from_the_archive_does_not_replace_an_intact_one() {
    with_backlog("damaged-archive", ARCHIVE, |cluster, ramds, segment| {
        let archived = cluster.folder().join("archive").join(segment);
        wait_for("the segment is archived", SOON, || Ok(archived.exists().then_some(())))?;
        damage(&archived);
        cluster.node(1).reject_replication()?;
        cluster.kill_node(&mut ramds[1]);
        ramds[1] = cluster.node(2).start_ramd()?;
        await_value(cluster.node(2), ROWS, "1000")
    });
}
