//! `pgraftctl doctor` finds what would make a failover fail, and says what to change.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{SOON, await_value, expect, ready};
use pgraft_cluster::consumers::Running;
use pgraft_cluster::{API_TOKEN, Cluster, Failure, Node, Options, Result, wait_for, with};
use rcgen::date_time_ymd;

use crate::authority::Authority;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Problems with the beginning of their advice.
const FINDINGS: [(&str, &str); 12] = [
    ("node1: the password of role postgres is valid only until", "Run ALTER ROLE postgres VALID"),
    ("pg_hba.conf\" has changed, and would take effect", "Run pgraftctl reload node2"),
    ("raft.crt\" has changed, and would take effect", "Run pgraftctl reload node2"),
    ("\"http_prot\"", "Correct that before ramd starts again."),
    ("node2: wal_keep_size is 0", "set it to the value of max_wal_size"),
    ("node2: changed settings need a restart: max_files_per", "Run pgraftctl restart --pending."),
    ("of pg_hba.conf has an error: end-of-line before auth", "Correct the line, and run"),
    ("node1: the server cannot archive 0", "See the log of the server."),
    ("node1: this node cannot connect to the server of node3: ", "Allow the connection in its"),
    ("node3: the file system of raft_data_dir has only 4", "Enlarge it, or remove files"),
    ("node2: the certificate of pgraft expires in 3 days", "Replace the files, and run pgraftctl"),
    ("node3: its clock is at least ", "Run an NTP client on every node."),
];

/// Waits until `pgraftctl doctor` ends with this status and an output that fulfils a condition.
fn doctor_says(cluster: &Cluster, status: i32, is: impl Fn(&str) -> bool) -> Result<()> {
    wait_for(&format!("the doctor exits with {status}"), SOON, || {
        let (code, text) = cluster.node(1).pgraftctl(&["doctor"])?;
        match code == status && is(&text) {
            true => Ok(Some(())),
            false => Err(Failure::new(format!("status {code}: {text}"))),
        }
    })
}

fn has(text: &str, (problem, advice): (&str, &str)) -> bool {
    let after = text.split_once(problem).and_then(|(_, rest)| rest.split_once("\n  -> "));
    after.is_some_and(|(_, rest)| rest.starts_with(advice))
}

fn run(node: &Node, sql: &str) -> Result<()> {
    Ok(node.session()?.run(sql)?)
}

fn read(file: &Path) -> Result<String> {
    fs::read_to_string(file).map_err(Failure::while_doing(format!("read \"{}\"", file.display())))
}

/// Gives the node a certificate that is valid for this time.
fn certify(node: &Node, ca: &Authority, valid: Duration) -> Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let files = ca.issue(2, |params| params.not_after = date_time_ymd(1970, 1, 1) + now + valid);
    node.write_private("raft.crt", &read(&files.cert)?)?;
    node.write_private("raft.key", &read(&files.key)?).map(drop)
}

#[test]
fn the_doctor_finds_each_problem_until_it_is_solved() {
    let options = Options {
        failover: true,
        postgresql: "archive_mode = on\narchive_command = 'true'".to_owned(),
        ..Options::default()
    };
    with(Cluster::prepare("doctor", options), |cluster| {
        cluster.prepare_clock_steps()?;
        let disk = cluster.small_disk_at(3, &cluster.node(3).raft(), 4000)?;
        let ca = Authority::new();
        let second = cluster.node(2);
        certify(second, &ca, 90 * DAY)?;
        let folder = second.place.folder.display();
        let files =
            format!("ssl_cert_file = {folder}/raft.crt\nssl_key_file = {folder}/raft.key\n");
        second.write_pgraft_conf(&format!("{}\n{files}", read(&second.conf_file())?))?;
        cluster.start_all()?;
        cluster.init_and_start()?;
        ready(cluster)?;
        let _ramds = cluster.start_ramds("")?;
        let is_clean = |text: &str| text == "No problems found.\n";
        doctor_says(cluster, 0, is_clean)?;
        let [first, second, third] = cluster.nodes() else { unreachable!("three nodes") };
        let answer = Api::of(second).get_with("/api/v1/doctor", Some(API_TOKEN))?;
        let versions = &answer.body["data"]["versions"];
        let is_known = |program: &str| versions[program].is_string();
        expect(["PostgreSQL", "pgraft", "ramd"].into_iter().all(is_known), || answer.text.clone())?;

        // This comes first, because the servers reload their files when a standby is impaired.
        third.reject_replication()?;
        await_value(first, "SHOW pgraft.synchronous_standby_names", "ANY 1 (pgraft_2)")?;
        run(second, "ALTER SYSTEM SET wal_keep_size = 0")?;
        run(second, "ALTER SYSTEM SET max_files_per_process = 900")?;
        second.change(&["reload", "node2"])?;
        let (hba, rules) =
            (second.data().join("pg_hba.conf"), read(&second.data().join("pg_hba.conf"))?);
        second.account.write_file(&hba, &format!("{rules}host all all nowhere\n"))?;
        run(first, "ALTER SYSTEM SET archive_command = 'false'")?;
        first.change(&["reload", "node1"])?;
        run(first, "SELECT pg_switch_wal()")?;
        run(first, "ALTER ROLE postgres VALID UNTIL 'tomorrow'")?;

        disk.resize(500)?;
        certify(second, &ca, 3 * DAY + DAY / 2)?;
        third.set_clock(10)?;
        third.configure_ramd("http_prot = 1")?;
        doctor_says(cluster, 4, |text| FINDINGS.iter().all(|finding| has(text, *finding)))?;
        let switchover = ["switchover", "--to", "node2", "--dry-run"];
        first
            .await_output(&switchover, "node2 would load configuration files that have changed")?;

        third.set_clock(0)?;
        third.configure_ramd("")?;
        run(first, "ALTER ROLE postgres VALID UNTIL 'infinity'")?;
        certify(second, &ca, 90 * DAY)?;
        disk.resize(4000)?;
        third.accept_replication()?;
        run(first, "ALTER SYSTEM RESET archive_command")?;
        second.account.write_file(&hba, &rules)?;
        run(second, "ALTER SYSTEM RESET wal_keep_size")?;
        second.change(&["reload", "--all"])?;
        second.change(&["restart", "node2", "--yes"])?;
        let differs = ("node2 differs from the primary in max_files_per_process", "Give all");
        doctor_says(cluster, 4, |text| has(text, differs))?;
        second.change(&["config", "set", "max_files_per_process=900", "--node", "node2"])?;
        doctor_says(cluster, 0, is_clean)?;

        run(second, "ALTER SYSTEM SET archive_command = ''")?;
        second.change(&["reload", "node2"])?;
        run(
            first,
            "CREATE SUBSCRIPTION s CONNECTION 'host=/none' PUBLICATION p WITH (connect = off)",
        )?;
        run(first, "ALTER SUBSCRIPTION s ENABLE")?;
        let findings =
            [("node2 would not archive its WAL", "Set "), ("subscription s receives no", "See ")];
        doctor_says(cluster, 4, |text| findings.iter().all(|finding| has(text, *finding)))
    });
}

#[test]
fn a_dropped_extension_is_reported_before_and_after_a_failover() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("doctor-dropped", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        run(cluster.node(1), "DROP EXTENSION pgraft")?;
        cluster.node(1).await_output(&["status"], "lacks the extension")?;
        doctor_says(cluster, 4, |text| has(text, ("pgraft_status() does not exist", "Run ")))?;
        cluster.node(1).await_output(&["pause", "--dry-run"], "does not exist")?;
        cluster.node_mut(1).kill_all();
        cluster.node(2).await_output(&["status"], "the database needs the extension pgraft")?;
        let create = |id| run(cluster.node(id), "CREATE EXTENSION pgraft");
        create(2).or_else(|_| create(3))?;
        cluster.node(2).await_healthy_cluster()
    });
}

#[test]
fn the_advised_script_repairs_the_role_while_commits_wait() {
    const ROLE: &str = include_str!("../../../conf/role.sql");
    let pgraft = "synchronous_mode = quorum\nreplication_conninfo = user=pgraft\n".to_owned();
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::start("doctor-role", options), |cluster| {
        run(cluster.node(1), ROLE)?;
        cluster.init_and_start()?;
        let (_ramds, primary) =
            (cluster.start_healthy("postgresql_user = pgraft")?, cluster.node(1));
        run(primary, "REVOKE pg_monitor FROM pgraft")?;
        primary.await_output(&["status"], "privileges of pg_monitor: pgraftctl doctor")?;
        let (_, status) = primary.pgraftctl(&["status"])?;
        expect(status.starts_with("Writes OK"), || status)?;
        run(primary, ROLE)?;
        primary.await_healthy_cluster()?;

        // The restore of a dump without privileges does this.
        run(primary, "DROP EXTENSION pgraft; CREATE EXTENSION pgraft")?;
        let functions = "pgraft_set_config, pgraft_alter_node, pgraft_set_site";
        doctor_says(cluster, 4, |text| has(text, (functions, "Run conf/role.sql")))?;
        let (code, text) = primary.pgraftctl(&["switchover", "--dry-run"])?;
        expect(code == 1 && text.contains("as a superuser"), || text)?;
        run(primary, ROLE)?;
        primary.change(&["switchover", "--dry-run"])?;

        let location = "EXECUTE ON FUNCTION pg_tablespace_location";
        run(primary, &format!("REVOKE {location} FROM PUBLIC"))?;
        doctor_says(cluster, 4, |text| has(text, ("pg_tablespace_location", "Grant that")))?;
        run(primary, &format!("GRANT {location} TO pgraft"))?;

        run(primary, "ALTER ROLE pgraft NOREPLICATION")?;
        run(primary, "SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        doctor_says(cluster, 4, |text| has(text, ("start WAL sender", "Run conf/role.sql")))?;
        run(primary, ROLE)?;
        primary.await_healthy_cluster()
    });
}

#[test]
fn wrong_paths_in_the_file_of_ramd_are_found_before_its_next_start() {
    with(Cluster::form("doctor-paths", Options { failover: true, ..Options::calm() }), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(2));
        let good = read(&node.ramd_conf())?;
        for key in [
            "postgresql_bin_directory",
            "postgresql_data_directory",
            "pgraft_config_file",
            "http_token_file",
        ] {
            let others = good.lines().filter(|line| !line.starts_with(key));
            let text = format!("{}\n{key} = /mistyped/{key}\n", Vec::from_iter(others).join("\n"));
            node.account.write_file(&node.ramd_conf(), &text)?;
            doctor_says(cluster, 4, |text| text.contains(&format!("/mistyped/{key}")))?;
        }
        node.account.write_file(&node.ramd_conf(), &good)?;
        doctor_says(cluster, 0, |text| text == "No problems found.\n")
    });
}

#[test]
fn permissions_that_would_stop_the_next_start_are_found() {
    let options = Options { failover: true, ..Options::calm() };
    with(Cluster::form("doctor-modes", options), |cluster| {
        let (_ramds, node) = (cluster.start_healthy("")?, cluster.node(1));
        let log = node.write_private("rotated.log", "")?;
        let settings = format!("{}ramd_log_file = {}\n", read(&node.ramd_conf())?, log.display());
        node.account.write_file(&node.ramd_conf(), &settings)?;
        let set_mode = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode))
                .map_err(Failure::while_doing("change a mode"))
        };
        for (path, mode) in [
            (node.raft(), 0o775),
            (node.raft().join("log/0000000001.log"), 0o400),
            (node.ramd_state(), 0o500),
            (log, 0o400),
        ] {
            set_mode(&path, mode)?;
            doctor_says(cluster, 4, |text| text.contains(&format!("{}\"", path.display())))?;
            if path == node.raft() {
                let (code, text) = node.pgraftctl(&["restart", "--all", "--in-place", "--yes"])?;
                expect(code == 1 && text.contains("other users may write there"), || text)?;
            }
            set_mode(&path, 0o700)?;
        }
        let (directory, aside) = (node.data().join("pg_notify"), node.place.folder.join("aside"));
        fs::rename(&directory, &aside).map_err(Failure::while_doing("move a directory"))?;
        doctor_says(cluster, 4, |text| text.contains("pg_notify\": the directory is missing"))?;
        fs::rename(&aside, &directory).map_err(Failure::while_doing("move it back"))?;
        doctor_says(cluster, 0, |text| text == "No problems found.\n")
    });
}

#[test]
fn a_standby_with_less_room_for_origins_is_found_once_there_is_an_origin() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("doctor-origins", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        primary.change(&["config", "set", "--node", "3", "max_active_replication_origins=2"])?;
        primary.change(&["restart", "--pending", "--yes"])?;
        let problem = "needs that of its primary: 10 on node1, node2; 2 on node3";
        let (_, text) = primary.pgraftctl(&["doctor"])?;
        expect(!text.contains(problem), || text.clone())?;
        run(primary, "SELECT pg_replication_origin_create('o')")?;
        doctor_says(cluster, 4, |text| has(text, (problem, "Set the same value")))
    });
}

#[test]
fn the_doctor_and_the_dry_run_name_what_would_make_a_copy_fail() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("doctor-copy", options), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        let said = primary.change(&["reinit", "3", "--dry-run"])?;
        expect(!said.contains("WARNING: on the primary"), || said.clone())?;
        let server = cluster.conninfo() + " replication=true";
        let connect = |_| {
            let mut client = primary.account.command(primary.install.program("psql"));
            client.arg(&server).stdin(std::process::Stdio::piped());
            Running::start(client)
        };
        // The two standbys have a WAL sender and a slot each.
        let _clients = (0..7).map(connect).collect::<Result<Vec<_>>>()?;
        let mut session = primary.session()?;
        session.run(
            "SELECT pg_create_physical_replication_slot('s' || n) FROM generate_series(1, 8) n",
        )?;
        session.run("SET allow_in_place_tablespaces = on")?;
        session.run("CREATE TABLESPACE inside LOCATION ''")?;
        for problem in ["all replication slots", "fewer than two WAL", "no standby can start with"]
        {
            primary.await_output(&["doctor"], &format!("node1: {problem}"))?;
            primary.await_output(&["reinit", "3", "--dry-run"], &format!("primary, {problem}"))?;
        }
        Ok(())
    });
}
