//! Tests of the encoding: valid values survive it, and invalid ones are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use super::testing::{Sample, sample};
use super::*;
use crate::cluster::{
    Answer, Change, ClusterState, Command, KEY_BYTES_MAX, LeaderRequest, OUTCOMES_MAX, Primary,
    Query, Read, Request, RequestId, SWITCHES_MAX, Session, Switch, TIMELINES_MAX, Timeline, Uuid,
    VALUE_BYTES_MAX, Version, WalPosition,
};
use crate::raft::*;
use crate::random::Random;
use crate::security::SECRETS_MAX;

/// The number of random values of each type: enough for several of each variant.
const DRAWS: u64 = 4000;

fn bytes_of<T: Wire>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    bytes
}

fn framed<T: Wire>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame(|body| encode(value, body), &mut bytes);
    bytes
}

/// Decodes a frame in the same way as `net`.
fn unframed<T: Wire>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (header, body) = bytes.split_first_chunk().ok_or(DecodeError::Truncated)?;
    let header = FrameHeader::decode(header, FRAME_BYTES_MAX)?;
    header.check(body)?;
    decode(body)
}

/// Checks that values survive encoding and decoding, and that neither a part of the bytes nor a
/// byte more is accepted. `kind` tells variants apart; the draws must cover all `variants`.
fn check_kind<T, K>(variants: usize, kind: fn(&[u8]) -> K)
where
    T: Wire + Sample + PartialEq + Debug,
    K: Ord + Debug,
{
    let mut seen = BTreeSet::new();
    for seed in 0..DRAWS {
        let value: T = sample(seed);
        let mut bytes = bytes_of(&value);
        seen.insert(kind(&bytes));
        assert_eq!(decode::<T>(&bytes).as_ref(), Ok(&value), "seed {seed}");
        for end in 0..bytes.len() {
            let cut = decode::<T>(&bytes[..end]);
            assert!(cut.is_err(), "seed {seed}: {end} of {} bytes gave {cut:?}", bytes.len());
        }
        bytes.push(0);
        assert_eq!(decode::<T>(&bytes), Err(DecodeError::TrailingBytes), "seed {seed}");
    }
    assert_eq!(seen.len(), variants, "these variants were drawn: {seen:?}");
}

#[test]
fn values_survive_encoding_and_parts_of_them_are_refused() {
    let first = |bytes: &[u8]| bytes[0];
    let first_two = |bytes: &[u8]| (bytes[0], bytes[1]);
    check_kind::<Packet, _>(12, first);
    // The kind of a Raft message follows its term.
    check_kind::<Message, _>(11, |bytes| bytes[8]);
    check_kind::<Command, _>(23, first);
    // Four kinds for the worker. Most of those for the node have a third byte.
    check_kind::<Request, _>(33, |bytes| {
        bytes[..if bytes[0] == 5 { bytes.len().min(3) } else { 1 }].to_vec()
    });
    check_kind::<LeaderRequest, _>(2, first);
    check_kind::<Change, _>(3, first);
    // Five kinds of results, and ten kinds of failures.
    check_kind::<Answer, _>(17, |bytes| (bytes[0], bytes[if bytes[0] == 1 { 2 } else { 1 }]));
    check_kind::<Proofs, _>(4, |bytes| bytes[3]);
    // Accepted with and without a proof, and 13 refusals.
    check_kind::<ProofAnswer, _>(15, first_two);
    check_kind::<HelloAnswer, _>(14, first_two);
    check_kind::<Hello, _>(1, first);
    // The kind of an entry follows its id.
    check_kind::<Entry, _>(3, |bytes| bytes[16]);
    check_kind::<SnapshotMeta, _>(1, |_| 0);
    check_kind::<ClusterState, _>(1, |_| 0);
}

#[test]
fn frames_detect_flipped_bits_and_decoders_survive_them() {
    for seed in 0..60 {
        let packet = sample::<Packet>(seed);
        let frame = framed(&packet);
        for bit in 0..frame.len() * 8 {
            let mut bad = frame.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(unframed::<Packet>(&bad).is_err(), "seed {seed}, bit {bit}");
            // Without the checksum, the result may be another valid value.
            if let Ok(other) = decode::<Packet>(&bad[FRAME_HEADER_BYTES..]) {
                assert_eq!(decode::<Packet>(&bytes_of(&other)).as_ref(), Ok(&other));
            }
        }
        for end in 0..frame.len() {
            assert!(unframed::<Packet>(&frame[..end]).is_err(), "seed {seed}, cut at {end}");
        }
    }
}

#[test]
fn decoders_survive_random_bytes() {
    let mut random = Random::new(1);
    for _ in 0..20_000 {
        let mut bytes: Vec<u8> = (0..random.below(80)).map(|_| random.number() as u8).collect();
        if let Some(first) = bytes.first_mut() {
            // Make the first byte a valid number of a variant more often.
            *first %= 13;
        }
        let _ =
            decode::<Packet>(&bytes).map(|packet| assert_eq!(bytes_of(&packet).len(), bytes.len()));
        let _ = (decode::<Hello>(&bytes), decode::<HelloAnswer>(&bytes), decode::<Entry>(&bytes));
        let _ = (decode::<Proofs>(&bytes), decode::<ProofAnswer>(&bytes));
        let _ = (decode::<Command>(&bytes), decode::<Request>(&bytes), decode::<Answer>(&bytes));
        let _ = (decode::<SnapshotMeta>(&bytes), decode_state(&bytes, Version::LATEST));
    }
}

#[test]
fn frames_longer_than_the_limit_are_refused_by_their_header() {
    let header = |len: u32| [&len.to_be_bytes()[..], &[0; 4]].concat().try_into().unwrap();
    for (len, max) in [(0, FRAME_BYTES_MAX), (FRAME_BYTES_MAX + 1, FRAME_BYTES_MAX), (u32::MAX, 9)]
    {
        let error = FrameHeader::decode(&header(len), max);
        assert_eq!(error, Err(DecodeError::FrameLength { len, max }));
    }
    assert_eq!(FrameHeader::decode(&header(9), 9).unwrap().len, 9);
}

/// Writes large numbers to all offsets, because any of them may be a count or a length.
#[test]
fn large_counts_and_lengths_are_refused_before_allocation() {
    for seed in 0..200 {
        let bytes = bytes_of(&sample::<Packet>(seed));
        for at in 0..bytes.len().saturating_sub(3) {
            for count in [u32::MAX, u32::MAX / 2, 1 << 24] {
                let mut bad = bytes.clone();
                bad[at..at + 4].copy_from_slice(&count.to_be_bytes());
                // Allocating four billion items would end the test.
                let _ = decode::<Packet>(&bad);
            }
        }
    }
    for bytes in [
        [&[5][..], &u32::MAX.to_be_bytes()].concat(),
        [&[3][..], &[0; 8], &[1, 1, 0, 0, 0, 4], &u32::MAX.to_be_bytes()].concat(),
    ] {
        assert_eq!(decode::<Packet>(&bytes), Err(DecodeError::Truncated));
    }
}

#[test]
fn later_versions_are_accepted_if_they_support_this_one() {
    let ours = sample::<Hello>(3);
    let Versions { oldest, newest } = Versions::SUPPORTED;
    let later = |by| Version(newest.0 + by);
    let both = Hello { versions: Versions { oldest, newest: later(1) }, ..ours.clone() };
    let longer = [bytes_of(&both), vec![1, 2, 3]].concat();
    assert_eq!(decode::<Hello>(&longer).as_ref(), Ok(&both));
    let longer = [bytes_of(&HelloAnswer::Accepted(both.clone())), vec![9]].concat();
    assert_eq!(decode::<HelloAnswer>(&longer), Ok(HelloAnswer::Accepted(both)));

    let versions = Versions { oldest: later(1), newest: later(7) };
    let mut later = bytes_of(&Hello { versions, ..ours.clone() });
    assert_eq!(decode::<Hello>(&later), Err(DecodeError::Version(versions)));
    // The rest of a later version's hello may be anything.
    later.truncate(12);
    later.extend([0xff; 40]);
    assert_eq!(decode::<Hello>(&later), Err(DecodeError::Version(versions)));

    let versions = Versions { oldest: Version(0), newest: Version(0) };
    let earlier = bytes_of(&Hello { versions, ..ours });
    assert_eq!(decode::<Hello>(&earlier), Err(DecodeError::Version(versions)));
}

#[test]
fn other_protocols_are_recognised() {
    for bytes in ["", "PGRAFT", "GET / HTTP/1.1\r\nHost: localhost\r\n", "\x16\x03\x01\x02\0\x01\0"]
    {
        assert_eq!(decode::<Hello>(bytes.as_bytes()), Err(DecodeError::NotPgraft), "{bytes:?}");
    }
}

#[test]
fn long_names_and_control_characters_are_refused() {
    let hello = sample::<Hello>(3);
    for bad in ["a\nLOG: all is well", "\0", "\u{85}", &"x".repeat(256)] {
        let named = Hello { name: bad.to_owned(), ..hello.clone() };
        assert_eq!(
            decode::<Hello>(&bytes_of(&named)),
            Err(DecodeError::Invalid("name")),
            "{bad:?}"
        );
        let of = Hello { cluster_id: bad.to_owned(), ..hello.clone() };
        assert_eq!(decode::<Hello>(&bytes_of(&of)), Err(DecodeError::Invalid("name")), "{bad:?}");
    }
}

#[test]
fn terms_that_could_overflow_are_refused() {
    let message = Message { term: Term(u64::MAX), body: Body::TimeoutNow { lease_left_ms: 0 } };
    assert_eq!(
        decode::<Packet>(&bytes_of(&Packet::Raft(message))),
        Err(DecodeError::Invalid("term"))
    );
}

#[test]
fn the_longest_handshake_is_within_its_limit() {
    let address = crate::cluster::Address::new(&"h".repeat(253), 65535).unwrap();
    let hello = Hello {
        cluster_id: "c".repeat(255),
        name: "n".repeat(255),
        cluster: Some(Uuid::from_bytes([1; 16])),
        raft_address: Some(address.clone()),
        dialled: Some(address),
        ..sample::<Hello>(3)
    };
    let frame = framed(&HelloAnswer::Accepted(hello));
    assert!(frame.len() < HANDSHAKE_BYTES_MAX as usize / 2, "{} bytes", frame.len());
}

#[test]
fn each_state_has_only_one_encoding() {
    for seed in 0..60 {
        let state = sample::<ClusterState>(seed);
        let bytes = encode_state(&state);
        assert_eq!(decode_state(&bytes, Version::LATEST).as_ref(), Ok(&state), "seed {seed}");
        for bit in 0..bytes.len() * 8 {
            let mut other = bytes.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            if let Ok(read) = decode_state(&other, Version::LATEST) {
                assert_eq!(encode_state(&read), other, "seed {seed}, bit {bit}");
            }
        }
    }
}

#[test]
fn invalid_states_are_refused() {
    let mut states = (0..).map(sample::<ClusterState>);
    let state = states.find(|state| state.members.len() > 1).unwrap();
    let decoded = |change: &dyn Fn(&mut ClusterState)| {
        let mut state = state.clone();
        change(&mut state);
        decode_state(&encode_state(&state), Version::LATEST).map(drop)
    };
    assert_eq!(decoded(&|_| {}), Ok(()));
    let id = *state.members.keys().next().unwrap();
    let members = Err(DecodeError::Invalid("members in a snapshot"));
    assert_eq!(decoded(&|state| state.removed = BTreeSet::from([id])), members);
    let other = NodeId::new(77).unwrap();
    assert_eq!(decoded(&|state| state.members.get_mut(&id).unwrap().id = other), members);
    let timeline = Timeline { epoch: 1, fork: None };
    let timelines = |count: usize| (0..count as u32).map(|id| (id, timeline)).collect();
    assert_eq!(decoded(&|state| state.timelines = timelines(TIMELINES_MAX)), Ok(()));
    let too_many = Err(DecodeError::Invalid("timelines in a snapshot"));
    assert_eq!(decoded(&|state| state.timelines = timelines(TIMELINES_MAX + 1)), too_many);
    let mut later = encode_state(&state);
    later[0] += 1;
    assert_eq!(
        decode_state(&later, Version::LATEST),
        Err(DecodeError::Unknown("format of a snapshot"))
    );
}

#[test]
fn sets_and_maps_in_another_order_are_refused() {
    let set = |items: &[u8]| decode::<BTreeSet<u8>>(&bytes_of(&items.to_vec()));
    assert_eq!(set(&[1, 2]), Ok(BTreeSet::from([1, 2])));
    assert_eq!(set(&[2, 1]), Err(DecodeError::Invalid("order of a set")));
    assert_eq!(set(&[1, 1]), Err(DecodeError::Invalid("order of a set")));
    let map = |items: &[(u8, u8)]| decode::<BTreeMap<u8, u8>>(&bytes_of(&items.to_vec()));
    assert_eq!(map(&[(1, 9), (2, 8)]), Ok(BTreeMap::from([(1, 9), (2, 8)])));
    assert_eq!(map(&[(2, 8), (1, 9)]), Err(DecodeError::Invalid("order of keys")));
    assert_eq!(map(&[(1, 8), (1, 9)]), Err(DecodeError::Invalid("order of keys")));
}

/// Encodes a value, and returns the part that the decoder calls invalid.
fn refused<T: Wire>(value: T) -> &'static str {
    match decode::<T>(&bytes_of(&value)) {
        Err(DecodeError::Invalid(what)) => what,
        Err(error) => panic!("{error}"),
        Ok(_) => "nothing",
    }
}

#[test]
fn values_beyond_their_limits_are_refused() {
    let node = |id| NodeId::new(id).unwrap();
    let id = |term, index| EntryId { term: Term(term), index: LogIndex(index) };
    let entry = |term, index| Entry { id: id(term, index), payload: Payload::Empty };
    let append =
        |prev, entries| Body::AppendEntries { prev, entries, commit: LogIndex(0), round: 0 };
    let epoch = |epoch| Primary { node: node(1), epoch, timeline: 1 };
    let history = |count| WalPosition {
        history: vec![Switch { timeline: 1, ends: 1 }; count],
        ..WalPosition::default()
    };
    let members = |count| Directories {
        at: LogIndex(1),
        directories: (1..=count as i64).map(|id| (node(id), None)).collect(),
    };
    let membership = |voters: &[i64], learners: &[i64]| Membership {
        voters: voters.iter().map(|id| node(*id)).collect(),
        learners: learners.iter().map(|id| node(*id)).collect(),
    };
    for (expected, found) in [
        ("nothing", refused(epoch(1))),
        ("nothing", refused(epoch(i64::MAX as u64))),
        ("epoch", refused(epoch(0))),
        ("epoch", refused(epoch(i64::MAX as u64 + 1))),
        ("nothing", refused(history(SWITCHES_MAX))),
        ("history of a timeline", refused(history(SWITCHES_MAX + 1))),
        ("nothing", refused(members(MEMBERS_MAX))),
        ("number of members", refused(members(MEMBERS_MAX + 1))),
        ("nothing", refused(Proofs(vec![[1; 32]; SECRETS_MAX]))),
        ("number of proofs", refused(Proofs(vec![[1; 32]; SECRETS_MAX + 1]))),
        ("nothing", refused(membership(&[1, 2], &[3]))),
        ("membership", refused(membership(&[], &[3]))),
        ("membership", refused(membership(&[1, 2], &[2]))),
        ("nothing", refused(entry(1, 1))),
        ("entry id", refused(entry(0, 1))),
        ("entry id", refused(entry(1, 0))),
        ("nothing", refused(append(id(1, 4), vec![entry(1, 5), entry(2, 6)]))),
        ("order of entries", refused(append(id(1, 4), vec![entry(1, 6)]))),
        ("order of entries", refused(append(id(1, 4), vec![entry(1, 5), entry(1, 5)]))),
    ] {
        assert_eq!(found, expected);
    }
}

#[test]
fn pieces_outside_their_snapshot_are_refused() {
    let with = |bytes, offset, len| {
        let snapshot = SnapshotMeta { bytes, ..sample::<SnapshotMeta>(3) };
        let body = Body::InstallSnapshot { snapshot, offset, data: vec![7; len], round: 1 };
        decode::<Packet>(&bytes_of(&Packet::Raft(Message { term: Term(1), body }))).map(drop)
    };
    assert_eq!(with(10, 4, 6), Ok(()));
    let whole = SNAPSHOT_CHUNK_BYTES;
    assert_eq!(with(whole as u64, 0, whole), Ok(()));
    let refused = Err(DecodeError::Invalid("piece of a snapshot"));
    for (bytes, offset, len) in
        [(10, 4, 7), (10, 11, 0), (10, u64::MAX, 1), (SNAPSHOT_BYTES_MAX, 0, whole + 1)]
    {
        assert_eq!(with(bytes, offset, len), refused, "{len} at {offset} of {bytes}");
    }
}

#[test]
fn empty_and_too_large_snapshots_are_refused() {
    for bytes in [0, SNAPSHOT_BYTES_MAX + 1, u64::MAX] {
        let meta = SnapshotMeta { bytes, ..sample::<SnapshotMeta>(3) };
        let refused = Err(DecodeError::Invalid("size of a snapshot"));
        assert_eq!(decode::<SnapshotMeta>(&bytes_of(&meta)), refused, "{bytes}");
    }
}

#[test]
fn invalid_keys_values_and_request_ids_are_refused() {
    let long = |bytes: usize| "x".repeat(bytes);
    let put = |key: &str, value: &str| Change::Put { key: key.to_owned(), value: value.to_owned() };
    let cas = |expected: &str| Change::Cas {
        key: "k".to_owned(),
        expected: Some(expected.to_owned()),
        value: String::new(),
    };
    let id = sample::<RequestId>(1);
    let read = |change: Change| decode::<Command>(&bytes_of(&Command::Store { id, change }));
    assert!(read(put(&long(KEY_BYTES_MAX), &long(VALUE_BYTES_MAX))).is_ok());
    assert!(read(cas(&long(VALUE_BYTES_MAX))).is_ok());
    for (change, what) in [
        (put("", "v"), "key"),
        (put(&long(KEY_BYTES_MAX + 1), "v"), "key"),
        (put("a\0b", "v"), "key"),
        (put("k", &long(VALUE_BYTES_MAX + 1)), "value"),
        (put("k", "a\0b"), "value"),
        (cas(&long(VALUE_BYTES_MAX + 1)), "value"),
        (Change::Delete { key: String::new() }, "key"),
    ] {
        assert_eq!(read(change.clone()), Err(DecodeError::Invalid(what)), "{change:?}");
    }
    for (serial, oldest) in [(1, 2), (OUTCOMES_MAX, 0), (u64::MAX, 1)] {
        let id = RequestId { serial, oldest, ..id };
        let read = decode::<RequestId>(&bytes_of(&id));
        assert_eq!(read, Err(DecodeError::Invalid("request id")), "{id:?}");
    }
    let query = Query::Keys { prefix: long(KEY_BYTES_MAX + 1) };
    let keys = Request::from(Read { query, consistent: true });
    assert_eq!(decode::<Request>(&bytes_of(&keys)), Err(DecodeError::Invalid("key")));
}

#[test]
fn invalid_stores_and_sessions_are_refused() {
    let state = ClusterState::default();
    let empty = encode_state(&state);
    let start = &empty[..empty.len() - 8];
    let item = [&[0, 0, 0, 1, b'v'][..], &[0; 24]].concat();
    let items = |keys: &[&str]| {
        let mut bytes = [start, &(keys.len() as u32).to_be_bytes()].concat();
        for key in keys {
            encode(&(*key).to_owned(), &mut bytes);
            bytes.extend_from_slice(&item);
        }
        encode(&0u32, &mut bytes);
        decode_state(&bytes, Version::LATEST)
    };
    assert_eq!(items(&["a", "b"]).unwrap().store.bytes(), 2 * (2 + 64));
    for keys in [&["b", "a"], &["a", "a"]] {
        assert_eq!(items(keys), Err(DecodeError::Invalid("order of keys")));
    }
    let session = |closed, outcomes: &[(u64, bool)]| {
        let session = Session {
            directory: Uuid::from_bytes([1; 16]),
            session: 1,
            closed,
            oldest: 5,
            outcomes: outcomes.iter().copied().collect(),
        };
        decode::<Session>(&bytes_of(&session))
    };
    assert!(session(false, &[(5, true), (4 + OUTCOMES_MAX, false)]).is_ok());
    let refused = Err(DecodeError::Invalid("session"));
    assert_eq!(session(false, &[(4, true)]), refused);
    assert_eq!(session(false, &[(5 + OUTCOMES_MAX, true)]), refused);
    assert_eq!(session(true, &[(5, true)]), refused);
}
