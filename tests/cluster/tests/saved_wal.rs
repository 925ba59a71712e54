//! Transactions that a failover has lost: ramd saves their WAL before it rewinds or replaces the
//! server that has them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft_cluster::check::{REPAIRED, await_did, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Ramd, Result};
use pgraft_cluster::{holds_for, wait_for, with};
use serde_json::Value;

/// Starts a ramd for this node, and waits until it sees the server.
fn start(node: &Node, more: &str) -> Result<Ramd> {
    node.configure_ramd(more)?;
    let ramd = node.start_ramd()?;
    await_did(node, "postgres", "-> running")?;
    Ok(ramd)
}

/// Commits on node 1 what no standby receives, and kills the server and its ramd. Returns the next
/// primary.
fn lose(cluster: &mut Cluster, ramd: &mut Ramd, statements: &[&str]) -> Result<u32> {
    cluster.node(1).reject_replication()?;
    let mut session = cluster.node(1).session()?;
    session.run("SET synchronous_commit = local")?;
    for sql in statements {
        session.run(sql)?;
    }
    cluster.kill_node(ramd);
    cluster.node(1).accept_replication()?;
    cluster.primary_after(1)
}

/// Waits until node 1 streams from that primary.
fn await_back(cluster: &Cluster, primary: u32) -> Result<()> {
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_replication \
               WHERE application_name = 'pgraft_1' AND state = 'streaming')";
    wait_for("node 1 streams", REPAIRED, || {
        Ok(cluster.node(primary).session()?.is_true(sql)?.then_some(()))
    })
}

/// The saved copies of the node's WAL, each with its folder and summary, the oldest first.
fn saved(node: &Node) -> Result<Vec<(PathBuf, Value)>> {
    let entries = fs::read_dir(node.ramd_state().join("saved_wal")).into_iter().flatten();
    let mut folders: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    folders.sort();
    let read = |folder: PathBuf| {
        let text = fs::read_to_string(folder.join("summary.json"));
        let text = text.map_err(Failure::while_doing("read a summary"))?;
        let summary = serde_json::from_str(&text).map_err(Failure::while_doing("read JSON"))?;
        Ok((folder, summary))
    };
    folders.into_iter().map(read).collect()
}

/// Recovers a base backup with saved WAL, as docs/ramd.md describes. Returns the rows of table t.
fn restore(cluster: &mut Cluster, id: u32, wal: &Path) -> Result<Option<String>> {
    let node = cluster.node(id);
    let settings = format!(
        "restore_command = 'cp \"{}/%f\" \"%p\"'\nrecovery_target_timeline = '0x00000001'\n\
         max_worker_processes = 16\n",
        wal.display()
    );
    node.configure(false, &settings)?;
    let data = node.data();
    fs::rename(data.join("standby.signal"), data.join("recovery.signal"))
        .map_err(Failure::while_doing("rename a file"))?;
    fs::write(data.join("standby.conf"), "").map_err(Failure::while_doing("write a file"))?;
    cluster.node_mut(id).start()?;
    let sql = "SELECT string_agg(a::text, ',' ORDER BY a) FROM t";
    Ok(cluster.node(id).session()?.value(sql)?)
}

#[test]
fn wal_of_lost_transactions_is_saved_before_a_rewind() {
    let pgraft = format!("{}synchronous_mode = quorum\n", Options::calm().pgraft);
    let options = Options { failover: true, pgraft, ..Options::calm() };
    with(Cluster::form_with_table("saved-wal", options), |cluster| {
        let mut ramd = start(cluster.node(1), "")?;
        let knows = || cluster.node(1).ramd_state_file().contains("synchronous_commits\": true");
        wait_for("ramd knows the mode", REPAIRED, || Ok(knows().then_some(())))?;
        let copy = cluster.add_place()?;
        cluster.node(copy).base_backup(cluster.node(1))?;
        let lost = ["INSERT INTO t VALUES (4711)", "INSERT INTO t VALUES (4712)"];
        let new = lose(cluster, &mut ramd, &lost)?;
        // A ramd that is killed while it saves WAL leaves this.
        let incomplete = cluster.node(1).ramd_state().join("saved_wal/new/segment");
        let made = cluster.node(1).command("/bin/mkdir").arg("-p").arg(incomplete).status();
        expect(made.is_ok_and(|status| status.success()), || "no folder was made".to_owned())?;
        ramd = cluster.node(1).start_ramd()?;
        await_did(cluster.node(1), "rewind", "\"ok")?;
        await_back(cluster, new)?;

        let saved = saved(cluster.node(1))?;
        let [(folder, summary)] = &saved[..] else {
            return Err(Failure::new(format!("{saved:?}")));
        };
        equal(&summary["transactions"], &Value::from(2), "transactions")?;
        equal(&summary["tables"], &Value::from(vec!["postgres: public.t"]), "tables")?;
        equal(&summary["error"], &Value::from(""), "error")?;
        await_did(cluster.node(1), "save_wal", &folder.display().to_string())?;
        await_did(cluster.node(1), "save_wal", "2 transactions in postgres: public.t")?;
        cluster.node(1).await_output(&["history"], "no client saw them succeed, unless")?;
        let restored = restore(cluster, copy, folder)?;
        equal(restored.as_deref(), Some("4711,4712"), "rows that were lost")?;

        // A planned switchover loses nothing, and nothing is saved. Node `new` has no ramd.
        let other = 5 - new;
        for (from, to) in [(new, 1), (1, other)] {
            let sql = format!("SELECT pgraft_transfer_leadership({to})");
            expect(cluster.node(from).session()?.is_true(&sql)?, || format!("not moved to {to}"))?;
            cluster.primary_after(from)?;
        }
        wait_for("node 1 is a standby again", REPAIRED, || {
            let did = |what| cluster.node(1).ramd_did(what, "\"ok");
            Ok((did("rewind") + did("demote") == 2).then_some(()))
        })?;
        equal(cluster.node(1).ramd_did("save_wal", ""), 1, "times that WAL was saved")?;
        drop(ramd);
        Ok(())
    });
}

#[test]
fn commits_that_do_not_fit_are_kept_until_a_user_gives_them_up() {
    // More is lost than the default allows.
    let pgraft =
        format!("{}failover_max_lag = -1\nsynchronous_mode = off\n", Options::calm().pgraft);
    let options = Options { failover: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("saved-wal-copy", options), |cluster| {
        let node = cluster.node(1);
        let programs = node.wrap_programs(|name, real, _| match name {
            "pg_rewind" => "exit 1\n".to_owned(),
            _ => format!("exec {} \"$@\"\n", real.display()),
        })?;
        let programs = format!("postgresql_bin_directory = {}", programs.display());
        let mut ramd = start(node, &format!("{programs}\nsaved_wal_size_mb = 16"))?;
        let lost = [
            // More than a segment, in few records, which ramd reads quickly.
            "CREATE TABLE only_here AS SELECT repeat('x', 1600) FROM generate_series(1, 12000)",
            "INSERT INTO t VALUES (4711)",
        ];
        let new = lose(cluster, &mut ramd, &lost)?;
        ramd = cluster.node(1).start_ramd()?;
        let node = cluster.node(1);
        node.await_output(&["status"], "give them up with `pgraftctl reinit node1 --force`")?;
        holds_for("ramd waits", Duration::from_secs(2), || {
            Ok(node.ramd_did("clone", "") == 0 && !node.is_running())
        })?;
        let (code, text) = node.pgraftctl(&["reinit", "node1", "--yes"])?;
        expect(code == 1 && text.contains("would destroy the commits of node1"), || text)?;
        node.change(&["reinit", "node1", "--force", "--yes"])?;
        await_back(cluster, new)?;
        let saved = saved(cluster.node(1))?;
        let [(folder, summary)] = &saved[..] else {
            return Err(Failure::new(format!("{saved:?}")));
        };
        equal(&summary["transactions"], &Value::from(2), "transactions")?;
        let tables = summary["tables"].to_string();
        let named = tables.contains("postgres: public.t") && tables.contains("relfilenode");
        expect(named, || tables.clone())?;
        let segments = summary["segments"].as_array().map_or(0, Vec::len);
        equal(segments, 1, "segments in the summary")?;
        let files = fs::read_dir(folder).map_or(0, Iterator::count);
        equal(files, 2, "files that are saved")?;
        drop(ramd);
        Ok(())
    });
}
