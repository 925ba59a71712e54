//! Keeps the positions of permanent slots and of the members' slots through a rewind. `pg_rewind`
//! removes all slots, and a new one cannot begin in the past.
//!
//! Also drops pgraft's slots on a stopped server if it leaves its cluster, or they are damaged,
//! and protects the copies of logical slots in a start.

use std::fs;
use std::path::Path;

use pgraft::cluster::settings::slot_names;
use pgraft::server::reconciler::slot_owner;
use pgraft::server::release::is_ours;

use super::standby;
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{entries, read, read_text, remove_tree, rename, replace};
use crate::observe::checkpoint::read_label;
use crate::observe::configuration;
use crate::observe::server::Server;

/// pgraft lists the permanent slots of the server here.
const LIST: &str = "pgraft.slots";
/// Places in the file `state` of a slot (`ReplicationSlotOnDisk` in slot.c).
const CHECKSUM: std::ops::Range<usize> = 4..8;
const DATABASE: std::ops::Range<usize> = 80..84;
const XMINS: std::ops::Range<usize> = 88..96;
const RESTART_LSN: std::ops::Range<usize> = 96..104;

/// Copies the permanent slots and the members' slots between two directories, on which no server
/// runs. If `to` is rewound, a slot goes back to where the replay begins, because later WAL may
/// have been undone.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    let lsn_max = read_label(to)?.map_or(u64::MAX, |(_, [_, redo])| redo.0);
    let permanent = read_text(&from.join(LIST))?.unwrap_or_default();
    for entry in entries(&from.join("pg_replslot"))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if slot_owner(&name).is_none() && slot_names(&permanent).all(|it| it != name) {
            continue;
        }
        let slot = Path::new("pg_replslot").join(name);
        let state = read(&from.join(&slot).join("state"))?;
        if let Some(state) = state.and_then(|state| adapted(state, lsn_max)) {
            // PostgreSQL removes an incomplete directory with this suffix, and no other.
            let (slot, new) = (to.join(&slot), to.join(&slot).with_added_extension("tmp"));
            fs::create_dir_all(&new).map_err(Error::file("create", &new))?;
            replace(&new.join("state"), state)?;
            remove_tree(&slot)?;
            rename(&new, &slot)?;
        }
    }
    Ok(())
}

/// Keeps a standby with logical slots from synchronizing them until pgraft has seen it follow its
/// primary. A primary that was restored meanwhile has no slots, and PostgreSQL would drop the
/// copies as soon as it starts, although the restore can still be given up.
pub fn suspend_synchronization(daemon: &Daemon, server: &Server) -> Result<()> {
    const NAME: &str = "sync_replication_slots";
    let is_logical = |slot: &fs::DirEntry| {
        let state = fs::read(slot.path().join("state")).unwrap_or_default();
        state.get(DATABASE).is_some_and(|oid| oid != [0; 4])
    };
    if server.data().join("standby.signal").exists()
        && entries(&server.data().join("pg_replslot"))?.iter().any(is_logical)
        && configuration::value(&daemon.settings, server, NAME)? == "on"
    {
        standby::alter(server.data(), [(NAME, Some("off".to_owned()))])?;
    }
    Ok(())
}

/// Drops the physical slots of pgraft in a directory on which no server runs.
pub fn drop_all(data: &Path) -> Result<()> {
    drop_own(data, is_physical).map(drop)
}

/// Drops the slots of pgraft whose file is damaged, because PostgreSQL does not start with them.
/// pgraft creates them again after the start.
pub fn drop_damaged(data: &Path) -> Result<()> {
    for name in drop_own(data, |state| !is_intact(state))? {
        log::warn!("removed replication slot \"{name}\", because its file is damaged");
    }
    Ok(())
}

/// Drops the slots of pgraft whose state file satisfies `is_due`, and returns their names.
fn drop_own(data: &Path, is_due: fn(&[u8]) -> bool) -> Result<Vec<String>> {
    let (permanent, mut dropped) = (read_text(&data.join(LIST))?.unwrap_or_default(), Vec::new());
    for entry in entries(&data.join("pg_replslot"))? {
        let (name, slot) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        if (is_ours(&name) || slot_names(&permanent).any(|it| it == name))
            && is_due(&read(&slot.join("state"))?.unwrap_or_default())
        {
            // PostgreSQL does not start with a slot that lacks its file.
            let aside = slot.with_added_extension("tmp");
            remove_tree(&aside)?;
            rename(&slot, &aside)?;
            remove_tree(&aside)?;
            dropped.push(name);
        }
    }
    Ok(dropped)
}

fn checksum(state: &[u8]) -> [u8; 4] {
    crc32c::crc32c(&state[CHECKSUM.end..]).to_ne_bytes()
}

fn is_intact(state: &[u8]) -> bool {
    state.len() >= RESTART_LSN.end && state[CHECKSUM] == checksum(state)
}

fn is_physical(state: &[u8]) -> bool {
    state.get(DATABASE) == Some(&[0; 4])
}

/// Returns the state of a slot with a `restart_lsn` of at most `lsn_max`, and without the old
/// transaction ids of its client, which a standby would report to the primary for ever.
/// `None`: this is not an intact physical slot.
fn adapted(mut state: Vec<u8>, lsn_max: u64) -> Option<Vec<u8>> {
    let lsn = u64::from_ne_bytes(state.get(RESTART_LSN)?.try_into().ok()?);
    (is_intact(&state) && is_physical(&state)).then_some(())?;
    state[XMINS].fill(0);
    state[RESTART_LSN].copy_from_slice(&lsn.min(lsn_max).to_ne_bytes());
    let new = checksum(&state);
    state[CHECKSUM].copy_from_slice(&new);
    Some(state)
}
