//! ramd runs the user's programs when the role of its server changes, and the examples in
//! conf/hooks work.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{SOON, equal, expect};
use pgraft_cluster::{Cluster, Failure, Options, Result, Session, wait_for, with};
use rustix::process::geteuid;

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../conf/hooks").join(name)
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().map_err(Failure::while_doing(format!("run {command:?}")))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    expect(output.status.success(), || format!("{command:?}: {text}"))?;
    Ok(text)
}

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

#[test]
fn programs_run_when_the_role_changes_and_delay_nothing() {
    with(formed("hooks"), |cluster| {
        // Both programs print something and write their arguments. on_demote does not end.
        let calls = cluster.folder().join("calls");
        fs::write(&calls, "").map_err(Failure::while_doing("write a file"))?;
        let writable = fs::Permissions::from_mode(0o666);
        fs::set_permissions(&calls, writable).map_err(Failure::while_doing("set permissions"))?;
        let program = |name: &str, more: &str| {
            let file = cluster.folder().join(name);
            let text =
                format!("#!/bin/sh\necho start\necho \"$@\" >>{}\n{more}\n", calls.display());
            fs::write(&file, text).map_err(Failure::while_doing("write a program"))?;
            let executable = fs::Permissions::from_mode(0o755);
            fs::set_permissions(&file, executable)
                .map_err(Failure::while_doing("set permissions"))?;
            Ok::<_, Failure>(file.display().to_string())
        };
        let more = format!(
            "on_promote = {}\non_demote = {}\nhook_timeout_seconds = 1\n",
            program("promote", "")?,
            program("demote", &format!("(sleep 3; echo late >>{}); true", calls.display()))?,
        );
        let ramds = cluster.start_ramds(&more)?;
        let lines = |line: &str| {
            let text = fs::read_to_string(&calls).unwrap_or_default();
            text.lines().filter(|other| *other == line).count()
        };
        let (promoted, demoted) =
            ("on_promote primary ram_cluster", "on_demote replica ram_cluster");
        wait_for("each ramd reports its role at the start", SOON, || {
            Ok(((lines(promoted), lines(demoted)) == (1, 2)).then_some(()))
        })?;
        let moved =
            Api::of(cluster.node(3)).post("/api/v1/cluster/switchover", r#"{"candidate": 2}"#)?;
        equal(moved.status, 200, &moved.text)?;
        wait_for("both ramds report their new roles", SOON, || {
            Ok(((lines(promoted), lines(demoted)) == (2, 3)).then_some(()))
        })?;
        wait_for("the program is killed", SOON, || {
            let log = ramds[0].log();
            if log.contains("killed after 1 s") { Ok(Some(())) } else { Err(Failure::new(log)) }
        })?;
        std::thread::sleep(std::time::Duration::from_secs(2));
        equal(lines("late"), 0, "commands of killed programs")
    });
}

#[test]
fn the_example_moves_a_virtual_ip_address() {
    // A network of its own. Each call is repeated, because ramd may repeat it after a restart.
    let script = format!(
        "ip link add eth0 type bridge && ip link set eth0 up && {0} on_promote primary c && \
         {0} on_promote primary c && ip -o -4 address show dev eth0 && {0} on_demote replica c && \
         {0} on_demote replica c && ! ip -o -4 address show dev eth0 | grep 192.0.2",
        example("virtual-ip").display()
    );
    let mut command = Command::new("unshare");
    command.env("VIRTUAL_IP", "192.0.2.10/24").env("VIRTUAL_IP_INTERFACE", "eth0");
    let said = run(command.args(["-n", "sh", "-ec", &script])).unwrap();
    assert_eq!(said.matches("192.0.2.10/24").count(), 1, "{said}");
}

/// A running PgBouncer. It is killed when the value is dropped.
struct Bouncer {
    child: Child,
    /// Its user can read this directory, but not that of the cluster.
    folder: PathBuf,
}

impl Drop for Bouncer {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may have ended already
        let _ = self.child.wait(); // the status is not needed
        let _ = fs::remove_dir_all(&self.folder); // only files of the test
    }
}

/// Starts PgBouncer in front of the primary, node 1. Returns its configuration file.
fn start_bouncer(cluster: &Cluster, port: u16) -> Result<(Bouncer, PathBuf)> {
    let failed = || Failure::while_doing("start pgbouncer");
    let folder = std::env::temp_dir().join(format!("pgraft-pgbouncer-{}", std::process::id()));
    fs::create_dir_all(&folder).map_err(failed())?;
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).map_err(failed())?;
    let (ini, users) = (folder.join("pgbouncer.ini"), folder.join("users"));
    let server = cluster.node(1).place.pg_port;
    let text = format!(
        "[databases]\npostgres = host=127.0.0.1 port={server}\n[pgbouncer]\n\
         listen_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
         auth_type = trust\nauth_file = {}\nadmin_users = postgres\npool_mode = transaction\n",
        users.display()
    );
    fs::write(&ini, text).map_err(failed())?;
    fs::write(&users, "\"postgres\" \"\"\n").map_err(failed())?;
    let mut command = Command::new("/usr/sbin/pgbouncer");
    if geteuid().is_root() {
        command.args(["-u", "nobody"]);
    }
    let child = command.arg(&ini).stdin(Stdio::null()).stderr(Stdio::null()).spawn();
    Ok((Bouncer { child: child.map_err(failed())?, folder }, ini))
}

/// Waits until the primary has a row that the client wrote there.
fn await_writes_on(cluster: &Cluster, primary: u32) -> Result<()> {
    let node = cluster.node(primary);
    let sql = format!("SELECT EXISTS (SELECT FROM passed WHERE server = {})", node.place.pg_port);
    wait_for(&format!("the client writes on node {primary}"), SOON, || {
        Ok(node.session()?.is_true(&sql)?.then_some(()))
    })
}

#[test]
fn clients_of_pgbouncer_see_no_error_in_a_switchover() {
    with(formed("pgbouncer"), |cluster| {
        let _ramds = cluster.start_ramds("")?;
        cluster.node(1).session()?.run("CREATE TABLE passed (n int, server int)")?;
        let port = cluster.node(1).place.pg_port + 56;
        let (_bouncer, ini) = start_bouncer(cluster, port)?;
        let connect =
            || wait_for("a connection to pgbouncer", SOON, || Ok(Some(Session::connect(port)?)));
        let mut session = connect()?;
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let writer = std::thread::spawn(move || {
            let sql = "INSERT INTO passed VALUES (1, current_setting('port')::int)";
            let (mut count, mut longest) = (0, Duration::ZERO);
            while stopped.recv_timeout(Duration::from_millis(2)).is_err() {
                let began = Instant::now();
                session.run(sql)?;
                count += 1;
                longest = longest.max(began.elapsed());
            }
            Ok::<_, pgraft_cluster::SqlError>((count, longest))
        });
        let path = cluster.install().program("psql");
        let path = path.parent().map(|bin| bin.display().to_string()).unwrap_or_default();
        await_writes_on(cluster, 1)?;
        let script = fs::read_to_string(example("pgbouncer-switchover")).expect("the example");
        let mut hook = cluster.node(1).command("/bin/sh");
        hook.args(["-c", &script, "hook", "node2"])
            .env("PATH", format!("{path}:/usr/bin:{}", std::env::var("PATH").unwrap_or_default()))
            .env("PGBOUNCER", format!("host=127.0.0.1 port={port} dbname=pgbouncer user=postgres"))
            .env("PGBOUNCER_INI", &ini)
            .env("PGRAFT_URL", cluster.node(1).api_url())
            .env("PGRAFT_TOKEN_FILE", cluster.node(1).token_file());
        // As on Debian, the file belongs to the user of the server.
        pgraft_cluster::Account::choose()?.own(&ini)?;
        let set_mode = |mode| {
            fs::set_permissions(&ini, fs::Permissions::from_mode(mode))
                .map_err(Failure::while_doing("set permissions"))
        };
        set_mode(0o444)?;
        let refusal = run(&mut hook).err().map(|failure| failure.to_string()).unwrap_or_default();
        expect(refusal.contains("hook: cannot write to /"), || format!("not refused: {refusal}"))?;
        equal(cluster.await_primary(SOON)?, 1, "the primary")?;
        set_mode(0o644)?;
        const OTHER: &str = "\n[databases]\nother = host=127.0.0.1 port=1\n";
        let text = || fs::read_to_string(&ini).expect("the file of PgBouncer");
        fs::write(&ini, text() + OTHER).expect("a further database");
        run(&mut hook)?;
        expect(text().ends_with(OTHER), text)?;
        await_writes_on(cluster, 2)?;
        // If the client has ended, its error follows.
        let _ = stop.send(());
        let (written, longest) =
            writer.join().map_err(|_| Failure::new("the client panicked"))??;
        // Less than any timeout of the script or of PgBouncer. Other tests keep the machine busy.
        expect(longest < Duration::from_secs(8), || format!("a statement took {longest:?}"))?;
        let sql = "SELECT count(*) || ' ' || count(DISTINCT server) FROM passed";
        let found = cluster.node(2).session()?.value(sql)?;
        equal(found, Some(format!("{written} 2")), "rows, and servers that wrote them")
    });
}
