//! Tests of shared memory, with threads and with processes.

mod c_reader;
mod page;
mod ring;
mod slots;
mod sysv;

use super::*;
use crate::cluster::{CommitWait, PgRole, Version};
use crate::numbered::Numbered;
use crate::security::Proof;
use crate::sys;
use std::alloc::{Layout, alloc};
use std::sync::atomic::{AtomicBool, Ordering};

/// Initialized shared memory, which is never freed.
fn shared(len: usize) -> &'static Shared {
    let layout = Layout::from_size_align(len, 128).unwrap();
    // SAFETY: the layout has a size. The bytes are written before they are read, `init` gets all of
    // them, and nobody frees them.
    unsafe {
        let area = alloc(layout);
        assert!(!area.is_null());
        area.write_bytes(0xa5, len);
        Shared::init(area, len)
    }
}

/// Stops the other threads of a test when it is dropped, also if the test fails.
struct Finish<'a>(&'a AtomicBool);

impl Drop for Finish<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A view in which all values depend on `n`, so that a mixture of two views is noticed.
fn view_of(n: u64) -> View {
    let member = |id: u32| MemberView {
        id,
        port: n as u16,
        name: format!("name{n}"),
        host: format!("{n}.example.net"),
        voter: n.is_multiple_of(2),
        reachable: [None, Some(false), Some(true)][n as usize % 3],
        last_contact_unix_us: n.is_multiple_of(2).then_some(n as i64),
        matched: (!n.is_multiple_of(2)).then_some(n),
        pg_address: format!("10.0.0.1:{n}"),
        pg_role: [None, Some(PgRole::Primary), Some(PgRole::Standby)][n as usize % 3],
        wal_lsn: n,
        proof: Proof::from_code(n as u32 % 6),
        counters: PeerCounters {
            messages_sent: n,
            messages_received: n,
            bytes_sent: n,
            bytes_received: n,
            errors: n,
            dropped: n,
            connects: n,
            round_trip_us: n,
        },
    };
    View {
        commit_wait: CommitWait::ALL.get(n as usize % 5).copied(),
        history_serial: n,
        lacks_confirmed_wal: n % 2 == 1,
        epoch: n,
        leaving: 0,
        was_announced: false,
        pace: Default::default(),
        max_loss_ms: 0,
        replay_ms: vec![n as u32],
        primary_lsn: 0,
        branch_lsns: vec![n],
        requested_timeline: 0,
        lineage: 0,
        recovered_ms: 0,
        admission: Default::default(),
        record_lsn: 9,
        standbys_needed: Some(n),
        presences: vec![Default::default()],
        problems: Default::default(),
        pgraft_settings: Default::default(),
        site: Default::default(),
        settings_changed_at: 0,
        standings: vec![Standing { id: n as u32, is_synchronous: true, ..Standing::default() }],
        replication: Some(Replication::Diverged),
        impairment: Some(crate::cluster::Impairment::DiskFull),
        consensus: ConsensusStatus {
            state: NodeState::Member,
            role: Some(RaftRole::Follower),
            term: n,
            leader: n as u32,
            lease_start_ns: n,
            lease_expires_ns: n,
            has_quorum: n.is_multiple_of(2),
            paused: n.is_multiple_of(3),
            pause_ends_unix_ms: n,
            cluster_version: Some(Version(1 + n as u16 % 100)),
            supported_version: Some(Version::LATEST),
            voters: n as u32,
            reachable: n as u32,
            last_index: n,
            commit: n,
            applied: n,
        },
        leader_address: format!("leader{n}:7400"),
        last_error: format!("{n} ").repeat(10),
        node_id: 1,
        node_name: format!("node{n}"),
        cluster_id: format!("cluster{n}"),
        pg_role: None,
        wal_lsn: 0,
        members: (1..=1 + n as u32 % 4).map(member).collect(),
    }
}

/// Checks that all values belong to the same view.
fn assert_consistent(view: &View) {
    assert_eq!(*view, View { node_id: view.node_id, ..view_of(view.term) }, "a torn read");
}

#[test]
fn the_memory_has_all_parts_and_the_rest_is_log_lines() {
    for len in [SHMEM_BYTES_MIN, SHMEM_BYTES_DEFAULT, SHMEM_BYTES_DEFAULT + 77] {
        let shared = shared(len);
        assert!(shared.page().is_valid());
        assert_eq!(shared.page().view(), Some(View::default()));
        assert_eq!(shared.slots().in_use(), 0);
        assert_eq!(shared.log().read(10, log::LevelFilter::Trace), []);
        let lines = shared.log().capacity();
        let used = size_of::<Fixed>() + lines * ENTRY_BYTES;
        assert!(used <= len && used + ENTRY_BYTES > len, "{used} of {len}");
    }
    assert_eq!(Shared::bytes_needed(1 << 20), 1 << 20);
    assert_eq!(Shared::bytes_needed(0), SHMEM_BYTES_MIN);
    assert_eq!(Shared::bytes_needed(usize::MAX), SHMEM_BYTES_MAX);
}

#[test]
fn processes_can_attach_without_inheriting_the_value() {
    let len = SHMEM_BYTES_MIN;
    let layout = Layout::from_size_align(len, 128).unwrap();
    // SAFETY: as in `shared`; zeroed, so that `attach` reads nothing uninitialized.
    unsafe {
        let area = alloc(layout);
        area.write_bytes(0, len);
        assert!(Shared::attach(area, len).is_none(), "empty memory was accepted as a page");
        let first = Shared::init(area, len);
        let second = Shared::attach(area, len).unwrap();
        first.page().publish(&view_of(9));
        assert_consistent(&second.page().view().unwrap());
        assert_eq!(first.log().capacity(), second.log().capacity());
    }
}

#[test]
#[should_panic(expected = "pgraft's shared memory has only 1000 bytes")]
fn too_small_an_area_is_a_callers_bug() {
    shared(1000);
}
