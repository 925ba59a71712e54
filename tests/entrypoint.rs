//! How the entrypoint of the container image chooses between joining and creating a cluster.

use std::net::TcpListener;
use std::process::Command;

/// Runs commands after the functions of the script, with an empty volume. Returns their output.
fn run(commands: &str) -> String {
    let volume = tempfile::tempdir().unwrap();
    let script = "source conf/docker/entrypoint; home=$VOLUME data=$VOLUME/data\n".to_owned();
    let output = Command::new("bash")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("VOLUME", volume.path())
        .args(["-c", &(script + commands)])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[test]
fn a_cluster_is_created_only_if_all_nodes_are_unused_or_on_request() {
    // The name of each node says how it answers.
    const NETWORK: &str = r#"
        pg_isready() { [[ $* = *--host=runs* ]] || return 2; }
        curl() {
            case $* in *//unused*) echo "unused volume";; *//ramd*) echo "{}";; *) return 7;; esac
        }
        sleep() { (( ++rounds < 100 )) || { echo waits; exit; }; }
    "#;
    // The nodes, a file in the volume of the node "own", and what that node does.
    for (nodes, file, expected) in [
        ("own", "", "creates"),
        ("own unused1 unused2", "", "creates"),
        ("own unused silent", "", "waits"),
        ("own silent1 silent2", "", "waits"),
        ("own ramd unused", "", "waits"),
        ("own silent runs", "", "runs"),
        ("own unused1 unused2", "data.ramd", "waits"),
        ("own silent1 silent2", "create-cluster", "creates"),
        ("own silent runs", "create-cluster", "runs"),
        ("unused1 own unused2", "", "waits"),
    ] {
        let commands = format!(
            "{NETWORK} name=own nodes=({nodes}) rounds=0; touch $home/{file}
             await_member; echo ${{member:-creates}}"
        );
        assert_eq!(run(&commands), expected, "{nodes}, {file}");
    }
}

#[test]
fn a_waiting_node_answers_that_it_is_unused_but_is_not_healthy() {
    let port = TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()).unwrap().port();
    let commands = format!(
        r#"port={port} name=own nodes=(own 127.0.0.1)
        answer_unused >/dev/null & trap "kill $!" EXIT
        for _ in {{1..100}}; do [ -n "$(find_doubtful)" ] || break; sleep 0.1; done
        curl --silent --noproxy '*' --write-out '%{{http_code}}' http://127.0.0.1:$port/readiness
        find_doubtful"#
    );
    assert_eq!(run(&commands), "unused volume\n503");
}
