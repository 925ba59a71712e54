//! A cluster that follows another one (docs/operations/second-site.md).

mod addresses;
mod drill;
mod obstacles;
mod returns;

use std::time::{Duration, Instant};

use pgraft_cluster::api::Api;
use pgraft_cluster::chaos::ARCHIVE;
use pgraft_cluster::check::{SOON, await_did, await_value, await_version, equal, expect};
use pgraft_cluster::check::{await_log, await_trouble, lock_catalog, others, pause_sender};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{
    Cluster, Failure, Node, Options, Pgbouncer, Process, Ramd, Result, repetitions, wait_for, with,
};

const ROWS: &str = "SELECT concat(string_agg(a::text, ' ' ORDER BY a)) FROM t";
const PROMOTE: &[&str] = &["site", "promote", "--yes"];
const FORCE: &[&str] = &["site", "promote", "--force", "--yes"];

struct Site<'a> {
    cluster: &'a mut Cluster,
    ramds: Vec<Ramd>,
}

impl Site<'_> {
    fn first(&self) -> &Node {
        self.cluster.running().next().expect("a server runs")
    }

    fn write(&self, row: u32) -> Result<()> {
        let primary = self.cluster.node(self.cluster.await_primary(SOON)?);
        Ok(primary.session()?.run(&format!("INSERT INTO t VALUES ({row})"))?)
    }

    /// Waits until the servers of all machines that run have these rows.
    fn has(&mut self, rows: &str) -> Result<()> {
        for ramd in &mut self.ramds {
            if ramd.is_running() {
                wait_for(rows, 2 * SOON, || {
                    await_value(self.cluster.node(ramd.id), ROWS, rows).map(Some)
                })?;
            }
        }
        Ok(())
    }

    fn kill(&mut self, id: u32) {
        self.cluster.kill_node(&mut self.ramds[id as usize - 1]);
    }

    fn start(&mut self, id: u32) -> Result<()> {
        self.cluster.node(id).start_ramd().map(|ramd| self.ramds[id as usize - 1] = ramd)
    }

    fn did(&self, action: &str) -> usize {
        self.cluster.nodes().iter().map(|node| node.ramd_did(action, "")).sum()
    }

    fn leader(&self) -> Result<u32> {
        let leads = |node: &&Node| {
            Api::of(node).get("/standby-leader").is_ok_and(|answer| answer.status == 200)
        };
        wait_for("a site leader", SOON, || Ok(self.cluster.running().find(leads).map(Node::id)))
    }

    /// The command succeeds without a change.
    fn has_done(&self, arguments: &[&str], why: &str) -> Result<()> {
        let (status, text) = self.first().pgraftctl(&[arguments, &["--json"]].concat())?;
        let is_unchanged = text.replace(' ', "").contains("\"changed\":false");
        let has_done = status == 0 && is_unchanged && text.contains(why);
        expect(has_done, || format!("{arguments:?}: {status}: {text}"))
    }

    fn refuses(&self, arguments: &[&str], why: &str) -> Result<()> {
        let (status, text) = self.first().pgraftctl(arguments)?;
        expect(status == 1 && text.contains(why), || format!("{arguments:?}: {status}: {text}"))
    }
}

/// Runs a test with the primary site `ram_cluster` and the standby site `west`.
fn with_sites(name: &str, options: Options, test: impl FnOnce(&mut Site, &mut Site) -> Result<()>) {
    let options = Options { failover: true, ..options };
    with(Cluster::form_with_table(&format!("{name}-east"), options.clone()), |east| {
        let mut east = Site { ramds: east.start_healthy("")?, cluster: east };
        // All test servers begin with the same files.
        Cluster::prepare(&format!("{name}-west"), options)?.run(|west| {
            for node in west.nodes() {
                node.follow(east.first())?;
                node.write_pgraft_conf(&node.pgraft_conf_with(&[("raft_cluster_id", "west")])?)?;
            }
            west.start_all()?;
            for node in west.nodes() {
                await_value(
                    node,
                    "SELECT pgraft_init() IS NOT NULL AND pgraft_start() IS NOT NULL",
                    "t",
                )?;
            }
            let mut west = Site { ramds: west.start_ramds("")?, cluster: west };
            west.cluster.nodes().iter().try_for_each(await_version)?;
            west.first().await_output(&["status"], "no server has been named")?;
            let server = east.cluster.nodes().last().unwrap().pg_address();
            west.first().change(&["site", "demote", "--follow", &server, "--yes"])?;
            west.first().await_healthy_cluster()?;
            test(&mut east, &mut west)
        })
    });
}

fn alone() -> Options {
    Options { nodes: 1, ..Options::default() }
}

#[test]
fn a_manual_promotion_is_refused_at_both_sites() {
    with_sites("ignored", Options::default(), |east, west| {
        let leader = west.leader()?;
        for node in
            [east.cluster.node(2), west.cluster.node(leader), west.cluster.node(leader % 3 + 1)]
        {
            let answer = format!("{:?}", node.session()?.run("SELECT pg_promote(true, 1)"));
            expect(answer.contains("the cluster chooses its primary"), || answer.clone())?;
        }
        east.write(1)?;
        west.has("1")?;
        west.first().change(PROMOTE)?;
        west.write(2)?;
        east.has("1 2")
    });
}

#[test]
fn each_site_fails_over_by_itself_and_one_server_follows_the_other() {
    with_sites("follows", Options::default(), |east, west| {
        let senders = "SELECT string_agg(application_name, ' ' ORDER BY application_name) \
                       FROM pg_stat_replication";
        await_value(east.first(), senders, "pgraft_2 pgraft_3 pgraft_site")?;
        west.first().await_output(
            &["site", "status"],
            "site ram_cluster: primary, by streaming, lag 0 s",
        )?;
        let metrics = Api::of(west.first()).get("/metrics")?.text;
        for name in ["standby 1", "problem 0", "lag_bytes ", "lag_seconds "] {
            expect(metrics.contains(&format!("\nramd_site_{name}")), || metrics.clone())?;
        }
        let end = east.first().session()?.value("SELECT pg_switch_wal()")?.unwrap();
        east.write(1)?;
        let kept = format!(
            "SELECT restart_lsn > '{end}' FROM pg_replication_slots WHERE slot_name ~ 'site'"
        );
        await_value(east.cluster.node(3), &kept, "t")?;

        let old = west.leader()?;
        for (path, status) in [("/leader", 200), ("/primary", 503), ("/replica", 503)] {
            let answer = Api::of(west.cluster.node(old)).get(path)?;
            expect(answer.status == status, || format!("{path}: {}", answer.text))?;
        }
        west.first().change(&["switchover", "--yes"])?;
        let leader = west.leader()?;
        expect(leader != old, || "the leader is the same".to_owned())?;
        west.kill(leader);
        east.write(2)?;
        west.has("1 2")?;
        west.start(leader)?;
        east.first().change(&["switchover", "--to=2", "--yes"])?;
        east.write(3)?;
        west.has("1 2 3")?;
        east.has("1 2 3")?;
        east.kill(2);
        east.write(4)?;
        west.has("1 2 3 4")?;
        west.first().change(&["reinit", &(west.leader()? % 3 + 1).to_string(), "--yes"])?;
        west.first().await_healthy_cluster()
    });
}

#[test]
fn a_planned_move_loses_nothing_and_needs_no_rewind() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    with_sites("planned", Options { pgraft, ..Options::default() }, |east, west| {
        east.has_done(PROMOTE, "is the primary site already")?;
        let pace = Pace {
            pause: Duration::from_millis(20),
            pause_after_failure: Duration::from_millis(100),
        };
        let mut writers = Writers::start(east.cluster, east.first(), &[Kind::Insert], pace)?;
        west.cluster.nodes().iter().for_each(|node| writers.add(node, Kind::Insert, pace));
        writers.ledger().await_commit(1, SOON)?;
        for (from, to) in [(east.first(), &*west.cluster), (west.first(), &*east.cluster)] {
            let said = to.node(2).change(PROMOTE)?;
            expect(said.contains("nothing is lost"), || said.clone())?;
            writers.ledger().await_commit(to.await_primary(SOON)?, SOON)?;
            from.await_healthy_cluster()?;
            to.node(1).await_output(&["status"], "every commit is on")?;
        }
        let ledger = writers.stop()?;
        let pause =
            ledger.acks().windows(2).map(|pair| pair[1].acked_ns.abs_diff(pair[0].acked_ns)).max();
        // Less than the limit of a wait for WAL.
        expect(pause < Some(15_000_000_000), || format!("no commit for {pause:?} ns"))?;
        let verdict = ledger.compare(east.cluster.node(east.cluster.await_primary(SOON)?))?;
        expect(verdict.is_one_history() && verdict.lost.is_empty(), || format!("{verdict:?}"))?;
        equal(east.did("rewind") + west.did("rewind"), 0, "rewinds")
    });
}

#[test]
fn a_lost_site_returns_as_the_standby_without_accepting_a_write() {
    with_sites("lost", Options::default(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        let sql = "SELECT pid FROM pg_stat_replication WHERE application_name = 'pgraft_site'";
        Process { pid: east.first().session()?.value(sql)?.unwrap().parse().unwrap() }.pause();
        east.write(2)?;
        east.has("1 2")?;
        west.first().await_output(&["site", "status"], "lag 2 s")?;
        [3, 2, 1].into_iter().for_each(|id| east.kill(id));
        west.refuses(PROMOTE, " bytes) is lost; the last commit here is from 20")?;
        west.first().change(FORCE)?;
        west.write(3)?;

        (1..=2).try_for_each(|id| east.start(id))?;
        wait_for("the east is a standby site", SOON, || {
            assert!(!east.cluster.running().any(Node::is_open_primary), "both sites accept writes");
            Ok((east.did("restart") > 0).then_some(()))
        })?;
        wait_for("the east follows", 2 * SOON, || {
            let is_whole = |id| !east.cluster.node(id).ramd_state_file().contains("rewinding");
            assert!([1, 2, 1].into_iter().any(is_whole), "no server of the site could start");
            Ok((east.did("rewind") >= 2).then_some(()))
        })?;
        east.has("1 3")?;
        east.start(3)?;
        east.has("1 3")?;
        await_did(east.cluster.node(3), "rewind", "ok, from node")?;
        await_did(east.cluster.node(1), "save_wal", "1 transactions in postgres: public.t")?;
        east.first().await_healthy_cluster()?;
        equal(east.did("clone"), 0, "copies")
    });
}

#[test]
fn the_primary_site_is_recovered_only_if_the_other_one_says_that_it_follows() {
    with_sites("recover", Options { nodes: 2, ..Options::default() }, |east, west| {
        let recover = ["recover", "--give-up", "1", "--yes"];
        east.kill(1);
        wait_for("the dry run passes", SOON, || {
            let (code, _) = east.first().pgraftctl(&["recover", "--give-up", "1", "--dry-run"])?;
            Ok((code == 0).then_some(()))
        })?;
        // The remaining server of that site cannot know whether the lost one has promoted it.
        west.kill(1);
        east.first().await_output(&["recover"], "both sites accept writes")?;
        east.refuses(&recover, "site west does not confirm that it is the standby site")?;
        let error = east.first().session()?.error("SELECT pgraft_recover('{1}')")?;
        expect(error.to_string().contains("may have been promoted"), || error.to_string())?;
        east.first().change(&[&recover[..], &["--force"]].concat())?;
        east.write(1)
    });
}

#[test]
fn a_site_without_its_log_learns_of_a_promotion_when_it_is_recovered() {
    with_sites("no-log", alone(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        wait_for("the copy of the state names the other site", SOON, || {
            let copy = std::fs::read_to_string(east.first().data().join("pgraft.state"));
            // "west" in hexadecimal digits
            Ok(copy.is_ok_and(|text| text.contains("77657374")).then_some(()))
        })?;
        east.kill(1);
        std::fs::remove_dir_all(east.cluster.node(1).raft()).expect("a directory");
        west.first().change(FORCE)?;
        west.write(2)?;
        east.start(1)?;
        east.cluster.node(1).await_output(&["status"], "\"pgraftctl recover\" shows")?;
        east.cluster.node(1).await_output(&["recover", "--dry-run"], "This is a standby site")?;
        east.cluster.node(1).change(&["recover", "--yes"])?;
        east.has("1 2")
    });
}

#[test]
fn a_recovered_standby_site_does_not_claim_to_have_all_commits() {
    with_sites("unaware", Options { nodes: 2, ..Options::default() }, |east, west| {
        east.first().change(&["site", "demote", "--yes"])?;
        // The survivor cannot know whether the lost node has promoted the site.
        west.kill(1);
        west.first().await_output(&["recover"], "add --give-up node1")?;
        west.first().change(&["recover", "--give-up", "1", "--yes"])?;
        west.refuses(PROMOTE, "any commits that no running server has are lost")?;
        west.first().change(FORCE)?;
        west.write(1)?;
        east.has("1")
    });
}

#[test]
fn lost_commits_are_saved_although_their_site_has_begun_another_timeline() {
    with_sites("two-timelines", Options { nodes: 2, ..Options::default() }, |east, west| {
        east.write(1)?;
        west.has("1")?;
        [2, 1].into_iter().for_each(|id| west.kill(id));
        east.write(2)?;
        east.first().session()?.run("SELECT pg_switch_wal()")?;
        east.first().change(&["switchover", "--yes"])?;
        east.has("1 2")?;
        // The control files now have the new timeline.
        [2, 1]
            .into_iter()
            .try_for_each(|id| await_value(east.cluster.node(id), "CHECKPOINT; SELECT 1", "1"))?;
        [2, 1].into_iter().for_each(|id| east.kill(id));
        (1..=2).try_for_each(|id| west.start(id))?;
        west.leader()?;
        west.first().change(FORCE)?;
        west.write(3)?;
        (1..=2).try_for_each(|id| east.start(id))?;
        east.has("1 3")?;
        await_did(east.cluster.node(2), "save_wal", "1 transactions in postgres: public.t")
    });
}

#[test]
fn a_site_that_was_frozen_stops_its_writes_when_it_continues() {
    with_sites("cut", alone(), |east, west| {
        let ramd = Process { pid: east.ramds[0].pid() };
        ramd.pause();
        east.first().pause();
        west.first().change(FORCE)?;
        west.write(1)?;
        east.first().resume();
        ramd.resume();
        wait_for("the east stops", Duration::from_secs(5), || {
            Ok((!east.cluster.node(1).is_open_primary()).then_some(()))
        })?;
        east.has("1")
    });
}

/// The operators take a forced promotion back by switching the west off. Later they start it.
#[test]
fn commits_after_the_promotion_of_the_other_site_are_undone_only_by_force() {
    with_sites("later", alone(), |east, west| {
        east.kill(1);
        west.first().change(FORCE)?;
        west.write(1)?;
        west.kill(1);
        east.start(1)?;
        east.write(2)?;
        west.start(1)?;
        let node = east.cluster.node(1);
        node.await_output(&["status"], "has commits from after the promotion of the other site")?;
        await_value(node, ROWS, "2")?;
        west.first().await_output(&["site", "status"], "does not follow the primary site")?;
        node.change(&["site", "demote", "--force", "--yes"])?;
        east.has("1")
    });
}

#[test]
fn a_move_in_quorum_mode_keeps_its_promise_while_the_standbys_lack_the_commits() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    with_sites("promise", Options { pgraft, ..Options::default() }, |east, west| {
        let leader = west.leader()?;
        for standby in others(leader) {
            pause_sender(west.cluster.node(leader), standby)?;
        }
        east.write(1)?;
        west.first().await_output(&["status"], "is connected, but receives no WAL")?;
        let dry_run = ["site", "promote", "--dry-run"];
        west.first().await_output(&dry_run, "too few synchronous standbys")?;
        let text = west.cluster.node(leader).change(FORCE)?;
        expect(text.contains("nothing is lost"), || text)?;
        await_value(west.cluster.node(leader), "SELECT pg_is_in_recovery()", "f")?;
        west.kill(leader);
        await_trouble(west.first(), "no synchronous standby")?;
        west.start(leader)?;
        west.write(2)?;
        west.has("1 2")
    });
}

#[test]
fn the_writes_do_not_move_to_a_site_that_could_not_commit() {
    let pgraft = "synchronous_mode = quorum".to_owned();
    with_sites("unable", Options { nodes: 2, pgraft, ..Options::default() }, |east, west| {
        let id = west.leader()?;
        let (leader, standby) = (west.cluster.node(id), (3 - id).to_string());
        leader.change(&["stop", &standby, "--yes"])?;
        leader.await_output(&["doctor"], "would have too few synchronous standbys")?;
        let (status, text) = leader.pgraftctl(PROMOTE)?;
        expect(status == 1 && text.contains("too few synchronous standbys"), || text)?;
        leader.change(&["start", &standby, "--yes"])?;
        leader.await_healthy_cluster()?;
        east.cluster.node(2).reject_replication()?;
        let problem = format!("cannot connect to {} at site", east.cluster.node(2).pg_address());
        leader.await_output(&["doctor"], &problem)?;
        east.cluster.node(2).accept_replication()?;
        leader.change(&["node", &standby, "--failover-priority", "0"])?;
        leader.await_output(&["doctor"], "the roles let no other server replace it")?;
        let set_read_only = |site: &Site| {
            let mut session = site.cluster.node(site.cluster.leader()?.0).session()?;
            session.run("ALTER SYSTEM SET default_transaction_read_only = on")?;
            Ok::<_, Failure>(session.run("SELECT pg_reload_conf()")?)
        };
        set_read_only(west)?;
        leader.await_output(&["site", "promote", "--dry-run"], "would be read-only")?;
        east.write(1)?;
        set_read_only(east)?;
        leader.await_output(&["site", "promote", "--dry-run"], "without data loss")
    });
}

#[test]
fn the_writes_do_not_move_to_a_site_that_lacks_its_named_standby() {
    with_sites("named", alone(), |_, west| {
        let mut session = west.first().session()?;
        session.run("ALTER SYSTEM SET synchronous_standby_names = '*'")?;
        session.run("SELECT pg_reload_conf()")?;
        west.first().await_output(&["doctor"], "in its synchronous_standby_names")?;
        west.refuses(PROMOTE, "no client could commit")
    });
}

#[test]
fn a_site_is_promoted_although_only_its_returned_primary_has_the_last_wal() {
    with_sites("last-wal", Options::default(), |east, west| {
        let receivers = |node: &Node| {
            let all = node.processes().into_iter();
            Vec::from_iter(all.filter(|process| process.title().contains(" walreceiver")))
        };
        let paused = Vec::from_iter(
            [&*east, &*west]
                .into_iter()
                .flat_map(|site| site.cluster.running().flat_map(receivers)),
        );
        paused.iter().for_each(|receiver| receiver.pause());
        east.write(1)?;
        // Standbys that hang do not delay the demotion for long.
        let began = Instant::now();
        east.first().change(&["site", "demote", "--yes"])?;
        expect(began.elapsed() < SOON, || format!("it took {:?}", began.elapsed()))?;
        east.kill(1);
        // The end of a receiver restarts its server, which loses what is on its way.
        paused.into_iter().for_each(Process::kill);
        east.leader()?;
        east.start(1)?;
        east.has("1")?;
        wait_for("a promotion", 2 * SOON, || west.first().change(PROMOTE).map(Some))?;
        west.has("1")
    });
}

#[test]
fn after_a_drill_the_site_follows_the_next_timeline_and_can_be_promoted() {
    // The title of the startup process does not tell ramd the timeline of the drill.
    let postgresql = "update_process_title = off".to_owned();
    with_sites("drill", Options { nodes: 2, postgresql, ..Options::default() }, |east, west| {
        for site in [&*west, &*east] {
            site.first().change(&["site", "detach", "--yes"])?;
        }
        west.first().change(FORCE)?;
        // The servers confirm more WAL than east will have at the move.
        west.first().change(&["config", "set", "synchronous_mode=quorum", "--yes"])?;
        for _ in 0..2 {
            west.write(8)?;
            let primary = west.cluster.node(west.cluster.await_primary(SOON)?);
            primary.session()?.run("SELECT pg_switch_wal()")?;
        }
        west.write(9)?;
        east.write(1)?;
        let server = east.first().pg_address();
        west.first().change(&["site", "demote", "--follow", &server, "--force", "--yes"])?;
        west.has("1")?;
        let histories = "SELECT count(*) FROM pg_ls_waldir() WHERE name ~ 'history'";
        west.cluster.nodes().iter().try_for_each(|node| await_value(node, histories, "0"))?;
        east.first().change(&["switchover", "--yes"])?;
        east.write(2)?;
        // An archive of west would have placeholders for the timelines below that of the drill.
        await_value(east.first(), "SELECT pgraft_last_timeline() > 30", "t")?;
        west.has("1 2")?;
        east.first().await_healthy_cluster()?;
        west.first().await_healthy_cluster()?;
        west.first().change(PROMOTE)?;
        west.write(3)?;
        west.has("1 2 3")
    });
}

/// The server has the history file of a drill, but none of its WAL.
#[test]
fn a_site_gives_up_a_target_timeline_that_the_other_one_lacks() {
    let postgresql = "update_process_title = off".to_owned();
    with_sites("drill-target", Options { postgresql, ..alone() }, |east, west| {
        let node = west.first();
        node.change(&["site", "detach", "--yes"])?;
        await_value(node, "SHOW primary_conninfo", "")?;
        let has_ended = "SELECT pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn() \
                         AND NOT EXISTS (TABLE pg_stat_wal_receiver)";
        await_value(node, has_ended, "t")?;
        let end = node.session()?.value("SELECT pg_last_wal_replay_lsn()")?.unwrap_or_default();
        let history = node.data().join("pg_wal/00000002.history");
        node.account.write_file(&history, &format!("1\t{end}\tdrill\n"))?;
        await_log(node, "new target timeline is 2")?;
        node.change(&["site", "demote", "--follow", &east.first().pg_address(), "--yes"])?;
        east.write(1)?;
        west.has("1")
    });
}

#[test]
fn a_follower_finds_all_nodes_from_one_of_each_site() {
    with_sites("follower", Options { nodes: 2, ..Options::default() }, |east, west| {
        let pool = Pgbouncer::start(east.cluster, 0, "")?;
        let mut set_up = pool.command();
        set_up.args(["--set-up", "postgres", "--url", &east.first().api_url()]);
        wait_for("a warning about the other site", SOON, || {
            let said = set_up.output().expect("pgraftctl runs").stdout;
            Ok(String::from_utf8_lossy(&said).contains("a move to site west").then_some(()))
        })?;
        pool.set_up(&[east.first().api_url(), west.first().api_url()])?;
        let file = pool.ini.with_extension("ini.pgraft").join("pgraftctl.conf");
        let urls = std::fs::read_to_string(file).expect("the addresses");
        let mut nodes = east.cluster.nodes().iter().chain(west.cluster.nodes());
        expect(nodes.all(|node| urls.contains(&node.api_url())), || urls.clone())
    });
}

/// In the drill, a query marks the row of the open transaction as aborted, without WAL.
#[test]
fn a_drill_does_not_hide_the_rows_of_a_long_transaction() {
    with_sites("drill-hints", alone(), |east, west| {
        let mut open = east.first().session()?;
        open.run("BEGIN; INSERT INTO t VALUES (1)")?;
        east.first().session()?.run("CHECKPOINT; CREATE TABLE later ()")?;
        await_value(west.first(), "SELECT count(*) FROM later", "0")?;
        for site in [&*west, &*east] {
            site.first().change(&["site", "detach", "--yes"])?;
        }
        west.first().change(FORCE)?;
        west.has("")?;
        open.run("COMMIT")?;
        let server = east.first().pg_address();
        west.first().change(&["site", "demote", "--follow", &server, "--force", "--yes"])?;
        west.has("1")?;
        await_did(west.first(), "rewind", "hint bits")
    });
}

/// In the drill, a query marks the index entries of the deleted rows as dead, without WAL.
#[test]
fn a_drill_leaves_no_dead_index_entries() {
    with_sites("drill-index", alone(), |east, west| {
        let mut session = east.first().session()?;
        session
            .run("CREATE TABLE u AS SELECT generate_series(1, 200000) a; CREATE INDEX ON u (a)")?;
        session.run("CHECKPOINT; CREATE TABLE later ()")?;
        await_value(west.first(), "SELECT count(*) FROM later", "0")?;
        for site in [&*west, &*east] {
            site.first().change(&["site", "detach", "--yes"])?;
        }
        west.first().change(FORCE)?;
        let by_index = "SELECT max(a) FROM u";
        west.write(9)?;
        west.first().session()?.run("DELETE FROM u WHERE a > 199000")?;
        await_value(west.first(), by_index, "199000")?;
        let server = east.first().pg_address();
        west.first().change(&["site", "demote", "--follow", &server, "--force", "--yes"])?;
        west.has("")?;
        west.first().await_healthy_cluster()?;
        west.first().change(PROMOTE)?;
        west.write(1)?;
        await_value(west.first(), by_index, "200000")
    });
}

#[test]
fn a_drill_takes_no_rows_from_the_subscription_of_the_other_site() {
    let postgresql = "wal_level = logical".to_owned();
    let outside = Options { preload: false, postgresql, ..alone() };
    with_sites("drill-rows", Options { nodes: 2, ..Options::default() }, |east, west| {
        let mut outside = Cluster::prepare("drill-rows", outside)?;
        outside.start_all()?;
        let (mut publisher, mut own) = (outside.node(1).session()?, east.first().session()?);
        publisher.run("CREATE TABLE t AS SELECT 1 a; CREATE PUBLICATION p FOR TABLE t")?;
        own.run(&format!(
            "CREATE SUBSCRIPTION s CONNECTION '{}' PUBLICATION p WITH (disable_on_error)",
            outside.conninfo()
        ))?;
        await_value(west.first(), "SELECT srsubstate FROM pg_subscription_rel", "r")?;
        for site in [&*west, &*east] {
            site.first().change(&["site", "detach", "--yes"])?;
        }
        west.first().change(FORCE)?;
        own.run("ALTER SUBSCRIPTION s DISABLE")?;
        await_value(outside.node(1), "SELECT bool_or(active) FROM pg_replication_slots", "f")?;
        publisher.run("INSERT INTO t VALUES (2)")?;
        // Give west time to take the free slot. Its apply worker tries every five seconds.
        std::thread::sleep(Duration::from_secs(7));
        own.run("ALTER SUBSCRIPTION s ENABLE")?;
        east.has("1 2")?;
        west.first().await_output(&["doctor"], "config unset pgraft.hold_subscriptions")?;
        west.first().change(&["config", "unset", "pgraft.hold_subscriptions", "--dry-run"])?;
        let server = east.first().pg_address();
        west.first().change(&["site", "demote", "--follow", &server, "--force", "--yes"])?;
        west.has("1 2")?;
        west.first().await_healthy_cluster()?;
        west.first().change(PROMOTE)?;
        publisher.run("INSERT INTO t VALUES (3)")?;
        west.has("1 2 3")
    });
}

#[test]
fn the_archive_of_a_drill_does_not_keep_the_site_from_following() {
    let options = Options { nodes: 2, postgresql: ARCHIVE.to_owned(), ..Options::default() };
    with_sites("drill-archive", options, |east, west| {
        for site in [&*west, &*east] {
            site.cluster.make_folder("archive")?;
            site.first().change(&["site", "detach", "--yes"])?;
        }
        west.first().change(FORCE)?;
        let mut session = west.cluster.node(west.cluster.await_primary(SOON)?).session()?;
        session.run("CHECKPOINT; INSERT INTO t VALUES (9); DELETE FROM t")?;
        let placeholder = west.cluster.folder().join("archive/00000002.history");
        wait_for("the drill is archived", SOON, || Ok(placeholder.exists().then_some(())))?;
        // East begins the timeline of the placeholder.
        east.first().change(&["switchover", "--yes"])?;
        east.write(1)?;
        // The former primary is restarting.
        let server = east.cluster.node(2).pg_address();
        west.first().change(&["site", "demote", "--follow", &server, "--force", "--yes"])?;
        west.has("1")?;
        west.kill(2);
        west.start(2)?;
        east.write(2)?;
        west.has("1 2")?;
        east.first().change(&["switchover", "--yes"])?;
        east.write(3)?;
        west.has("1 2 3")?;
        equal(west.cluster.nodes().iter().flat_map(Node::old_data).count(), 0, "copies")
    });
}

#[test]
fn a_move_after_a_drill_gives_a_new_archive_all_timelines() {
    with_sites(
        "drill-move",
        Options { postgresql: ARCHIVE.to_owned(), ..alone() },
        |east, west| {
            let archive = west.cluster.make_folder("archive")?;
            east.cluster.make_folder("archive")?;
            let placeholder = archive.join("00000002.history");
            let is_archived = || Ok(placeholder.exists().then_some(()));
            west.first().change(&["site", "detach", "--yes"])?;
            east.first().change(&["site", "detach", "--yes"])?;
            west.first().change(FORCE)?;
            wait_for("the drill is archived", SOON, is_archived)?;
            await_value(
                west.first(),
                "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ 'ready'",
                "0",
            )?;
            let server = east.first().pg_address();
            west.first().change(&["site", "demote", "--follow", &server, "--force", "--yes"])?;
            east.write(1)?;
            west.has("1")?;
            std::fs::rename(&archive, archive.with_extension("drill")).expect("a new archive");
            west.cluster.make_folder("archive")?;
            west.first().await_healthy_cluster()?;
            west.first().change(PROMOTE)?;
            wait_for("a restore finds the new timeline", SOON, is_archived)
        },
    );
}

#[test]
fn of_two_promotions_at_once_at_most_one_succeeds() {
    with_sites("race", alone(), |east, west| {
        let own = east.first().pg_address();
        east.refuses(
            &["site", "demote", "--follow", &own, "--yes"],
            "both clusters have the name",
        )?;
        let sites = [east.first(), west.first()];
        let writers = || sites.into_iter().filter(|site| site.is_open_primary());
        for _ in 0..repetitions(1, 3) {
            writers().try_for_each(|site| site.change(&["site", "demote", "--yes"]).map(drop))?;
            sites[0].await_output(&["status"], "no site accepts writes: pgraftctl site promote")?;
            std::thread::scope(|scope| {
                let commands = sites.map(|site| scope.spawn(move || site.pgraftctl(FORCE)));
                // One that comes later moves the writes once more.
                while !commands.iter().all(|command| command.is_finished()) {
                    assert!(![0, 1, 0].iter().all(|at| sites[*at].is_open_primary()));
                    std::thread::sleep(Duration::from_millis(50));
                }
            });
            expect(writers().count() <= 1, || "both sites accept writes".to_owned())?;
        }
        Ok(())
    });
}

#[test]
fn a_site_follows_the_archive_and_fetches_the_rest_for_a_move() {
    with_sites(
        "archive",
        Options { postgresql: "archive_mode = on".to_owned(), ..alone() },
        |east, west| {
            let archive = east.cluster.make_folder("archive")?.display().to_string();
            let commands = [
                format!("archive_command=cp %p ../%f && mv ../%f {archive}"),
                format!("restore_command=cp {archive}/%f %p"),
            ];
            east.first().change(&["config", "set", &commands[0], &commands[1]])?;
            west.first().change(&["site", "demote", "--archive-only", "--yes"])?;
            west.first().await_output(&["doctor"], "without restore_command, this server")?;
            west.first().change(&["config", "set", &commands[0], &commands[1]])?;
            await_value(east.first(), "SELECT count(*) FROM pg_stat_replication", "0")?;
            await_value(east.first(), "SELECT count(*) FROM pg_replication_slots", "0")?;
            east.first()
                .session()?
                .run("BEGIN; INSERT INTO t VALUES (1); COMMIT; SELECT pg_switch_wal()")?;
            west.has("1")?;
            east.write(2)?;
            west.first().change(PROMOTE)?;
            west.first()
                .session()?
                .run("BEGIN; INSERT INTO t VALUES (3); COMMIT; SELECT pg_switch_wal()")?;
            east.has("1 2 3")?;

            west.first().change(&["site", "detach", "--yes"])?;
            east.refuses(FORCE, "is not paired with this one")
        },
    );
}

#[test]
fn ramd_founds_a_second_site_and_adds_a_member_to_it() {
    let options = Options { failover: true, ..alone() };
    with(Cluster::form_with_table("founds-east", options.clone()), |east| {
        let settings = "SELECT pgraft_set_config('{max_connections, failover_grace_ms}'::text[], \
                        '{120, 5}'), pgraft_set_config('work_mem', '9MB', 1)";
        await_version(east.node(1))?;
        east.node(1).session()?.run(settings)?;
        Cluster::prepare("founds-west", Options { nodes: 0, ..options })?.run(|west| {
            let (mut ramds, mut source) =
                (Vec::new(), format!("follow = {}", east.node(1).pg_address()));
            for _ in 0..2 {
                let id = west.add_place()?;
                let node = west.node(id);
                node.write_pgraft_conf(&node.pgraft_conf_with(&[("raft_cluster_id", "west")])?)?;
                node.configure_ramd(&format!("{source}\n{}", node.configure_outside()?))?;
                ramds.push(node.start_ramd()?);
                await_did(node, "join", "\"ok")?;
                source = format!("join = {}", node.pg_address());
            }
            east.node(1).session()?.run("INSERT INTO t VALUES (1)")?;
            await_value(west.node(2), ROWS, "1")?;
            let all = "SELECT string_agg(name || '=' || value, ' ') FROM pgraft_get_config()";
            await_value(west.node(2), all, "failover_grace_ms=5 max_connections=120")?;
            await_value(west.node(1), "SHOW work_mem", "4MB")?;
            east.node(1).session()?.run("SELECT pgraft_set_config('archive_timeout', '1h')")?;
            let difference = "archive_timeout (not set here, 1h there)";
            west.node(1).await_output(&["site", "promote", "--dry-run"], difference)?;
            await_value(
                east.node(1),
                "SELECT string_agg(application_name, ' ') FROM pg_stat_replication",
                "pgraft_site",
            )
        })
    });
}

#[test]
fn a_host_that_claims_to_be_the_other_site_gets_no_password_and_gives_no_data() {
    with(Cluster::form_with_table("impostor", Options { failover: true, ..alone() }), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let options = Options { failover: true, ..alone() };
        Cluster::form("impostor-other", options)?.run(|other| {
            let host = other.node(1);
            let follow = ["site", "demote", "--follow", &host.pg_address(), "--force", "--yes"];
            let refuses = |why: &str| {
                let (code, said) = cluster.node(1).pgraftctl(&follow)?;
                expect(code == 1 && said.contains(why), || format!("{code}: {said}"))
            };
            // It has the same system identifier, but does not know the secret.
            host.session()?.run(
                "CREATE OR REPLACE FUNCTION pgraft_prove_site(challenge text) RETURNS text \
                 RETURN '127.0.0.1:1 ' || md5(challenge)",
            )?;
            refuses("it holds another database cluster")?;
            std::fs::write(host.data().join("pg_hba.conf"), "host all all all password\n").unwrap();
            host.reload();
            wait_for("a refusal", SOON, || refuses("requested a cleartext password").map(Some))
        })
    });
}

#[test]
fn a_site_is_promoted_although_the_lost_primary_has_locked_a_catalog() {
    with_sites("locked", alone(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        let _lock = lock_catalog(east.first(), west.cluster.nodes())?;
        east.kill(1);
        west.refuses(PROMOTE, "add --force")?;
        west.first().change(FORCE)?;
        west.write(2)?;
        west.has("1 2")
    });
}

#[test]
fn a_site_is_rewound_although_the_wal_that_a_failover_has_lost_locks_a_catalog() {
    with_sites("locked-lost", Options::default(), |east, west| {
        east.write(1)?;
        west.has("1")?;
        let _senders = [pause_sender(east.first(), 2)?, pause_sender(east.first(), 3)?];
        let _lock = lock_catalog(east.first(), west.cluster.nodes())?;
        east.kill(1);
        east.write(2)?;
        wait_for("the site follows again", 4 * SOON, || west.has("1 2").map(Some))
    });
}
