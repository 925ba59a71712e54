//! `pgraftctl` as a program uses it: JSON, repeated commands, and a file with the configuration.

use std::process::Stdio;

use pgraft_cluster::check::{await_value, equal, expect};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, with};
use serde_json::Value;

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, ..Options::default() })
}

/// The standard output of a command with `--json`, which must be one document.
fn json(node: &Node, command: &str, status: i32) -> Result<Value> {
    let mut program = node.pgraftctl_command(&Vec::from_iter(command.split(' ')));
    let output = program.arg("--json").stdin(Stdio::null()).output();
    let output = output.map_err(Failure::while_doing("run pgraftctl"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    equal(output.status.code(), Some(status), &format!("{command}: {text}"))?;
    serde_json::from_str(&text).map_err(|it| Failure::new(format!("{command}: {it}: {text}")))
}

fn changes(node: &Node, command: &str, is_so: bool) -> Result<Value> {
    let answer = json(node, command, 0)?;
    equal(answer["changed"].as_bool(), Some(is_so), &format!("{command}: {answer}"))?;
    Ok(answer)
}

fn refuses(node: &Node, command: &str, status: i32, why: &str) -> Result<()> {
    let answer = json(node, command, status)?;
    let says_why = answer["message"].as_str().is_some_and(|it| it.contains(why));
    expect(says_why && answer["changed"] == false, || format!("{command}: {answer}"))
}

#[test]
fn each_command_prints_one_document_and_changes_nothing_the_second_time() {
    with(formed("automation"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let node = cluster.node(2);
        for command in ["status", "history", "logs", "config show", "node 3", "certificate"] {
            json(node, command, 0)?;
        }
        refuses(node, "config set work_mem=much", 1, "work_mem")?;
        refuses(node, "switchover --to 9 --yes", 1, "there is no member")?;
        refuses(node, "stop 3", 2, "this would stop")?;
        refuses(node, "stop --nothing", 2, "--nothing")?;
        for command in ["restart --pending", "restart --cancel", "acknowledge", "upgrade abort"] {
            changes(node, &format!("{command} --yes"), false)?;
        }
        for command in [
            "config set work_mem=8MB",
            "config unset work_mem",
            "node 3 --zone east --failover-priority 1",
            "pause",
            "resume",
            "stop 3",
            "start --all",
            "switchover --to 2",
            "config set max_connections=120",
            "restart --pending --in-place",
            "remove 3",
        ] {
            for is_first in [true, false] {
                changes(node, &format!("{command} --dry-run"), is_first)?;
                changes(node, &format!("{command} --yes"), is_first)?;
            }
            match command {
                "stop 3" => refuses(node, "wait --for 1s", 4, "node3")?,
                "pause" | "config set max_connections=120" | "remove 3" => {}
                _ => changes(node, "wait", false).map(drop)?,
            }
        }
        Ok(())
    });
}

#[test]
fn a_file_gives_the_cluster_its_settings_rules_and_roles() {
    with(formed("apply"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let node = cluster.node(2);
        let path = node.token_file().with_file_name("cluster.conf");
        let write = |text: &str| std::fs::write(&path, text).map_err(Failure::while_doing("write"));
        let apply = format!("config apply {} --yes", path.display());
        let own = cluster.node(1).session()?.value("SELECT pg_read_file('pg_hba.conf')")?;
        let own = own.unwrap_or_default();
        let rules = |count| {
            let rule = |n| format!("host all user_{n:04} 10.0.0.0/8 scram-sha-256 # of a team\n");
            format!("[pg_hba]\n{own}\n{}", String::from_iter((0..count).map(rule)))
        };
        let settings = "work_mem = 8MB\napp.key = 's3cret'\npermanent_slots = feed\n\
                        [node 3]\nwork_mem = 2MB\n[roles node3]\nzone = east\nsynchronous = on\n";

        node.change(&["config", "set", "temp_buffers=9MB"])?;
        write(&format!("{settings}{}", rules(5000)))?;
        refuses(node, &apply, 1, "the limit is 256000")?;
        write(&format!("max_connections = many\n{settings}"))?;
        refuses(node, &apply, 1, "max_connections")?;

        write(&format!("{settings}{}", rules(2000)))?;
        let plan = changes(node, &format!("{apply} --dry-run"), true)?;
        let diff = plan["diff"].as_str().unwrap_or_default();
        for line in ["- temp_buffers = '9MB'\n", "[node node3]\n+ work_mem", "+ zone = 'east'\n"] {
            expect(diff.contains(line), || format!("the plan lacks {line}"))?;
        }
        let done = changes(node, &apply, true)?;
        equal(&done["diff"], &plan["diff"], "the changes after two refusals and a dry run")?;
        expect(!done.to_string().contains("s3cret"), || "the output has a secret".to_owned())?;
        let values = "SELECT concat_ws(' ', current_setting('work_mem'), count(*), \
                      current_setting('temp_buffers')) FROM pg_hba_file_rules \
                      WHERE user_name[1] LIKE 'user%'";
        await_value(cluster.node(1), values, "8MB 2000 8MB")?;
        await_value(cluster.node(3), values, "2MB 2000 8MB")?;
        changes(node, &apply, false)?;
        let shown = node.change(&["config", "show"])?;
        write(&shown)?;
        changes(node, &apply, false)?;

        write("")?;
        refuses(node, &format!("{apply} --force"), 2, "the file is empty")?;
        write("# nothing\n")?;
        refuses(node, &apply, 1, "this would destroy the slot feed")?;
        changes(node, &format!("{apply} --force"), true)?;
        equal(&*node.change(&["config", "show"])?, "# all nodes\n", "the configuration")?;

        write("s3cret\r\n")?;
        changes(node, &format!("config set --file app.key={}", path.display()), true)?;
        await_value(node, "SHOW app.key", "s3cret")
    });
}
