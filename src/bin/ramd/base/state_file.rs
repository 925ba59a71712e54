//! `state.json` in the state directory. The file is replaced as a whole and synced before ramd acts
//! on a change.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::{fs, io};

use pgraft::storage::replace_file;

use super::error::{Error, Result};
use super::{files, threads};
use crate::model::state::State;

/// The file and its content, for any thread.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    state: Mutex<State>,
}

impl StateFile {
    /// Reads the file. A missing or blank file is an empty state. An unreadable file is an error,
    /// because it may say that the data directory must not be used.
    pub fn open(state_dir: &Path) -> Result<StateFile> {
        let path = state_dir.join("state.json");
        // The name of the file before pgraft 1.0.
        let former = state_dir.join("memory.json");
        if !path.exists() && former.exists() {
            fs::rename(&former, &path).map_err(Error::file("rename", &former))?;
        }
        let hint = "If the file is damaged, remove it. If ramd was rewinding the server, also move \
                    the data directory away, and run `pgraftctl reinit`.";
        // A power cut may leave this.
        let is_blank = files::read(&path)?.is_some_and(|bytes| bytes.iter().all(|it| *it == 0));
        if is_blank {
            files::remove(&path)?;
        }
        let state = files::read_json(&path)
            .map_err(|error| Error::Refused((error.to_string(), hint).into()))?;
        Ok(StateFile { state: Mutex::new(state), path })
    }

    pub fn get(&self) -> State {
        self.lock().clone()
    }

    /// Changes the state. After `Ok` the change is on disk; after `Err` nothing has changed.
    pub fn update(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let mut state = self.lock();
        let mut new = state.clone();
        change(&mut new);
        if new != *state {
            self.write(&new)?;
            *state = new;
        }
        Ok(())
    }

    /// Writes the file again if it was deleted.
    pub fn restore(&self) -> Result<()> {
        if matches!(self.path.try_exists(), Ok(false)) {
            self.write(&self.lock())?;
            log::warn!("restored {:?}, which was deleted", self.path);
        }
        Ok(())
    }

    fn write(&self, state: &State) -> Result<()> {
        let text = serde_json::to_string_pretty(state).map_err(io::Error::other);
        let text = text.map_err(Error::file("write", &self.path))? + "\n";
        Ok(replace_file(&self.path, &text, 0o640)?)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        threads::lock(&self.state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgraft::repair::Stage;

    #[test]
    fn the_state_survives_a_restart_and_an_unreadable_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let open = || StateFile::open(dir.path());
        let write = |text: &str| fs::write(dir.path().join("state.json"), text).unwrap();
        let state = open().unwrap();
        assert_eq!(state.get(), State::default());
        state.update(|state| state.progress.stage = Stage::Rewinding).unwrap();
        assert_eq!(open().unwrap().get().progress.stage, Stage::Rewinding);
        write("{\"paused\": true, \"field_of_a_later_version\": 1}");
        assert!(open().unwrap().get().paused);
        for blank in ["", "\0\0\0"] {
            write(blank);
            assert_eq!(open().unwrap().get(), State::default());
        }
        for unreadable in ["{\"repair\": \"unknown\"}", "{"] {
            write(unreadable);
            assert!(open().unwrap_err().hint().contains("remove it"));
        }
    }

    #[test]
    fn the_state_of_released_versions_is_read() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released");
        let released = StateFile::open(&samples.join("3fbd204/node1")).unwrap().get();
        assert_eq!((released.paused, released.members.len()), (true, 3));
        let released = StateFile::open(&samples.join("d7f967c/node1")).unwrap().get();
        assert_eq!((released.settings_changed_at, released.members.len()), (226, 3));
        let released = StateFile::open(&samples.join("0fbad0d4/node1/ramd")).unwrap().get();
        assert_eq!(
            (released.settings_changed_at, &*released.pgraft_settings["max_loss"]),
            (210, "1s")
        );
        assert!(!released.had_synchronous_commits);
        assert!(StateFile::open(&samples.join("1.4")).unwrap().get().had_synchronous_commits);

        let dir = tempfile::tempdir().unwrap();
        let former = dir.path().join("memory.json");
        fs::copy(samples.join("ab96afc/ramd-state/memory.json"), &former).unwrap();
        let state = StateFile::open(dir.path()).unwrap().get();
        assert_eq!(state.members.len(), 3);
        assert_eq!(state.bin_directory, Some("/usr/lib/postgresql/18/bin".into()));
        for (step, repair) in [
            ("none", Stage::None),
            ("rewinding", Stage::Rewinding),
            ("settling", Stage::Configuring),
            ("swapping", Stage::Replacing),
        ] {
            let text = format!("{{\"step\": \"{step}\", \"stopped_by_order\": true}}");
            fs::remove_file(dir.path().join("state.json")).unwrap();
            fs::write(&former, text).unwrap();
            // The second time, it is in the present file.
            for _ in 0..2 {
                let state = StateFile::open(dir.path()).unwrap().get();
                assert_eq!((state.progress.stage, state.stopped_by_user), (repair, true));
            }
        }
    }
}
