//! ramd removes what keeps a server from starting, and does not blame data that is intact.

use std::fs::File;

use pgraft_cluster::check::{REPAIRED, await_did, await_value, equal};
use pgraft_cluster::{Cluster, Options, Result, Stop, wait_for, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

#[test]
fn a_server_starts_after_a_volume_manager_has_let_the_group_write() {
    with(formed("starts-modes"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[2]);
        let node = cluster.node(3);
        for dir in [node.data(), node.raft(), node.ramd_state()] {
            node.account.run("/bin/chmod", &["-R", "g+rwX", &dir.to_string_lossy()])?;
        }
        ramds[2] = node.start_ramd()?;
        cluster.node(1).await_healthy_cluster()
    });
}

#[test]
fn a_standby_that_lacks_a_library_is_not_repaired_whatever_files_pg_wal_lists_first() {
    with(formed("starts-intact"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        ramds[2].kill();
        let libraries = "ALTER SYSTEM SET shared_preload_libraries = pgraft, missing";
        cluster.node(3).session()?.run(libraries)?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        let node = cluster.node(3);
        // A checkpoint prepares such segments of zeros.
        for number in 0x80..0xC0 {
            let file = node.data().join(format!("pg_wal/0000000100000000{number:08X}"));
            node.account.write_file(&file, "")?;
            File::options().write(true).open(file).unwrap().set_len(16 << 20).unwrap();
        }
        ramds[2] = node.start_ramd()?;
        wait_for("several starts have failed", REPAIRED, || {
            let log = std::fs::read_to_string(node.log_file()).unwrap_or_default();
            Ok((log.matches("could not access file").count() >= 3).then_some(()))
        })?;
        equal(["rewind", "clone"].map(|it| node.ramd_did(it, "")), [0, 0], "repairs")
    });
}

#[test]
fn a_node_starts_although_a_power_cut_has_emptied_its_small_files() {
    with(formed("starts-empty"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[2]);
        let node = cluster.node(3);
        let of_server = ["postmaster.pid", "postmaster.opts", "pgraft.state", "pgraft.failure"];
        let of_ramd = std::fs::read_dir(node.ramd_state()).unwrap().map(|it| it.unwrap().path());
        let of_socket = node.place.folder.join(format!(".s.PGSQL.{}.lock", node.place.pg_port));
        let of_server = of_server.map(|name| node.data().join(name));
        for file in of_server.into_iter().chain(of_ramd).chain([of_socket]) {
            if !file.is_dir() {
                node.account.write_file(&file, "")?;
            }
        }
        ramds[2] = node.start_ramd()?;
        cluster.node(1).await_healthy_cluster()?;
        equal(["rewind", "clone"].map(|it| node.ramd_did(it, "")), [0, 0], "repairs")
    });
}

#[test]
fn a_former_primary_is_rewound_whatever_wal_keep_size_is() {
    let postgresql = "wal_keep_size = 0".to_owned();
    let options = Options { failover: true, postgresql, ..Options::default() };
    with(Cluster::form_with_table("starts-kept-wal", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        for crashes in [true, false] {
            let old = cluster.await_primary(REPAIRED)?;
            let mut session = cluster.node(old).session()?;
            // The last checkpoint lies several segments before the fork.
            session.run("CHECKPOINT")?;
            for _ in 0..4 {
                session.run("INSERT INTO t VALUES (1); SELECT pg_switch_wal()")?;
            }
            let is_passed = "SELECT bool_and(restart_lsn >= pg_current_wal_lsn()) \
                             FROM pg_replication_slots WHERE active";
            await_value(cluster.node(old), is_passed, "t")?;
            if crashes {
                cluster.kill_node(&mut ramds[old as usize - 1]);
                cluster.primary_after(old)?;
                ramds[old as usize - 1] = cluster.node(old).start_ramd()?;
            } else {
                ramds[old as usize - 1].kill();
                cluster.node(old % 3 + 1).change(&["switchover", "--yes"])?;
                session = cluster.node(old).session()?;
                session.run("CHECKPOINT")?;
                ramds[old as usize - 1] = cluster.node(old).start_ramd()?;
            }
            await_did(cluster.node(old), "rewind", "")?;
            cluster.node(old).await_healthy_cluster()?;
            equal(cluster.node(old).ramd_did("clone", ""), 0, "copies")?;
        }
        Ok(())
    });
}

#[test]
fn a_data_directory_that_is_a_mount_point_is_replaced_by_a_copy() {
    with(formed("starts-mount"), |cluster| {
        cluster.node_mut(3).stop(Stop::Fast)?;
        let node = cluster.node(3);
        let _disk = cluster.small_disk_at(3, &node.data(), 4000)?;
        let _ramds = cluster.start_healthy("")?;
        node.change(&["reinit", "3", "--yes"])?;
        cluster.node(1).session()?.run("INSERT INTO t VALUES (7)")?;
        await_value(node, "SELECT max(a) FROM t", "7")?;
        node.change(&["switchover", "--to", "3", "--yes"])?;
        node.change(&["reinit", "1", "--yes"])?;
        node.await_output(&["doctor"], "No problems found")
    });
}

#[test]
fn a_server_starts_although_another_program_of_its_user_has_got_its_pid() {
    with(formed("starts-pid"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        cluster.kill_node(&mut ramds[2]);
        let node = cluster.node(3);
        // Nobody can look into a process whose program is unreadable. The same is true of one that
        // has changed its user, such as PgBouncer.
        let program = node.place.folder.join("pooler").display().to_string();
        node.account.run("/usr/bin/install", &["-m", "111", "/bin/sleep", &program])?;
        let file = node.data().join("postmaster.pid");
        let text = std::fs::read_to_string(&file).unwrap();
        let (_, rest) = text.split_once('\n').unwrap();
        let mut other = node.account.command(&program).arg("120").spawn().unwrap();
        let outcome = node.account.write_file(&file, &format!("{}\n{rest}", other.id()));
        let outcome = outcome.and_then(|()| {
            ramds[2] = node.start_ramd()?;
            cluster.node(1).await_healthy_cluster()
        });
        other.kill().unwrap();
        other.wait().unwrap();
        outcome
    });
}
