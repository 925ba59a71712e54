//! Packets that no correct node sends, to real servers: from a node that passes the handshake and
//! is not a member, and with the identity of a member.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use pgraft::cluster::{Address, AdminRequest, LeaderRequest, Uuid};
use pgraft::net::{Body as Run, Gate, Limits, Net, NetEvent, Setup};
use pgraft::raft::{Body, EntryId, LogIndex, Membership, Message, NodeId, SnapshotMeta, Term};
use pgraft::security::{Secret, Security};
use pgraft::storage::Identity;
use pgraft::wire::{Hello, Packet, Versions};
use pgraft_cluster::check::{SOON, equal, expect, members};
use pgraft_cluster::{Cluster, Failure, Node, Options, Result, Status, Stop};
use pgraft_cluster::{holds_for, wait_for, with};

/// The largest term that can be encoded.
const LAST_TERM: u64 = i64::MAX as u64;

const SECRET: &str = "the secret of the forger";

/// A node of this process, connected to one server.
struct Forger {
    net: Net,
    to: Address,
}

impl Forger {
    /// Gives the server a secret, which it reads a moment later, and connects with that.
    fn connect(id: u32, directory: Uuid, to: &Node) -> Result<Forger> {
        to.account.write_private(&to.data().join("pgraft.token"), SECRET)?;
        to.reload();
        let secrets = Vec::from_iter(Secret::new(SECRET));
        let security = Security { secrets, ..Security::default() };
        wait_for("the server accepts the forger", SOON, || {
            Ok(Forger::with(&security, id, directory, to).ok())
        })
    }

    fn with(security: &Security, id: u32, directory: Uuid, to: &Node) -> Result<Forger> {
        let hello = Hello {
            versions: Versions::SUPPORTED,
            cluster_id: "ram_cluster".to_owned(),
            cluster: None,
            members_at: pgraft::raft::LogIndex(0),
            node: node(id),
            directory,
            name: "forger".to_owned(),
            raft_address: None,
            raft_port: 1,
            pg_port: 1,
            system_identifier: None,
            dialled: None,
        };
        let (sender, events) = std::sync::mpsc::channel();
        let sink = Arc::new(move |event| sender.send(event).is_ok());
        let spawn = Arc::new(|name, body: Run| {
            thread::Builder::new().name(name).spawn(body)?;
            Ok(())
        });
        let failed = |error: std::io::Error| Failure::new(error.to_string());
        let listener = Net::listen("127.0.0.1", 0).map_err(failed)?;
        let gate = Arc::new(Gate::new(hello));
        let net = Net::start(Setup {
            limits: Limits::default(),
            listener,
            security,
            gate,
            sink,
            spawn,
            counters: Arc::default(),
            seed: 1,
        });
        let net = net.map_err(failed)?;
        let to = Address::parse(&to.raft_address()).expect("an address");
        net.dial(&to);
        loop {
            let event = events.recv_timeout(SOON);
            match event.map_err(|_| Failure::new("the server does not accept the forger"))? {
                NetEvent::Connected { outbound: true, .. } => return Ok(Forger { net, to }),
                NetEvent::HandshakeRefused { refusal, .. } => {
                    return Err(Failure::new(format!(
                        "the server refuses the forger: {refusal:?}"
                    )));
                }
                _ => {}
            }
        }
    }

    fn send(&self, packet: Packet) -> Result<()> {
        expect(self.net.send(&self.to, packet), || "the packet is not sent".to_owned())
    }
}

fn node(id: u32) -> NodeId {
    NodeId::new(id.into()).expect("a small number")
}

fn raft(term: u64, body: Body) -> Packet {
    Packet::Raft(Message { term: Term(term), body })
}

fn heartbeat(term: u64) -> Packet {
    raft(term, Body::Heartbeat { commit: LogIndex(0), round: 1 })
}

#[test]
fn a_node_that_is_not_a_member_changes_nothing() {
    with(Cluster::form("forged-stranger", Options::calm()), |cluster| {
        let (leader, term) = cluster.leader()?;
        let last = EntryId { term: Term(term + 1), index: LogIndex(1 << 40) };
        let voters = [node(9)].into();
        let membership = Membership { voters, learners: [].into() };
        let snapshot = SnapshotMeta { last, membership, bytes: 1, checksum: 0 };
        let remove = AdminRequest::RemoveNode { node: node(1), force: true };
        let remove = LeaderRequest::Admin(remove);
        // The servers trust each other without a common secret, but this process has another user.
        let refusal = Forger::with(&Security::default(), 9, Uuid::NIL, cluster.node(1)).err();
        let refusal = refusal.map_or(String::new(), |refusal| refusal.to_string());
        expect(refusal.contains("refuses the forger"), || format!("no refusal: {refusal}"))?;
        for server in cluster.nodes() {
            let forger = Forger::connect(9, Uuid::from_bytes([9; 16]), server)?;
            forger.send(heartbeat(LAST_TERM))?;
            forger.send(raft(
                term + 1,
                Body::RequestVote { last, pre_vote: false, transfer: true },
            ))?;
            let (snapshot, data) = (snapshot.clone(), vec![0]);
            forger.send(raft(
                term + 1,
                Body::InstallSnapshot { snapshot, offset: 0, data, round: 1 },
            ))?;
            forger.send(Packet::Forward { request_id: 1, request: remove.clone() })?;
            let line = "ignoring messages of node 9: it is not a member of the cluster";
            wait_for("the server logs the reason", SOON, || {
                Ok(server.log().contains(line).then_some(()))
            })?;
            // Their effects would be visible within a heartbeat.
            holds_for("there is one such line", Duration::from_millis(200), || {
                Ok(server.log().matches(line).count() == 1)
            })?;
        }
        for server in cluster.nodes() {
            let status = Status::of(server)?;
            let seen = (status.number("leader_id") as u32, status.number("current_term"));
            equal(seen, (leader, term), "leader and term")?;
            equal(members(server, true)?, [1, 2, 3].into(), "members")?;
        }
        Ok(())
    });
}

/// The leader steps down, as for every newer term, and the next election succeeds.
#[test]
fn the_largest_possible_term_does_not_stop_the_cluster() {
    with(Cluster::form("forged-term", Options::default()), |cluster| {
        let (_, term) = cluster.leader()?;
        let identity = Identity::load(&cluster.node(3).raft())
            .map_err(|error| Failure::new(error.to_string()))?
            .ok_or_else(|| Failure::new("node 3 has no identity"))?;
        cluster.node_mut(3).stop(Stop::Fast)?;
        for id in [1, 2] {
            let server = cluster.node(id);
            let forger = Forger::connect(3, identity.directory, server)?;
            forger.send(heartbeat(LAST_TERM))?;
            wait_for("the server's term rises", SOON, || {
                Ok((Status::of(server)?.number("current_term") > term + 1000).then_some(()))
            })?;
        }
        cluster.node_mut(3).start()?;
        cluster.leader()?;
        let put = "SELECT pgraft_kv_put('after', 'the attack')";
        cluster.node(1).session()?.run(put)?;
        Ok(())
    });
}
