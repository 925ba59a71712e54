//! `pgraftctl site drill`.

use super::*;

const DRILL: &[&str] = &["site", "drill", "--yes"];
const END: &[&str] = &["site", "drill", "--end", "--yes"];

fn archived(site: &Site) -> Vec<String> {
    let files = std::fs::read_dir(site.cluster.folder().join("archive")).expect("an archive");
    files.map(|file| file.expect("a file").file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn a_drill_archives_nothing_and_is_given_up_although_both_sites_fail_over() {
    let options = Options { nodes: 2, postgresql: ARCHIVE.to_owned(), ..Options::default() };
    with_sites("drill-role", options, |east, west| {
        [&*west, &*east].iter().try_for_each(|it| it.cluster.make_folder("archive").map(drop))?;
        east.refuses(DRILL, "is not a standby site")?;
        west.has_done(END, "is not in a drill")?;
        west.first().change(DRILL)?;
        west.has_done(DRILL, "is in a drill")?;
        east.refuses(END, "is not in a drill")?;
        west.write(8)?;
        west.first().await_output(&["site", "status"], "site west: drill")?;
        west.refuses(FORCE, "site west is in a drill")?;
        for site in [&*west, &*east] {
            site.first().change(&["switchover", "--yes"])?;
        }
        west.write(9)?;
        let primary = west.cluster.node(west.cluster.await_primary(SOON)?);
        primary.session()?.run("SELECT pg_switch_wal()")?;
        await_value(
            primary,
            "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ 'ready'",
            "0",
        )?;
        east.write(1)?;
        west.has("8 9")?;
        west.first().change(END)?;
        west.has("1")?;
        [&*west, &*east].iter().try_for_each(|site| site.first().await_healthy_cluster())?;
        equal(archived(west), Vec::new(), "the archive of the drill")?;
        equal(west.cluster.nodes().iter().flat_map(Node::old_data).count(), 0, "copies")?;
        west.first().change(PROMOTE)?;
        west.write(2)?;
        east.has("1 2")?;
        wait_for("the site archives again", SOON, || Ok(archived(west).pop())).map(drop)
    });
}

#[test]
fn a_drill_holds_its_subscriptions_also_after_a_restart() {
    let postgresql = "wal_level = logical".to_owned();
    let outside = Options { preload: false, postgresql, ..alone() };
    with_sites("drill-held", alone(), |east, west| {
        let mut outside = Cluster::prepare("drill-held", outside)?;
        outside.start_all()?;
        let (mut publisher, mut own) = (outside.node(1).session()?, east.first().session()?);
        publisher.run("CREATE TABLE t AS SELECT 1 a; CREATE PUBLICATION p FOR TABLE t")?;
        let to = outside.conninfo();
        own.run(&format!("CREATE SUBSCRIPTION s CONNECTION '{to}' PUBLICATION p"))?;
        await_value(west.first(), "SELECT srsubstate FROM pg_subscription_rel", "r")?;
        west.first().change(DRILL)?;
        own.run("ALTER SUBSCRIPTION s DISABLE")?;
        await_value(outside.node(1), "SELECT bool_or(active) FROM pg_replication_slots", "f")?;
        publisher.run("INSERT INTO t VALUES (2)")?;
        west.kill(1);
        west.start(1)?;
        west.write(9)?;
        // Give west time to take the free slot. Its apply worker tries every five seconds.
        std::thread::sleep(Duration::from_secs(7));
        own.run("ALTER SUBSCRIPTION s ENABLE")?;
        east.has("1 2")?;
        west.first().change(END)?;
        west.has("1 2")?;
        west.first().await_healthy_cluster()?;
        west.first().change(PROMOTE)?;
        publisher.run("INSERT INTO t VALUES (3)")?;
        west.has("1 2 3")
    });
}

#[test]
fn the_writes_of_a_drill_do_not_become_real_if_the_other_site_is_lost() {
    with_sites("drill-lost", alone(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        west.first().change(DRILL)?;
        west.write(9)?;
        east.kill(1);
        let ended = west.first().change(END)?;
        expect(ended.contains("its writes stay until"), || ended.clone())?;
        west.first().await_output(FORCE, "still has the writes of a drill")?;
        east.start(1)?;
        west.has("1")?;
        west.first().await_healthy_cluster()?;
        west.first().change(PROMOTE).map(drop)
    });
}

#[test]
fn a_site_that_is_demoted_without_a_check_does_not_follow_the_drill() {
    with_sites("drill-followed", alone(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        west.first().change(DRILL)?;
        west.write(9)?;
        west.kill(1);
        east.first().change(&["site", "demote", "--force", "--yes"])?;
        west.start(1)?;
        west.write(8)?;
        await_log(east.first(), "this server has the writes of a drill")?;
        west.first().change(END)?;
        east.first().change(FORCE)?;
        east.write(2)?;
        east.has("1 2")?;
        west.has("1 2")
    });
}
