//! Decides which nodes may connect. Both nodes apply these rules to the `Hello` of the other in a
//! handshake. The consensus thread updates the members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::ConnId;
use crate::bugs::{self, Bug};
use crate::cluster::recovery::RECOVERED_WITHOUT;
use crate::cluster::{Address, UPGRADE_ADVICE, Uuid, Version};
use crate::raft::NodeId;
use crate::tcp::lock;
use crate::wire::{Hello, Refusal, Versions};

/// The rules of one node, shared by all its connections.
#[derive(Debug)]
pub struct Gate {
    rules: Mutex<Rules>,
    conns: AtomicU64,
}

#[derive(Debug)]
struct Rules {
    /// The introduction of this node.
    local: Hello,
    /// The members, each with its data directory if that is known.
    bindings: BTreeMap<NodeId, Option<Uuid>>,
    /// Nodes that were removed and not added again.
    removed: BTreeSet<NodeId>,
    /// The established links in both directions.
    live: BTreeMap<ConnId, Hello>,
}

impl Gate {
    /// Creates the rules without any members.
    pub fn new(local: Hello) -> Gate {
        let rules = Rules {
            local,
            bindings: BTreeMap::new(),
            removed: BTreeSet::new(),
            live: BTreeMap::new(),
        };
        Gate { rules: Mutex::new(rules), conns: AtomicU64::new(1) }
    }

    /// Replaces the members and the introduction of this node. Established links are not checked
    /// again; [`super::Net::disconnect`] closes those of a node.
    pub fn update(
        &self,
        local: Hello,
        bindings: BTreeMap<NodeId, Option<Uuid>>,
        removed: BTreeSet<NodeId>,
    ) {
        let mut rules = lock(&self.rules);
        rules.local = local;
        rules.bindings = bindings;
        rules.removed = removed;
    }

    /// Returns the introduction of this node. `dialled` is the address of the peer, if this node
    /// connected to it.
    pub fn hello(&self, dialled: Option<&Address>) -> Hello {
        Hello { dialled: dialled.cloned(), ..lock(&self.rules).local.clone() }
    }

    /// Checks whether a node with this introduction may connect now.
    pub fn judge(&self, hello: &Hello) -> Result<(), Refusal> {
        lock(&self.rules).judge(hello)
    }

    /// Whether this introduction reports later members or a later recovery.
    pub fn is_behind(&self, hello: &Hello) -> bool {
        let local = &lock(&self.rules).local;
        hello.cluster.zip(local.cluster).is_some_and(|(theirs, ours)| match theirs == ours {
            true => hello.members_at > local.members_at,
            false => {
                theirs.lineage() == ours.lineage() && theirs.recovered_ms() > ours.recovered_ms()
            }
        })
    }

    /// Whether `node` is a member.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        lock(&self.rules).bindings.contains_key(&node)
    }

    /// Returns the number of a new connection, unique while the gate exists.
    pub fn next_conn(&self) -> ConnId {
        ConnId(self.conns.fetch_add(1, Ordering::Relaxed))
    }

    /// Checks the introduction and registers the link until the pass is dropped. Doing both in one
    /// step ensures that only one of two nodes with the same id can connect.
    pub fn enter(self: &Arc<Self>, hello: &Hello, conn: ConnId) -> Result<Pass, Refusal> {
        let mut rules = lock(&self.rules);
        rules.judge(hello)?;
        rules.live.insert(conn, hello.clone());
        Ok(Pass { gate: self.clone(), conn })
    }
}

impl Rules {
    /// Checks the fundamental differences first, because they help the operator most.
    fn judge(&self, hello: &Hello) -> Result<(), Refusal> {
        let local = &self.local;
        if !hello.versions.overlap(&local.versions) {
            return Err(Refusal::Version);
        }
        if hello.cluster_id != local.cluster_id {
            return Err(Refusal::ClusterId);
        }
        if hello.node == local.node {
            let same = hello.directory == local.directory;
            return Err(if same { Refusal::Oneself } else { Refusal::DuplicateNode });
        }
        if let (Some(theirs), Some(ours)) = (hello.cluster, local.cluster)
            && theirs != ours
        {
            let systems = hello.system_identifier.zip(local.system_identifier);
            let replaces = ours.recovered_ms() > theirs.recovered_ms()
                && systems.is_none_or(|(theirs, ours)| theirs == ours);
            return Err(match self.bindings.get(&hello.node) {
                _ if !replaces => Refusal::ClusterUuid,
                Some(None) => Refusal::Rejoin,
                _ => Refusal::Superseded,
            });
        }
        // A node that was away may know a member as removed that was added again. The member would
        // believe the refusal. Letting it connect is safe: its messages are ignored until another
        // member has reported the present members (`node::members`).
        let has_log = hello.cluster.is_some() && hello.cluster == local.cluster;
        let knows_more =
            has_log && hello.members_at > local.members_at && !bugs::on(Bug::StaleGate);
        let bound = self.bindings.get(&hello.node).copied().flatten();
        let is_replaced = (has_log && hello.members_at < local.members_at)
            && bound.is_some_and(|it| ![hello.directory, Uuid::NIL].contains(&it));
        if is_replaced || (self.removed.contains(&hello.node) && !knows_more) {
            return Err(Refusal::Removed);
        }
        // A clone of a member's machine has the same directory UUID, so the address is compared.
        let another = |live: &Hello| {
            live.node == hello.node
                && (live.directory != hello.directory || live.raft_address != hello.raft_address)
        };
        if self.live.values().any(another) {
            return Err(Refusal::DuplicateNode);
        }
        match bound {
            Some(bound) if bound != hello.directory && !bugs::on(Bug::WipedVotes) => {
                Err(Refusal::WrongDirectory)
            }
            _ => Ok(()),
        }
    }
}

/// Registers an established link until it is dropped.
#[derive(Debug)]
pub struct Pass {
    gate: Arc<Gate>,
    conn: ConnId,
}

impl Drop for Pass {
    fn drop(&mut self) {
        lock(&self.gate.rules).live.remove(&self.conn);
    }
}

/// The reason why nodes with these versions cannot work together.
pub(super) fn why_other_version(theirs: Versions, ours: Versions) -> String {
    if theirs.newest < Version::LAST_RELEASE {
        return format!("it runs pgraft {}: {UPGRADE_ADVICE}", theirs.newest);
    }
    let (cluster, needed, node, found) = match theirs.newest < ours.oldest {
        true => ("this node's", ours.oldest, "that node", theirs.newest),
        false => ("its", theirs.oldest, "this node", ours.newest),
    };
    format!("{cluster} cluster needs pgraft {needed} or later, and {node} has version {found}")
}

/// The reason why this node refuses a peer, for the log.
pub(super) fn why_refused(refusal: Refusal, hello: &Hello, local: &Hello) -> String {
    let node = hello.node;
    match refusal {
        Refusal::Version => why_other_version(hello.versions, local.versions),
        Refusal::ClusterId => format!(
            "its raft_cluster_id is {}, this node's is {}",
            quoted(&hello.cluster_id),
            quoted(&local.cluster_id)
        ),
        Refusal::ClusterUuid => {
            "it belongs to another cluster that has the same raft_cluster_id".to_owned()
        }
        Refusal::DuplicateNode if node == local.node => {
            format!("its raft_node_id {node} is this node's own")
        }
        Refusal::DuplicateNode => {
            format!(
                "another server is connected as node {node}, with another raft_data_dir or address"
            )
        }
        Refusal::WrongDirectory => format!(
            "its raft_data_dir is not the one that joined as node {node}; remove the node and add \
             it again"
        ),
        Refusal::Removed => format!("node {node} was removed from the cluster"),
        Refusal::Superseded => format!("the cluster was recovered without node {node}"),
        Refusal::Rejoin => {
            format!("node {node} first has to discard its log from before the recovery")
        }
        Refusal::Full => "there are too many connections".to_owned(),
        Refusal::Oneself => "it is this node itself".to_owned(),
        Refusal::Secret | Refusal::Certificate | Refusal::NotLocal => {
            "it is not authenticated".to_owned()
        }
    }
}

/// The reason why a peer refused this node, for the log.
pub(super) fn why_refused_there(refusal: Refusal, local: &Hello) -> String {
    let node = local.node;
    match refusal {
        Refusal::Version => format!(
            "one of the two nodes needs a later version of pgraft, and this node supports version \
             {}: {UPGRADE_ADVICE}",
            local.versions
        ),
        Refusal::ClusterId => {
            format!("its raft_cluster_id is not {}", quoted(&local.cluster_id))
        }
        Refusal::ClusterUuid => {
            "it belongs to another cluster that has the same raft_cluster_id".to_owned()
        }
        Refusal::DuplicateNode => format!("raft_node_id {node} is taken by another server"),
        Refusal::WrongDirectory => format!(
            "this raft_data_dir is not the one that joined as node {node}; remove the node and add \
             it again"
        ),
        Refusal::Removed => format!("this node, {node}, was removed from the cluster"),
        Refusal::Superseded => RECOVERED_WITHOUT.to_owned(),
        Refusal::Rejoin => "the cluster was recovered, and this node joins it again".to_owned(),
        Refusal::Full => "it has too many connections".to_owned(),
        Refusal::Oneself => "it is this node itself".to_owned(),
        Refusal::Secret => {
            "this node does not know the secret of its authentication_token".to_owned()
        }
        Refusal::Certificate => {
            "it does not accept this node's certificate, see ssl_cert_file; its log has the reason"
                .to_owned()
        }
        Refusal::NotLocal => {
            "it accepts only nodes of its own user on its own machine, because neither \
             authentication_token nor ssl_ca_file is set there"
                .to_owned()
        }
    }
}

/// Quotes a text from an unknown peer for the log: escaped and shortened.
fn quoted(text: &str) -> String {
    const CHARS_MAX: usize = 64;
    let mut quoted = String::from("\"");
    text.chars().take(CHARS_MAX).for_each(|c| quoted.extend(c.escape_debug()));
    quoted.push_str(if text.chars().nth(CHARS_MAX).is_some() { "...\"" } else { "\"" });
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Version;
    use crate::raft::LogIndex;

    fn uuid(n: u8) -> Uuid {
        Uuid::from_bytes([n; 16])
    }

    fn hello(node: i64, directory: u8) -> Hello {
        Hello {
            versions: Versions::SUPPORTED,
            cluster_id: "main".to_owned(),
            cluster: None,
            members_at: LogIndex(0),
            node: NodeId::new(node).unwrap(),
            directory: uuid(directory),
            name: format!("node{node}"),
            raft_address: None,
            raft_port: 7400,
            pg_port: 5432,
            system_identifier: None,
            dialled: None,
        }
    }

    fn gate() -> Arc<Gate> {
        let gate = Gate::new(hello(1, 1));
        let id = |n| NodeId::new(n).unwrap();
        let bindings = [(id(1), Some(uuid(1))), (id(2), Some(uuid(2))), (id(3), None)];
        let local = Hello { cluster: Some(uuid(100)), ..hello(1, 1) };
        gate.update(local, bindings.into(), [id(9)].into());
        Arc::new(gate)
    }

    #[test]
    fn members_and_new_nodes_may_connect() {
        let gate = gate();
        assert_eq!(gate.judge(&hello(2, 2)), Ok(()));
        assert_eq!(gate.judge(&hello(3, 77)), Ok(()), "not bound to a directory yet");
        assert_eq!(gate.judge(&hello(4, 4)), Ok(()), "not a member yet");
        let same_cluster = Hello { cluster: Some(uuid(100)), ..hello(2, 2) };
        assert_eq!(gate.judge(&same_cluster), Ok(()));
    }

    #[test]
    fn each_rule_has_its_own_refusal() {
        let gate = gate();
        let later = |by| Version(Version::LATEST.0 + by);
        let cases = [
            (
                Hello { versions: Versions { oldest: later(1), newest: later(2) }, ..hello(2, 2) },
                Refusal::Version,
            ),
            (
                Hello {
                    versions: Versions { oldest: Version::V1_0, newest: Version::V1_2 },
                    ..hello(2, 2)
                },
                Refusal::Version,
            ),
            (Hello { cluster_id: "other".to_owned(), ..hello(2, 2) }, Refusal::ClusterId),
            (Hello { cluster: Some(uuid(101)), ..hello(2, 2) }, Refusal::ClusterUuid),
            (hello(1, 1), Refusal::Oneself),
            (hello(1, 5), Refusal::DuplicateNode),
            (hello(9, 9), Refusal::Removed),
            (hello(2, 3), Refusal::WrongDirectory),
        ];
        for (hello, refusal) in cases {
            assert_eq!(gate.judge(&hello), Err(refusal), "{hello:?}");
            assert!(!why_refused(refusal, &hello, &gate.hello(None)).is_empty());
            assert!(!why_refused_there(refusal, &gate.hello(None)).is_empty());
        }
    }

    #[test]
    fn a_removed_node_that_knows_later_changes_is_not_refused() {
        let gate = gate();
        let local = Hello { cluster: Some(uuid(100)), members_at: LogIndex(5), ..hello(1, 1) };
        gate.update(local, BTreeMap::new(), [NodeId::new(9).unwrap()].into());
        let at =
            |index| Hello { cluster: Some(uuid(100)), members_at: LogIndex(index), ..hello(9, 9) };
        assert_eq!(gate.judge(&at(5)), Err(Refusal::Removed));
        assert_eq!(gate.judge(&at(6)), Ok(()));
        assert_eq!(gate.judge(&Hello { cluster: None, ..at(6) }), Err(Refusal::Removed));
    }

    #[test]
    fn a_former_member_whose_id_was_given_out_again_is_told_of_its_removal() {
        let at =
            |index, hello| Hello { cluster: Some(uuid(100)), members_at: LogIndex(index), ..hello };
        for (bound, index, refusal) in [
            (uuid(2), 4, Refusal::Removed),
            // This node may have missed the replacement.
            (uuid(2), 6, Refusal::WrongDirectory),
            // The member is distrusted.
            (Uuid::NIL, 4, Refusal::WrongDirectory),
        ] {
            let (gate, other) = (gate(), at(index, hello(2, 7)));
            gate.update(at(5, hello(1, 1)), [(other.node, Some(bound))].into(), [].into());
            assert_eq!(gate.judge(&other), Err(refusal));
        }
    }

    #[test]
    fn a_node_is_behind_later_members_and_later_recoveries_of_its_own_cluster() {
        let (gate, own) = (gate(), uuid(100));
        let recovered = |lineage| Uuid::of_recovery(1 << 47, lineage, [1; 16]);
        for (cluster, index, is_behind) in [
            (Some(own), 0, false),
            (Some(own), 1, true),
            (None, 1, false),
            (Some(recovered(own.lineage())), 0, true),
            (Some(recovered(7)), 1, false),
        ] {
            let hello = Hello { cluster, members_at: LogIndex(index), ..hello(2, 2) };
            assert_eq!(gate.is_behind(&hello), is_behind, "{hello:?}");
        }
    }

    #[test]
    fn a_connected_node_id_with_another_directory_or_address_is_a_duplicate() {
        let gate = gate();
        let conn = gate.next_conn();
        let pass = gate.enter(&hello(4, 4), conn).unwrap();
        assert_eq!(gate.judge(&hello(4, 5)), Err(Refusal::DuplicateNode));
        assert_eq!(gate.judge(&hello(4, 4)), Ok(()), "the same directory is not a duplicate");
        let clone = Hello { raft_address: Address::new("db5", 7400).ok(), ..hello(4, 4) };
        assert_eq!(gate.judge(&clone), Err(Refusal::DuplicateNode));
        drop(pass);
        assert_eq!(gate.judge(&clone), Ok(()), "the node has moved");
        assert_eq!(gate.judge(&hello(4, 5)), Ok(()));
    }

    #[test]
    fn texts_of_unknown_peers_are_escaped_and_shortened_in_the_log() {
        let text = quoted(&format!("a\n2026-01-01 LOG: {}", "x".repeat(5000)));
        assert!(text.len() < 80 && text.starts_with("\"a\\n2026") && text.ends_with("...\""));
    }
}
