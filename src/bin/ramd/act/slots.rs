//! Keeps the physical slots through a rewind, and the WAL for the logical ones. `pg_rewind` removes
//! all slots, and a new one cannot begin in the past.
//!
//! Also drops pgraft's slots on a stopped server if it leaves its cluster, or they are damaged,
//! and protects the copies of logical slots in a start.

use std::fs;
use std::path::Path;

use pgraft::cluster::settings::slot_names;
use pgraft::server::reconciler::{LOCAL_FILE, SHARED_FILE, slot_owner};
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

/// Copies the physical slots that pgraft knows between two directories, on which no server runs. If
/// `to` is rewound, a slot goes back to where the replay begins, because later WAL may have been
/// undone. The slots of the members keep the WAL for the logical slots, until pgraft has copied
/// these from the primary.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    let lsn_max = read_label(to)?.map_or(u64::MAX, |(_, [_, redo])| redo.0);
    let permanent = read_text(&from.join(LIST))?.unwrap_or_default();
    let slots = states(from)?;
    let logical = slots.iter().filter(|(_, state)| !is_physical(state));
    let logical_lsn = logical.map(|(_, state)| restart_lsn(state)).filter(|lsn| *lsn != 0).min();
    for (name, state) in slots.into_iter().filter(|(_, state)| is_physical(state)) {
        let slot = Path::new("pg_replslot").join(&name);
        let mark =
            [SHARED_FILE, LOCAL_FILE].into_iter().find(|it| from.join(&slot).join(it).exists());
        let is_of_member = slot_owner(&name).is_some();
        if is_of_member || mark.is_some() || slot_names(&permanent).any(|it| it == name) {
            let own_lsn = Some(restart_lsn(&state)).filter(|lsn| *lsn != 0);
            let lsn = own_lsn.into_iter().chain(logical_lsn.filter(|_| is_of_member)).min();
            let state = adapted(state, lsn.unwrap_or(0).min(lsn_max));
            // PostgreSQL removes an incomplete directory with this suffix, and no other.
            let (slot, new) = (to.join(&slot), to.join(&slot).with_added_extension("tmp"));
            fs::create_dir_all(&new).map_err(Error::file("create", &new))?;
            replace(&new.join("state"), state)?;
            mark.map_or(Ok(()), |mark| replace(&new.join(mark), ""))?;
            remove_tree(&slot)?;
            rename(&new, &slot)?;
        }
    }
    Ok(())
}

/// The physical slots of a stopped server, and whether each keeps WAL.
pub fn physical(data: &Path) -> Result<Vec<(String, bool)>> {
    let states = states(data)?.into_iter().filter(|(_, state)| is_physical(state));
    Ok(states.map(|(name, state)| (name, restart_lsn(&state) != 0)).collect())
}

/// The names and the states of the slots that are intact.
fn states(data: &Path) -> Result<Vec<(String, Vec<u8>)>> {
    let mut slots = Vec::new();
    for entry in entries(&data.join("pg_replslot"))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        // PostgreSQL or an earlier attempt may have left a directory with a suffix.
        if entry.path().is_dir() && !name.contains('.') {
            let state = read(&entry.path().join("state"))?.filter(|state| is_intact(state));
            slots.extend(state.map(|state| (name, state)));
        }
    }
    Ok(slots)
}

/// Lets the slots of the members on a crashed primary keep the WAL from its last checkpoint on.
pub fn keep_from(data: &Path, redo_lsn: u64) -> Result<()> {
    for entry in entries(&data.join("pg_replslot"))? {
        let file = entry.path().join("state");
        if slot_owner(&entry.file_name().to_string_lossy()).is_some()
            && let Some(state) =
                read(&file)?.filter(|it| is_intact(it) && restart_lsn(it) > redo_lsn)
        {
            replace(&file, moved(state, redo_lsn))?;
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
        let is_copy = slot.join(SHARED_FILE).exists() && data.join("standby.signal").exists();
        if (is_ours(&name) || is_copy || slot_names(&permanent).any(|it| it == name))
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

/// The state must be intact.
fn restart_lsn(state: &[u8]) -> u64 {
    state[RESTART_LSN].try_into().map_or(0, u64::from_ne_bytes)
}

/// Returns the intact state of a slot with this `restart_lsn`, and without the old transaction ids
/// of its client, which a standby would report to the primary for ever.
fn adapted(mut state: Vec<u8>, lsn: u64) -> Vec<u8> {
    state[XMINS].fill(0);
    moved(state, lsn)
}

fn moved(mut state: Vec<u8>, lsn: u64) -> Vec<u8> {
    state[RESTART_LSN].copy_from_slice(&lsn.to_ne_bytes());
    let new = checksum(&state);
    state[CHECKSUM].copy_from_slice(&new);
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rewind_keeps_marked_slots_and_the_wal_of_logical_ones() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let file = |n: usize, slot, file| dirs[n].path().join("pg_replslot").join(slot).join(file);
        // The name, the database, the mark, and the position before and after.
        let slots = [
            ("cdc", 5, None, 200, None),
            ("pgraft_2", 0, None, 900, Some(200)),
            ("pgraft_3", 0, None, 100, Some(100)),
            ("tape", 0, Some(SHARED_FILE), 500, Some(500)),
            ("own", 0, Some(LOCAL_FILE), 0, Some(0)),
            ("temporary", 0, None, 500, None),
        ];
        for (name, database, mark, lsn, _) in slots {
            let mut state = vec![0; 200];
            state[DATABASE.start] = database;
            fs::create_dir_all(file(0, name, "")).unwrap();
            fs::write(file(0, name, "state"), adapted(state, lsn)).unwrap();
            mark.inspect(|mark| fs::write(file(0, name, mark), "").unwrap());
        }
        copy(dirs[0].path(), dirs[1].path()).unwrap();
        for (name, _, mark, _, expected) in slots {
            let lsn = fs::read(file(1, name, "state")).ok().map(|state| restart_lsn(&state));
            assert_eq!(lsn, expected, "{name}");
            assert!(mark.is_none_or(|mark| file(1, name, mark).exists()), "{name}");
        }
    }
}
