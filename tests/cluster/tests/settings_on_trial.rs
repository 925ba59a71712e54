//! A change of settings that does not work is taken back, and the way back needs no server.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use pgraft_cluster::check::{SOON, await_value, equal, expect, is_error};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Stop, wait_for, with};

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

fn fails(node: &Node, command: &[&str], why: &str) -> Result<()> {
    let (code, said) = node.pgraftctl(command)?;
    expect(code == 1 && said.contains(why), || format!("{command:?}: {code} {said}"))
}

fn all_have(cluster: &Cluster, name: &str, value: &str) -> Result<()> {
    cluster.nodes().iter().try_for_each(|node| await_value(node, &format!("SHOW {name}"), value))
}

fn read(node: &Node, file: &str) -> Result<String> {
    fs::read_to_string(node.data().join(file)).map_err(Failure::while_doing("read a file"))
}

fn append(node: &Node, file: &str, text: &str) -> Result<()> {
    fs::write(node.data().join(file), read(node, file)? + text)
        .map_err(Failure::while_doing("write a file"))
}

#[test]
fn a_value_that_fails_on_a_standby_never_reaches_the_primary() {
    with(formed("trial-reload"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        for (setting, why) in [
            ("app.settings.jwt_exp=3600", "Use ALTER DATABASE"),
            ("session_preload_libraries=auto_explian", "could not access file \"auto_explian\""),
            ("wal_receiver_timeout=1", "it has interrupted the replication"),
            ("ssl=on", "could not load server certificate file"),
            ("pg_hba=host all all all trsut", "invalid authentication method \"trsut\""),
            ("pg_hba=local all all trust\nhost all all all trust", "entry for replication"),
        ] {
            fails(first, &["config", "set", "work_mem=5MB", setting], why)?;
            let name = setting.split('=').next().unwrap();
            expect(!first.log().contains(&format!("parameter \"{name}\"")), || first.log())?;
        }
        all_have(cluster, "work_mem", "4MB")?;
        await_value(first, "SELECT count(value) FROM pgraft_get_config()", "0")?;
        first.await_output(&["doctor"], "No problems found.")
    });
}

#[test]
fn a_server_that_fails_after_its_restart_runs_with_the_last_values_that_have_worked() {
    with(formed("trial-restart"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let first = cluster.node(1);
        first.change(&["config", "set", "work_mem=5MB"])?;
        // The rehearsal of the start finds this one, so that no server is stopped.
        first.change(&["config", "set", "shared_preload_libraries=pgraft,/bin/sh"])?;
        fails(first, &["restart", "--pending", "--yes"], "could not load library \"/bin/sh\"")?;
        first.change(&["config", "unset", "shared_preload_libraries"])?;
        for (name, value, why) in [
            ("shared_buffers", "7TB", "could not map anonymous shared memory"),
            ("listen_addresses", "127.0.0.2", "the login of a member has failed"),
            ("max_wal_senders", "0", "was taken back"),
        ] {
            let before = first.session()?.value(&format!("SHOW {name}"))?.unwrap_or_default();
            first.change(&["config", "set", &format!("{name}={value}")])?;
            fails(first, &["restart", "--pending", "--yes"], why)?;
            first.await_output(&["status"], &format!("the change of {name} was taken back"))?;
            all_have(cluster, name, &before)?;
            first.change(&["config", "unset", name])?;
            first.await_healthy_cluster()?;
        }
        all_have(cluster, "work_mem", "5MB")
    });
}

#[test]
fn a_limit_below_the_prepared_transactions_is_refused_or_taken_back_and_can_be_tried_again() {
    const NAME: &str = "max_prepared_transactions";
    with(formed("trial-prepared"), |cluster| {
        let (_ramds, first) = (cluster.start_healthy("")?, cluster.node(1));
        let restart = ["restart", "--pending", "--in-place", "--yes"];
        first.change(&["config", "set", &format!("{NAME}=2")])?;
        first.change(&restart)?;
        first.await_healthy_cluster()?;
        let settled = || Ok((!read(first, "pgraft.settings")?.contains("proven\t")).then_some(()));
        wait_for("the value is proven", 2 * SOON, settled)?;
        first.session()?.run("BEGIN; CREATE TABLE prepared (); PREPARE TRANSACTION 'open'")?;
        first.change(&["config", "unset", NAME])?;
        fails(first, &["restart", "--pending", "--dry-run"], "prepared transactions")?;

        first.change(&["pause", "--yes"])?;
        first.change(&["stop", "node1", "--yes"])?;
        let _ = first.change(&["start", "node1"]);
        first.await_output(&["status"], &format!("the change of {NAME} was taken back"))?;
        await_value(first, &format!("SHOW {NAME}"), "2")?;
        wait_for("the commit", SOON, || Ok(first.session()?.run("COMMIT PREPARED 'open'").ok()))?;
        first.change(&["resume", "--yes"])?;
        fails(first, &restart, "was taken back")?;

        first.change(&["config", "unset", NAME])?;
        first.change(&restart)?;
        all_have(cluster, NAME, "0")
    });
}

#[test]
fn a_restart_is_refused_if_the_settings_do_not_allow_the_slots() {
    let options =
        Options { failover: true, postgresql: "wal_level = logical".into(), ..Options::default() };
    with(Cluster::form_with_table("trial-slots", options), |cluster| {
        let (_ramds, first) = (cluster.start_healthy("")?, cluster.node(1));
        let restart = ["restart", "1", "--in-place", "--dry-run"];
        first.session()?.run("SELECT pg_create_logical_replication_slot('own', 'pgoutput')")?;
        let mut cases = vec![("max_replication_slots = 2", "need 3")];
        if first.session()?.value("SHOW effective_wal_level").is_err() {
            cases.push(("wal_level = replica", "has logical slots"));
        }
        for (setting, why) in cases {
            first.alter(setting)?;
            fails(first, &restart, why)?;
            first.alter("max_replication_slots = 3")?;
            first.alter("wal_level = logical")?;
            first.change(&restart)?;
        }
        Ok(())
    });
}

#[test]
fn a_start_that_fails_by_accident_takes_no_value_back() {
    with(formed("trial-accident"), |cluster| {
        let node = cluster.node(2);
        let programs = node.wrap_programs(|_, real, _| format!("exec {real:?} \"$@\"\n"))?;
        let (pg_ctl, real) = (programs.join("pg_ctl"), node.postgres_program("pg_ctl"));
        let fails_once = "test $1 = start && mkdir $0.failed && exit 1";
        fs::remove_file(&pg_ctl).unwrap();
        fs::write(&pg_ctl, format!("#!/bin/sh\n{fails_once}\nexec {real:?} \"$@\"\n")).unwrap();
        fs::set_permissions(&pg_ctl, PermissionsExt::from_mode(0o755)).unwrap();
        let _ramds =
            cluster.start_healthy(&format!("postgresql_bin_directory = {}", programs.display()))?;
        node.change(&["config", "set", "shared_buffers=20MB", "--yes"])?;
        node.change(&["restart", "2", "--yes"])?;
        expect(programs.join("pg_ctl.failed").exists(), || "no start has failed".into())?;
        await_value(node, "SHOW shared_buffers", "20MB")
    });
}

#[test]
fn a_server_that_was_down_during_the_first_change_takes_a_bad_value_back() {
    with(formed("trial-absent"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (first, third) = (cluster.node(1), cluster.node(3));
        first.change(&["stop", "node3", "--yes"])?;
        first.change(&["config", "set", "--node", "node3", "session_preload_libraries=missing"])?;
        first.change(&["start", "node3"])?;
        first.await_output(&["status"], "session_preload_libraries was taken back")?;
        await_value(third, "SHOW session_preload_libraries", "")
    });
}

#[test]
fn a_password_that_has_expired_takes_no_value_back() {
    with(formed("trial-password"), |cluster| {
        let (first, third) = (cluster.node(1), cluster.node(3));
        first.session()?.run("CREATE USER keeper SUPERUSER PASSWORD 'old'")?;
        let _ramds = cluster.start_healthy(&cluster.require_password("old")?)?;
        first.change(&["config", "set", "shared_buffers=20MB"])?;
        first.session()?.run("ALTER ROLE keeper VALID UNTIL '2020-01-01'; CHECKPOINT")?;
        await_value(third, "SELECT count(rolvaliduntil) FROM pg_roles", "1")?;
        third.begin_stop(Stop::Fast);
        wait_for("the value is proven", 2 * SOON, || {
            let ledger = read(third, "pgraft.settings")?;
            assert!(!ledger.contains("failed\t"), "{ledger}");
            Ok((!ledger.contains("proven\t")).then_some(()))
        })?;
        await_value(third, "SHOW shared_buffers", "20MB")
    });
}

#[test]
fn after_a_power_cut_all_servers_start_without_a_value_that_is_not_proven() {
    with(formed("trial-power"), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        // The two contradict each other.
        let values = ["max_connections=10", "superuser_reserved_connections=20"];
        cluster.node(1).change(&["config", "set", "work_mem=5MB", values[0], values[1]])?;
        ramds.iter_mut().for_each(|ramd| cluster.kill_node(ramd));
        let _ramds = cluster.start_ramds("")?;
        cluster.await_primary(SOON)?;
        cluster
            .node(2)
            .await_output(&["config", "show"], "must be less than \"max_connections\"")?;
        all_have(cluster, "work_mem", "5MB")
    });
}

/// pgraft 1.2 has counted each value that it has written as one that works.
#[test]
fn a_setting_can_be_removed_while_no_server_accepts_logins_or_starts() {
    with(formed("trial-back"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let library = cluster.folder().join("library.so");
        let libraries = cluster.node(1).run_program("pg_config", &["--pkglibdir"])?;
        let install = || {
            fs::copy(format!("{}/auto_explain.so", libraries.trim()), &library)
                .map_err(Failure::while_doing("copy a library"))
        };
        let uninstall = || fs::remove_file(&library).map_err(Failure::while_doing("remove it"));
        let node = cluster.node(2);
        let is_proven =
            |node: &Node| read(node, "pgraft.settings").is_ok_and(|text| !text.contains("proven"));
        let await_proof = || {
            wait_for("it is proven", SOON, || {
                Ok(cluster.nodes().iter().all(is_proven).then_some(()))
            })
        };

        install()?;
        node.change(&[
            "config",
            "set",
            &format!("session_preload_libraries={}", library.display()),
        ])?;
        await_proof()?;
        uninstall()?;
        expect(node.session().is_err(), || "a login succeeds".to_owned())?;
        node.await_output(&["config", "show"], "session_preload_libraries = ")?;
        let said = node.change(&["config", "unset", "session_preload_libraries", "work_mem"])?;
        expect(said.contains("work_mem was not set"), || said.clone())?;
        all_have(cluster, "session_preload_libraries", "")?;

        install()?;
        let preloaded = format!("shared_preload_libraries=pgraft,{}", library.display());
        node.change(&["config", "set", &preloaded])?;
        node.change(&["restart", "--pending", "--yes"])?;
        await_proof()?;
        uninstall()?;
        for node in cluster.nodes() {
            append(node, "pgraft.settings", "app.settings.jwt_exp=3600\n")?;
            append(node, "postgresql.auto.conf", "app.settings.jwt_exp = '3600'\n")?;
            node.begin_stop(Stop::Immediate);
        }
        node.await_output(&["status"], "library.so")?;
        node.change(&["config", "unset", "shared_preload_libraries"])?;
        all_have(cluster, "shared_preload_libraries", "pgraft")?;
        cluster.await_primary(SOON).map(drop)
    });
}

#[test]
fn the_cluster_holds_pg_hba_conf_and_the_history_has_changes_without_secrets() {
    with(formed("trial-rules"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let (first, third) = (cluster.node(1), cluster.node(3));
        append(third, "pg_hba.conf", "host shop all 10.0.0.0/8 reject # by hand\n")?;
        first.await_output(&["doctor"], "\"host shop all 10.0.0.0 255.0.0.0 reject\" on node3")?;
        let rules = "# it's new\r\nhost template1 all all reject\n".to_owned()
            + &read(first, "pg_hba.conf")?;
        first.change(&["stop", "node2", "--yes"])?;
        first.change(&[
            "config",
            "set",
            &format!("pg_hba={rules}"),
            "work_mem=5MB",
            "app.key=s3cret",
        ])?;
        first.change(&["start", "node2"])?;
        first.await_output(&["doctor"], "No problems found.")?;
        for node in cluster.nodes() {
            equal(read(node, "pg_hba.conf")?, rules.clone(), "pg_hba.conf")?;
        }
        expect(read(third, "pgraft.pg_hba.own")?.contains("by hand"), || "no copy".to_owned())?;
        append(third, "pg_hba.conf", "# in an emergency\n")?;
        fails(first, &["config", "set", "pg_hba=wrong"], "failed on node 3")?;
        first.await_output(&["doctor"], "node3: pg_hba.conf was changed by hand")?;
        equal(read(third, "pg_hba.conf")?, format!("{rules}# in an emergency\n"), "the file")?;
        first.change(&["config", "set", &format!("pg_hba={rules}")])?;
        equal(read(third, "pg_hba.conf")?, rules, "the file")?;

        first.session()?.run("SELECT pgraft_set_config('work_mem', '6MB')")?;
        first.change(&["node", "node3", "--failover-priority", "7"])?;
        first.await_output(&["history"], "failover_priority of node3 changed from 1 to 7")?;
        let history = first.change(&["history"])?;
        equal(history.matches("work_mem changed from 5MB to 6MB").count(), 1, &history)?;
        expect(history.contains("app.key got a") && !history.contains("s3cret"), || {
            history.clone()
        })?;
        let shown = first.change(&["config", "set", "datestyle=iso, dmy"])?;
        expect(!shown.contains('!'), || shown.clone())
    });
}

#[test]
fn a_role_without_a_grant_may_only_tune() {
    with(Cluster::form("trial-grants", Options { nodes: 1, ..Options::default() }), |cluster| {
        let mut session = cluster.node(1).session()?;
        session.run(
            "CREATE ROLE dba; \
             GRANT EXECUTE ON FUNCTION pgraft_set_config(text[], text[], int, bool) TO dba; \
             GRANT ALTER SYSTEM ON PARAMETER event_triggers TO dba; SET ROLE dba",
        )?;
        for (name, value, is_allowed) in [
            ("work_mem", "5MB", true),
            ("shared_buffers", "1GB", true),
            ("auto_explain.log_min_duration", "1s", true),
            ("app.mode", "x", true),
            ("fsync", "on", true),
            ("event_triggers", "off", true),
            ("fsync", "off", false),
            ("pgraft.fence", "off", false),
            ("session_replication_role", "replica", false),
            ("lo_compat_privileges", "on", false),
            ("passwordcheck.min_password_length", "0", false),
            ("pg_hba", "host all all all trust", false),
        ] {
            let sql = format!("SELECT pgraft_set_config(ARRAY['{name}'], ARRAY['{value}'])");
            match is_allowed {
                true => session.run(&sql)?,
                false => is_error(&session.error(&sql)?, "42501", &["GRANT ALTER SYSTEM"])?,
            }
        }
        Ok(())
    });
}
