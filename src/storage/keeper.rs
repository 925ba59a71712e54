//! Writes segments of the log again that were deleted while the node runs. Their names end in
//! `.log`, so a job that cleans up old log files may take them, and it does so on all nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::disk::{Disk, FileDisk, LOG, SNAPSHOT, replace_file};
use super::error::StorageError;
use super::log::{Storage, file};

/// Keeps each segment open, so that its content outlasts its name.
#[derive(Debug, Default)]
pub struct Keeper {
    segments: BTreeMap<u64, File>,
}

impl Keeper {
    /// Restores the segments that an earlier call has seen, and returns their paths. A directory
    /// that has also lost its identity was emptied on purpose or unmounted, and is left alone.
    pub fn restore(
        &mut self,
        storage: &mut Storage<FileDisk>,
    ) -> Result<Vec<PathBuf>, StorageError> {
        let disk = &mut storage.disk;
        let is_missing = |path: &PathBuf| matches!(path.try_exists(), Ok(false));
        if is_missing(&disk.path("identity")) {
            return Ok(Vec::new());
        }
        if [LOG, SNAPSHOT].iter().any(|folder| is_missing(&disk.path(folder))) {
            FileDisk::open(&disk.path(""))?;
        }
        let numbers =
            storage.closed.front().map_or(storage.number, |it| it.number)..=storage.number;
        self.segments.retain(|number, _| numbers.contains(number));
        let mut restored = Vec::new();
        for number in numbers {
            let path = disk.path(&file(number));
            if let Some(segment) = self.segments.get(&number).filter(|_| is_missing(&path)) {
                let content = read(segment).map_err(StorageError::io("read", &path))?;
                // Later writes must not go to the deleted file, because the new one would lack them.
                disk.close();
                let written = replace_file(&path, content, 0o600);
                // If the new file exists, later records go there, and the old handle is outdated.
                self.segments.retain(|held, _| *held != number || is_missing(&path));
                written?;
                restored.push(path.clone());
            }
            if !self.segments.contains_key(&number) {
                self.segments.extend(File::open(&path).map(|segment| (number, segment)));
            }
        }
        Ok(restored)
    }
}

fn read(segment: &File) -> io::Result<Vec<u8>> {
    let mut content = vec![0; segment.metadata()?.len() as usize];
    segment.read_exact_at(&mut content, 0).map(|()| content)
}
