//! The API of ramd, and `pgraftctl`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use pgraft_cluster::api::{Answer, Api};
use pgraft_cluster::check::{ASYNCHRONOUS, REPAIRED, SOON, await_value, equal, expect};
use pgraft_cluster::{
    API_TOKEN, Cluster, Failure, Options, Process, Ramd, Reigns, Result, holds_for, http, wait_for,
    with,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Three servers with their ramds. Node 1 is the primary.
fn formed(name: &str, ramd: &str) -> Result<(Cluster, Vec<Ramd>)> {
    let options = Options { failover: true, ..Options::default() };
    let mut cluster = Cluster::form_with_table(name, options)?;
    let ramds = cluster.noting_while(|cluster| {
        let ramds = cluster.start_ramds(ramd)?;
        for (id, path) in [(1, "/primary"), (2, "/readiness"), (3, "/readiness")] {
            await_status(cluster, id, path, 200)?;
        }
        Ok(ramds)
    })?;
    Ok((cluster, ramds))
}

/// The ramds end before the cluster, because they would start the servers again.
fn with_ramds(
    name: &str,
    ramd: &str,
    test: impl FnOnce(&mut Cluster, &mut Vec<Ramd>) -> Result<()>,
) {
    match formed(name, ramd) {
        Ok((cluster, mut ramds)) => with(Ok(cluster), move |cluster| test(cluster, &mut ramds)),
        Err(failure) => panic!("{failure}"),
    }
}

fn api(cluster: &Cluster, id: u32) -> Api {
    Api::of(cluster.node(id))
}

fn await_status(cluster: &Cluster, id: u32, path: &str, status: u16) -> Result<Answer> {
    let what = format!("node {id} returns {status} for {path}");
    wait_for(&what, REPAIRED, || {
        let answer = api(cluster, id).get(path)?;
        match answer.status == status {
            true => Ok(Some(answer)),
            false => Err(Failure::new(format!("{} {}", answer.status, answer.text))),
        }
    })
}

/// Waits until the node and the cluster are healthy.
fn await_healthy(cluster: &Cluster, id: u32) -> Result<()> {
    wait_for(&format!("node {id} and the cluster are healthy"), REPAIRED, || {
        for path in ["/api/v1/health", "/api/v1/cluster/health"] {
            let answer = api(cluster, id).get(path)?;
            expect(answer.status == 200, || answer.text)?;
        }
        Ok(Some(()))
    })
}

/// Asserts the HTTP status of each path.
fn statuses(cluster: &Cluster, id: u32, wanted: &[(&str, u16)]) -> Result<()> {
    for (path, status) in wanted {
        let answer = api(cluster, id).get(path)?;
        let what = format!("node {id} at {path}: {}", answer.text);
        equal(answer.status, *status, &what)?;
    }
    Ok(())
}

fn says(answer: &Answer, part: &str) -> Result<()> {
    expect(answer.text.contains(part), || format!("\"{part}\" is not in {}", answer.text))
}

// ---- health checks

#[test]
fn health_checks_show_the_role_of_each_server() {
    with_ramds("api-checks", "auto_start_enabled = false", |cluster, _ramds| {
        let writes = [("/", 200), ("/primary", 200), ("/read-write", 200), ("/leader", 200)];
        statuses(cluster, 1, &writes)?;
        statuses(cluster, 1, &[("/replica", 503), ("/read-only", 200), ("/health", 200)])?;
        let standby = [
            ("/", 503),
            ("/primary", 503),
            ("/leader", 503),
            ("/replica", 200),
            ("/read-only", 200),
            ("/replica?lag=100MB", 200),
            ("/replica/?lag=much&x=1", 200),
            ("/readiness?mode=write", 200),
            ("/standby_leader", 503),
            ("/patroni/", 200),
            ("/sync", 200),
            ("/async", 503),
            ("/health", 200),
            ("/readiness", 200),
            ("/liveness", 200),
            ("/nothing", 404),
        ];
        statuses(cluster, 2, &standby)?;
        for method in ["HEAD", "OPTIONS"] {
            for (id, status) in [(1, 200), (2, 503)] {
                let answer = api(cluster, id).status(method, "/primary")?;
                equal((answer.status, answer.text.as_str()), (status, ""), method)?;
            }
        }
        equal(api(cluster, 1).post("/primary", "")?.status, 405, "POST")?;
        // A final slash does not change which action a request asks for.
        let answer = api(cluster, 1).post("/switchover/?dry_run=true", r#"{"leader": "node1"}"#)?;
        says(&answer, "move the primary from node1")?;
        let body = api(cluster, 1).get("/primary")?.body;
        equal(&body["role"], &Value::from("primary"), "role")?;
        expect(body["xlog"]["location"].as_u64().is_some_and(|lsn| lsn > 0), || body.to_string())?;
        synchronous_mode_follows_a_reload(cluster)?;
        lag_limits_apply(cluster)?;
        unavailable_servers_fail_checks(cluster)
    });
}

#[test]
fn longer_timeouts_apply_to_primary_checks_after_a_reload() {
    with_ramds("api-timeout", "", |cluster, _ramds| {
        let slow = "raft_heartbeat_interval_ms = 2000\nraft_election_timeout_ms = 8000\n";
        reload_with(cluster, slow)?;
        let node = cluster.node(1);
        wait_for("the time window for commits is longer", SOON, || {
            let body = api(cluster, 1).get("/primary")?.body;
            match body["pgraft"]["window_left_ms"].as_u64() > Some(4000) {
                true => Ok(Some(())),
                false => Err(Failure::new(body.to_string())),
            }
        })?;
        let worker = node.worker().ok_or_else(|| Failure::new("node 1 has no worker"))?;
        worker.pause();
        // Longer than the previous election timeout of a second, and shorter than the window.
        let holds = holds_for("node 1 accepts writes", Duration::from_millis(1500), || {
            let answer = api(cluster, 1).get("/primary")?;
            equal(answer.status, 200, &answer.text).map(|()| true)
        });
        worker.resume();
        holds
    });
}

/// Appends lines to pgraft.conf on all nodes, and reloads their servers.
fn reload_with(cluster: &Cluster, more: &str) -> Result<()> {
    for node in cluster.nodes() {
        let text = fs::read_to_string(node.conf_file()).map_err(Failure::while_doing("read"))?;
        let text = text.split(MORE).next().unwrap_or_default();
        node.write_pgraft_conf(&format!("{text}{MORE}{more}"))?;
        let reloaded = Api::of(node).post("/api/v1/config/reload", "")?;
        equal(reloaded.status, 200, &reloaded.text)?;
    }
    Ok(())
}

/// The beginning of the lines that [`reload_with`] appends.
const MORE: &str = "\n# Added\n";

/// The checks use the current pgraft.conf. An invalid file changes nothing.
fn synchronous_mode_follows_a_reload(cluster: &Cluster) -> Result<()> {
    reload_with(cluster, "synchronous_mode = quorum\n")?;
    await_status(cluster, 2, "/sync", 200)?;
    statuses(cluster, 2, &[("/async", 503)])?;
    statuses(cluster, 1, &[("/sync", 503), ("/async", 503), ("/primary", 200)])?;
    let config =
        api(cluster, 2).get_with("/api/v1/config", Some(API_TOKEN))?.body["data"]["pgraft"].clone();
    equal(&config["synchronous_mode"], &Value::from("quorum"), "synchronous_mode")?;
    let names = "SHOW synchronous_standby_names";
    wait_for("pgraft applies the mode", SOON, || {
        let found = cluster.node(1).session()?.value(names)?;
        Ok(found.filter(|found| found == "ANY 1 (pgraft_2, pgraft_3)"))
    })?;
    reload_with(cluster, "synchronous_mode = off\nnonsense = 1\n")?;
    wait_for("ramd logs the error", SOON, || {
        let log = fs::read_to_string(cluster.node(2).place.folder.join("ramd.log"));
        let said = log.unwrap_or_default().contains("ramd keeps the previous settings");
        Ok(said.then_some(()))
    })?;
    statuses(cluster, 2, &[("/sync", 200), ("/async", 503)])?;
    reload_with(cluster, ASYNCHRONOUS)?;
    await_status(cluster, 2, "/async", 200)?;
    statuses(cluster, 2, &[("/sync", 503)])
}

/// The lag includes WAL that was received and not replayed.
fn lag_limits_apply(cluster: &Cluster) -> Result<()> {
    cluster.node(2).session()?.run("SELECT pg_wal_replay_pause()")?;
    let fill = "INSERT INTO t SELECT generate_series(1, 50000)";
    cluster.node(1).session()?.run(fill)?;
    let behind = await_status(cluster, 2, "/replica?lag=100kB", 503)?;
    says(&behind, "bytes behind")?;
    statuses(cluster, 2, &[("/replica", 200), ("/replica?lag=1GB", 200), ("/read-only", 200)])?;
    statuses(cluster, 2, &[("/read-only?lag=100kB", 503)])?;
    // Without a limit in the request, failover_max_lag applies.
    await_status(cluster, 2, "/readiness", 503)?;
    await_status(cluster, 2, "/readiness?mode=write", 200)?;
    cluster.node(2).session()?.run("SELECT pg_wal_replay_resume()")?;
    await_status(cluster, 2, "/replica?lag=100kB", 200).map(drop)
}

fn unavailable_servers_fail_checks(cluster: &mut Cluster) -> Result<()> {
    cluster.node(2).pause();
    let hung = await_status(cluster, 2, "/health", 503)?;
    says(&hung, "PostgreSQL does not respond")?;
    statuses(cluster, 2, &[("/replica", 503), ("/read-only", 503), ("/liveness", 200)])?;
    cluster.node(2).resume();
    await_status(cluster, 2, "/replica", 200)?;
    cluster.node_mut(3).kill_all();
    says(&await_status(cluster, 3, "/health", 503)?, "PostgreSQL is down")?;
    statuses(cluster, 3, &[("/replica", 503), ("/leader", 503), ("/liveness", 200)])?;
    let members = api(cluster, 1).get("/cluster")?.body["members"].clone();
    equal(members.as_array().map_or(0, Vec::len), 3, "members")?;
    await_status(cluster, 1, "/api/v1/cluster/health", 503)?;
    statuses(cluster, 1, &[("/primary", 200)])
}

// ---- one writable primary

#[test]
fn two_nodes_never_accept_writes_at_the_same_time() {
    with_ramds("api-never-two", "", |cluster, ramds| {
        let reigns = Reigns::watch(cluster)?;
        cluster.kill_node(&mut ramds[0]);
        let second = cluster.primary_after(1)?;
        await_status(cluster, second, "/primary", 200)?;
        ramds[0] = cluster.node(1).start_ramd()?;
        cluster.await_streaming(second, REPAIRED)?;
        await_healthy(cluster, 1)?;
        let moved = api(cluster, 1).post("/api/v1/cluster/switchover", r#"{"candidate": 1}"#)?;
        equal(moved.status, 200, &moved.text)?;
        await_status(cluster, 1, "/primary", 200)?;
        cluster.await_streaming(1, REPAIRED)?;
        // A leader that was never connected to the primary would wait for `failover_grace_ms`.
        await_value(cluster.node(second), "SELECT pgraft_kv_put('a', 'b') IS NOT NULL", "t")?;
        // The primary is stopped, and continues when another node is the primary.
        cluster.node(1).pause();
        let third = cluster.primary_after(1)?;
        await_status(cluster, third, "/primary", 200)?;
        cluster.node(1).resume();
        await_status(cluster, 1, "/readiness", 200)?;
        let reigns = reigns.judge()?;
        // Node 1, the second, node 1 again, and the third, each on its own timeline.
        expect(reigns.len() >= 4, || format!("{reigns:?}"))
    });
}

// ---- changes

#[test]
fn changes_need_the_token_and_explain_refusals() {
    with_ramds("api-changes", "http_host_names = api.example", |cluster, ramds| {
        let node = api(cluster, 2);
        let switchover = "/api/v1/cluster/switchover";
        for (token, status) in [(None, 401), (Some("another-token-than-it-is"), 401)] {
            let answer = node.post_with(switchover, "{}", token)?;
            equal(answer.status, status, &answer.text)?;
            equal(&answer.body["status"], &Value::from("error"), &answer.text)?;
        }
        let line = "127.0.0.1 sent an invalid token";
        expect(ramds[1].log().matches(line).count() == 1, || format!("not one \"{line}\""))?;
        // During a change of the token, this node has already removed the old one.
        let (both, token) = (cluster.node(2).data().join("tokens"), API_TOKEN);
        std::fs::write(&both, format!("the-token-from-before\n{token}\n")).unwrap();
        cluster.node(2).change(&["pause", "--dry-run", "--token-file", both.to_str().unwrap()])?;
        host_names_are_checked(&cluster.node(2).api_address())?;
        equal(node.get("/api/v1/logs")?.status, 401, "logs without the token")?;
        let logs = node.get_with("/api/v1/logs", Some(pgraft_cluster::API_TOKEN))?;
        equal(logs.status, 200, &logs.text)?;
        for (path, body, status, part) in [
            (switchover, r#"{"candidate": 9}"#, 412, "there is no member"),
            (switchover, r#"{"leader": "node3"}"#, 412, "the primary is node1"),
            (switchover, r#"{"candidate": "node1"}"#, 412, "is already the primary"),
            (switchover, r#"{"whom": 1}"#, 400, "unknown field"),
            ("/api/v1/nodes/3/restart", "", 409, "controls only the server of node2"),
            ("/api/v1/nodes/2/start", "", 409, "is already running"),
        ] {
            let answer = node.post(path, body)?;
            equal(answer.status, status, &answer.text)?;
            says(&answer, part)?;
        }
        let dry = node.post(&format!("{switchover}?dry_run=true"), r#"{"candidate": "node3"}"#)?;
        equal((dry.status, &dry.body["data"]["candidate"]), (200, &Value::from(3)), &dry.text)?;
        statuses(cluster, 1, &[("/primary", 200)])?;
        let paused = node.post("/api/v1/cluster/pause", "")?;
        equal(paused.status, 200, &paused.text)?;
        for id in 1..=3 {
            wait_for("all nodes show the pause", SOON, || {
                let paused = api(cluster, id).get("/cluster")?.body["pause"] == true;
                Ok(paused.then_some(()))
            })?;
        }
        equal(node.post("/api/v1/cluster/resume", "{}")?.status, 200, "resume")?;
        equal(node.post("/api/v1/config/reload", "")?.status, 200, "reload")?;
        let before = cluster.node(2).postmaster().map(|process| process.pid);
        let restarted = node.post("/api/v1/nodes/2/restart", "")?;
        equal(restarted.status, 200, &restarted.text)?;
        let after = cluster.node(2).postmaster().map(|process| process.pid);
        expect(after.is_some() && after != before, || format!("{before:?} {after:?}"))?;
        await_healthy(cluster, 2)?;
        switch_over_without_waiting(cluster, &node)
    });
}

/// Foreign host names, which a web page may use, get only health checks and metrics.
fn host_names_are_checked(address: &str) -> Result<()> {
    for (host, path, status) in [
        ("attacker.example", "/cluster", 421),
        ("attacker.example", "/ui", 421),
        ("attacker.example:8008", "/api/v1/nodes", 421),
        ("attacker.example", "/readiness", 200),
        ("attacker.example", "/metrics", 200),
        ("api.example", "/cluster", 200),
        ("node2:8008", "/cluster", 200),
    ] {
        let answer = http::request(address, "GET", path, &[("Host", host)], "")?;
        equal(answer.status, status, &format!("{path} of {host}: {}", answer.body))?;
    }
    Ok(())
}

/// A change without waiting shows its progress.
fn switch_over_without_waiting(cluster: &Cluster, node: &Api) -> Result<()> {
    let body = r#"{"leader": 1, "candidate": 3}"#;
    let begun = node.post("/api/v1/cluster/switchover?wait=false", body)?;
    equal(begun.status, 202, &begun.text)?;
    let id = begun.body["data"]["operation"]["id"].as_u64().unwrap_or(0);
    let ended = wait_for("the operation ends", REPAIRED, || {
        let operation = node.get_with(&format!("/api/v1/operations/{id}"), Some(API_TOKEN))?;
        let running = operation.body["data"]["operation"]["state"] == "running";
        Ok((!running).then_some(operation))
    })?;
    equal(&ended.body["data"]["operation"]["state"], &Value::from("done"), &ended.text)?;
    says(&ended, "node3 is named the primary")?;
    await_status(cluster, 3, "/primary", 200)?;
    statuses(cluster, 1, &[("/primary", 503)])?;
    says(&node.get("/api/v1/history")?, "\"switchover\"")?;
    wait_for("the server is on the next timeline", SOON, || {
        says(&node.get("/history")?, "no recovery target specified").map(Some)
    })?;
    let names = [
        "ramd_cluster_nodes_total 3",
        "ramd_cluster_healthy_nodes ",
        "ramd_cluster_primary_node 3",
        "ramd_failover_count_total 1",
        "ramd_http_requests_total{path=\"/api/v1/cluster/switchover\",code=\"412\"} 3",
        "ramd_http_request_duration_seconds_count{path=\"/api/v1/history\"} 1",
    ];
    wait_for("ramd has counted the failover", SOON, || {
        let metrics = node.get("/metrics")?;
        names.iter().try_for_each(|name| says(&metrics, name))?;
        Ok(Some(()))
    })
}

/// The switchover may still take place after its backend was terminated.
#[test]
fn a_switchover_has_an_unknown_outcome_if_its_backend_is_terminated() {
    with_ramds("api-broken", "", |cluster, _ramds| {
        // The switchover waits for a candidate that receives no WAL.
        let is_receiver = |process: &Process| process.title().contains("walreceiver");
        let receiver = cluster.node(3).processes().into_iter().find(is_receiver);
        let receiver = receiver.ok_or_else(|| Failure::new("node 3 has no WAL receiver"))?;
        receiver.pause();
        cluster.node(1).session()?.run("INSERT INTO t SELECT generate_series(1, 1000)")?;
        let node = api(cluster, 1);
        // A switchover does not hold a session that has administered the cluster.
        let mut session = cluster.node(1).session()?;
        session.run("SELECT pgraft_resume()")?;
        let answer = std::thread::scope(|scope| {
            let body = r#"{"candidate": 3}"#;
            let asked = scope.spawn(|| node.post("/api/v1/cluster/switchover", body));
            let ended = wait_for("the backend is ended", SOON, || {
                let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                           WHERE application_name = 'ramd' \
                             AND query LIKE '%pgraft_transfer_leadership%'";
                Ok(session.value(sql)?.filter(|ended| ended == "t"))
            });
            let answer =
                asked.join().map_err(|_| Failure::new("the requesting thread panicked"))?;
            ended.and(answer)
        });
        receiver.resume();
        let answer = answer?;
        equal(answer.status, 504, &answer.text)?;
        equal(&answer.body["data"]["reason"], &Value::from("outcome_unknown"), &answer.text)?;
        let operations = node.get("/api/v1/operations")?;
        let operation = &operations.body["data"]["operations"][0];
        let (state, code) = (&operation["state"], &operation["code"]);
        equal((state, code), (&"unknown".into(), &504.into()), &operations.text)
    });
}

// ---- the command line

fn ctl_command(cluster: &Cluster, ids: &[u32], arguments: &[&str]) -> Command {
    let mut command = Command::new(cluster.install().program("pgraftctl"));
    command.args(arguments);
    for id in ids {
        command.args(["--url", &cluster.node(*id).api_url()]);
    }
    command.env("PGRAFT_TOKEN_FILE", cluster.node(1).token_file()).env_remove("PGRAFT_URL");
    // `make cluster` writes the URLs and the token of its cluster there.
    command.env("XDG_CONFIG_HOME", "/nonexistent");
    command
}

/// A running `pgraftctl` with its output.
struct RunningCtl {
    child: Child,
    file: PathBuf,
}

impl RunningCtl {
    fn begin(cluster: &Cluster, arguments: &[&str]) -> Result<RunningCtl> {
        let file = cluster.folder().join(format!("{}.out", arguments[0]));
        let out = File::create(&file).map_err(Failure::while_doing("make a file"))?;
        let child = ctl_command(cluster, &[2], arguments).stdout(out).spawn();
        Ok(RunningCtl { child: child.map_err(Failure::while_doing("run pgraftctl"))?, file })
    }

    /// Waits until the output fulfils a condition.
    fn says(&self, what: &str, is: impl Fn(&str) -> bool) -> Result<()> {
        wait_for(what, SOON, || {
            let said = fs::read_to_string(&self.file).unwrap_or_default();
            if is(&said) { Ok(Some(())) } else { Err(Failure::new(said)) }
        })
    }
}

impl Drop for RunningCtl {
    fn drop(&mut self) {
        let _ = self.child.kill(); // it may have ended already
        let _ = self.child.wait(); // the status is not needed
    }
}

/// `status --watch` and `logs --follow` show changes until the reader of their output ends.
fn watch_and_follow_show_changes(cluster: &Cluster) -> Result<()> {
    let screens = |said: &str| said.matches("\x1b[H").count();
    let watch = RunningCtl::begin(cluster, &["status", "--watch"])?;
    let logs = RunningCtl::begin(cluster, &["logs", "--follow", "-n", "100"])?;
    watch.says("a first screen", |said| said.contains("automatic failover on"))?;
    let times = |said: &str, words: &str| said.matches(words).count();
    logs.says("what was there before", |said| said.contains("consensus starts on this node"))?;
    let before = fs::read_to_string(&logs.file).unwrap_or_default();
    let more = |said: &str, words: &str| times(said, words) > times(&before, words);
    ctl_says(cluster, &[2], &["pause"], (0, "done"))?;
    watch.says("a screen with the pause", |said| {
        screens(said) > 1 && said.contains("automatic failover PAUSED")
    })?;
    logs.says("a line of the pause", |said| more(said, "failover: paused"))?;
    ctl_says(cluster, &[2], &["resume"], (0, "done"))?;
    logs.says("a line of the resumption", |said| more(said, "failover: resumed"))?;
    // It ends when the reader of its output has ended, such as `head`.
    let mut command = ctl_command(cluster, &[2], &["status", "--watch"]);
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(Failure::while_doing("run"))?;
    drop(child.stdout.take());
    let status = child.wait().map_err(Failure::while_doing("wait for pgraftctl"))?;
    equal(status.code(), Some(0), "its exit code")
}

fn ctl(cluster: &Cluster, ids: &[u32], arguments: &[&str]) -> Result<(i32, Output, String)> {
    let output = ctl_command(cluster, ids, arguments).output();
    let output = output.map_err(Failure::while_doing("run pgraftctl"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok((output.status.code().unwrap_or(-1), output, text))
}

/// Asserts the exit status, and a text in standard output or standard error.
fn ctl_says(
    cluster: &Cluster,
    ids: &[u32],
    arguments: &[&str],
    wanted: (i32, &str),
) -> Result<String> {
    let (code, output, text) = ctl(cluster, ids, arguments)?;
    let all = format!("{text}{}", String::from_utf8_lossy(&output.stderr));
    equal(code, wanted.0, &format!("{arguments:?}: {all}"))?;
    expect(all.contains(wanted.1), || format!("{arguments:?}: no \"{}\" in {all}", wanted.1))?;
    Ok(text)
}

/// A pause that ends by itself, and a switchover that is cancelled.
fn planned_changes_take_place(cluster: &Cluster) -> Result<()> {
    ctl_says(cluster, &[1], &["pause", "--for", "2s"], (0, "done"))?;
    ctl_says(cluster, &[2], &["status"], (0, "automatic failover PAUSED"))?;
    wait_for("automatic failover is resumed", SOON, || {
        let (_, _, text) = ctl(cluster, &[2], &["status"])?;
        if text.contains("automatic failover on") { Ok(Some(())) } else { Err(Failure::new(text)) }
    })?;
    let later = ["switchover", "--at", "2100-01-01T00:00:00Z", "--yes"];
    ctl_says(cluster, &[1], &later, (0, "done"))?;
    let is_planned = |planned: bool| {
        wait_for("the status shows what is planned", SOON, || {
            let (_, _, text) = ctl(cluster, &[3], &["status"])?;
            let is_shown = text.contains("planned for 2") && text.contains(": switchover");
            if is_shown == planned { Ok(Some(())) } else { Err(Failure::new(text)) }
        })
    };
    is_planned(true)?;
    ctl_says(cluster, &[3], &["switchover", "--cancel"], (0, "done"))?;
    is_planned(false)
}

fn await_problem(cluster: &Cluster, problem: &str) -> Result<()> {
    wait_for(&format!("the status says that {problem}"), SOON, || {
        let (code, _, text) = ctl(cluster, &[1, 2], &["status"])?;
        let is_reported = code == 4 && text.contains(problem);
        if is_reported { Ok(Some(())) } else { Err(Failure::new(text)) }
    })
}

#[test]
fn pgraftctl_works_with_any_node() {
    with_ramds("api-ctl", "auto_start_enabled = false", |cluster, ramds| {
        wait_for("a healthy cluster", SOON, || {
            let (code, _, text) = ctl(cluster, &[2], &["status"])?;
            if code == 0 { Ok(Some(())) } else { Err(Failure::new(text)) }
        })?;
        let table = ctl_says(cluster, &[2], &["status"], (0, "Writes OK on node1"))?;
        let is_member = |line: &&str| line.starts_with(|c: char| c.is_ascii_digit());
        let lines: Vec<&str> = table.lines().filter(is_member).collect();
        let standbys = lines.iter().filter(|line| line.contains("standby")).count();
        equal((lines.len(), standbys), (3, 2), &table)?;
        let json = ctl_says(cluster, &[3], &["status", "--json"], (0, ""))?;
        let json: Value = serde_json::from_str(&json).map_err(Failure::while_doing("read JSON"))?;
        equal(&json["primary_id"], &Value::from(1), "the primary")?;
        ctl_says(cluster, &[1], &["switchover", "--candidate", "9"], (1, "there is no member"))?;
        ctl_says(cluster, &[1], &["switchover", "--dry-run"], (0, "would move the primary"))?;
        ctl_says(cluster, &[1], &["switchover"], (2, "Add --yes"))?;
        let mut without_token = ctl_command(cluster, &[1], &["pause"]);
        let output = without_token.env_remove("PGRAFT_TOKEN_FILE").output();
        let output = output.map_err(Failure::while_doing("run pgraftctl"))?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        expect(errors.contains("--token-file"), || errors.clone())?;
        planned_changes_take_place(cluster)?;
        ctl_says(cluster, &[2], &["doctor"], (0, "No problems found"))?;
        ctl_says(cluster, &[1], &["frobnicate"], (2, "unrecognized"))?;
        ctl_says(cluster, &[1], &["pause"], (0, "done"))?;
        ctl_says(cluster, &[3], &["resume"], (0, "done"))?;
        let moved = ["switchover", "--leader", "node1", "--to", "node2", "--yes"];
        let said = ctl_says(cluster, &[3], &moved, (0, "node2 is named the primary"))?;
        expect(said.contains("node2 is the primary"), || said.clone())?;
        // The former primary has just started again.
        for (to, message) in [("1", "node1 is the primary"), ("2", "node2 is the primary")] {
            ctl_says(cluster, &[1], &["switchover", "--to", to, "--yes"], (0, message))?;
        }
        await_status(cluster, 2, "/primary", 200)?;
        ctl_says(cluster, &[3], &["logs", "-n", "200"], (0, "switchover"))?;
        watch_and_follow_show_changes(cluster)?;
        // Nodes that do not answer are skipped.
        await_healthy(cluster, 1)?;
        ramds[0].kill();
        await_problem(cluster, "the ramd of node1 does not answer")?;
        ctl_says(cluster, &[1, 3], &["pause"], (0, "done"))?;
        ctl_says(cluster, &[1, 3], &["resume"], (0, "done"))?;
        ctl_says(cluster, &[1], &["status"], (3, "no ramd answers"))?;
        cluster.node_mut(3).kill_all();
        await_problem(cluster, "node3 is stopped")
    });
}

#[test]
fn pgraftctl_failover_replaces_a_lost_primary_while_paused_or_gives_the_reason() {
    with_ramds("api-failover", "auto_start_enabled = false", |cluster, ramds| {
        ctl_says(cluster, &[2], &["pause"], (0, "done"))?;
        for id in [2, 3] {
            cluster.node_mut(id).set_recovery_target(true)?;
            cluster.settled_primary(SOON)?;
        }
        cluster.kill_node(&mut ramds[0]);
        for id in [2, 3] {
            wait_for("pgraftctl status gives the reason", SOON, || {
                let (_, _, text) = ctl(cluster, &[id], &["status"])?;
                let reason = "and automatic failover is paused";
                if text.contains(reason) { Ok(Some(())) } else { Err(Failure::new(text)) }
            })?;
        }
        for arguments in [&["failover", "--yes"][..], &["failover", "--to", "3", "--yes"]] {
            ctl_says(cluster, &[2], arguments, (1, "node 3: it has a recovery target"))?;
        }
        for id in [2, 3] {
            cluster.node_mut(id).set_recovery_target(false)?;
        }
        cluster.leader()?;
        await_status(cluster, 2, "/health", 200)?;
        ctl_says(cluster, &[2], &["failover", "--yes"], (0, "is the primary"))?;
        cluster.primary_after(1).map(drop)
    });
}

// ---- ramd's own log

/// `--log-level` overrides ramd.conf.
#[test]
fn log_level_and_log_file_follow_options_and_sighup() {
    with_ramds("api-log", "auto_start_enabled = false", |cluster, ramds| {
        let level = |id: u32| {
            let config = api(cluster, id).get_with("/api/v1/config", Some(API_TOKEN))?.body;
            Ok::<_, Failure>(config["data"]["ramd"]["ramd_log_level"].clone())
        };
        equal(level(2)?, "debug".into(), "the level in ramd.conf")?;
        let file = cluster.node(2).place.folder.join("own.log");
        let read = |path: &PathBuf| fs::read_to_string(path).unwrap_or_default();
        cluster.node(2).configure_ramd(&format!("ramd_log_file = {}", file.display()))?;
        ramds[1].terminate()?;
        ramds[1] = cluster.node(2).start_ramd_with(&["--log-level", "info"])?;
        await_status(cluster, 2, "/readiness", 200)?;
        equal(level(2)?, "info".into(), "the level of the command line")?;
        expect(read(&file).contains(" INFO  ramd "), || read(&file))?;
        // ramd uses a moved file until it receives SIGHUP.
        let moved = file.with_extension("log.1");
        fs::rename(&file, &moved).map_err(Failure::while_doing("move the log away"))?;
        let paused = |path: &PathBuf| read(path).matches("failover: paused").count();
        equal(api(cluster, 2).post("/api/v1/cluster/pause", "")?.status, 200, "pause")?;
        wait_for("a line in the old file", SOON, || Ok((paused(&moved) == 1).then_some(())))?;
        expect(!file.exists(), || "there is another file before the hangup".to_owned())?;
        let pid = i32::try_from(ramds[1].pid()).ok().and_then(Pid::from_raw);
        kill_process(pid.ok_or_else(|| Failure::new("no pid"))?, Signal::HUP)
            .map_err(Failure::while_doing("send SIGHUP"))?;
        wait_for("another file", SOON, || Ok(file.exists().then_some(())))?;
        equal(api(cluster, 2).post("/api/v1/cluster/resume", "")?.status, 200, "resume")?;
        let resumed = |path: &PathBuf| read(path).contains("failover: resumed");
        wait_for("a line in the new file", SOON, || Ok(resumed(&file).then_some(())))?;
        expect(!resumed(&moved), || read(&moved))?;
        // With level error, the log remains empty.
        ramds[1].terminate()?;
        fs::remove_file(&file).map_err(Failure::while_doing("remove the log"))?;
        ramds[1] = cluster.node(2).start_ramd_with(&["--log-level=error"])?;
        await_status(cluster, 2, "/readiness", 200)?;
        equal(level(2)?, "error".into(), "the level of the command line")?;
        expect(read(&file).is_empty(), || read(&file))
    });
}
