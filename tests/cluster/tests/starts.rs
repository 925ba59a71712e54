//! ramd removes what keeps a server from starting, and does not blame data that is intact.

use std::fs::File;

use pgraft_cluster::check::{REPAIRED, equal};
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
