//! The WAL archive of a cluster gets all its WAL, and no other (docs/operations/backup.md).

use std::fs;
use std::path::Path;

use pgraft_cluster::check::{SOON, await_value, equal, expect};
use pgraft_cluster::{Cluster, Node, Options, Result, wait_for, with};

/// The command refuses to replace a file, and fails while the node has the file `slow`. Without a
/// `restore_command`, nothing tells ramd what the archive has.
const SETTINGS: &str = "archive_mode = on\nwal_keep_size = 0\narchive_command = \
    'test ! -f ../slow && test ! -f ../../archive/%f && cp %p ../../archive/%f'";

fn formed(name: &str, nodes: u32) -> Result<Cluster> {
    let options = Options { nodes, failover: true, postgresql: SETTINGS.into(), ..Options::calm() };
    Cluster::form_with_table(name, options)
}

/// Completes a segment, and returns its name.
fn complete(node: &Node) -> Result<String> {
    let mut session = node.session()?;
    session.run("INSERT INTO t VALUES (1)")?;
    Ok(session.value("SELECT pg_walfile_name(pg_switch_wal() - 1)")?.unwrap_or_default())
}

fn await_file(path: &Path) -> Result<()> {
    let what = format!("{path:?} exists");
    wait_for(&what, SOON, || Ok(path.exists().then_some(())))
}

fn leave(node: &Node) -> Result<String> {
    let context = format!("ramd_config_file = {}", node.ramd_conf().display());
    let context = node.write_private("ctl.conf", &context)?.display().to_string();
    let (code, text) = node.pgraftctl_with(&[("PGRAFT_CONTEXT", &context)], &["leave", "--yes"])?;
    expect(code == 0, || text.clone()).map(|()| text)
}

#[test]
fn a_reload_replaces_the_archive_command_by_a_library_and_back() {
    with(formed("archive-library", 1), |cluster| {
        let [of_command, of_library] = ["archive", "library"].map(|it| cluster.make_folder(it));
        let (of_command, of_library, node) = (of_command?, of_library?, cluster.node(1));
        // The postmaster restarts the archiver only when something wakes it, such as a login.
        let archives_to = |folder: &Path| {
            let file = folder.join(complete(node)?);
            wait_for("the segment is archived", SOON, || {
                node.session().map(|_| file.exists().then_some(()))
            })
        };
        archives_to(&of_command)?;
        let shown = "SELECT current_setting('archive_library') || \
                     left(current_setting('archive_command'), 4)";
        await_value(node, shown, "test")?;
        let mut session = node.session()?;
        session.run("LOAD 'basic_archive'")?;
        let directory = format!("SET basic_archive.archive_directory = '{}'", of_library.display());
        for change in
            [&directory, "SET archive_command = ''", "SET archive_library = basic_archive"]
        {
            session.run(&format!("ALTER SYSTEM {change}"))?;
        }
        node.reload();
        await_value(node, shown, "basic_archive")?;
        archives_to(&of_library)?;
        for name in ["archive_command", "archive_library"] {
            session.run(&format!("ALTER SYSTEM RESET {name}"))?;
        }
        node.reload();
        await_value(node, shown, "test")?;
        archives_to(&of_command)
    });
}

#[test]
fn the_next_primary_archives_what_a_lost_one_has_not() {
    with(formed("archive-inherited", 3), |cluster| {
        let (archive, mut ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let old = cluster.node(1);
        fs::write(old.place.folder.join("slow"), "").expect("a file");
        let late = [complete(old)?, complete(old)?];
        complete(old)?;
        old.session()?.run("CHECKPOINT")?;
        let copy = |node: &Node, name: &str| {
            node.ramd_state().join(format!("inherited/archive_status/{name}.ready"))
        };
        for standby in &cluster.nodes()[1..] {
            await_file(&copy(standby, &late[1]))?;
        }
        wait_for("a restartpoint removes the segments", SOON, || {
            old.session()?.run("INSERT INTO t VALUES (1); CHECKPOINT")?;
            let lacks = |node: &Node| {
                let _ = node.session().map(|mut session| session.run("CHECKPOINT"));
                !node.data().join("pg_wal").join(&late[1]).exists()
            };
            Ok(cluster.nodes()[1..].iter().all(lacks).then_some(()))
        })?;
        // The primary archives the first segment in its last moment.
        let wal = old.data().join("pg_wal");
        fs::copy(wal.join(&late[0]), archive.join(&late[0])).expect("a copy");
        fs::remove_file(wal.join(format!("archive_status/{}.ready", late[0]))).expect("a mark");
        cluster.kill_node(&mut ramds[0]);
        let (new, old) = (cluster.node(cluster.primary_after(1)?), cluster.node(1));
        await_file(&archive.join(&late[1]))?;
        wait_for("no node keeps a copy", SOON, || {
            await_file(&archive.join(complete(new)?))?;
            let is_kept = |node: &Node| late.iter().any(|name| copy(node, name).exists());
            std::thread::sleep(std::time::Duration::from_millis(500));
            Ok((!cluster.nodes().iter().any(is_kept)).then_some(()))
        })?;
        await_value(new, "SELECT failed_count FROM pg_stat_archiver", "0")?;
        let read = |folder: &Path| fs::read(folder.join(&late[1])).ok();
        expect(read(&archive) == read(&wal), || "the segment differs".to_owned())?;

        println!("-- the former primary returns, and its command refuses the segments");
        fs::remove_file(old.place.folder.join("slow")).expect("a file");
        ramds[0] = old.start_ramd()?;
        wait_for("it drops its copy", SOON, || {
            Ok((old.ramd_did("archive", &late[1]) > 0).then_some(()))
        })
    });
}

#[test]
fn only_the_last_member_goes_on_archiving_after_it_has_left() {
    with(formed("archive-left", 2), |cluster| {
        let (archive, _ramds) = (cluster.make_folder("archive")?, cluster.start_healthy("")?);
        let (last, standby) = (cluster.node(1), cluster.node(2));
        let text = leave(standby)?;
        expect(text.contains("Archiving is off"), || text)?;
        standby.session()?.run("SELECT pg_promote()")?;
        let done = format!("pg_wal/archive_status/{}.done", complete(standby)?);
        await_file(&standby.data().join(done))?;
        let mut names = fs::read_dir(&archive).expect("an archive").flatten();
        let foreign = names.find(|it| it.file_name().to_string_lossy().starts_with("00000002"));
        equal(foreign.map(|it| it.file_name()), None, "a file of the standby")?;

        let text = leave(last)?;
        expect(!text.contains("Archiving is off"), || text)?;
        await_file(&archive.join(complete(last)?))
    });
}
