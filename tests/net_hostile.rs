//! Hostile and broken clients connect to a node that has a healthy peer. Each connection must be
//! closed and counted, and the healthy link must not be disturbed.

mod net_harness;

use std::fs::File;
use std::io::Write;
use std::net::{Shutdown, TcpListener};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use net_harness::*;
use pgraft::cluster::Version;
use pgraft::net::{NetCounters, NetEvent, UNKNOWN_PER_SOURCE_MAX};
use pgraft::wire::{FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX, Hello, HelloAnswer, Refusal, Versions};

type Counter = fn(&NetCounters) -> &AtomicU64;
const BAD_FRAMES: Counter = |c| &c.bad_frames;
const FAILED: Counter = |c| &c.handshakes_failed;

/// A version that this build does not support.
fn later(by: u16) -> Version {
    Version(Version::LATEST.0 + by)
}

/// Node 1 with its healthy peer, node 2.
struct Scene {
    node: Node,
    healthy: Healthy,
}

impl Scene {
    fn set() -> Scene {
        let node = Node::start(1, &[1, 2, 3]);
        let healthy = Healthy::start(&node);
        Scene { node, healthy }
    }

    /// Runs an attack, which returns its connections. Node 1 must close and count each, and log one
    /// message.
    fn attack(&mut self, counter: Counter, attack: impl FnOnce(&Node) -> Vec<Raw>) -> Vec<Vec<u8>> {
        let before = counter(&self.node.counters).load(Ordering::Relaxed);
        let mut callers = attack(&self.node);
        let told: Vec<_> = callers.iter_mut().map(Raw::read_to_close).collect();
        let counted = || counter(&self.node.counters).load(Ordering::Relaxed) - before;
        eventually("the counter", || counted() >= callers.len() as u64);
        assert_eq!(counted(), callers.len() as u64);
        let of_callers = |line: &String| {
            callers.iter().any(|raw| line.contains(&format!("127.0.0.1:{}", raw.port())))
        };
        let lines: Vec<_> = log_lines("WARN").into_iter().filter(of_callers).collect();
        assert_eq!(lines.len(), 1, "one message for each source and kind: {lines:?}");
        self.healthy.check(&self.node, drop);
        told
    }

    fn end(self) {
        assert_eq!(self.node.counters.received_dropped.load(Ordering::Relaxed), 0);
        self.healthy.stop();
        self.node.stop();
    }
}

/// Connects, sends `bytes` without TLS and waits.
fn stranger(node: &Node, bytes: &[u8]) -> Raw {
    let mut raw = Raw::connect(&node.address);
    raw.write(bytes);
    raw
}

/// Connects, starts a TLS session, sends `bytes` and waits.
fn caller(node: &Node, bytes: &[u8]) -> Raw {
    let mut raw = Raw::connect(&node.address).dial();
    raw.write(bytes);
    raw
}

#[test]
fn connections_with_invalid_data_are_closed_and_counted() {
    let _turn = turn();
    let mut scene = Scene::set();
    let noise: Vec<u8> =
        (0..5000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let told = scene.attack(BAD_FRAMES, |node| {
        let texts: [&[u8]; 4] = [
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
            b"\x16\x03\x01\x00\x04\x01\x00\x00\x00",
            b"\x00\x00\x00\x08\x04\xd2\x16\x2fPGRAF\0\0\x01",
            &noise,
        ];
        texts.iter().map(|text| stranger(node, text)).collect()
    });
    const ALERT_BYTES: usize = 7;
    assert!(told.iter().all(|answer| answer.len() <= ALERT_BYTES), "{told:?}");
    scene.end();
}

#[test]
fn connections_with_invalid_frame_lengths_are_closed() {
    let _turn = turn();
    let mut scene = Scene::set();
    let lengths = [0, u32::MAX, FRAME_BYTES_MAX + 1];
    let header = |len: u32| [&len.to_be_bytes()[..], &[0; 4]].concat();
    scene.attack(BAD_FRAMES, |node| {
        let early = lengths.iter().chain(&[HANDSHAKE_BYTES_MAX + 1]);
        early.map(|len| caller(node, &header(*len))).collect()
    });
    for len in lengths {
        let before = scene.node.counters.bad_frames.load(Ordering::Relaxed);
        let mut raw = Raw::established(&scene.node.address, &hello(3));
        raw.write(&header(len));
        assert!(raw.read_to_close().is_empty());
        let counted = scene.node.counters.bad_frames.load(Ordering::Relaxed);
        assert_eq!(counted, before + 1, "length {len}");
        scene.healthy.check(&scene.node, drop);
    }
    let peer = scene.node.counters.peer(id(3)).unwrap();
    assert_eq!(peer.errors.load(Ordering::Relaxed), 3);
    scene.end();
}

#[test]
fn connections_with_damaged_frames_are_closed() {
    let _turn = turn();
    let mut scene = Scene::set();
    let mut flipped = packet_frame(&numbered(1));
    *flipped.last_mut().unwrap() ^= 1;
    let trailing = {
        let body = packet_frame(&numbered(1))[8..].to_vec();
        framed(|out| out.extend(body.iter().chain(&[0])))
    };
    for bytes in [flipped, trailing] {
        let before = scene.node.counters.bad_frames.load(Ordering::Relaxed);
        let mut raw = Raw::established(&scene.node.address, &hello(3));
        raw.write(&bytes);
        raw.read_to_close();
        assert_eq!(scene.node.counters.bad_frames.load(Ordering::Relaxed), before + 1);
    }
    scene.healthy.check(&scene.node, |event| {
        assert!(!matches!(event, NetEvent::Packet { .. }), "{event:?}");
    });
    scene.end();
}

/// A later version may send them.
#[test]
fn unknown_messages_are_ignored_and_logged_once() {
    let _turn = turn();
    let scene = Scene::set();
    let mut raw = Raw::established(&scene.node.address, &hello(3));
    for _ in 0..3 {
        raw.write(&framed(|out| out.extend_from_slice(&[250, 1, 2, 3])));
    }
    raw.write(&packet_frame(&numbered(7)));
    let received = scene.node.wait("the next message", |event| match event {
        NetEvent::Packet { from, packet, .. } if from == id(3) => Some(packet),
        _ => None,
    });
    assert_eq!(received, numbered(7));
    assert_eq!(log_lines("ignoring a message from node 3").len(), 1);
    drop(raw);
    scene.end();
}

#[test]
fn port_scans_are_counted() {
    let _turn = turn();
    let mut scene = Scene::set();
    let told = scene.attack(FAILED, |node| {
        let scan = |_| {
            let raw = Raw::connect(&node.address);
            raw.stream.shutdown(Shutdown::Write).unwrap();
            raw
        };
        (0..8).map(scan).collect()
    });
    assert!(told.iter().all(Vec::is_empty));
    let before = scene.node.counters.handshakes_failed.load(Ordering::Relaxed);
    (0..100).for_each(|_| drop(Raw::connect(&scene.node.address)));
    let counters = &scene.node.counters;
    eventually("all scans", || counters.handshakes_failed.load(Ordering::Relaxed) >= before + 100);
    eventually("their threads to end", || scene.node.threads() <= 2);
    scene.healthy.check(&scene.node, drop);
    scene.end();
}

/// The data is split or cut at every multiple of this, because each case needs a TLS handshake.
const STEP: usize = 7;

/// All data of a client: its introduction, its answer, and one packet.
fn conversation(round: u64) -> Vec<u8> {
    let hello = hello(3);
    [
        hello_frame(&hello),
        answer_frame(&HelloAnswer::Accepted(hello.clone())),
        packet_frame(&numbered(round)),
    ]
    .concat()
}

#[test]
fn data_that_arrives_in_pieces_is_complete() {
    let _turn = turn();
    let mut scene = Scene::set();
    let len = caller(&scene.node, &[]).encrypted(&conversation(0)).len();
    for at in (1..len).step_by(STEP) {
        let mut raw = caller(&scene.node, &[]);
        let bytes = raw.encrypted(&conversation(at as u64));
        raw.stream.write_all(&bytes[..at]).unwrap();
        thread::sleep(Duration::from_millis(1));
        raw.stream.write_all(&bytes[at..]).unwrap();
        // The numbers of node 2's packets are checked, so they must not be dropped here.
        let mut arrived = false;
        while !arrived {
            scene.healthy.check(&scene.node, |event| {
                if let NetEvent::Packet { from, packet, .. } = event
                    && from == id(3)
                {
                    arrived |= number(&packet) == at as u64;
                }
            });
        }
    }
    assert_eq!(scene.node.counters.bad_frames.load(Ordering::Relaxed), 0);
    scene.end();
}

#[test]
fn connections_cut_at_any_byte_do_no_harm() {
    let _turn = turn();
    let mut scene = Scene::set();
    let len = caller(&scene.node, &[]).encrypted(&conversation(0)).len();
    for at in (0..len).step_by(STEP) {
        let mut raw = caller(&scene.node, &[]);
        let bytes = raw.encrypted(&conversation(7));
        raw.stream.write_all(&bytes[..at]).unwrap();
    }
    let mut packets = 0;
    scene.healthy.check(&scene.node, |event| {
        packets += usize::from(matches!(event, NetEvent::Packet { .. }));
    });
    assert_eq!(packets, 0, "no packet of a cut conversation may arrive");
    eventually("their threads to end", || scene.node.threads() <= 2);
    assert_eq!(scene.node.counters.bad_frames.load(Ordering::Relaxed), 0);
    scene.end();
}

/// The first message of a TLS handshake.
fn client_hello() -> Vec<u8> {
    let mut tls = sessions().dialler([127, 0, 0, 1].into()).unwrap();
    let mut bytes = Vec::new();
    tls.write_tls(&mut bytes).unwrap();
    bytes
}

#[test]
fn connections_without_a_handshake_are_closed_at_the_deadline() {
    let _turn = turn();
    let mut scene = Scene::set();
    let start = Instant::now();
    let told = scene.attack(FAILED, |node| {
        let frame = hello_frame(&hello(3));
        vec![
            stranger(node, &[]),
            stranger(node, &client_hello()[..7]),
            stranger(node, &client_hello()),
            caller(node, &[]),
            caller(node, &frame[..frame.len() - 1]),
            // Sends its introduction, but not its answer.
            caller(node, &frame),
        ]
    });
    assert!(start.elapsed() >= LIMITS.handshake && start.elapsed() < 5 * LIMITS.handshake);
    let answered: Vec<bool> = told.iter().map(|answer| !answer.is_empty()).collect();
    assert_eq!(answered, [false, false, true, false, false, true]);
    scene.healthy.check(&scene.node, |event| {
        assert!(!matches!(event, NetEvent::Connected { .. }), "{event:?}");
    });
    scene.end();
}

#[test]
fn slow_bytes_do_not_extend_the_deadline_of_the_handshake() {
    let _turn = turn();
    let mut scene = Scene::set();
    let start = Instant::now();
    scene.attack(FAILED, |node| {
        let mut raw = Raw::connect(&node.address);
        for byte in client_hello() {
            // At ten bytes a second, this takes much longer than the deadline.
            if start.elapsed() > 4 * LIMITS.handshake || !raw.write(&[byte]) {
                break;
            }
            thread::sleep(Duration::from_millis(100));
        }
        vec![raw]
    });
    assert!(start.elapsed() < 4 * LIMITS.handshake, "{:?}", start.elapsed());
    scene.end();
}

#[test]
fn silent_and_slow_links_are_closed() {
    let _turn = turn();
    let mut scene = Scene::set();
    let start = Instant::now();
    let mut silent = Raw::established(&scene.node.address, &hello(3));
    assert!(silent.read_to_close().is_empty());
    assert!(start.elapsed() >= LIMITS.silence && start.elapsed() < 3 * LIMITS.silence);
    let start = Instant::now();
    let mut slow = Raw::established(&scene.node.address, &hello(3));
    let frame = framed(|out| out.resize(1000, 7));
    for byte in frame {
        if !slow.write(&[byte]) || start.elapsed() > 3 * LIMITS.frame {
            break;
        }
        thread::sleep(Duration::from_millis(100));
    }
    slow.read_to_close();
    assert!(start.elapsed() < 2 * LIMITS.frame, "{:?}", start.elapsed());
    scene.healthy.check(&scene.node, drop);
    scene.end();
}

#[test]
fn each_refusal_is_reported_counted_and_logged() {
    let _turn = turn();
    let mut scene = Scene::set();
    // Node 4 is connected with its usual directory, and is not a member.
    let _four = Raw::established(&scene.node.address, &hello(4));
    let stranger = |n: i64| Hello { directory: uuid(99), ..hello(n) };
    let cases = [
        (Hello { cluster_id: "another".to_owned(), ..hello(3) }, Refusal::ClusterId),
        (Hello { cluster: Some(uuid(201)), ..hello(3) }, Refusal::ClusterUuid),
        (stranger(1), Refusal::DuplicateNode),
        (stranger(2), Refusal::DuplicateNode),
        (stranger(4), Refusal::DuplicateNode),
        (stranger(3), Refusal::WrongDirectory),
        (hello(9), Refusal::Removed),
        (
            Hello { versions: Versions { oldest: later(1), newest: later(2) }, ..hello(3) },
            Refusal::Version,
        ),
    ];
    let mut logged = std::collections::BTreeSet::new();
    for (hello, refusal) in cases {
        let before = scene.node.counters.handshakes_refused.load(Ordering::Relaxed);
        let mut raw = caller(&scene.node, &hello_frame(&hello));
        assert_eq!(raw.read_answer(), HelloAnswer::Refused(refusal), "{hello:?}");
        assert!(raw.read_to_close().is_empty());
        assert_eq!(scene.node.counters.handshakes_refused.load(Ordering::Relaxed), before + 1);
        if logged.insert(refusal) {
            let lines = log_lines(&format!("127.0.0.1:{}", raw.port()));
            assert_eq!(lines.len(), 1, "{lines:?}");
            assert!(lines[0].starts_with("WARN: refused a connection from"), "{lines:?}");
        }
        scene.healthy.check(&scene.node, |event| match event {
            NetEvent::HandshakeRefused { address: None, refusal: told, by_us: true, .. } => {
                assert_eq!(told, refusal);
            }
            NetEvent::Connected { hello, .. } => assert_eq!(hello.node, id(4)),
            NetEvent::Closed { node, .. } => assert_eq!(node, id(4)),
            event => panic!("{event:?}"),
        });
    }
    scene.end();
}

#[test]
fn a_cluster_that_needs_a_later_version_is_refused() {
    let _turn = turn();
    let mut scene = Scene::set();
    // Only the start of its introduction has the present format.
    let future = framed(|out| out.extend_from_slice(b"PGRAFT\0\x01\0\x07\0\x09{\"new\": true}"));
    let told = scene.attack(|c| &c.handshakes_refused, |node| vec![caller(node, &future)]);
    assert_eq!(told[0], answer_frame(&HelloAnswer::Refused(Refusal::Version)));
    let own = Version::LATEST;
    let line = format!("its cluster needs pgraft 1.6 or later, and this node has version {own}");
    assert_eq!(log_lines(&line).len(), 1);
    scene.end();
}

#[test]
fn a_node_before_the_last_release_is_refused_with_the_ways_to_upgrade() {
    let _turn = turn();
    let mut scene = Scene::set();
    let versions = Versions { oldest: Version::V1_0, newest: Version::V1_2 };
    let old = hello_frame(&Hello { versions, ..hello(3) });
    let told = scene.attack(|c| &c.handshakes_refused, |node| vec![caller(node, &old)]);
    assert_eq!(told[0], answer_frame(&HelloAnswer::Refused(Refusal::Version)));
    let line = "it runs pgraft 1.2: from a version before 1.3, upgrade to 1.3 first, or stop all \
                nodes for the upgrade";
    assert_eq!(log_lines(line).len(), 1);
    scene.end();
}

#[test]
fn a_connection_to_the_node_itself_is_refused_without_a_message() {
    let _turn = turn();
    let node = Node::start(1, &[1]);
    node.net.dial(&node.address);
    node.wait("refusal", |event| match event {
        NetEvent::HandshakeRefused {
            address: Some(_), refusal: Refusal::Oneself, by_us, ..
        } => {
            assert!(!by_us);
            Some(())
        }
        event => panic!("{event:?}"),
    });
    assert_eq!(node.counters.handshakes_refused.load(Ordering::Relaxed), 0);
    assert!(log_lines(&node.address.to_string()).is_empty());
    node.stop();
}

#[test]
fn a_node_does_not_report_its_own_incomplete_handshake() {
    let _turn = turn();
    let node = Node::start(1, &[1]);
    for microseconds in (0..3000).step_by(100) {
        node.net.dial(&node.address);
        thread::sleep(Duration::from_micros(microseconds));
        node.net.hang_up(&node.address);
    }
    assert_eq!(node.counters.handshakes_failed.load(Ordering::Relaxed), 0);
    node.stop();
}

/// Starts a listener that passes each connection to `answer`.
fn answering(answer: impl Fn(Raw) + Send + 'static) -> pgraft::cluster::Address {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = address(listener.local_addr().unwrap());
    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            answer(Raw::of(stream));
        }
    });
    at
}

#[test]
fn the_dialler_checks_the_answer_and_refuses() {
    let _turn = turn();
    let mut scene = Scene::set();
    let cases = [
        (Hello { cluster_id: "another".to_owned(), ..hello(3) }, Refusal::ClusterId),
        (Hello { cluster: Some(uuid(201)), ..hello(3) }, Refusal::ClusterUuid),
        (Hello { directory: uuid(99), ..hello(1) }, Refusal::DuplicateNode),
        (Hello { directory: uuid(99), ..hello(2) }, Refusal::DuplicateNode),
        (Hello { directory: uuid(99), ..hello(3) }, Refusal::WrongDirectory),
        (hello(9), Refusal::Removed),
        (
            Hello { versions: Versions { oldest: later(1), newest: later(1) }, ..hello(3) },
            Refusal::Version,
        ),
    ];
    for (hello, refusal) in cases {
        let (heard, verdict) = crossbeam_channel::bounded(1);
        let answer = answer_frame(&HelloAnswer::Accepted(hello));
        let at = answering(move |raw| {
            let mut raw = raw.accept();
            raw.read_frame();
            raw.write(&answer);
            let verdict = raw.read_answer();
            assert!(raw.read_to_close().is_empty());
            // The test waits only for the first one.
            let _ = heard.try_send(verdict);
        });
        scene.node.net.dial(&at);
        assert_eq!(verdict.recv_timeout(LONG).unwrap(), HelloAnswer::Refused(refusal));
        scene.node.net.hang_up(&at);
        let lines = log_lines(&at.to_string());
        assert_eq!(lines.len(), 1, "{lines:?}");
        let mut told = false;
        while !told {
            scene.healthy.check(&scene.node, |event| match event {
                NetEvent::HandshakeRefused { address, refusal: why, by_us, .. } => {
                    assert_eq!((address.as_ref(), why, by_us), (Some(&at), refusal, true));
                    told = true;
                }
                event => panic!("{event:?}"),
            });
        }
    }
    scene.end();
}

#[test]
fn a_port_that_is_not_pgrafts_is_tried_rarely() {
    let _turn = turn();
    let mut scene = Scene::set();
    let nonsense = answering(|mut raw| {
        raw.write(b"SSH-2.0-OpenSSH_9.2p1 Debian-2\r\n");
        raw.read_to_close();
    });
    let chatty = answering(|raw| {
        let mut raw = raw.accept();
        raw.read_frame();
        raw.write(&answer_frame(&HelloAnswer::Accepted(hello(3))));
        raw.read_answer();
        raw.write(b"x");
        raw.read_to_close();
    });
    for at in [&nonsense, &chatty] {
        let before = scene.node.counters.bad_frames.load(Ordering::Relaxed);
        scene.node.net.dial(at);
        let counters = &scene.node.counters;
        eventually("the count", || counters.bad_frames.load(Ordering::Relaxed) > before);
        scene.node.net.hang_up(at);
        scene.healthy.check(&scene.node, drop);
    }
    let mute = answering(|mut raw| drop(raw.read_to_close()));
    scene.node.net.dial(&mute);
    let counters = &scene.node.counters;
    eventually("the count", || counters.handshakes_failed.load(Ordering::Relaxed) > 0);
    scene.healthy.check(&scene.node, drop);
    scene.end();
}

#[test]
fn false_lengths_and_many_connections_need_little_memory() {
    let _turn = turn();
    let mut scene = Scene::set();
    let (used, asked, open) = (memory("VmRSS"), memory("VmData"), descriptors());
    // Frames with a length of 16 MiB that are never completed, on established links.
    let claim = [&FRAME_BYTES_MAX.to_be_bytes()[..], &[0; 4], &[7; 100]].concat();
    let links: Vec<Raw> = (20..50)
        .map(|n| {
            let mut raw = Raw::established(&scene.node.address, &hello(n));
            raw.write(&claim);
            raw
        })
        .collect();
    scene.healthy.check(&scene.node, drop);
    let grown = memory("VmRSS").saturating_sub(used);
    assert!(grown < 30 * 200_000, "{grown} bytes for 30 links");
    // Each thread has a stack of 2 MiB, most of which is not used. No 16 MiB may be allocated.
    let grown = memory("VmData").saturating_sub(asked);
    assert!(grown < 30 * (4 << 20), "{grown} bytes asked for");
    drop(links);
    // Many connections that send nothing: the newest stay open, the others make room.
    let crowd: Vec<Raw> = (0..300).map(|_| Raw::connect(&scene.node.address)).collect();
    let unknown = UNKNOWN_PER_SOURCE_MAX;
    let accepted = || scene.node.counters.accepted.load(Ordering::Relaxed);
    // The healthy peer and 30 links are connected already.
    eventually("the crowd to be accepted", || accepted() == 331);
    eventually("the crowd to be cut", || scene.node.threads() <= unknown + 2);
    let counters = &scene.node.counters;
    let rejected = counters.rejected_full.load(Ordering::Relaxed);
    assert!(rejected > 0);
    let failed = counters.handshakes_failed.load(Ordering::Relaxed);
    assert!(rejected + failed >= (300 - unknown) as u64, "{rejected} rejected, {failed} failed");
    // Peers can still connect.
    drop(Raw::established(&scene.node.address, &hello(3)));
    scene.healthy.check(&scene.node, drop);
    drop(crowd);
    eventually("the threads to end", || scene.node.threads() <= 2);
    eventually("the descriptors to be closed", || descriptors() <= open);
    let grown = memory("VmRSS").saturating_sub(used);
    assert!(grown < 6 << 20, "{grown} bytes kept");
    scene.end();
}

/// Sets the soft limit of file descriptors of this process.
fn limit_descriptors(soft: &str) {
    let pid = std::process::id().to_string();
    let limit = format!("--nofile={soft}:");
    let done = Command::new("prlimit").args(["--pid", &pid, &limit]).status();
    assert!(done.expect("prlimit of util-linux").success());
}

#[test]
fn the_listener_recovers_when_descriptors_are_available_again() {
    let _turn = turn();
    let mut scene = Scene::set();
    limit_descriptors("200");
    let mut hoard = Vec::new();
    while let Ok(file) = File::open("/dev/null") {
        hoard.push(file);
    }
    hoard.pop();
    // The client needs the last descriptor.
    let _first = Raw::connect(&scene.node.address);
    let errors = || scene.node.counters.accept_errors.load(Ordering::Relaxed);
    eventually("an error", || errors() > 0);
    thread::sleep(Duration::from_millis(300));
    let tries = errors();
    scene.healthy.check(&scene.node, drop);
    drop(hoard);
    limit_descriptors("1024");
    assert!(tries < 10, "{tries} tries in 300 ms");
    assert_eq!(log_lines("could not accept a connection").len(), 1);
    // A waiting `accept` had a descriptor for the first client, whose handshake may have timed out.
    let mut raw = Raw::connect(&scene.node.address).dial();
    raw.write(&hello_frame(&hello(3)));
    assert!(matches!(raw.read_answer(), HelloAnswer::Accepted(_)));
    scene.end();
}
