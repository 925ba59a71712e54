//! What applications notice when the primary moves: directly, through PgBouncer, through HAProxy.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use pgraft_cluster::api::Api;
use pgraft_cluster::application::{during, through};
use pgraft_cluster::check::{
    REPAIRED, SOON, await_log, await_process, await_value, equal, expect, pause_sender,
};
use pgraft_cluster::{Cluster, Failure, Haproxy, Options, Pgbouncer, Result, Session};
use pgraft_cluster::{repetitions, wait_for, with};
use rustix::process::Signal;

const INSERT: &str = "INSERT INTO t VALUES (1)";
/// No test depends on how fast a busy machine ends its transactions.
const PATIENT: &str = "drain_timeout_ms = 4000";

fn formed(name: &str, pgraft: &str, network: bool) -> Result<Cluster> {
    let (pgraft, postgresql) = (pgraft.into(), "max_prepared_transactions = 1".into());
    let options = Options { failover: true, network, pgraft, postgresql, ..Options::default() };
    Cluster::form_with_table(name, options)
}

fn switch_over(cluster: &Cluster) -> Result<()> {
    cluster.node(1).change(&["switchover", "--yes"])?;
    cluster.node(1).await_healthy_cluster()
}

/// Runs `begin` after a switchover to node 2 has waited for long transactions, and before it holds
/// the clients. So the transactions that begin there keep it from going on.
fn switch_over_after<T>(
    cluster: &Cluster,
    admin: &mut Session,
    begin: impl FnOnce() -> Result<T>,
    end: impl FnOnce(T) -> Result<()>,
) -> Result<()> {
    let sender = pause_sender(cluster.node(1), 2)?;
    scope(|threads| {
        let switchover = threads.spawn(|| admin.run("SELECT pgraft_transfer_leadership(2)"));
        let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgraftCommand'";
        let begun = await_value(cluster.node(1), waits, "1").and_then(|()| {
            sleep(Duration::from_millis(400));
            begin()
        });
        sender.resume();
        end(begun?)?;
        Ok(switchover.join().expect("a thread")?)
    })
}

#[test]
fn a_switchover_lets_transactions_end_and_then_ends_the_sessions() {
    with(formed("drain", PATIENT, false), |cluster| {
        let (old, new) = (cluster.node(1), cluster.node(2));
        let [mut running, mut late, mut pool, mut coordinator, mut idle, mut admin] =
            [(); 6].map(|()| old.application().expect("a session"));
        // More than the former primary ends in one step.
        let _more = (0..20).map(|_| old.application()).collect::<Result<Vec<_>>>()?;
        cluster.await_streaming(1, REPAIRED)?;
        coordinator.run(&format!("BEGIN; {INSERT}; PREPARE TRANSACTION 'p'"))?;
        let mut last = old.application()?;
        let begin = || {
            running.run(&format!("BEGIN; {INSERT}"))?;
            // Without it, the switchover could go on between two transactions of the others.
            last.run("BEGIN")?;
            Ok((running, last))
        };
        switch_over_after(cluster, &mut admin, begin, |(mut running, mut last)| {
            scope(|threads| {
                // Pools check their connections by an empty query.
                let late = [(&mut late, "SELECT 1"), (&mut pool, "")].map(|(session, sql)| {
                    threads.spawn(|| wait_for("it is refused", SOON, || Ok(session.run(sql).err())))
                });
                let waits = "SELECT pg_stat_clear_snapshot(); \
                         SELECT FROM pg_stat_activity WHERE wait_event = 'PgraftDrain'";
                wait_for("both wait", SOON, || Ok((running.rows(waits)?.len() > 2).then_some(())))?;
                coordinator.run("COMMIT PREPARED 'p'")?;
                // What a client has sent at once is not held in its middle.
                running.run(&format!("COMMIT; {INSERT}"))?;
                last.run("COMMIT")?;
                late.into_iter().try_for_each(|late| late.join().expect("a thread").map(drop))
            })
        })?;
        // The driver may report only the end of the connection.
        await_log(old, "FATAL:  terminating connection because node 2 is the primary")?;
        let sessions =
            "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";
        wait_for("only the administrator's session remains", SOON, || {
            Ok((admin.value(sessions)?.as_deref() == Some("1")).then_some(()))
        })?;
        idle.error("SELECT 1")?;
        await_value(new, "SELECT count(*) FROM t", "3")
    });
}

#[test]
fn the_plan_names_long_transactions_and_watch_reports_the_switchover() {
    with(formed("watched", "", false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (old, other) = (cluster.node(1), cluster.node(3));
        let mut watch = Command::new("timeout");
        watch.arg("120").arg(cluster.install().program("pgraftctl"));
        watch.args([
            "watch",
            "--url",
            &other.api_url(),
            "--exec",
            "echo $PGRAFT_STATE $PGRAFT_PRIMARY_NAME",
        ]);
        let mut watch =
            watch.stdout(Stdio::piped()).spawn().map_err(Failure::while_doing("watch"))?;
        let lines =
            BufReader::new(watch.stdout.take().expect("a pipe")).lines().map_while(|it| it.ok());
        let mut events =
            lines.filter(|line| line.starts_with("ready") || line.starts_with("leaving"));
        equal(events.next().as_deref(), Some("ready node1"), "the present state")?;
        let mut long = old.application()?;
        long.run(&format!("SET application_name = report; BEGIN; {INSERT}"))?;
        other.await_output(&["switchover", "--dry-run"], "application \"report\"")?;
        long.run("ROLLBACK")?;
        // This keeps the switchover announced for a second.
        let begin = || Ok(long.run(&format!("BEGIN; {INSERT}"))?);
        switch_over_after(cluster, &mut old.session()?, begin, Ok)?;
        equal(
            Vec::from_iter(events.take(2)).join(", "),
            "leaving node1, ready node2".into(),
            "events",
        )?;
        long.error("COMMIT")?;
        // It ends at its next event, because nobody reads.
        other.await_healthy_cluster()?;
        cluster.node(2).session()?.run("SELECT pgraft_transfer_leadership(1)")?;
        other.await_output(&["history"], "node1 took over from node2, as requested")?;
        wait_for("pgraftctl ends", SOON, || Ok(watch.try_wait().expect("a status")))?;
        equal(Api::of(other).get("/api/v1/watch?wait_ms=x")?.status, 400, "a bad parameter")?;
        await_value(other, "SELECT count(*) FROM t", "0")
    });
}

#[test]
fn pgbench_runs_through_a_rolling_restart_and_switchovers_without_an_error() {
    with(formed("pgbench-pool", PATIENT, false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let secure = Pgbouncer::secure(cluster)?;
        let pools = [0, 1].map(|number| Pgbouncer::start_following(cluster, number, &secure));
        let (pools, node) = (pools.into_iter().collect::<Result<Vec<_>>>()?, cluster.node(1));
        let url =
            |pool: &Pgbouncer| format!("postgresql://app:secret@127.0.0.1:{}/postgres", pool.port);
        node.run_program("pgbench", &["-i", "-I", "dtGp", &url(&pools[0])])?;
        let start = |pool| {
            let mut pgbench = node.account.command(node.postgres_program("pgbench"));
            pgbench.args(["-n", "-c", "4", "-R", "40", "-T", "600", "-M", "extended", &url(pool)]);
            pgbench.stderr(Stdio::piped()).spawn().expect("pgbench starts")
        };
        let mut clients = Vec::from_iter(pools.iter().map(start));
        let await_commits = || {
            let count = || -> Result<_> {
                Ok(cluster
                    .node(cluster.await_primary(SOON)?)
                    .session()?
                    .value("SELECT count(*) / 20 FROM pgbench_history")?)
            };
            let before = count()?;
            wait_for("pgbench commits", SOON, || Ok((count()? != before).then_some(())))
        };
        let outcome = await_commits()
            .and_then(|()| node.change(&["restart", "--all", "--yes"]))
            .and_then(|_| {
                (0..repetitions(3, 10)).try_for_each(|_| await_commits().and(switch_over(cluster)))
            })
            .and_then(|()| await_commits());
        clients.iter_mut().for_each(|client| drop(client.kill()));
        for (client, pool) in clients.into_iter().zip(&pools) {
            let errors = client.wait_with_output().expect("the output of pgbench").stderr;
            expect(errors.is_empty(), || {
                format!("{}{}", String::from_utf8_lossy(&errors), pool.log())
            })?;
        }
        outcome
    });
}

#[test]
fn pgbouncer_follows_a_crash_and_a_silent_primary() {
    with(formed("pool-failover", "", true), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let pool = Pgbouncer::start_following(cluster, 0, "")?;
        let is_standby = pool.session("postgres_ro")?.is_true("SELECT pg_is_in_recovery()")?;
        equal(is_standby, true, "the second database leads to a standby")?;
        let mut idle = pool.session("postgres")?;
        let mut reader = pool.session("postgres_ro")?;
        reader.run("BEGIN")?;
        let is_second = reader.is_true("SELECT current_setting('cluster_name') = 'node2'")?;
        cluster.silence(if is_second { 2 } else { 3 })?;
        wait_for("the transaction on the silent standby ends", SOON, || {
            Ok(pool.log().contains("on silent servers").then_some(()))
        })?;
        reader.error("COMMIT")?;
        cluster.heal()?;
        cluster.node(1).await_healthy_cluster()?;
        // The follower does not wait for the other nodes. On a busy machine, it may miss this.
        wait_for("the end of ramd pauses the clients", SOON, || {
            ramds[0].kill();
            ramds[0] = cluster.node(1).start_ramd()?;
            cluster.node(1).await_healthy_cluster()?;
            Ok(pool.log().contains("new transactions wait").then_some(()))
        })?;
        // The number of errors depends on the speed of the machine. `make bench` judges it.
        during(&through(pool.port), || {
            cluster.kill_node(&mut ramds[0]);
            Ok(())
        })?;
        ramds[0] = cluster.node(1).start_ramd()?;
        cluster.node(1).await_healthy_cluster()?;
        let primary = cluster.await_primary(SOON)?;
        during(&through(pool.port), || cluster.silence(primary))?;
        // A client without a transaction has kept its connection.
        Ok(idle.run(INSERT)?)
    });
}

#[test]
fn a_follower_that_dies_or_hangs_leaves_no_pause_and_prevents_no_switchover() {
    with(formed("pool-follower", "", false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let mut pool = Pgbouncer::start_following(cluster, 0, "")?;
        let mut console = pool.session("pgbouncer")?;
        let mut await_pause = |wanted: &str| {
            wait_for(&format!("paused is {wanted}"), SOON, || {
                let all = console.named_rows("SHOW DATABASES")?;
                let own = all.iter().find(|it| it["name"].as_deref() == Some("postgres"));
                Ok(own.filter(|it| it["paused"].as_deref() == Some(wanted)).map(drop))
            })
        };
        for signal in [Signal::STOP, Signal::KILL] {
            // It makes the pause long.
            let mut long = pool.session("postgres")?;
            long.run(&format!("BEGIN; {INSERT}"))?;
            scope(|threads| {
                let switchover = threads.spawn(|| switch_over(cluster));
                await_pause("1")?;
                pool.signal_follower(signal);
                await_pause("0").and(switchover.join().expect("a thread"))
            })?;
            pool.signal_follower(Signal::CONT);
            pool.start_follower()?;
            wait_for("clients write", SOON, || Ok(Some(pool.session("postgres")?.run(INSERT)?)))?;
        }
        // The pause of an administrator outlasts a follower, and a switchover.
        pool.session("pgbouncer")?.run("PAUSE postgres")?;
        pool.signal_follower(Signal::KILL);
        let starts = pool.log().matches("following as").count();
        wait_for("a new follower", SOON, || {
            pool.start_follower()?;
            Ok((pool.log().matches("following as").count() > starts).then_some(()))
        })?;
        switch_over(cluster)?;
        await_pause("1")?;
        // A follower was killed while it wrote the names of the databases that it had paused.
        pool.signal_follower(Signal::STOP);
        cluster.node(1).await_output(&["status"], " (silent)")?;
        cluster
            .node(1)
            .await_output(&["switchover", "--dry-run"], "may not redirect its clients")?;
        cluster
            .node(1)
            .account
            .write_file(&pool.ini.with_extension("ini.pgraft").join("paused"), "[")?;
        pool.signal_follower(Signal::KILL);
        wait_for("a new follower", SOON, || {
            pool.start_follower()?;
            Ok((pool.log().matches("following as").count() > starts + 1).then_some(()))
        })?;
        await_pause("0")
    });
}

#[test]
fn after_pgbouncer_has_hung_its_clients_are_redirected_before_they_go_on() {
    with(formed("pool-hangs", PATIENT, false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let pool = Pgbouncer::start_following(cluster, 0, "")?;
        let (mut long, mut client) = (pool.session("postgres")?, pool.session("postgres")?);
        long.run("BEGIN")?;
        scope(|threads| {
            let switchover = threads.spawn(|| cluster.node(1).change(&["switchover", "--yes"]));
            wait_for("a pause", SOON, || {
                Ok(pool.log().contains("new transactions wait").then_some(()))
            })?;
            pool.signal(Signal::STOP);
            let write = threads.spawn(|| client.run(INSERT));
            let switched = switchover.join().expect("a thread");
            // The second process of the follower gets a head start.
            pool.signal_follower(Signal::STOP);
            pool.signal(Signal::CONT);
            sleep(Duration::from_millis(100));
            pool.signal_follower(Signal::CONT);
            switched.and(write.join().expect("a thread").map_err(Failure::from))
        })?;
        expect(!pool.log().contains("because the follower is silent"), || pool.log())
    });
}

#[test]
fn a_follower_tolerates_a_typing_error_and_reports_a_failed_redirection() {
    with(formed("pool-files", "", false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (pool, node) = (Pgbouncer::start_following(cluster, 0, "")?, cluster.node(1));
        let edit = |script: &str| {
            node.account.run("/bin/sh", &["-c", script, &pool.ini.to_string_lossy()])
        };
        edit("echo >>$0.pgraft/pgraftctl.conf")?;
        wait_for("it reads the addresses anew", SOON, || {
            Ok((pool.log().matches("following as").count() == 2).then_some(()))
        })?;
        // PgBouncer resets the settings after this line, such as auth_type.
        edit("sed -i '/^unix_socket_dir/a max_clent_conn = 500' $0")?;
        switch_over(cluster)?;
        wait_for("clients write", SOON, || Ok(Some(pool.session("postgres")?.run(INSERT)?)))?;
        edit("sed -i '1i [no_section]' $0")?;
        node.change(&["switchover", "--yes"])?;
        node.await_output(&["status"], "cannot redirect its clients")?;
        edit("sed -i 1d $0")?;
        node.await_healthy_cluster()
    });
}

#[test]
fn haproxy_keeps_its_clients_while_ramd_restarts_and_holds_new_ones_in_a_failover() {
    with(formed("proxy-holds", "drain_timeout_ms = 2000", false), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let proxy = Haproxy::start(cluster)?;
        proxy.await_checks()?;
        let noticed = during(&through(proxy.port), || {
            ramds[0].terminate()?;
            sleep(Duration::from_millis(150));
            ramds[0] = cluster.node(1).start_ramd()?;
            cluster.node(1).await_healthy_cluster()
        })?;
        equal(noticed.errors, Vec::new(), "errors while ramd restarts")?;
        // This transaction gives HAProxy time for a check, also on a busy machine.
        let (mut long, mut admin) = (cluster.node(1).application()?, cluster.node(1).session()?);
        let noticed = during(&through(proxy.port), || {
            switch_over_after(cluster, &mut admin, || Ok(long.run("BEGIN")?), Ok)?;
            cluster.node(1).await_healthy_cluster()
        })?;
        let is_harmless = noticed.most_of_one == 1 && noticed.refusals + noticed.had_begun == 0;
        expect(is_harmless, || format!("{noticed:?}"))?;
        let (old, began) = (cluster.await_primary(SOON)?, Instant::now());
        cluster.kill_node(&mut ramds[old as usize - 1]);
        let mut session = Session::connect(proxy.port)
            .map_err(|failure| Failure::new(format!("after {:?}: {failure}", began.elapsed())))?;
        Ok(session.run(INSERT)?)
    });
}

#[test]
fn a_switchover_waits_for_the_end_of_a_procedure_that_commits() {
    with(formed("drain-procedure", PATIENT, false), |cluster| {
        let old = cluster.node(1);
        cluster.await_streaming(1, REPAIRED)?;
        let (mut caller, mut admin) = (old.application()?, old.session()?);
        // The procedure is between two transactions for much of its time.
        let procedure = format!(
            "DO $$ BEGIN {INSERT}; WHILE clock_timestamp() < statement_timestamp() + '2 s' \
             LOOP COMMIT; END LOOP; {INSERT}; END $$"
        );
        scope(|threads| -> Result<()> {
            let call = threads.spawn(|| caller.run(&procedure));
            await_value(old, "SELECT count(*) > 0 FROM t", "t")?;
            admin.run("SELECT pgraft_transfer_leadership(2)")?;
            Ok(call.join().expect("a thread")?)
        })?;
        await_value(cluster.node(2), "SELECT count(*) FROM t", "2")
    });
}

#[test]
fn a_restart_of_the_primary_does_not_wait_for_a_standby_that_hangs() {
    with(formed("restart-hung", "synchronous_mode = quorum", false), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let receiver = await_process(cluster.node(2), "walreceiver")?;
        receiver.pause();
        let began = Instant::now();
        let restarted = cluster.node(1).change(&["restart", "node1", "--yes"]).and_then(|_| {
            wait_for("node 1 commits", SOON, || Ok(Some(cluster.node(1).session()?.run(INSERT)?)))
        });
        receiver.resume();
        // PostgreSQL waits for up to 60 s.
        restarted.and(expect(began.elapsed().as_secs() < 40, || format!("{:?}", began.elapsed())))
    });
}

#[test]
fn the_follower_keeps_to_its_cluster_through_a_recovery_and_ignores_one_of_the_same_name() {
    with(formed("pool-namesake", "", false), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let pool = Pgbouncer::start_following(cluster, 0, "")?;
        let alone = Options { nodes: 1, failover: true, ..Options::default() };
        let other = Cluster::form("pool-namesake-other", alone)?;
        let _ramd = other.start_healthy("")?;
        let nodes = cluster.nodes().iter().chain(other.nodes());
        pool.set_up(&Vec::from_iter(nodes.map(|node| node.api_url())))?;
        ramds[..2].iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        cluster.node(3).await_output(&["recover"], "add --give-up")?;
        cluster.node(3).change(&["recover", "--give-up", "1,2", "--yes"])?;
        wait_for("a write", SOON, || Ok(Some(pool.session("postgres")?.run(INSERT)?)))?;
        let astray = format!(", port {}", other.node(1).place.pg_port);
        expect(!pool.log().contains(&astray), || pool.log())
    });
}
