//! Replication slots outlast failovers (docs/operations/slots.md).

use std::collections::BTreeSet;
use std::time::Duration;

use pgraft_cluster::check::{
    REPAIRED, SOON, await_process, await_value, await_version, equal, expect, pause_sender,
};
use pgraft_cluster::consumers::{Connector, Running};
use pgraft_cluster::{
    Cluster, Node, Options, Pgbouncer, Result, Stop, holds_for, repetitions, wait_for, with,
};

const LOGICAL: &str = "wal_level = logical\nhot_standby_feedback = on\n";
const READY: &str = "SELECT count(*) FROM pg_replication_slots \
                     WHERE synced AND NOT temporary AND invalidation_reason IS NULL";
const AWAITED: &str = "SHOW synchronized_standby_slots";
const CREATE: &str = "SELECT pg_create_logical_replication_slot('s', 'pgoutput', failover => true)";
const ADVANCE: &str = "SELECT pg_replication_slot_advance('s', pg_current_wal_lsn())";
const POSITION: &str =
    "SELECT max(confirmed_flush_lsn) FROM pg_replication_slots WHERE slot_name = 's'";

fn formed(name: &str, pgraft: &str, postgresql: &str) -> Result<Cluster> {
    let (pgraft, postgresql) = (pgraft.to_owned(), postgresql.to_owned());
    let cluster = Cluster::form_with_table(
        name,
        Options { failover: true, pgraft, postgresql, ..Options::default() },
    )?;
    cluster.node(1).session()?.run("CREATE PUBLICATION changes FOR TABLE t")?;
    Ok(cluster)
}

/// Appends the next number to the table, and returns it.
fn write(primary: &Node) -> Result<u32> {
    let sql = "INSERT INTO t SELECT count(*) + 1 FROM t RETURNING a";
    Ok(primary.session()?.value(sql)?.unwrap().parse().unwrap())
}

/// Writes until these standbys have so many slots ready.
fn await_ready(
    cluster: &Cluster,
    primary: u32,
    standbys: &[u32],
    slots: &str,
    mut meanwhile: impl FnMut() -> Result<()>,
) -> Result<()> {
    wait_for(&format!("nodes {standbys:?} have the slots"), 3 * SOON, || {
        std::thread::sleep(Duration::from_millis(200));
        meanwhile()?;
        write(cluster.node(primary))?;
        for id in standbys {
            equal(cluster.node(*id).session()?.value(READY)?.as_deref(), Some(slots), "ready")?;
        }
        Ok(Some(()))
    })
}

/// Advances slot `s` on node 1 until both standbys have so many slots ready.
fn await_copies(cluster: &Cluster, slots: &str) -> Result<()> {
    let mut session = cluster.node(1).session()?;
    await_ready(cluster, 1, &[2, 3], slots, || {
        session.run("SELECT pg_log_standby_snapshot()")?;
        Ok(session.run(ADVANCE)?)
    })?;
    cluster.node(1).await_healthy_cluster()
}

fn await_all(connector: &Connector, last: u32) -> Result<()> {
    wait_for("the connector has each row once", SOON, || {
        equal(connector.rows(), (1..=last).collect(), "rows").map(Some)
    })
}

#[test]
fn three_consumers_lose_nothing_in_failovers_and_switchovers() {
    with(formed("slots-moves", "", LOGICAL), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let conninfo = format!("{} dbname=postgres", cluster.conninfo());
        let postgresql = "wal_retrieve_retry_interval = 500ms".to_owned();
        let other = Cluster::start(
            "slots-subscriber",
            Options { nodes: 1, preload: false, postgresql, ..Options::default() },
        )?;
        let mut subscriber = other.node(1).session()?;
        subscriber.run("CREATE TABLE t (a int)")?;
        subscriber.run(&format!(
            "CREATE SUBSCRIPTION s CONNECTION '{conninfo}' PUBLICATION changes \
             WITH (failover, copy_data = false)"
        ))?;
        let connector = Connector::start(cluster)?;
        let (first, file) = (cluster.node(1), cluster.folder().join("changes"));
        first.session()?.run(
            "SELECT pg_create_logical_replication_slot('file', 'test_decoding', failover => true)",
        )?;
        let mut command = first.account.command(first.postgres_program("pg_recvlogical"));
        command
            .args(["--start", "--slot=file", "--no-loop", "-F1", "-s1", "-d", &conninfo, "-f"])
            .arg(&file)
            .stderr(std::process::Stdio::null());
        let mut receiver = Running::start(command)?;

        let mut primary = 1;
        for round in 0..repetitions(3, 20) {
            let next = primary % 3 + 1;
            await_ready(cluster, primary, &[next, next % 3 + 1], "3", || receiver.keep())?;
            cluster.await_streaming(primary, REPAIRED)?;
            // The move meets changes that are on their way.
            write(cluster.node(primary))?;
            let ramd = &mut ramds[primary as usize - 1];
            match round % 2 {
                0 => cluster.kill_node(ramd),
                _ => drop(cluster.node(primary).change(&["switchover", "--yes"])?),
            }
            primary = cluster.primary_after_within(primary, SOON)?;
            if !ramd.is_running() {
                *ramd = cluster.node(ramd.id).start_ramd()?;
            }
        }

        // A row that a failover has undone is written again, so a consumer would have it twice.
        let last = write(cluster.node(primary))?;
        await_all(&connector, last)?;
        await_value(
            other.node(1),
            "SELECT count(*) || ' ' || count(DISTINCT a) FROM t",
            &format!("{last} {last}"),
        )?;
        wait_for("pg_recvlogical has all rows", SOON, || {
            receiver.keep()?;
            let text = std::fs::read_to_string(&file).unwrap();
            let rows: Vec<u32> = text
                .lines()
                .filter_map(|line| line.split_once("a[integer]:")?.1.parse().ok())
                .collect();
            equal(BTreeSet::from_iter(rows.clone()), (1..=last).collect(), "rows")?;
            println!("pg_recvlogical has received {} rows for {last}", rows.len());
            Ok(Some(()))
        })
    });
}

#[test]
fn slots_outlast_several_primaries_while_their_consumers_are_away() {
    const NAMES: &str = "SELECT concat(string_agg(slot_name, ' ' ORDER BY slot_name)) \
        FROM pg_replication_slots WHERE slot_name !~ 'pgraft' AND NOT temporary \
        AND invalidation_reason IS NULL";
    with(formed("slots-away", "", "wal_level = logical\nwal_keep_size = 64MB"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(3).session()?.run("SELECT pg_create_physical_replication_slot('own')")?;
        // A slot of one server lasts only while that server remains a standby.
        cluster.node(1).change(&["node", "1", "--failover-priority", "5", "--yes"])?;
        let (mut session, mut open) = (cluster.node(1).session()?, cluster.node(1).session()?);
        for create in [
            "logical_replication_slot('cdc', 'test_decoding')",
            "physical_replication_slot('tape', true)",
            "physical_replication_slot('short', true, temporary => true)",
            "logical_replication_slot('pg_1_sync_2_3', 'pgoutput')",
        ] {
            session.run(&format!("SELECT pg_create_{create}"))?;
        }
        // The slot comes to begin while a transaction runs, so a copy needs its snapshot.
        for _ in 0..3 {
            open.run("BEGIN; SELECT pg_current_xact_id()")?;
            session.run("SELECT pg_log_standby_snapshot()")?;
            open.run("CREATE TEMPORARY TABLE catalog_change (); DROP TABLE catalog_change")?;
            open.run("COMMIT")?;
            session.run("SELECT pg_logical_slot_get_changes('cdc', NULL, NULL)")?;
        }
        let tape = "SELECT pg_walfile_name(restart_lsn) FROM pg_replication_slots \
                    WHERE slot_name = 'tape'";
        let segment = session.value(tape)?.unwrap();
        let await_names = |cluster: &Cluster, names: [&str; 3]| {
            (1..).zip(names).try_for_each(|(id, it)| await_value(cluster.node(id), NAMES, it))
        };
        await_names(cluster, ["cdc pg_1_sync_2_3 tape", "cdc tape", "cdc own tape"])?;
        session.run("SELECT pg_drop_replication_slot('pg_1_sync_2_3')")?;

        let mut primary = 1;
        for (round, next) in [Some("2"), None, Some("2")].into_iter().enumerate() {
            let node = cluster.node(primary);
            write(node)?;
            let mut session = node.session()?;
            session.run(&format!("ALTER TABLE t ADD c{round} int"))?;
            for sql in
                ["VACUUM FULL pg_attribute", "VACUUM", "SELECT pg_switch_wal()", "CHECKPOINT"]
            {
                session.run(sql)?;
            }
            cluster.await_streaming(primary, REPAIRED)?;
            match next {
                Some(next) => drop(node.change(&["switchover", "--candidate", next, "--yes"])?),
                None => cluster.kill_node(&mut ramds[primary as usize - 1]),
            }
            let former = primary as usize - 1;
            primary = cluster.primary_after_within(primary, SOON)?;
            if !ramds[former].is_running() {
                ramds[former] = cluster.node(former as u32 + 1).start_ramd()?;
            }
            cluster.await_streaming(primary, REPAIRED)?;
            await_names(cluster, ["cdc tape", "cdc tape", "cdc own tape"])?;
            cluster.node(primary).await_healthy_cluster()?;
        }

        // This server has got its logical slot back after a rewind.
        let mut session = cluster.node(2).session()?;
        let rows = "SELECT string_agg(substring(data, 'a.integer.:(.)'), '') \
                    FROM pg_logical_slot_get_changes('cdc', NULL, NULL)";
        equal(session.value(rows)?.as_deref(), Some("123"), "the rows")?;
        equal(&session.value(tape)?.unwrap()[8..], &segment[8..], "the oldest segment")?;
        session
            .run("SELECT pg_drop_replication_slot(name) FROM unnest('{cdc,tape}'::name[]) name")?;
        await_names(cluster, ["", "", "own"])
    });
}

#[test]
fn a_temporary_slot_shows_only_changes_that_the_standbys_have() {
    with(formed("slots-temporary", "stall_timeout_ms = 60000", "wal_level = logical"), |cluster| {
        let primary = cluster.node(1);
        await_value(primary, AWAITED, "pgraft_2, pgraft_3")?;
        let mut reader = primary.session()?;
        reader.run("SELECT pg_create_logical_replication_slot('s', 'test_decoding', true)")?;
        let sender = pause_sender(primary, 3)?;
        write(primary)?;
        let read = "SELECT count(*) > 0 FROM pg_logical_slot_get_changes('s', NULL, NULL)";
        let reader = std::thread::spawn(move || matches!(reader.is_true(read), Ok(true)));
        holds_for("the reader waits", Duration::from_millis(500), || Ok(!reader.is_finished()))?;
        sender.resume();
        expect(reader.join().unwrap(), || "there are no changes".to_owned())
    });
}

#[test]
fn a_checkpoint_does_not_wait_for_the_sender_of_a_standby_that_hangs() {
    let postgresql = "max_slot_wal_keep_size = 32MB\nwal_keep_size = 0\nwal_sender_timeout = 0";
    with(formed("slots-checkpoint", "", postgresql), |cluster| {
        let active = "SELECT count(*) FROM pg_replication_slots WHERE active";
        await_value(cluster.node(1), active, "2")?;
        let receiver = await_process(cluster.node(3), "walreceiver")?;
        receiver.pause();
        let mut session = cluster.node(1).session()?;
        for _ in 0..5 {
            session.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal()")?;
        }
        session.run("SET statement_timeout = '20s'")?;
        let outcome = session.run("CHECKPOINT");
        receiver.resume();
        Ok(outcome?)
    });
}

#[test]
fn a_consumer_waits_for_a_standby_until_that_counts_as_lost() {
    with(formed("slots-lost", "stall_timeout_ms = 4000", "wal_level = logical"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["config", "set", "hot_standby_feedback=off"])?;
        let (connector, primary) = (Connector::start(cluster)?, cluster.node(1));
        primary.await_output(&["status"], "node2 has only 0 of 1 failover slots ready")?;
        primary.await_output(&["switchover", "--dry-run"], "would destroy logical slot")?;
        primary.await_output(&["doctor"], "Use hot_standby_feedback=on")?;
        primary.change(&["config", "set", "hot_standby_feedback=on"])?;
        await_ready(cluster, 1, &[2, 3], "1", || Ok(()))?;
        await_value(primary, AWAITED, "pgraft_2, pgraft_3")?;

        let sender = pause_sender(primary, 3)?;
        let row = write(primary)?;
        holds_for("the consumer waits", Duration::from_secs(1), || {
            Ok(!connector.rows().contains(&row))
        })?;
        await_all(&connector, row)?;
        sender.resume();
        await_value(primary, AWAITED, "pgraft_2, pgraft_3")?;

        println!("-- the synchronization waits for a frozen primary");
        ramds[0].kill();
        primary.pause();
        for id in [2, 3] {
            await_process(cluster.node(id), "slotsync")?.signal(rustix::process::Signal::USR1);
        }
        let new = wait_for("a new primary", SOON, || {
            Ok([2, 3].into_iter().find(|id| cluster.node(*id).is_open_primary()))
        })?;
        primary.resume();
        await_all(&connector, write(cluster.node(new))?)
    });
}

/// If that connection ends, PostgreSQL drops the copies of slots that are not ready yet.
#[test]
fn the_connection_that_copies_slots_has_no_idle_session_timeout() {
    with(Cluster::start("slots-idle", Options { nodes: 1, ..Options::default() }), |cluster| {
        let node = cluster.node(1);
        node.session()?.run("ALTER DATABASE postgres SET idle_session_timeout = '1h'")?;
        for (client, timeout) in [("pgraft_2", "0\n"), ("psql", "1h\n")] {
            let conninfo =
                format!("{} dbname=postgres application_name={client}", cluster.conninfo());
            let mut psql = node.account.command(node.postgres_program("psql"));
            let output = psql.args(["-XAtc", "SHOW idle_session_timeout", &conninfo]).output();
            equal(&*String::from_utf8_lossy(&output.unwrap().stdout), timeout, client)?;
        }
        Ok(())
    });
}

fn await_found(primary: &Node, conninfo: &str) -> Result<()> {
    wait_for("libpq finds the primary", SOON, || {
        let mut psql = primary.account.command(primary.postgres_program("psql"));
        let port = psql.args(["-XAtc", "SHOW port", conninfo]).output().unwrap().stdout;
        Ok((port == format!("{}\n", primary.place.pg_port).as_bytes()).then_some(()))
    })
}

#[test]
fn clients_and_consumers_leave_a_primary_that_is_cut_off() {
    let postgresql = LOGICAL.to_owned();
    let options = Options { failover: true, network: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("slots-cut", options), |cluster| {
        cluster.node(1).session()?.run("CREATE PUBLICATION changes FOR TABLE t")?;
        let connector = Connector::start(cluster)?;
        await_ready(cluster, 1, &[2, 3], "1", || Ok(()))?;
        cluster.isolate(1)?;
        let new = cluster.node(cluster.primary_after(1)?);
        await_found(new, &cluster.conninfo())?;
        await_all(&connector, write(new)?)
    });
}

#[test]
fn a_session_that_has_begun_without_a_majority_can_write_later() {
    with(formed("slots-alone", "auto_failover_enabled = false", ""), |cluster| {
        const SHOWN: &str = "SELECT current_setting('transaction_read_only')::bool";
        [2, 3].into_iter().try_for_each(|id| cluster.node_mut(id).stop(Stop::Fast))?;
        let mut session = wait_for("new sessions look read-only", SOON, || {
            let mut session = cluster.node(1).session()?;
            Ok(session.is_true(SHOWN)?.then_some(session))
        })?;
        session.run("SET pgraft.fence = off; INSERT INTO t VALUES (1)")?;
        session.run("RESET pgraft.fence")?;
        let pool = Pgbouncer::start(cluster, 0, "")?;
        pool.session("postgres")?.run(SHOWN)?;
        cluster.node_mut(2).start()?;
        wait_for("the lease is back", SOON, || Ok((!session.is_true(SHOWN)?).then_some(())))?;
        session.run("INSERT INTO t VALUES (2)")?;
        let pooled = format!("postgresql://postgres@127.0.0.1:{}", pool.port);
        await_found(cluster.node(1), &format!("{pooled}?target_session_attrs=read-write"))
    });
}

#[test]
fn a_former_primary_replaces_its_slot_by_a_copy_and_drops_that_when_delayed() {
    with(formed("slots-former", "", LOGICAL), |cluster| {
        cluster.node(1).session()?.run(
            "SELECT pg_create_logical_replication_slot('s', 'test_decoding', failover => true)",
        )?;
        let consume = |node: &Node| {
            let sql =
                "SELECT pg_log_standby_snapshot(), pg_logical_slot_get_changes('s', NULL, NULL)";
            Ok(node.session()?.run(sql)?)
        };
        await_ready(cluster, 1, &[2, 3], "1", || consume(cluster.node(1)))?;
        cluster.await_streaming(1, REPAIRED)?;

        cluster.node_mut(1).stop(Stop::Fast)?;
        let new = cluster.primary_after(1)?;
        cluster.node(1).follow(cluster.node(new))?;
        cluster.node_mut(1).start()?;
        await_ready(cluster, new, &[1], "1", || consume(cluster.node(new)))?;
        cluster.node(new).session()?.run("SELECT pgraft_alter_node(1, apply_delay => '1 h')")?;
        await_value(cluster.node(1), READY, "0")
    });
}

#[test]
fn during_a_pause_the_standbys_keep_the_slots_that_a_restored_primary_lacks() {
    with(formed("slots-restore", "", LOGICAL), |cluster| {
        let create =
            "SELECT pg_create_logical_replication_slot('s', 'test_decoding', failover => true)";
        let consume =
            "SELECT pg_log_standby_snapshot(), pg_logical_slot_get_changes('s', NULL, NULL)";
        let mut session = cluster.node(1).session()?;
        session.run(create)?;
        await_ready(cluster, 1, &[2, 3], "1", || Ok(session.run(consume)?))?;
        session.run("SELECT pgraft_pause()")?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        await_value(cluster.node(2), "SHOW sync_replication_slots", "off")?;
        std::fs::remove_dir_all(cluster.node(1).data().join("pg_replslot/s")).unwrap();
        // As after a restore, the standbys can log in, but get no WAL.
        let hba = cluster.node(1).data().join("pg_hba.conf");
        let rules = std::fs::read_to_string(&hba).unwrap();
        std::fs::write(&hba, format!("host replication all all reject\n{rules}")).unwrap();
        cluster.node_mut(1).start()?;
        holds_for("the copy stays", Duration::from_secs(2), || {
            Ok(cluster.node(2).session()?.value(READY)?.as_deref() == Some("1"))
        })?;

        // A primary that they follow has dropped the slot on purpose.
        std::fs::write(&hba, rules).unwrap();
        cluster.node(1).reload();
        await_value(cluster.node(2), READY, "0")
    });
}

#[test]
fn a_standby_that_starts_during_a_restore_keeps_its_slots() {
    with(formed("slots-restore-start", "", LOGICAL), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let create =
            "SELECT pg_create_logical_replication_slot('s', 'test_decoding', failover => true)";
        let consume =
            "SELECT pg_log_standby_snapshot(), pg_logical_slot_get_changes('s', NULL, NULL)";
        let mut session = cluster.node(1).session()?;
        session.run(create)?;
        await_ready(cluster, 1, &[2, 3], "1", || Ok(session.run(consume)?))?;
        // Node 2 does not learn of the pause.
        cluster.kill_node(&mut ramds[1]);
        let (primary, standby) = (cluster.node(1), cluster.node(2));
        primary.change(&["pause"])?;
        // As after a restore, the standbys can log in, but get no WAL.
        let hba = primary.data().join("pg_hba.conf");
        let rules = std::fs::read_to_string(&hba).unwrap();
        std::fs::write(&hba, format!("host replication all all reject\n{rules}")).unwrap();
        primary.reload();
        session.run("SELECT pg_drop_replication_slot('s')")?;

        let before = standby.log().len();
        ramds[1] = standby.start_ramd()?;
        primary.await_output(&["status"], "pgraftctl start node2")?;
        primary.change(&["start", "node2"])?;
        await_value(standby, READY, "1")?;
        holds_for("no slots are copied", Duration::from_secs(2), || {
            Ok(!standby.log()[before..].contains("slot sync worker started"))
        })?;
        std::fs::write(&hba, rules).unwrap();
        primary.reload();
        await_value(standby, READY, "0")
    });
}

#[test]
fn feedback_can_be_turned_off_while_slots_are_copied() {
    with(formed("slots-feedback", "", LOGICAL), |cluster| {
        await_version(cluster.node(1))?;
        let mut session = cluster.node(1).session()?;
        session
            .run("SELECT pg_create_logical_replication_slot('s', 'pgoutput', failover => true)")?;
        let copying = |value| {
            let has = |id| await_value(cluster.node(id), "SHOW sync_replication_slots", value);
            [2, 3].into_iter().try_for_each(has)
        };
        copying("on")?;
        session.run("SELECT pgraft_set_config('hot_standby_feedback', 'off')")?;
        copying("off")
    });
}

#[test]
fn a_logical_slot_cannot_be_a_permanent_one() {
    with(formed("slots-kinds", "", "wal_level = logical"), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')")?;
        let set = session.run("SELECT pgraft_set_config('permanent_slots', 'tape, cdc')");
        let text = format!("{set:?}");
        expect(text.contains("is a logical slot"), || text)
    });
}

#[test]
fn doctor_reports_a_logical_slot_that_has_lost_its_wal() {
    let postgresql = format!("{LOGICAL}max_slot_wal_keep_size = 32MB\nwal_keep_size = 0\n");
    with(formed("slots-invalid", "", &postgresql), |cluster| {
        let (_ramds, primary) = (cluster.start_healthy("")?, cluster.node(1));
        primary.session()?.run(CREATE)?;
        for _ in 0..5 {
            write(primary)?;
            primary.session()?.run("SELECT pg_switch_wal()")?;
        }
        primary.session()?.run("CHECKPOINT")?;
        primary.await_output(&["doctor"], "logical slot s is invalid (wal_removed)")
    });
}

#[test]
fn permanent_slots_must_fit_beside_the_others() {
    with(formed("slots-too-many", "", "max_replication_slots = 4"), |cluster| {
        await_value(cluster.node(1), "SELECT count(*) FROM pg_replication_slots", "2")?;
        let mut session = cluster.node(1).session()?;
        let text =
            format!("{:?}", session.run("SELECT pgraft_set_config('permanent_slots', 'a,b,c')"));
        expect(text.contains("max_replication_slots to at least 5"), || text)?;
        session.run("SELECT pg_create_physical_replication_slot('mine')")?;
        let text =
            format!("{:?}", session.run("SELECT pgraft_set_config('permanent_slots', 'a,b')"));
        expect(text.contains("max_replication_slots to at least 5"), || text)?;
        session.run("SELECT pgraft_set_config('permanent_slots', 'a,mine')")?;
        await_value(cluster.node(1), "SELECT count(*) FROM pg_replication_slots", "4")?;
        // These take the places of the former ones.
        Ok(session.run("SELECT pgraft_set_config('permanent_slots', 'b,c')")?)
    });
}

#[test]
fn permanent_slots_keep_wal_on_all_servers_and_end_with_their_member() {
    const NAMES: &str = "SELECT concat(string_agg(slot_name, ' ' ORDER BY slot_name)) \
                         FROM pg_replication_slots WHERE slot_name !~ 'pgraft'";
    with(formed("slots-permanent", "", "wal_keep_size = 0"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        first.await_output(&["config", "set", "permanent_slots=pgraft_7"], "without the prefix")?;
        first.change(&["config", "set", "permanent_slots=backup"])?;
        cluster.nodes().iter().try_for_each(|node| await_value(node, NAMES, "backup"))?;
        let (folder, conninfo) = (cluster.make_folder("wal")?, cluster.conninfo());
        let switch = |node: &Node| {
            write(node)?;
            Result::Ok(node.session()?.value("SELECT pg_switch_wal() + 1")?.unwrap())
        };
        let receive = |node: &Node, end: &str| {
            node.run_program(
                "pg_receivewal",
                &[
                    "-n",
                    "--synchronous",
                    "-S",
                    "backup",
                    "-d",
                    &conninfo,
                    "-D",
                    folder.to_str().unwrap(),
                    "-E",
                    end,
                ],
            )
        };
        let (start, _, end) = (switch(first)?, switch(first)?, switch(first)?);
        receive(first, &end)?;
        // pg_receivewal reports its position when it starts, but not when it ends.
        receive(first, &switch(first)?)?;
        let has_advanced = format!(
            "SELECT restart_lsn > '{start}' FROM pg_replication_slots WHERE slot_name = 'backup'"
        );
        cluster.nodes().iter().try_for_each(|node| await_value(node, &has_advanced, "t"))?;
        for _ in 0..3 {
            switch(first)?;
            first.session()?.run("CHECKPOINT")?;
        }
        cluster.await_streaming(1, REPAIRED)?;
        cluster
            .nodes()
            .iter()
            .try_for_each(|node| Result::Ok(node.session()?.run("CHECKPOINT")?))?;
        cluster.kill_node(&mut ramds[0]);
        let new = cluster.node(cluster.primary_after(1)?);
        receive(new, &switch(new)?)?;

        new.change(&["config", "set", "--node=node1", "permanent_slots=tape"])?;
        new.change(&["config", "unset", "permanent_slots"])?;
        cluster.running().try_for_each(|node| await_value(node, NAMES, "tape"))?;
        new.change(&["remove", "node1", "--yes"])?;
        cluster.running().try_for_each(|node| await_value(node, NAMES, ""))?;

        // Only the primary checks that the list fits. On a standby, this slot leaves no room.
        let standby = cluster.running().find(|node| node.id() != new.id()).expect("a standby");
        standby.session()?.run("SELECT pg_create_physical_replication_slot('other')")?;
        let of_members = "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ 'pgraft'";
        cluster.running().try_for_each(|node| await_value(node, of_members, "1"))?;
        new.change(&["config", "set", "permanent_slots=a,b,c,d,e,f,g,h,i"])?;
        let problem = "max_replication_slots is too low for replication slot i";
        new.await_output(&["doctor"], problem)?;
        new.await_output(&["switchover", "--dry-run"], "would destroy physical slot i")?;
        new.change(&["switchover", "--yes", "--force"])?;
        standby.await_output(&["status"], problem)
    });
}

#[test]
fn when_a_former_primary_takes_over_again_slots_are_set_back_and_status_warns_of_restores() {
    const POSITION: &str = "FROM pg_replication_slots WHERE slot_name = 'backup'";
    let postgresql = "archive_mode = on\narchive_command = 'true'".to_owned();
    let options = Options { nodes: 2, witness: true, failover: true, ..Options::default() };
    with(Cluster::form_with_table("slots-back", Options { postgresql, ..options }), |cluster| {
        let (_ramds, old, new) = (cluster.start_healthy("")?, cluster.node(1), cluster.node(2));
        old.change(&["config", "set", "permanent_slots=backup"])?;
        await_value(new, &format!("SELECT count(restart_lsn) {POSITION}"), "1")?;
        old.change(&["pause", "--yes"])?;
        old.change(&["switchover", "--yes"])?;
        let mut session = new.session()?;
        for _ in 0..5 {
            session.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal()")?;
        }
        session.run("SELECT pg_replication_slot_advance('backup', pg_current_wal_flush_lsn())")?;
        old.change(&["stop", "2", "--yes"])?;
        old.await_output(&["failover", "--to", "1", "--dry-run"], "its successors are lost")?;
        old.change(&["failover", "--to", "1", "--yes"])?;
        old.change(&["resume", "--yes"])?;
        old.change(&["start", "2", "--yes"])?;
        cluster.await_streaming(1, REPAIRED)?;
        let is_behind = format!("SELECT restart_lsn <= pg_last_wal_replay_lsn() {POSITION}");
        await_value(new, &is_behind, "t")?;
        old.await_output(&["status"], "until a switchover begins a later one")?;
        old.change(&["switchover", "--yes"])?;
        old.await_healthy_cluster()
    });
}

/// Stale copies may belong to slots that the primary no longer has.
#[test]
fn copies_that_are_no_longer_updated_are_not_ready() {
    let conninfo = "replication_conninfo = \"user=postgres dbname=slots\"";
    with(formed("slots-stale", conninfo, LOGICAL), |cluster| {
        let primary = cluster.node(1);
        let mut session = primary.session()?;
        session.run("CREATE DATABASE slots")?;
        let _ramds = cluster.start_healthy("")?;
        let _connector = Connector::start(cluster)?;
        await_ready(cluster, 1, &[2, 3], "1", || Ok(()))?;
        session.run("DROP DATABASE slots WITH (FORCE)")?;
        wait_for("status reports the copies", 3 * SOON, || {
            let (_, text) = primary.pgraftctl(&["status"])?;
            Ok(text.contains("node2 has only 0 of 1 failover slots ready").then_some(()))
        })?;
        primary.await_output(&["doctor"], "cannot copy failover slots from the server of node1")?;
        session.run("CREATE DATABASE slots")?;
        primary.await_healthy_cluster()?;
        primary.change(&["config", "set", "--node", "node2", "hot_standby_feedback=off"])?;
        let finding = "node2: this standby cannot copy failover slots with hot_standby_feedback";
        primary.await_output(&["doctor"], finding)
    });
}

#[test]
fn a_switchover_does_not_undo_a_recent_change_of_a_slot() {
    let again = format!("SELECT pg_drop_replication_slot('s'); {CREATE}");
    for (name, change) in [("slots-advanced", ADVANCE), ("slots-again", &again)] {
        with(formed(name, "", LOGICAL), |cluster| {
            let _ramds = cluster.start_healthy("")?;
            let primary = cluster.node(1);
            let mut session = primary.session()?;
            session.run(CREATE)?;
            await_copies(cluster, "1")?;
            write(primary)?;
            session.run(change)?;
            let position = session.value(POSITION)?;
            primary.change(&["switchover", "--candidate", "2", "--yes"])?;
            equal(cluster.node(2).session()?.value(POSITION)?, position, "the position")
        });
    }
}

#[test]
fn the_primary_takes_over_a_later_position_only_from_a_copy_of_the_same_slot() {
    with(formed("slots-ahead", "", LOGICAL), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        let mut session = primary.session()?;
        session.run(CREATE)?;
        session.run("SELECT pg_copy_logical_replication_slot('s', 'saved')")?;
        await_copies(cluster, "2")?;
        // An advance alone does not save the slot.
        write(primary)?;
        session.run(ADVANCE)?;
        let advanced = session.value(POSITION)?.unwrap();
        await_value(cluster.node(2), POSITION, &advanced)?;
        primary.change(&["pause"])?;
        let crashed = session.run("COPY (SELECT) TO PROGRAM 'kill -KILL $PPID'");
        expect(crashed.is_err(), || "the backend has survived".to_owned())?;
        await_value(primary, POSITION, &advanced)?;

        primary.change(&["stop", "2", "--yes"])?;
        let mut session = primary.session()?;
        session.run("SELECT pg_drop_replication_slot('s')")?;
        session.run("SELECT pg_copy_logical_replication_slot('saved', 's')")?;
        await_value(primary, "SELECT count(*) FROM pg_replication_slots WHERE failover", "2")?;
        let earlier = session.value(POSITION)?;
        primary.change(&["start", "2"])?;
        let stale = format!("{READY} AND confirmed_flush_lsn = '{advanced}'");
        await_value(cluster.node(2), &stale, "0")?;
        equal(session.value(POSITION)?, earlier, "the position")
    });
}
