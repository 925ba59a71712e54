//! Programs that were written for Patroni get right answers in each state of the cluster.

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use pgraft_cluster::api::Api;
use pgraft_cluster::check::{ASYNCHRONOUS, SOON, await_did, equal, expect};
use pgraft_cluster::consumers::Running;
use pgraft_cluster::{
    API_TOKEN, Cluster, Failure, Haproxy, Node, Options, Result, Session, fetch_tool, wait_for,
    with,
};

const OK: i32 = 0;
const CRITICAL: i32 = 2;

fn formed(name: &str) -> Result<Cluster> {
    Cluster::form_with_table(name, Options { failover: true, network: true, ..Options::default() })
}

fn on_machine<T: Send>(node: &Node, what: impl FnOnce() -> T + Send) -> Result<T> {
    node.place.namespace.as_ref().expect("a network").enter(what)
}

/// An unused address in the network of the cluster.
fn virtual_ip(node: &Node) -> String {
    format!("{}.100", node.place.host.rsplit_once('.').expect("an IPv4 address").0)
}

fn start_vip_manager(node: &Node) -> Result<Running> {
    let mut command = Command::new(fetch_tool("fetch-postgres", &["vip-manager"])?);
    command.env("PATH", "/usr/sbin:/sbin:/usr/bin");
    command.args(["--dcs-type=patroni", "--interval=300", "--interface=eth0", "--netmask=24"]);
    command.args(["--ip", &virtual_ip(node), "--dcs-endpoints", &node.api_url()]);
    on_machine(node, || Running::start(command))?
}

/// The checks and server options of Patroni's sample configuration, at a shorter interval.
#[expect(clippy::unnecessary_wraps, reason = "the type that `Haproxy` needs")]
fn haproxy_cfg(nodes: &[Node], port: u16) -> Result<String> {
    let server = |node: &Node| {
        format!(
            "server db{} {} maxconn 100 check port {}\n",
            node.id(),
            node.pg_address(),
            node.api_port()
        )
    };
    Ok(format!(
        "global\nmaxconn 100\ndefaults\nmode tcp\nretries 2\ntimeout client 30m\n\
         timeout connect 4s\ntimeout server 30m\ntimeout check 5s\nlisten primary\n\
         bind 127.0.0.1:{port}\noption httpchk\nhttp-check expect status 200\n\
         default-server inter 300 fall 3 rise 2 on-marked-down shutdown-sessions\n{}",
        nodes.iter().map(server).collect::<String>()
    ))
}

struct Clients {
    check_patroni: String,
    proxy: Haproxy,
    _vip_managers: Vec<Running>,
}

impl Clients {
    fn start(cluster: &Cluster) -> Result<Clients> {
        let programs = fetch_tool("python-program", &["check_patroni", "2.2.0"])?;
        Ok(Clients {
            check_patroni: format!("{programs}/check_patroni"),
            proxy: Haproxy::start_with(cluster, haproxy_cfg)?,
            _vip_managers: cluster.nodes().iter().map(start_vip_manager).collect::<Result<_>>()?,
        })
    }

    /// Waits until a check has this exit status.
    fn check(&self, node: &Node, check: &str, status: i32) -> Result<()> {
        wait_for(&format!("{check} on node {} is {status}", node.id()), SOON, || {
            let output = Command::new(&self.check_patroni)
                .env_remove("PYTHONDONTWRITEBYTECODE")
                .args(["-e", &node.api_url()])
                .args(check.split(' '))
                .output()
                .unwrap();
            // Wrong usage has status 2, too, but prints nothing here.
            expect(output.status.code() == Some(status) && !output.stdout.is_empty(), || {
                format!("{output:?}")
            })
            .map(Some)
        })
    }

    /// Waits until all clients see this primary, and so many healthy standbys.
    /// `check_patroni` asks the ramd of node `id`.
    fn see(&self, cluster: &Cluster, id: u32, primary: Option<u32>, standbys: u32) -> Result<()> {
        let node = cluster.node(id);
        let status = |is_so: bool| if is_so { OK } else { CRITICAL };
        let healthy = standbys + u32::from(primary.is_some());
        self.check(node, "cluster_has_leader", status(primary.is_some()))?;
        self.check(node, &format!("cluster_has_replica -c {standbys}:{standbys}"), OK)?;
        self.check(
            node,
            &format!("cluster_node_count -c 3:3 --healthy-critical {healthy}:{healthy}"),
            OK,
        )?;
        self.check(node, "node_is_primary", status(primary == Some(id)))?;
        self.check(node, "node_is_leader", status(primary == Some(id)))?;
        let reached = || Session::connect(self.proxy.port).ok()?.value("SHOW cluster_name").ok()?;
        wait_for("HAProxy follows", SOON, || {
            Ok((0..3).all(|_| reached() == primary.map(|id| format!("node{id}"))).then_some(()))
        })?;
        let has_address = |node: &&Node| {
            on_machine(node, || UdpSocket::bind((virtual_ip(node), 0)).is_ok()).unwrap()
        };
        wait_for("vip-manager follows", SOON, || {
            let owners = cluster.nodes().iter().filter(has_address).map(Node::id);
            equal(Vec::from_iter(owners), Vec::from_iter(primary), "the address is on").map(Some)
        })
    }
}

#[test]
fn check_patroni_haproxy_and_vip_manager_are_right_in_each_state() {
    let pgraft = ASYNCHRONOUS.to_owned();
    let options = Options { failover: true, network: true, pgraft, ..Options::default() };
    with(Cluster::form_with_table("patroni", options), |cluster| {
        let mut ramds = cluster.start_healthy("")?;
        let clients = Clients::start(cluster)?;
        let node = cluster.node(2);
        clients.see(cluster, 2, Some(1), 2)?;
        let unchanged =
            format!("cluster_config_has_changed -s {}/hash", cluster.folder().display());
        clients.check(node, &format!("{unchanged} --save"), OK)?;
        let quiet = [
            &unchanged,
            "cluster_is_in_maintenance",
            "cluster_has_scheduled_action",
            "node_is_pending_restart",
            "node_is_replica --is-async",
        ];
        let timeline = "node_tl_has_changed --timeline 1";
        for check in quiet.into_iter().chain([
            timeline,
            "node_is_alive",
            "node_patroni_version --patroni-version 4.0.0",
        ]) {
            clients.check(node, check, OK)?;
        }
        node.change(&["config", "set", "max_files_per_process=900", "synchronous_mode=quorum"])?;
        node.change(&["switchover", "--at", "2099-01-01 03:00", "--yes"])?;
        node.change(&["pause"])?;
        quiet.into_iter().try_for_each(|check| clients.check(node, check, CRITICAL))?;
        clients.check(node, "node_is_replica --is-sync", OK)?;
        clients.check(node, "cluster_has_replica --sync-critical 2:2", OK)?;

        println!("-- the primary is lost, and then replaced");
        cluster.kill_node(&mut ramds[0]);
        clients.see(cluster, 2, None, 0)?;
        cluster.node(2).change(&["resume"])?;
        let new = cluster.primary_after(1)?;
        let (node, other) = (cluster.node(new), 5 - new);
        clients.see(cluster, new, Some(new), 1)?;
        clients.check(node, timeline, CRITICAL)?;

        println!("-- commits wait for a standby, and then the majority is lost");
        node.change(&["stop", &other.to_string(), "--yes"])?;
        clients.check(node, "cluster_has_leader", CRITICAL)?;
        node.await_output(&["status"], &format!("for a standby\n-> pgraftctl start node{other}"))?;
        ramds[other as usize - 1].kill();
        clients.see(cluster, new, None, 0)
    });
}

#[test]
fn the_clients_leave_a_primary_that_is_cut_off() {
    with(formed("patroni-cut"), |cluster| {
        let _ramds = cluster.start_healthy("")?;
        let clients = Clients::start(cluster)?;
        clients.see(cluster, 1, Some(1), 2)?;
        cluster.isolate(1)?;
        let new = cluster.primary_after_within(1, SOON)?;
        clients.see(cluster, new, Some(new), 1)?;
        clients.check(cluster.node(1), "node_is_primary", CRITICAL)?;
        cluster.heal()?;
        clients.see(cluster, 1, Some(new), 2)
    });
}

#[test]
fn filters_requests_and_callbacks_work_as_in_patroni() {
    with(formed("patroni-api"), |cluster| {
        let node = cluster.node(2);
        let calls = node.write_private("calls", "")?;
        let hook =
            node.write_private("hook", &format!("#!/bin/sh\necho \"$@\" >>{}\n", calls.display()))?;
        std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
        let _ramds = cluster
            .start_healthy(&format!("on_promote = {}\nhook_arguments = patroni", hook.display()))?;
        node.change(&["node", "node2", "--zone", "west"])?;
        let answers = |filter: &str, status| {
            wait_for(filter, SOON, || {
                let answer = Api::of(node).get(&format!("/replica?{filter}"))?;
                equal(answer.status, status, &answer.text).map(Some)
            })
        };
        answers("tag_zone=west&tag_nofailover=False&replication_state=streaming&lag=1GB", 200)?;
        ["tag_zone=east", "tag_rack=1"].into_iter().try_for_each(|filter| answers(filter, 503))?;
        cluster.node(1).reject_replication()?;
        cluster
            .node(1)
            .session()?
            .run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")?;
        answers("replication_state=streaming", 503)?;
        answers("", 200)?;
        cluster.node(1).accept_replication()?;
        cluster.node(1).reload();

        let post = |password: &str, path: &str, body: &str, status| {
            node.await_healthy_cluster()?;
            let api = Api::at(&format!("http://patroni:{password}@{}", node.api_address()), SOON);
            let answer = api.post_with(path, body, None)?;
            equal(answer.status, status, &answer.text)
        };
        post("wrong", "/restart", "", 401)?;
        post(API_TOKEN, "/restart", r#"{"restart_pending": true}"#, 503)?;
        post(API_TOKEN, "/restart", "{}", 200)?;
        await_did(node, "restart", "ok")?;
        post(API_TOKEN, "/reinitialize", r#"{"force": true}"#, 200)?;
        await_did(node, "clone", "ok")?;
        post(API_TOKEN, "/switchover", r#"{"leader": "node3"}"#, 412)?;
        post(API_TOKEN, "/switchover", r#"{"leader": "node1", "candidate": "node2"}"#, 200)?;
        wait_for("the callbacks", SOON, || {
            let text = std::fs::read_to_string(&calls).map_err(Failure::while_doing("read"))?;
            equal(
                &*text,
                "on_start primary ram_cluster\non_role_change primary ram_cluster\n",
                "calls",
            )
            .map(Some)
        })
    });
}
