//! The place of a data directory, and of the directories that replace it or that it has replaced.
//! They are beside it. If it cannot be renamed, as a mount point cannot, they are in it, and its
//! entries move instead.

use std::fs;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess};

use super::error::{Error, Result};
use super::files::{create_dir, entries, is_mount_point, link_target, rename, sync_dir};
use super::settings::beside;

/// Backups and copies leave out what begins with this. `pg_rewind` removes it.
const INSIDE: &str = "pgsql_tmp.data.";
/// Hold the entries of the old and the new directory while they move.
const OUTGOING: &str = "ramd-outgoing";
const INCOMING: &str = "ramd-incoming";
/// It has the control file, so no server starts while the entries move.
const GLOBAL: &str = "global";
/// It belongs to the file system.
pub const LOST_AND_FOUND: &str = "lost+found";

/// The place of a data directory. If that is a symbolic link, its target is meant.
pub struct Place {
    pub data: PathBuf,
    /// It cannot be renamed.
    pub is_fixed: bool,
}

impl Place {
    pub fn of(data: &Path) -> Place {
        let data = link_target(data);
        let is_locked = data.parent().is_some_and(|it| eaccess(it, AccessFlags::W_OK).is_err());
        Place { is_fixed: data.exists() && (is_locked || is_mount_point(&data)), data }
    }

    /// The directory with this suffix.
    pub fn other(&self, suffix: &str) -> PathBuf {
        match self.is_fixed {
            true => self.data.join(format!("{INSIDE}{suffix}")),
            false => beside(&self.data, suffix),
        }
    }

    /// The entries that belong to the data directory itself.
    pub fn entries(&self) -> Result<Vec<PathBuf>> {
        own_entries(&self.data)
    }

    /// Whether the data directory is gone, or only a part of it is there.
    pub fn is_incomplete(&self) -> bool {
        let is_moving = [OUTGOING, INCOMING].iter().any(|suffix| self.other(suffix).exists());
        match self.is_fixed {
            true => is_moving || self.entries().is_ok_and(|all| all.is_empty()),
            false => !self.data.exists(),
        }
    }

    /// Fails if an entry could not move.
    pub fn check(&self) -> Result<()> {
        let is_mounted = |it: &PathBuf| self.is_fixed && !it.is_symlink() && is_mount_point(it);
        self.entries()?.into_iter().find(is_mounted).map_or(Ok(()), |it| Err(Error::MountPoint(it)))
    }

    /// Moves the data directory to `old`, if there is one. This can be repeated after an
    /// interruption.
    pub fn move_out(&self, old: &Path) -> Result<()> {
        if !self.is_fixed {
            return if self.data.exists() { rename(&self.data, old) } else { Ok(()) };
        }
        let (outgoing, mut entries) = (self.other(OUTGOING), self.entries()?);
        if entries.is_empty() && !outgoing.exists() {
            return Ok(());
        }
        create_dir(&outgoing).and_then(|()| sync_dir(&self.data))?;
        entries.sort_by_key(|entry| !entry.ends_with(GLOBAL));
        move_entries(&entries, &self.data, &outgoing)?;
        rename(&outgoing, old)
    }

    /// Moves `new` to the empty place. If `new` is gone, this completes an interrupted move.
    pub fn move_in(&self, new: &Path) -> Result<()> {
        let incoming = self.other(INCOMING);
        if new.exists() {
            rename(new, if self.is_fixed { &incoming } else { &self.data })?;
        }
        if !self.is_fixed || !incoming.exists() {
            return Ok(());
        }
        let (last, others): (Vec<_>, _) =
            own_entries(&incoming)?.into_iter().partition(|entry| entry.ends_with(GLOBAL));
        move_entries(&others, &incoming, &self.data)?;
        move_entries(&last, &incoming, &self.data)?;
        super::files::remove_tree(&incoming).and_then(|()| sync_dir(&self.data))
    }
}

fn own_entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let is_own = |name: &str| name != LOST_AND_FOUND && !name.starts_with(INSIDE);
    let own = entries(dir)?.into_iter().filter(|it| is_own(&it.file_name().to_string_lossy()));
    Ok(own.map(|entry| entry.path()).collect())
}

fn move_entries(entries: &[PathBuf], from: &Path, to: &Path) -> Result<()> {
    for entry in entries {
        let target = to.join(entry.file_name().unwrap_or_default());
        fs::rename(entry, target).map_err(Error::file("rename", entry))?;
    }
    sync_dir(to).and_then(|()| sync_dir(from))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 3] = ["base", GLOBAL, "pg_wal"];

    fn fill(dir: &Path, mark: &str) {
        NAMES.iter().for_each(|name| fs::create_dir_all(dir.join(name).join(mark)).unwrap());
    }

    fn has(dir: &Path, mark: &str) -> bool {
        NAMES.iter().all(|name| dir.join(name).join(mark).exists())
    }

    #[test]
    fn the_entries_of_a_mount_point_are_replaced_after_an_interruption_at_any_step() {
        for steps in 0..=9 {
            let dir = tempfile::tempdir().unwrap();
            let place = Place { data: dir.path().to_owned(), is_fixed: true };
            let (data, [new, old]) = (&place.data, ["new", "old"].map(|it| place.other(it)));
            let [outgoing, incoming] = [OUTGOING, INCOMING].map(|it| place.other(it));
            fill(data, "former");
            fill(&new, "copy");
            fs::create_dir(data.join(LOST_AND_FOUND)).unwrap();
            let moves = |from: &Path, to: &Path| NAMES.map(|name| (from.join(name), to.join(name)));
            let all = (moves(data, &outgoing).into_iter())
                .chain([(outgoing.clone(), old.clone()), (new.clone(), incoming.clone())])
                .chain(moves(&incoming, data));
            if steps > 0 {
                fs::create_dir(&outgoing).unwrap();
                all.take(steps - 1).for_each(|(from, to)| fs::rename(from, to).unwrap());
            }
            assert_eq!(place.is_incomplete(), steps > 0, "{steps}");

            if new.exists() {
                place.move_out(&old).unwrap();
            }
            place.move_in(&new).unwrap();
            assert!(has(data, "copy") && has(&old, "former") && !place.is_incomplete(), "{steps}");
            assert!(data.join(LOST_AND_FOUND).exists() && !new.exists(), "{steps}");
        }
    }
}
