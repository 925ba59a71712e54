//! Everything that released builds of pgraft have stored opens, and the messages of the last
//! release are read and written in the same way. `tests/released/README.md` describes the samples.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use pgraft::cluster::{Answer, ClusterState, Request, Version, WalPositions};
use pgraft::config::Config;
use pgraft::raft::{NodeId, Payload};
use pgraft::storage::{FileDisk, Identity, Storage};
use pgraft::wire::{self, Hello, HelloAnswer, Packet, ProofAnswer, Proofs, Wire};
use serde_json::{Value, json};

fn samples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

fn json(name: &str) -> Value {
    let text = fs::read_to_string(samples().join(name)).unwrap();
    serde_json::from_str(&text).unwrap()
}

/// Opens a copy of a `raft_data_dir` and applies its entries. All of them were committed.
fn open(dir: &Path) -> (Identity, ClusterState) {
    let copy = tempfile::tempdir().unwrap();
    let copied = Command::new("cp").arg("-rT").args([dir, copy.path()]).status().unwrap();
    assert!(copied.success());
    let identity = Identity::load(copy.path()).unwrap().unwrap();
    let (_, recovered) = Storage::open(FileDisk::open(copy.path()).unwrap()).unwrap();
    let snapshot = recovered.snapshot.as_ref();
    let mut state = snapshot.map_or(ClusterState::default(), |(meta, data)| {
        let state = wire::decode_state(data, Version::LATEST).unwrap();
        assert_eq!(state.applied, meta.last.index);
        state
    });
    for entry in &recovered.entries {
        let command = match &entry.payload {
            Payload::Empty => None,
            Payload::Command(bytes) | Payload::Membership { command: bytes, .. } => {
                Some(wire::decode_command(bytes, Version::LATEST).unwrap())
            }
        };
        state.apply(entry.id, command);
    }
    (identity, state)
}

/// The keys, as `pgraft_kv` shows them.
fn keys(state: &ClusterState) -> Value {
    let item = |(key, item): (&String, &pgraft::cluster::Item)| {
        json!({
            "key": key, "value": item.value, "version": item.version,
            "mod_index": item.mod_index.0, "term": item.term.0,
        })
    };
    state.store.items().map(item).collect()
}

/// Compares the members with a file of rows of `pgraft_get_nodes()`.
fn assert_members(state: &ClusterState, file: &str) {
    for (member, expected) in state.members.values().zip(json(file).as_array().unwrap()) {
        assert_eq!(member.id.get(), expected["node_id"].as_u64().unwrap() as u32);
        assert_eq!(member.name, expected["name"]);
        assert_eq!(member.voter, expected["voter"]);
        // The last leader of 1.2 has changed its own address to the bound one before it stopped.
        let address = member.pg_address.as_ref().unwrap().to_string();
        let expected = expected["pg_address"].as_str().unwrap();
        assert!(address == expected || address.replace("127.0.0.1", "localhost") == expected);
    }
    assert_eq!(state.members.len(), 3);
}

#[test]
fn directories_of_pgraft_1_0_open_with_all_members_and_keys() {
    for node in 1..=3 {
        let (identity, state) = open(&samples().join(format!("3fbd204/node{node}/raft")));
        assert_eq!(identity.node.get(), node);
        assert_eq!(identity.cluster, state.uuid);
        assert_eq!(keys(&state), json("3fbd204/expected-kv.json"), "node {node}");
        assert_eq!((state.version, state.paused), (Version::V1_0, true));
        assert_members(&state, "3fbd204/expected-members.json");
    }
}

#[test]
fn a_directory_of_pgraft_1_1_opens_with_its_version_and_keys() {
    let (identity, state) = open(&samples().join("1.1/raft"));
    assert_eq!(identity.cluster, state.uuid);
    assert_eq!((state.version, state.members.len()), (Version::V1_1, 3));
    let keys: Vec<_> = state.store.items().map(|(key, item)| (&**key, &*item.value)).collect();
    assert_eq!(keys, [("preis", "12 €"), ("shop/primary", "db1")]);
    assert!(state.paused && state.pause_ends.is_some());
    let roles = &state.members.values().last().unwrap().roles;
    assert_eq!((roles.priority, &*roles.zone, roles.delay_ms), (0, "west", 3_600_000));
    assert_eq!(state.rule.map(|rule| (rule.needed, rule.standbys.len())), Some((1, 1)));
}

#[test]
fn a_directory_of_pgraft_1_2_opens_with_its_witness_and_settings() {
    let (_, state) = open(&samples().join("1.2/raft"));
    assert_eq!((state.version, state.members.len()), (Version::V1_2, 3));
    let work_mem = |node| state.settings.postgresql(node)["work_mem"].clone();
    assert_eq!(state.members.data_nodes().map(work_mem).collect::<Vec<_>>(), ["64MB", "1GB"]);
    assert_eq!(state.settings.pgraft()["failover_max_lag"], "16mb");
    assert_eq!((&*state.site.other, &*state.site.server_list()), ("west", "127.0.0.1:6099"));
}

#[test]
fn directories_of_pgraft_1_2_open_with_all_members_keys_and_settings() {
    for node in 1..=3 {
        let (identity, state) = open(&samples().join(format!("d7f967c/node{node}/raft")));
        assert_eq!((identity.node.get(), identity.cluster), (node, state.uuid));
        assert_eq!(state.version, Version::V1_2);
        let wal = WalPositions::load(&samples().join(format!("d7f967c/node{node}/raft"))).unwrap();
        assert!(wal.own_lsn > 0 && wal.own_stop == (0, 0), "{wal:?}");
        let values = state.store.items().map(|(key, item)| (key, item.value.as_str()));
        assert_eq!(Value::from_iter(values), json("d7f967c/expected-kv.json"), "node {node}");
        assert_members(&state, "d7f967c/expected-members.json");
        let expected = json("d7f967c/expected-config.json");
        let expected = expected.as_array().unwrap().iter();
        let expected = expected.map(|row| json!([row["name"], row["value"], row["node_id"]]));
        let settings = state.settings.all();
        let settings = settings.map(|(name, value, of)| json!([name, value, of.map(NodeId::get)]));
        assert_eq!(Value::from_iter(settings), Value::from_iter(expected));
    }
}

#[test]
fn directories_of_pgraft_1_3_open_with_all_members_keys_and_settings() {
    for node in 1..=3 {
        let dir = samples().join(format!("0fbad0d4/node{node}"));
        let (identity, state) = open(&dir.join("raft"));
        assert_eq!((identity.node.get(), identity.cluster), (node, state.uuid));
        assert_eq!((state.version, state.epoch()), (Version::V1_3, 3));
        assert!(WalPositions::load(&dir.join("raft")).unwrap().own_lsn > 0);
        let values = state.store.items().map(|(key, item)| (key, item.value.as_str()));
        assert_eq!(Value::from_iter(values), json("0fbad0d4/expected-kv.json"), "node {node}");
        assert_members(&state, "0fbad0d4/expected-members.json");
        let expected = fs::read_to_string(samples().join("0fbad0d4/expected-config.txt")).unwrap();
        let expected = expected.lines().filter(|line| !line.starts_with('#'));
        let settings = state.settings.all().map(|(name, value, _)| format!("{name} = '{value}'"));
        assert_eq!(Vec::from_iter(settings), Vec::from_iter(expected));
        // The cluster has chosen `max_loss` and no mode, so the new default does not apply.
        let file = Config::load(&dir.join("pgraft.conf")).unwrap();
        let demand = file.with_shared(&state.settings.pgraft()).demand(&state.members);
        assert_eq!((demand.is_auto, demand.loss_ms, state.loss_ms()), (false, 1000, 1000));
    }
}

#[test]
fn a_directory_that_was_founded_by_pgraft_1_3_opens_with_its_version() {
    let (identity, state) = open(&samples().join("1.3/raft"));
    assert_eq!(identity.cluster, state.uuid);
    assert_eq!((state.version, state.members.len()), (Version::V1_3, 3));
    let wal = WalPositions::load(&samples().join("1.3/raft")).unwrap();
    assert!(wal.primary_stop_lsn > 0 && wal.own_stop.1 >= wal.primary_stop_lsn, "{wal:?}");
}

#[test]
fn a_directory_of_pgraft_1_3_opens_with_its_limits_of_loss_and_lag() {
    let (_, state) = open(&samples().join("1.3/max-loss"));
    assert_eq!(state.settings.pgraft()["max_replay_lag"], "5s");
    assert_eq!(state.rule.map(|rule| (rule.needed, rule.loss_ms)), Some((1, 1500)));
}

#[test]
fn the_files_of_a_recovery_by_pgraft_1_3_open() {
    let state = pgraft::cluster::StateCopy::load(&samples().join("1.3"), "lab3").unwrap().state;
    assert_eq!((state.members.len(), state.settings.common.len()), (1, 2));
    let given_up = Identity::load(&samples().join("1.3/given-up")).unwrap().unwrap();
    assert!(given_up.superseded.is_some() && given_up.superseded == given_up.cluster);
}

#[test]
fn a_directory_of_pgraft_1_4_opens_with_the_rule_of_the_default_mode() {
    let (identity, state) = open(&samples().join("1.4/raft"));
    assert_eq!((identity.cluster, state.version), (state.uuid, Version::V1_4));
    assert_eq!(keys(&state)[0]["value"], "db1");
    assert_eq!(state.settings.pgraft()["synchronous_mode"], "auto");
    assert!(state.rule.is_some());
}

#[test]
fn a_directory_of_pgraft_1_4_opens_with_its_changes_of_the_primary() {
    let (_, state) = open(&samples().join("1.4/history"));
    let moves = state.history.moves.iter();
    let moves = moves.map(|it| (it.to_name.as_str(), it.cause.name(), it.outage_ms.is_some()));
    assert_eq!(Vec::from_iter(moves), [("node2", "switchover", true), ("node3", "shutdown", true)]);
}

#[test]
fn released_sql_scripts_are_unchanged() {
    for name in ["1.0.0", "1.0.0--1.1.0", "1.1.0--1.2.0", "1.2.0--1.3.0"] {
        let read =
            |folder| fs::read(samples().join(format!("{folder}/pgraft--{name}.sql"))).unwrap();
        assert!(read("0fbad0d4") == read("../../sql"), "{name}");
    }
}

#[test]
fn a_directory_whose_first_segments_were_dropped_opens() {
    let dir = tempfile::tempdir().unwrap();
    let archive = samples().join("3fbd204/dropped-segments-node3-raft.tar.gz");
    let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status();
    assert!(tar.unwrap().success());
    let (_, state) = open(&dir.path().join("raft"));
    assert_eq!(keys(&state), json("3fbd204/expected-dropped-segments-kv.json"));
}

#[test]
fn directories_from_before_pgraft_1_0_open() {
    let mut found = BTreeMap::new();
    for dir in ["log-only/node1", "log-only/node2", "snapshot/node1", "snapshot/node2"] {
        let (identity, state) = open(&samples().join(format!("ab96afc/{dir}/raft")));
        assert_eq!(identity.cluster, state.uuid, "{dir}");
        assert!(state.members.contains_key(&identity.node) && state.primary.is_some(), "{dir}");
        found.insert(dir, state);
    }
    // All nodes of a cluster have the same keys, from the log as well as from a snapshot.
    for kind in ["log-only", "snapshot"] {
        let [one, other] = ["node1", "node2"].map(|node| &found[&*format!("{kind}/{node}")]);
        assert_eq!(one.store, other.store, "{kind}");
        assert!(one.store.bytes() > 0, "{kind}");
    }
}

/// The samples of a folder. Those of commands have several commands, each after its length.
fn encodings(folder: &str) -> Vec<Vec<u8>> {
    let files = fs::read_dir(samples().join(folder)).unwrap();
    let files: Vec<_> = files.map(|file| fs::read(file.unwrap().path()).unwrap()).collect();
    assert!(!files.is_empty(), "{folder}");
    files
}

fn encoded<T: Wire>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    wire::encode_for(Version::LAST_RELEASE, value, &mut bytes);
    bytes
}

/// Whether a sample is a value of this type, which is written again with the same bytes.
fn is<T: Wire>(bytes: &[u8]) -> bool {
    wire::decode_of::<T>(Version::LAST_RELEASE, bytes).is_ok_and(|value| encoded(&value) == bytes)
}

#[test]
fn messages_have_the_encoding_of_the_last_release() {
    for bytes in encodings("0fbad0d4/encodings/packet") {
        assert!(is::<Packet>(&bytes), "{bytes:?}");
    }
    for bytes in encodings("0fbad0d4/encodings/request") {
        assert!(is::<Request>(&bytes) || is::<Answer>(&bytes), "{bytes:?}");
    }
    for bytes in encodings("0fbad0d4/encodings/proof") {
        assert!(is::<Proofs>(&bytes) || is::<ProofAnswer>(&bytes), "{bytes:?}");
    }
    for bytes in encodings("0fbad0d4/encodings/handshake") {
        assert!(is::<Hello>(&bytes) || is::<HelloAnswer>(&bytes), "{bytes:?}");
    }
}

#[test]
fn commands_in_the_log_have_the_encoding_of_pgraft_1_0() {
    for file in encodings("3fbd204/encodings/command") {
        let mut rest = &file[..];
        while let Some((len, after)) = rest.split_first_chunk() {
            let (bytes, next) = after.split_at(u16::from_be_bytes(*len).into());
            let command = wire::decode_command(bytes, Version::LATEST).unwrap();
            assert_eq!(wire::encode_command(&command, Version::V1_0), bytes);
            rest = next;
        }
    }
}

#[test]
fn every_released_setting_is_known() {
    for release in ["3fbd204", "d7f967c"] {
        let text = fs::read_to_string(samples().join(release).join("pgraft.conf")).unwrap();
        let lines = text.lines().filter_map(|line| line.trim_start_matches('#').split_once(" ="));
        let keys: Vec<&str> = lines.map(|(key, _)| key).filter(|key| !key.contains(' ')).collect();
        assert!(keys.len() > 20, "{keys:?}");
        for key in keys {
            assert!(pgraft::config::KEYS.contains(&key), "{key}");
        }
    }
}
