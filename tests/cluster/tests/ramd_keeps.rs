//! A repair destroys nothing that exists only once, and ends (docs/ramd.md).

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use pgraft_cluster::check::{ASYNCHRONOUS, SOON, await_did, await_log, await_streams};
use pgraft_cluster::check::{await_value, equal, expect};
use pgraft_cluster::{
    Cluster, Failure, Node, Options, Process, Result, Stop, holds_for, wait_for, with,
};

fn options(postgresql: &str) -> Options {
    Options { failover: true, postgresql: postgresql.to_owned(), ..Options::calm() }
}

fn append(node: &Node, file: &str, bytes: &[u8]) -> Result<()> {
    let file = OpenOptions::new().append(true).open(node.data().join(file));
    file.and_then(|mut file| file.write_all(bytes)).map_err(Failure::while_doing("append"))
}

fn value(node: &Node, sql: &str) -> Result<String> {
    Ok(node.session()?.value(sql)?.unwrap_or_default())
}

#[test]
fn a_rewind_keeps_wal_for_the_archive_logs_settings_and_slots() {
    let settings = "archive_mode = on\nlogging_collector = on\nlog_filename = 'server.log'";
    with(Cluster::form_with_table("keeps", options(settings)), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let old = cluster.node(1);
        old.change(&["config", "set", "permanent_slots=tape"])?;
        let slot = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'tape'";
        let position = wait_for("the slot", SOON, || Ok(old.session()?.value(slot)?))?;
        // The archive does not exist yet.
        let archive = old.data().with_file_name("archive");
        let command =
            format!("ALTER SYSTEM SET archive_command = 'cp %p {}/%f'", archive.display());
        old.session()?.run(&command)?;
        append(old, "postgresql.auto.conf", b"log_line_prefix = 'K\xf6ln '\n")?;
        append(old, "postgresql.conf", b"\nrecovery_target_time = '2020-01-02 03:04:05+00'\n")?;
        append(old, "log/server.log", &b"why it failed\n".repeat(100_000))?;
        let mut segments = Vec::new();
        for _ in 0..2 {
            old.session()?.run("INSERT INTO t VALUES (1)")?;
            segments.push(value(old, "SELECT pg_walfile_name(pg_switch_wal() - 1)")?);
        }
        old.session()?.run("CHECKPOINT")?;
        cluster.kill_node(&mut ramds[0]);
        let (new, old) = (cluster.node(cluster.primary_after(1)?), cluster.node(1));
        ramds[0] = old.start_ramd()?;
        await_did(old, "rewind", "\"ok")?;
        new.session()?.run("INSERT INTO t VALUES (2)")?;
        await_value(old, "SELECT max(a) FROM t", "2")?;

        equal(value(old, slot)?, position, "the position of the slot")?;
        let has = |file: &str, part: &[u8]| {
            let bytes = fs::read(old.data().join(file)).unwrap_or_default();
            expect(bytes.windows(part.len()).any(|it| it == part), || format!("{file} is replaced"))
        };
        has("postgresql.auto.conf", b"K\xf6ln")?;
        has("log/server.log", b"why it failed")?;
        let marks = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ 'ready'";
        equal(value(old, marks)?.as_str(), "0", "files that it would archive after a promotion")?;
        old.await_output(&["doctor"], "the archive may lack WAL from")?;
        new.await_output(&["remove", "1", "--dry-run"], "WARNING: only node1 has WAL from")?;
        let context = format!("ramd_config_file = {}\n", old.ramd_conf().display());
        let context = old.write_private("context", &context)?.display().to_string();
        let (code, text) =
            old.pgraftctl_with(&[("PGRAFT_CONTEXT", &context)], &["leave", "--yes"])?;
        expect(code == 1 && text.contains("the archive lacks WAL"), || text.clone())?;
        old.copy_folder(&old.data().join("pg_twophase"), &archive)?;
        wait_for("the archive has the segments", SOON, || {
            Ok(segments.iter().all(|name| archive.join(name).exists()).then_some(()))
        })
    });
}

#[test]
fn the_last_segment_of_a_former_timeline_does_not_stop_the_archiver() {
    let settings = "archive_mode = on\nwal_keep_size = 64MB\n\
                    archive_command = 'test ! -f ../../archive/%f && cp %p ../../archive/%f'";
    with(Cluster::form_with_table("superseded", options(settings)), |cluster| {
        let (archive, mut ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let last = value(cluster.node(1), "SELECT pg_walfile_name(pg_current_wal_lsn())")?;
        cluster.kill_node(&mut ramds[0]);
        let (new, old) = (cluster.node(cluster.primary_after(1)?), cluster.node(1));
        ramds[0] = old.start_ramd()?;
        old.await_healthy_cluster()?;
        let mark = old.data().join(format!("pg_wal/archive_status/{last}"));
        expect(mark.with_extension("done").exists(), || "the rewind has left no mark".into())?;
        // Depending on its end, the former primary has archived the segment, or still has to.
        fs::write(archive.join(&last), "of another server").expect("a file");
        new.change(&["switchover", "--to", "1", "--yes"])?;
        old.session()?.run("CHECKPOINT")?;
        let _ = fs::remove_file(mark.with_extension("done"));
        fs::write(mark.with_extension("ready"), "").expect("a file");
        let switch = "INSERT INTO t VALUES (1); SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let next = archive.join(value(old, switch)?);
        wait_for("a later segment is archived", SOON, || {
            // The archiver pauses for a minute after its failures, unless it gets a signal.
            old.session()?.run("SELECT pg_reload_conf()")?;
            Ok(next.exists().then_some(()))
        })?;
        let kept = old.ramd_state().join("unarchived").join(&last);
        wait_for("ramd gives the segment up", SOON, || Ok((!kept.exists()).then_some(())))
    });
}

/// A snapshot of a running primary has marks for segments that are archived later.
#[test]
fn marks_of_archived_segments_do_not_stop_the_archiver_of_a_promoted_copy() {
    let settings = "archive_mode = on\nwal_keep_size = 128MB\n\
                    archive_command = 'test ! -f ../../archive/%f && cp %p ../../archive/%f'\n\
                    restore_command = 'cp ../../archive/%f %p'";
    with(Cluster::form_with_table("old-marks", options(settings)), |cluster| {
        let (archive, _ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let (primary, copy) = (cluster.node(1), cluster.node(2));
        let archive_one = |node: &Node| -> Result<_> {
            let switch = "INSERT INTO t VALUES (1); SELECT pg_walfile_name(pg_switch_wal() - 1)";
            let name = value(node, switch)?;
            wait_for("the segment is archived", SOON, || {
                // The archiver pauses for a minute after its failures, unless it gets a signal.
                node.session()?.run("SELECT pg_reload_conf()")?;
                Ok(archive.join(&name).exists().then_some(()))
            })?;
            Ok(copy.data().join(format!("pg_wal/archive_status/{name}")))
        };
        let marks = [archive_one(primary)?, archive_one(primary)?];
        let await_done = || {
            let are_done = || marks.iter().all(|it| it.with_extension("done").exists());
            wait_for("the segments count as archived", SOON, || Ok(are_done().then_some(())))
        };
        let mark_ready = || {
            await_done()?;
            let mut marks = marks.iter().map(|it| (it.with_extension("done"), it));
            marks
                .try_for_each(|(done, it)| fs::rename(done, it.with_extension("ready")))
                .map_err(Failure::while_doing("rename"))
        };
        mark_ready()?;
        await_done()?;
        primary.change(&["switchover", "--to", "2", "--yes"])?;
        // A copy may be promoted before it has followed any primary.
        mark_ready()?;
        archive_one(copy)?;
        let kept = || fs::read_dir(copy.ramd_state().join("unarchived/archive_status"));
        wait_for("ramd keeps no segment", SOON, || {
            Ok((kept().into_iter().flatten().count() == 0).then_some(()))
        })
    });
}

#[test]
fn a_former_primary_archives_wal_after_the_fork_only_if_it_takes_over_again() {
    let settings = "archive_mode = on\narchive_command = 'cp %p ../../archive/%f'";
    let options = Options { nodes: 2, witness: true, ..options(settings) };
    with(Cluster::form_with_table("after-fork", options), |cluster| {
        let (archive, _ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let old = cluster.node(1);
        old.change(&["pause", "--yes"])?;
        old.change(&["switchover", "--yes"])?;
        await_log(old, "no longer archives WAL")?;
        let segment = archive.join(value(old, "SELECT pg_walfile_name(pg_switch_wal() - 1)")?);
        old.await_output(&["restart", "1", "--in-place", "--dry-run"], "pgraftctl resume")?;
        old.change(&["restart", "1", "--yes"])?;
        holds_for("it is not archived", Duration::from_secs(1), || Ok(!segment.exists()))?;
        old.change(&["stop", "2", "--yes"])?;
        old.await_output(&["failover", "--to", "1", "--dry-run"], "its successors are lost")?;
        old.change(&["failover", "--to", "1", "--yes"])?;
        wait_for("the segment is archived", SOON, || Ok(segment.exists().then_some(())))
    });
}

#[test]
fn a_copy_of_the_primary_in_the_place_of_a_standby_adds_nothing_to_the_archive() {
    let settings = "archive_mode = on\n\
                    archive_command = 'test ! -f ../../archive/%f && cp %p ../../archive/%f'";
    with(Cluster::form_with_table("copy-archives", options(settings)), |cluster| {
        let (archive, _ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let (primary, standby) = (cluster.node(1), cluster.node(3));
        for is_backup in [true, false] {
            standby.change(&["stop", "3", "--yes"])?;
            standby.keeping_own_files(|standby| standby.base_backup(primary))?;
            fs::remove_file(standby.data().join("standby.signal")).expect("a signal file");
            if !is_backup {
                // Without these files, nothing shows that the directory is a copy.
                for file in ["backup_label", "pgraft.member"] {
                    fs::remove_file(standby.data().join(file)).expect(file);
                }
            }
            primary.session()?.run("INSERT INTO t VALUES (1)")?;
            standby.change(&["start", "3", "--yes"])?;
            await_streams(standby, primary)?;
            primary.await_healthy_cluster()?;
            equal(standby.ramd_did("clone", "\"ok"), (!is_backup).into(), "copies")?;
            let switch = "INSERT INTO t VALUES (2); SELECT pg_walfile_name(pg_switch_wal() - 1)";
            let last = archive.join(value(primary, switch)?);
            wait_for("the segment is archived", SOON, || Ok(last.exists().then_some(())))?;
            await_value(primary, "SELECT failed_count FROM pg_stat_archiver", "0")?;
            let kept = fs::read_dir(standby.ramd_state().join("unarchived/archive_status"));
            equal(kept.into_iter().flatten().count(), 0, "files that ramd would archive")?;
        }
        Ok(())
    });
}

#[test]
fn a_copy_of_the_primary_starts_as_a_standby_although_its_node_has_no_majority() {
    let settings = "archive_mode = on\narchive_command = 'cp %p ../../archive/%f'";
    with(Cluster::form_with_table("copy-alone", options(settings)), |cluster| {
        let archive = cluster.make_folder("archive")?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        cluster.node_mut(2).stop(Stop::Fast)?;
        cluster.node_mut(1).stop(Stop::Fast)?;
        let (primary, files) = (cluster.node(1).data(), || fs::read_dir(&archive).unwrap().count());
        let (before, copy) = (files(), cluster.node_mut(3));
        copy.keeping_own_files(|copy| {
            fs::remove_dir_all(copy.data()).expect("a data directory");
            copy.copy_of(&primary)
        })?;
        copy.start()?;
        await_value(copy, "SELECT pg_is_in_recovery()", "t")?;
        copy.stop(Stop::Fast)?;
        equal(files(), before, "files in the archive")?;
        cluster.start_all()?;
        let primary = cluster.node(cluster.await_primary(SOON)?);
        primary.session()?.run("INSERT INTO t VALUES (1)")?;
        await_value(cluster.node(3), "SELECT count(*) FROM t", "1")
    });
}

#[test]
fn a_repair_keeps_a_withheld_segment_that_is_in_the_history_of_the_primary() {
    let settings = "archive_mode = on\narchive_command = 'cp %p ../../archive/%f'";
    with(Cluster::form_with_table("withheld-needed", options(settings)), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let switch = "INSERT INTO t VALUES (1); SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let segment = value(cluster.node(1), switch)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (2)")?;
        await_value(cluster.node(2), "SELECT max(a) FROM t", "2")?;
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after(1)?;
        // As if the segment had been completed after an earlier failover.
        let mark = cluster.node(1).data().join(format!("pg_wal/archive_status/{segment}.ready"));
        fs::rename(&mark, mark.with_extension("withheld")).expect("a mark");
        let archived = cluster.make_folder("archive")?.join(segment);
        ramds[0] = cluster.node(1).start_ramd()?;
        wait_for("the segment is archived", SOON, || Ok(archived.exists().then_some(())))
    });
}

#[test]
fn a_switchover_and_the_exit_of_ramd_leave_no_part_of_a_segment_in_the_archive() {
    let settings = "archive_mode = on\narchive_command = 'test ! -f ../../archive/%f && \
                    (head -c 8M; sleep 2; cat) <%p >../../archive/%f'";
    with(Cluster::form_with_table("slow-copy", options(settings)), |cluster| {
        let (archive, mut ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let switch = "INSERT INTO t VALUES (1); SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let last = (0..4).try_fold(String::new(), |_, _| value(cluster.node(1), switch))?;
        cluster.node(1).change(&["switchover", "--yes"])?;
        wait_for("the last copy begins", SOON, || Ok(archive.join(&last).exists().then_some(())))?;
        ramds[0].terminate()?;
        wait_for("all segments are archived whole", SOON, || {
            let mut files = archive.read_dir().expect("a directory").flatten();
            let is_whole =
                files.all(|it| it.metadata().is_ok_and(|it| ![0, 8 << 20].contains(&it.len())));
            Ok(is_whole.then_some(()))
        })
    });
}

#[test]
fn the_wal_of_a_primary_that_was_made_a_standby_by_hand_is_archived() {
    let settings = "archive_mode = on\narchive_command = 'cp $PGDATA/%p ../../archive/%f'";
    with(Cluster::form_with_table("standby-by-hand", options(settings)), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let switch = "INSERT INTO t VALUES (1); SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let segment = value(cluster.node(1), switch)?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (2)")?;
        await_value(cluster.node(2), "SELECT max(a) FROM t", "2")?;
        cluster.kill_node(&mut ramds[0]);
        cluster.primary_after(1)?;
        let archived = cluster.make_folder("archive")?.join(segment);
        cluster.node(1).write_private("data/standby.signal", "")?;
        ramds[0] = cluster.node(1).start_ramd()?;
        wait_for("the segment is archived", SOON, || Ok(archived.exists().then_some(())))
    });
}

#[test]
fn a_stopped_primary_reports_its_unarchived_wal_also_after_its_removal() {
    let settings = "archive_mode = on\narchive_command = 'false'";
    with(Cluster::form_with_table("unarchived", options(settings)), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let old = cluster.node(1);
        old.session()?.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal()")?;
        old.change(&["stop", "1", "--yes"])?;
        let new = cluster.node(cluster.primary_after(1)?);
        new.await_output(&["doctor"], "the stopped server has not archived its WAL from")?;
        let text = new.change(&["remove", "1", "--yes"])?;
        expect(text.contains("WARNING: only node1 has WAL from"), || text.clone())?;
        old.await_output(&["status"], "only node1 has WAL from")?;
        let context = format!("ramd_config_file = {}\n", old.ramd_conf().display());
        let context = old.write_private("context", &context)?.display().to_string();
        let leave = ["leave", "--force", "--yes"];
        let (_, text) = old.pgraftctl_with(&[("PGRAFT_CONTEXT", &context)], &leave)?;
        let says = ["the archive lacks WAL", "It is down", "may accept writes, too"];
        expect(says.iter().all(|part| text.contains(part)), || text)
    });
}

#[test]
fn of_two_copies_at_once_one_is_refused_if_commits_need_a_standby() {
    let options = Options { pgraft: "synchronous_mode = quorum".into(), ..options("") };
    with(Cluster::form_with_table("two-copies", options), |cluster| {
        let ramds = cluster.start_healthy("copy_max_rate = 64kB")?;
        let (cluster, (done, outcomes)) = (&*cluster, std::sync::mpsc::channel());
        std::thread::scope(|scope| {
            // The end of the ramds ends the other command.
            let _ramds = ramds;
            for id in [2, 3] {
                let (node, done) = (cluster.node(id), done.clone());
                let reinit = move || node.pgraftctl(&["reinit", &id.to_string(), "--yes"]);
                scope.spawn(move || done.send(reinit()));
            }
            let (code, text) = outcomes.recv_timeout(SOON).expect("one command ends")?;
            expect(code == 1 && text.contains("commit"), || text.clone())?;
            Ok(cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?)
        })
    });
}

#[test]
fn a_standby_that_gets_a_new_copy_passes_its_wal_on_instead_of_being_promoted() {
    with(
        Cluster::form_with_table(
            "copy-passed-over",
            Options { pgraft: ASYNCHRONOUS.into(), ..options("") },
        ),
        |cluster| {
            let mut ramds = cluster.start_healthy("copy_max_rate = 64kB")?;
            let api = pgraft_cluster::api::Api::of(cluster.node(2));
            let begun = api.post("/api/v1/nodes/2/reinit?wait=false", "{}")?;
            expect(begun.status == 202, || begun.text.clone())?;
            let switchover = ["switchover", "--to", "2", "--dry-run"];
            cluster.node(3).await_output(&switchover, "impaired")?;
            pgraft_cluster::check::pause_sender(cluster.node(1), 3)?;
            cluster.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
            await_value(cluster.node(2), "SELECT count(*) FROM t", "1")?;
            cluster.kill_node(&mut ramds[0]);
            await_value(
                cluster.node(3),
                "SELECT count(*) FROM t WHERE NOT pg_is_in_recovery()",
                "1",
            )
        },
    );
}

#[test]
fn a_new_copy_without_the_wal_of_a_permanent_slot_is_reported_and_passed_over() {
    with(Cluster::form_with_table("slot-wal", options("")), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        primary.change(&["config", "set", "permanent_slots=tape"])?;
        let slot = "SELECT count(restart_lsn) FROM pg_replication_slots WHERE slot_name = 'tape'";
        cluster.nodes().iter().try_for_each(|node| await_value(node, slot, "1"))?;
        primary.change(&["reinit", "2", "--yes"])?;
        primary.await_healthy_cluster()?;
        let problem = "node2 lacks WAL that physical slot tape still needs";
        primary.await_output(&["doctor"], problem)?;
        let refusal = "would destroy WAL that physical slot tape still needs";
        primary.await_output(&["switchover", "--to", "2", "--yes"], refusal)?;
        primary.change(&["switchover", "--yes"])?;
        equal(cluster.await_primary(SOON)?, 3, "the next primary")
    });
}

#[test]
fn a_rewound_server_copies_the_failover_slots_at_once() {
    let settings = "wal_level = logical\nhot_standby_feedback = on\nsync_replication_slots = on";
    with(Cluster::form_with_table("slot-sync", options(settings)), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[0]);
        let (new, old) = (cluster.node(cluster.primary_after(1)?), cluster.node(1));
        ramds[0] = old.start_ramd()?;
        await_streams(old, new)?;
        let log = wait_for("the slots are copied", 2 * SOON, || {
            Ok(Some(old.log()).filter(|log| log.contains("slot sync worker started")))
        })?;
        expect(!log.contains("requires \"dbname\""), || "its first attempt has failed".into())
    });
}

#[test]
fn a_standby_with_an_empty_control_file_is_copied() {
    with(Cluster::form_with_table("no-control", options("")), |cluster| {
        cluster.node_mut(3).kill_all();
        let node = cluster.node(3);
        fs::write(node.data().join("global/pg_control"), "")
            .map_err(Failure::while_doing("write"))?;
        let _ramds = cluster.start_ramds("")?;
        await_did(node, "clone", "its control file is damaged")?;
        await_streams(node, cluster.node(1))?;
        equal(node.old_data().len(), 1, "previous data directories")
    });
}

#[test]
fn a_rewind_that_makes_no_progress_is_repeated() {
    repeats_rewind("stalled", "", "stall_timeout_seconds");
}

#[test]
fn a_rewind_is_repeated_sooner_if_it_waits_for_a_command() {
    repeats_rewind("stalled-command", "restore_command = 'false'", "hung_timeout_seconds");
}

fn repeats_rewind(name: &str, postgresql: &str, timeout: &str) {
    let options = Options { postgresql: postgresql.into(), ..options("") };
    with(Cluster::form_with_table(name, options), |cluster| {
        let programs = cluster.node(1).wrap_programs(|name, real, folder| {
            let once = format!("mkdir {}/once && sleep 600\n", folder.display());
            let hang = if name == "pg_rewind" { once.as_str() } else { "" };
            format!("{hang}exec {} \"$@\"\n", real.display())
        })?;
        cluster.node_mut(1).kill_all();
        let (new, old) = (cluster.node(cluster.primary_after(1)?), cluster.node(1));
        let bin = format!("postgresql_bin_directory = {}", programs.display());
        old.configure_ramd(&format!("{bin}\n{timeout} = 3"))?;
        let _ramd = old.start_ramd()?;
        await_did(old, "rewind", "pg_rewind made no progress")?;
        await_streams(old, new)?;
        equal(old.ramd_did("clone", ""), 0, "copies")
    });
}

#[test]
fn a_stand_in_that_reads_the_log_again_does_not_end_a_pause() {
    with(Cluster::form_with_table("pause-stays", options("")), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.node(1).change(&["pause"])?;
        let node = cluster.node(3);
        let is_paused = || node.ramd_state_file().replace(' ', "").contains("\"paused\":true");
        wait_for("ramd knows of the pause", SOON, || Ok(is_paused().then_some(())))?;
        ramds.iter().for_each(|ramd| Process { pid: ramd.pid() }.pause());
        ramds.iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let node = cluster.node(3);
        let _ramd = node.start_ramd()?;
        holds_for("the server stays down", Duration::from_secs(4), || {
            Ok(node.postmaster().is_none())
        })
    });
}

#[test]
fn only_a_damaged_slot_is_removed_before_a_start() {
    with(Cluster::form_with_table("damaged-slot", options("")), |cluster| {
        let (ramds, standby) = (cluster.start_healthy("")?, cluster.node(2));
        let slots =
            "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots";
        await_value(standby, slots, "pgraft_1 pgraft_3")?;
        standby.change(&["stop", "2", "--yes"])?;
        fs::write(standby.data().join("pg_replslot/pgraft_1/state"), "").expect("a file");
        standby.change(&["start", "2", "--yes"])?;
        await_value(standby, slots, "pgraft_1 pgraft_3")?;
        equal(ramds[1].log().matches("removed replication slot").count(), 1, "removed slots")
    });
}

#[test]
fn a_ramd_that_hangs_gets_no_command_that_it_would_execute_later() {
    with(Cluster::form("late-command", options("")), |cluster| {
        let ramds = cluster.start_healthy("")?;
        let ramd = Process { pid: ramds[1].pid() };
        ramd.pause();
        let answer = cluster.node(1).pgraftctl(&["stop", "node2", "--yes", "--timeout", "2"]);
        ramd.resume();
        let (code, text) = answer?;
        expect(code == 3 && !text.contains("the outcome is unknown"), || text.clone())?;
        holds_for("the server runs", Duration::from_secs(2), || {
            Ok(cluster.node(2).postmaster().is_some())
        })
    });
}

#[test]
fn the_group_can_read_all_files_after_a_rewind_and_a_copy() {
    with(Cluster::form_with_table("keeps-group", options("")), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        first.change(&["stop", "--all", "--yes"])?;
        for node in cluster.nodes() {
            assert!(
                Command::new("chmod")
                    .args(["-R", "g+rX"])
                    .arg(node.data())
                    .status()
                    .unwrap()
                    .success()
            );
        }
        first.change(&["start", "--all"])?;
        first.await_healthy_cluster()?;
        first.change(&["config", "set", "work_mem=5MB"])?;
        let old = cluster.await_primary(SOON)?;
        cluster.node_mut(old).kill_all();
        let (old, next) = (cluster.node(old), cluster.node(cluster.primary_after(old)?));
        await_streams(old, next)?;
        next.await_healthy_cluster()?;
        next.change(&["switchover", "--to", &old.id().to_string(), "--yes"])?;
        old.await_healthy_cluster()?;
        next.change(&["reinit", &next.id().to_string(), "--yes"])?;
        cluster.nodes().iter().try_for_each(|node| {
            let found = Command::new("find").arg(node.data()).args(["!", "-perm", "-040"]).output();
            equal(&*String::from_utf8_lossy(&found.unwrap().stdout), "", "the unreadable files")
        })
    });
}
