//! Connections between nodes of real servers: refusal of unauthenticated nodes, and changes of
//! secrets and certificates while clients write.

use std::fs;
use std::io::{self, Write};
use std::net::{Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use pgraft::cluster::{Address, Uuid};
use pgraft::net::{Authenticator, Gate, Limits, Net, Setup};
use pgraft::raft::NodeId;
use pgraft::security::{Authentication, Secret, Security};
use pgraft::tls::Identity;
use pgraft::wire::{Hello, Versions};
use pgraft_cluster::check::{REPAIRED, SOON, equal, expect, members};
use pgraft_cluster::writer::{Kind, Pace, Writers};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Status, wait_for, with};
use rcgen::date_time_ymd;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};

use crate::authority::{Authority, Files};

/// Runs the commands that a section of docs/security.md gives, in this folder.
fn run_documented(section: &str, node: &Node, folder: &Path) -> Result<()> {
    let page = include_str!("../../../docs/security.md");
    let section = page.split(section).nth(1).expect("a section of docs/security.md");
    let block = section.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next());
    let output = node
        .command("/bin/sh")
        .args(["-ec", block.expect("a block of commands")])
        .current_dir(folder)
        .output()
        .map_err(Failure::while_doing("run openssl"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    expect(output.status.success(), || format!("openssl failed: {said}"))
}

/// Creates an authority, and a certificate for each node, in a folder of this name.
fn create_certificates(cluster: &Cluster, name: &str) -> Result<PathBuf> {
    let folder = cluster.make_folder(name)?;
    run_documented("### Certificates", cluster.node(1), &folder)?;
    Ok(folder)
}

fn certificate_of(node: &Node, folder: &Path) -> String {
    let (folder, id) = (folder.display(), node.id());
    format!("ssl_cert_file = {folder}/node{id}.crt\nssl_key_file = {folder}/node{id}.key\n")
}

/// Sets `lines` on each node, one after another, and waits until all have proved themselves so.
fn reload(cluster: &Cluster, lines: impl Fn(&Node) -> String, proof: &str) -> Result<()> {
    let peers = cluster.raft_addresses();
    for node in cluster.nodes() {
        node.configure_pgraft(&peers, true, &lines(node))?;
        node.session()?.run("SELECT pg_reload_conf()")?;
    }
    await_proof(cluster, proof)
}

/// Waits until each node shows that all others have proved themselves in this way.
fn await_proof(cluster: &Cluster, proof: &str) -> Result<()> {
    let sql = "SELECT string_agg(DISTINCT coalesce(authentication, 'no link'), ', ') \
               FROM pgraft_get_nodes() WHERE NOT is_self";
    for node in cluster.nodes() {
        wait_for(&format!("node {} shows {proof}", node.id()), SOON, || {
            let shown = node.session()?.value(sql)?.unwrap_or_default();
            if shown == proof { Ok(Some(())) } else { Err(Failure::new(shown)) }
        })?;
    }
    Ok(())
}

#[test]
fn secrets_certificates_and_the_authority_are_replaced_under_write_load() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form("security-reload", options), |cluster| {
        let primary = cluster.await_primary(SOON)?;
        cluster.await_streaming(primary, REPAIRED)?;
        await_proof(cluster, "loopback")?;
        let (leader, term) = cluster.leader()?;
        let (first, second) =
            (create_certificates(cluster, "ca1")?, create_certificates(cluster, "ca2")?);
        let writers =
            Writers::start(cluster, cluster.node(primary), &[Kind::Insert], Pace::default())?;
        writers.ledger().await_commit(primary, SOON)?;

        let secret = cluster.folder().join("secret");
        let set_secret = |text: &str| cluster.node(1).account.write_private(&secret, text);
        let token = format!("authentication_token_file = {}\n", secret.display());
        let (old, new) = ("the first secret", "the second secret");
        set_secret(old)?;
        // Turn it on.
        reload(cluster, |_| format!("{token}authentication = none\n"), "none")?;
        reload(cluster, |_| token.clone(), "token")?;
        // Change the secret.
        set_secret(&format!("{old}\n{new}\n"))?;
        reload(cluster, |_| token.clone(), "token")?;
        set_secret(new)?;
        reload(cluster, |_| token.clone(), "token")?;
        // Change to certificates.
        let authority = |folder: &Path| format!("ssl_ca_file = {}/ca.crt\n", folder.display());
        let of = |node: &Node, folder: &Path| authority(folder) + &certificate_of(node, folder);
        let both = |node: &Node| of(node, &first) + &token;
        reload(cluster, |node| both(node) + "authentication = any\n", "token")?;
        reload(cluster, |node| of(node, &first), "certificate")?;
        // Replace the authority.
        let read = |folder: &Path| {
            fs::read_to_string(folder.join("ca.crt"))
                .map_err(Failure::while_doing("read a certificate"))
        };
        let account = &cluster.node(1).account;
        let two = cluster.make_folder("two")?;
        account.write_file(&two.join("ca.crt"), &(read(&first)? + &read(&second)?))?;
        let with = |node: &Node, folder: &Path| authority(&two) + &certificate_of(node, folder);
        reload(cluster, |node| with(node, &first), "certificate")?;
        reload(cluster, |node| with(node, &second), "certificate")?;
        reload(cluster, |node| of(node, &second), "certificate")?;

        writers.ledger().await_commit(primary, SOON)?;
        let failures = writers.ledger().failures();
        let failed = failures.iter().any(|((node, _), _)| *node == primary);
        expect(!failed, || writers.ledger().failures_in_words())?;
        equal(cluster.leader()?, (leader, term), "the leader and its term")?;
        let acks = writers.stop()?.acks();
        let gaps = acks.windows(2).map(|pair| pair[1].acked_ns - pair[0].acked_ns);
        let longest = Duration::from_nanos(gaps.max().unwrap_or(0));
        println!("{} commits, the longest pause was {longest:?}", acks.len());
        expect(longest < Duration::from_secs(1), || format!("no commit for {longest:?}"))
    });
}

/// A connection to the node that comes from 127.0.0.`from`, so that the log has a line for each.
fn call_from(from: u8, node: &Node) -> Result<TcpStream> {
    let failed = || Failure::while_doing("connect to the Raft port");
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).map_err(failed())?;
    bind(&socket, &SocketAddrV4::new([127, 0, 0, from].into(), 0)).map_err(failed())?;
    let to: SocketAddr = node.raft_address().parse().expect("an IP address and a port");
    connect(&socket, &to).map_err(failed())?;
    Ok(socket.into())
}

/// The network layer of a node that is not a member, and that calls from 127.0.0.`from`.
fn stranger(from: u8, node: &Node, security: &Security) -> Result<Net> {
    let failed = || Failure::while_doing("start the network layer of a stranger");
    let way = TcpListener::bind("127.0.0.1:0").map_err(failed())?;
    let port = way.local_addr().map_err(failed())?.port();
    let first = call_from(from, node)?;
    thread::spawn(move || {
        let Ok((mut dialler, _)) = way.accept() else { return };
        let (mut to, mut answers) = (first, dialler.try_clone().expect("a descriptor"));
        let mut back = to.try_clone().expect("a descriptor");
        thread::spawn(move || {
            let _ = io::copy(&mut back, &mut answers); // either side may close
            let _ = answers.shutdown(Shutdown::Both);
        });
        let _ = io::copy(&mut dialler, &mut to); // either side may close
    });
    let gate = Arc::new(Gate::new(Hello {
        versions: Versions::SUPPORTED,
        cluster_id: "ram_cluster".to_owned(),
        cluster: None,
        members_at: pgraft::raft::LogIndex(0),
        node: NodeId::new(3).expect("an id"),
        directory: Uuid::from_bytes([3; 16]),
        name: "stranger".to_owned(),
        raft_address: None,
        raft_port: port,
        pg_port: 5432,
        system_identifier: None,
        dialled: None,
    }));
    let spawn = |name, body| thread::Builder::new().name(name).spawn(body).map(drop);
    let listener = Net::listen("127.0.0.1", 0).map_err(failed())?;
    let net = Net::start(Setup {
        limits: Limits::default(),
        listener,
        security,
        gate,
        sink: Arc::new(|_| true),
        spawn: Arc::new(spawn),
        counters: Arc::default(),
        seed: 1,
    });
    let net = net.map_err(failed())?;
    net.dial(&Address::new("127.0.0.1", port).expect("an address"));
    Ok(net)
}

/// Term and members.
fn state(node: &Node) -> Result<(u64, usize)> {
    Ok((Status::of(node)?.number("term"), members(node, false)?.len()))
}

#[test]
fn unauthenticated_nodes_are_refused_with_a_reason() {
    const SECRET: &str = "the secret of the cluster";
    let (ca, foreign) = (Authority::new(), Authority::new());
    with(
        Cluster::start("security-strangers", Options { nodes: 1, ..Options::default() }),
        |cluster| {
            let node = cluster.node(1);
            let give = |name: &str, from: &Path| {
                let text =
                    fs::read_to_string(from).map_err(Failure::while_doing("read a PEM file"))?;
                node.account.write_private(&node.place.folder.join(name), &text)
            };
            let own = ca.issue(1, |_| {});
            let files =
                [("crt", own.cert), ("key", own.key), ("ca", ca.cert()), ("crl", ca.revoke(&[30]))];
            files.iter().try_for_each(|(name, from)| give(name, from))?;
            let settings = format!(
                "authentication_token = {SECRET}\nssl_cert_file = crt\nssl_key_file = key\n\
             ssl_ca_file = ca\nssl_crl_file = crl\n"
            );
            node.configure_pgraft(&[], false, &settings)?;
            cluster.init_and_start()?;
            cluster.leader()?;
            let node = cluster.node(1);
            let before = state(node)?;

            let with = |secret: &str, files: Option<&Files>| Security {
                authentication: Authentication::None,
                secrets: Secret::new(secret).into_iter().collect(),
                certificate: files
                    .map(|files| Identity::load(&files.cert, &files.key).expect("files")),
                ..Security::default()
            };
            let good = ca.issue(3, |_| {});
            let wrong = "it does not know the secret of authentication_token";
            let cases = [
                (with("", Some(&good)), wrong),
                (with("a secret of somebody else", Some(&good)), wrong),
                (with(SECRET, None), "is not signed by an authority in ssl_ca_file"),
                (
                    with(SECRET, Some(&foreign.issue(3, |_| {}))),
                    "is not signed by an authority in ssl_ca_file",
                ),
                (
                    with(SECRET, Some(&ca.issue(3, |p| p.not_after = date_time_ymd(2021, 2, 3)))),
                    "expired on 2021-02-03",
                ),
                (
                    with(SECRET, Some(&ca.issue(3, |p| p.serial_number = Some(30.into())))),
                    "is revoked",
                ),
            ];
            let mut strangers = Vec::new();
            let mut reasons = vec![(10, "closed a connection")];
            call_from(10, node)?
                .write_all(b"GET / HTTP/1.1\r\n\r\n")
                .map_err(Failure::while_doing("send something that is not TLS"))?;
            for (from, (security, reason)) in (11..).zip(&cases) {
                strangers.push(stranger(from, node, security)?);
                reasons.push((from, reason));
            }
            for (from, reason) in reasons {
                let lines = wait_for(&format!("\"{reason}\" in the log"), SOON, || {
                    let log = node.log();
                    let about = log.lines().filter(|l| l.contains(&format!(" 127.0.0.{from}:")));
                    let lines: Vec<String> = about.map(str::to_owned).collect();
                    Ok((!lines.is_empty()).then_some(lines))
                })?;
                expect(lines.len() == 1 && lines[0].contains(reason), || {
                    format!("{reason}: {lines:?}")
                })?;
            }
            equal(state(node)?, before, "term and members")
        },
    );
}

#[test]
fn a_stand_in_follows_a_new_secret_and_a_reload_reports_a_bad_file() {
    let options = Options { failover: true, ..Options::default() };
    with(Cluster::form_with_table("security-stand-in", options), |cluster| {
        let secret = cluster.folder().join("secret");
        let set_secret = |text: &str| cluster.node(1).account.write_private(&secret, text);
        let token = format!("authentication_token_file = {}\n", secret.display());
        set_secret("the first secret")?;
        reload(cluster, |_| format!("{token}authentication = none\n"), "none")?;
        reload(cluster, |_| token.clone(), "token")?;
        let _ramds = cluster.start_healthy("")?;
        let primary = cluster.node(1);
        set_secret("short")?;
        let text = primary.change(&["reload", "1", "--yes"])?;
        expect(text.contains("WARNING: pgraft keeps its former settings"), || text)?;
        set_secret("the first secret")?;
        primary.change(&["stop", "3", "--yes"])?;
        primary.change(&["stop", "2", "--yes"])?;
        for text in ["the first secret\nthe second secret\n", "the second secret"] {
            set_secret(text)?;
            primary.change(&["reload", "1", "--yes"])?;
        }
        // Longer than a lease.
        std::thread::sleep(Duration::from_secs(2));
        wait_for("a commit", SOON, || Ok(Some(primary.session()?.run("INSERT INTO t VALUES (1)")?)))
    });
}

#[test]
fn validate_checks_the_files_of_the_security_settings() {
    let options = Options { nodes: 1, ..Options::default() };
    with(Cluster::prepare("security-validate", options), |cluster| {
        let node = cluster.node(1);
        node.configure_ramd("")?;
        let validate = |settings: &str| -> Result<(bool, String)> {
            node.configure_pgraft(&[], false, settings)?;
            let output = node.run_ramd(&["--validate"])?;
            Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned()))
        };
        let token = "authentication_token_file = secret\n";
        let secret = node.place.folder.join("secret");
        node.account.write_file(&secret, "the secret of the cluster")?;
        let (valid, said) = validate(token)?;
        expect(!valid && said.contains("other users may access file"), || said)?;
        node.account.write_private(&secret, "the secret of the cluster")?;
        let (valid, said) = validate(token)?;
        expect(valid && !said.contains("authentication"), || said)?;
        let (valid, said) = validate("authentication = none\n")?;
        expect(valid && said.contains("warning: \"authentication\" is none"), || said)
    });
}

#[test]
fn nodes_on_other_machines_need_the_secret_in_the_data_directory() {
    let options = Options { network: true, ..Options::calm() };
    with(Cluster::form("security-created", options), |cluster| {
        await_proof(cluster, "token")?;
        let node = cluster.node(3);
        let (file, aside) = (node.data().join("pgraft.token"), node.data().join("aside"));
        let rename = |from, to| {
            fs::rename(from, to).map_err(Failure::while_doing("rename a file"))?;
            node.session()?.run("SELECT pg_reload_conf()").map_err(Failure::from)
        };
        rename(&file, &aside)?;
        wait_for("node 3 logs the missing file", SOON, || {
            Ok(node.log().contains("it lacks the file pgraft.token").then_some(()))
        })?;
        rename(&aside, &file)?;
        await_proof(cluster, "token")
    });
}

#[test]
fn the_documented_command_gives_existing_nodes_a_secret() {
    let options = Options { network: true, ..Options::calm() };
    with(Cluster::form("security-later", options), |cluster| {
        let token = |node: &Node| node.data().join("pgraft.token");
        let reload =
            |node: &Node| node.session()?.run("SELECT pg_reload_conf()").map_err(Failure::from);
        for node in cluster.nodes() {
            fs::remove_file(token(node)).map_err(Failure::while_doing("remove the secret"))?;
            reload(node)?;
        }
        wait_for("a node logs the missing file", SOON, || {
            let misses = |node: &Node| node.log().contains("it lacks the file pgraft.token");
            Ok(cluster.nodes().iter().any(misses).then_some(()))
        })?;
        let first = cluster.node(1);
        run_documented("### The secret that pgraft creates", first, &first.data())?;
        let secret = fs::read_to_string(token(first)).map_err(Failure::while_doing("read it"))?;
        for node in cluster.nodes() {
            node.account.write_private(&token(node), &secret)?;
            reload(node)?;
        }
        await_proof(cluster, "token")
    });
}

/// The private memory of the node's worker, in kB.
fn memory_kb(node: &Node) -> Result<u64> {
    let file = format!("/proc/{}/smaps_rollup", Status::of(node)?.get("worker_pid"));
    let text = fs::read_to_string(&file).map_err(Failure::while_doing(format!("read {file}")))?;
    let private = text.lines().filter(|line| line.starts_with("Private_"));
    let kilobytes = private.filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    Ok(kilobytes.sum())
}

#[test]
fn invalid_and_incomplete_handshakes_use_little_memory() {
    const GROWTH_KB_MAX: u64 = 1 << 10;
    const CONNECTIONS: usize = 1000;
    const FRAMES: usize = 1000;
    with(Cluster::start("security-flood", Options::default()), |cluster| {
        cluster.init_and_start()?;
        let (leader, _) = cluster.leader()?;
        let node = cluster.node(leader);
        let (term, before) = (state(node)?, memory_kb(node)?);
        let frame = [0, 0, 0, 4, 1, 2, 3, 4, 5, 6, 7, 8];
        let garbage = frame.repeat(FRAMES);
        for _ in 0..CONNECTIONS {
            let _ = call_from(20, node)?.write_all(&garbage); // the node closes the connection
        }
        // The dialler's first message of a handshake, which the node answers.
        let failed = || Failure::while_doing("begin a TLS handshake");
        let authenticator = Authenticator::new(&Security::default()).map_err(failed())?;
        let mut tls = authenticator.dialler([127, 0, 0, 1].into()).expect("a session");
        let mut client_hello = Vec::new();
        tls.write_tls(&mut client_hello).map_err(failed())?;
        let mut half_open = Vec::new();
        for _ in 0..100 {
            let mut caller = call_from(21, node)?;
            let _ = caller.write_all(&client_hello); // the node may have closed it for later ones
            half_open.push(caller);
        }
        let grown = memory_kb(node)?.saturating_sub(before);
        println!("{before} kB before, {grown} kB more");
        expect(grown < GROWTH_KB_MAX, || format!("the worker's memory grew by {grown} kB"))?;
        equal(state(node)?, term, "term and members")
    });
}
