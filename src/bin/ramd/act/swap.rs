//! Replaces the data directory by a complete copy. Each step can be repeated after an interruption.
//! The previous data directory is kept, unless it is itself a copy that never worked.

use std::fs;
use std::path::{Path, PathBuf};

use pgraft::repair::Stage;

use super::saved_files::remove_own_files;
use super::tablespaces::{remove_data_directory, set_aside};
use crate::base::clock::unix_ms;
use crate::base::error::{Error, Result};
use crate::base::place::Place;
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;

/// Previous data directories have this suffix and the Unix time.
const OLD: &str = "old-";

/// Where a copy is made.
pub fn copy_dir(settings: &Settings) -> PathBuf {
    Place::of(&settings.data).other("ramd-clone")
}

/// Where a copy that never worked is moved before it is removed.
fn failed_dir(settings: &Settings) -> PathBuf {
    Place::of(&settings.data).other("ramd-failed")
}

/// Where a data directory is kept that is replaced now.
pub fn old_dir(place: &Place) -> PathBuf {
    place.other(&format!("{OLD}{}", unix_ms() / 1000))
}

/// Moves the complete copy to the place of the data directory, on which no server runs. `untested`:
/// the present data directory is a copy that never worked.
pub fn replace_data_directory(settings: &Settings, untested: bool) -> Result<()> {
    let (place, copy) = (Place::of(&settings.data), copy_dir(settings));
    if copy.exists() {
        // A server that was promoted on the copy may have written data that no other server has.
        let has_failed = untested && settings.data.join("standby.signal").exists();
        let old = if has_failed { failed_dir(settings) } else { old_dir(&place) };
        if has_failed {
            remove_data_directory(&old, &settings.data)?;
        }
        if !place.is_incomplete() {
            if old.exists() {
                return Err(Error::Exists(old));
            }
            set_aside(&settings.data, &copy).unwrap_or_else(|error| log::warn!("{error}"));
            log::info!("the previous data directory is now \"{}\"", old.display());
        }
        place.move_out(&old)?;
    }
    place.move_in(&copy)
}

/// Records that the copy has replaced the data directory.
pub fn finish_replacement(settings: &Settings, state: &StateFile) -> Result<()> {
    state.update(|state| {
        (state.progress.stage, state.untested_copy) = (Stage::None, true);
        (state.progress.copy_requested, state.progress.undoes) = (false, None);
        state.copied_tablespaces.clear();
    })?;
    remove_own_files(settings)
}

/// Removes a replaced copy that never worked.
pub fn remove_failed_copy(settings: &Settings) -> Result<()> {
    remove_data_directory(&failed_dir(settings), &settings.data)
}

/// Removes unfinished and failed copies, and all previous data directories but the newest.
pub fn remove_old_copies(settings: &Settings) -> Result<()> {
    let mut old = previous_directories(&settings.data);
    old.pop();
    old.extend([failed_dir(settings), copy_dir(settings)]);
    old.iter().try_for_each(|dir| remove_data_directory(dir, &settings.data))
}

/// `pg_rewind` would remove the previous data directories that are in this one, but not their
/// tablespaces and WAL.
pub fn remove_inner_copies(settings: &Settings) -> Result<()> {
    let old = previous_directories(&settings.data);
    let mut inner = old.iter().filter(|_| Place::of(&settings.data).is_fixed);
    inner.try_for_each(|dir| remove_data_directory(dir, &settings.data))
}

/// The previous data directories, oldest first.
fn previous_directories(data: &Path) -> Vec<PathBuf> {
    let pattern = Place::of(data).other(OLD);
    let (Some(parent), Some(name)) = (pattern.parent(), pattern.file_name()) else {
        return Vec::new();
    };
    let prefix = name.to_string_lossy();
    let time = |name: &str| name.strip_prefix(&*prefix).and_then(|time| time.parse::<u64>().ok());
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let mut found: Vec<(u64, PathBuf)> = entries
        .filter_map(|entry| Some((time(entry.file_name().to_str()?)?, entry.path())))
        .collect();
    found.sort();
    found.into_iter().map(|(_, path)| path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::files::{remove_tree, rename};

    #[test]
    fn only_copies_that_never_worked_are_not_kept() {
        let (settings, dir) = Settings::temporary();
        let mark = |dir: &Path| fs::read_to_string(dir.join("mark")).unwrap();
        let create = |dir: &Path, text: &str| {
            fs::create_dir(dir).unwrap();
            fs::write(dir.join("mark"), text).unwrap();
            fs::write(dir.join("standby.signal"), "").unwrap();
        };
        let previous = || {
            let dirs = previous_directories(&settings.data);
            dirs.iter().map(|dir| mark(dir)).collect::<Vec<_>>()
        };
        create(&settings.data, "original");
        for (untested, next) in [(false, "first"), (true, "second"), (true, "third")] {
            create(&copy_dir(&settings), next);
            replace_data_directory(&settings, untested).unwrap();
            assert_eq!(
                (mark(&settings.data).as_str(), previous()),
                (next, vec!["original".into()])
            );
        }
        assert_eq!(mark(&failed_dir(&settings)), "second");
        // A promoted copy may have data that no other server has.
        fs::remove_file(settings.data.join("standby.signal")).unwrap();
        create(&copy_dir(&settings), "fourth");
        let original = previous_directories(&settings.data).remove(0);
        rename(&original, &dir.path().join("data.old-1")).unwrap();
        replace_data_directory(&settings, true).unwrap();
        assert_eq!(previous(), ["original", "third"]);
        remove_old_copies(&settings).unwrap();
        assert_eq!(previous(), ["third"]);
        assert!(!failed_dir(&settings).exists());
    }

    #[test]
    fn a_copy_replaces_the_target_of_a_link() {
        let (settings, dir) = Settings::temporary();
        let target = dir.path().join("disk/main");
        fs::create_dir_all(&target).unwrap();
        std::os::unix::fs::symlink("disk/main/", &settings.data).unwrap();
        for mark in ["first", "after an interruption"] {
            fs::create_dir_all(copy_dir(&settings).join(mark)).unwrap();
            replace_data_directory(&settings, false).unwrap();
            assert!(settings.data.is_symlink() && target.join(mark).exists());
            assert_eq!(previous_directories(&target).len(), 1);
            remove_tree(&target).unwrap();
        }
    }

    #[test]
    fn only_names_with_a_time_are_previous_data_directories() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["data.old-20", "data.old-3", "data.old-mine", "data.older", "x.old-1", "data"]
        {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let found = previous_directories(&dir.path().join("data"));
        assert_eq!(found, ["data.old-3", "data.old-20"].map(|name| dir.path().join(name)));
    }
}
