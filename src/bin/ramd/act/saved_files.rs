//! The directory that holds the node's own files during a rewind. Each rewind has a random label,
//! which is stored beside that directory and in `state.json`. When the rewind ends, the label is
//! also recorded in the data directory. So ramd can tell whether a rewind is incomplete, even if
//! its state was lost or restored from a backup.

use std::path::PathBuf;

use pgraft::sys::random_bytes;
use pgraft::text::hex;

use crate::base::error::{Error, Result};
use crate::base::files::{read_text, remove, remove_tree, replace};
use crate::base::settings::Settings;
use crate::base::state_file::StateFile;

/// The file in the data directory with the labels of the rewinds that have ended.
const ENDED_REWINDS: &str = "ramd.rewinds";

/// Where the node's own files are saved while a rewind replaces them.
pub fn own_files_dir(settings: &Settings) -> PathBuf {
    settings.state.join("own-files")
}

/// Like [`own_files_dir`], but fails if the directory does not exist.
pub fn existing_own_files(settings: &Settings) -> Result<PathBuf> {
    let saved = own_files_dir(settings);
    if saved.exists() { Ok(saved) } else { Err(Error::OwnFilesLost(saved)) }
}

fn label_file(settings: &Settings) -> PathBuf {
    own_files_dir(settings).with_extension("label")
}

/// Gives a new label to the files that were just saved.
pub fn label_own_files(settings: &Settings, state: &StateFile) -> Result<()> {
    let label = hex(&random_bytes::<8>().map_err(Error::system("get random bytes"))?);
    state.update(|state| state.rewind_label.clone_from(&label))?;
    replace(&label_file(settings), label)
}

/// The label of the saved files, if there are any.
pub fn saved_label(settings: &Settings) -> Result<Option<String>> {
    Ok(read_text(&label_file(settings))?.filter(|_| own_files_dir(settings).exists()))
}

/// Whether the rewind with this label has ended.
pub fn has_ended(settings: &Settings, label: &str) -> Result<bool> {
    let ended = read_text(&settings.data.join(ENDED_REWINDS))?.unwrap_or_default();
    Ok(!label.is_empty() && ended.lines().any(|line| line == label))
}

/// Removes the saved files, because keys may be among them.
pub fn remove_own_files(settings: &Settings) -> Result<()> {
    if let Some(label) = saved_label(settings)? {
        // Failure is not fatal, because the server must start even if its disk is full.
        record_end(settings, &label).unwrap_or_else(|error| log::warn!("{error}"));
    }
    remove(&label_file(settings))?;
    let saved = own_files_dir(settings);
    remove_tree(&saved.with_extension("new"))?;
    remove_tree(&saved)
}

fn record_end(settings: &Settings, label: &str) -> Result<()> {
    let path = settings.data.join(ENDED_REWINDS);
    match has_ended(settings, label)? {
        true => Ok(()),
        false => replace(&path, format!("{}{label}\n", read_text(&path)?.unwrap_or_default())),
    }
}
