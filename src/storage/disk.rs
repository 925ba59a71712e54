//! The file operations for log and snapshots, as a trait. The simulator and the tests replace the
//! disk by one that fails and loses data.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::StorageError;

/// The folder of the log's segments.
pub const LOG: &str = "log";
/// The folder of the snapshot.
pub const SNAPSHOT: &str = "snapshot";

/// The folders [`LOG`] and [`SNAPSHOT`] with files, whose names have the form `folder/file`. Clones
/// use the same disk.
pub trait Disk: Clone {
    /// The names of the files in a folder, without the folder and unsorted.
    fn list(&mut self, folder: &str) -> io::Result<Vec<String>>;
    /// Reads a whole file. Fails without an allocation if it is longer than `bytes_max`.
    fn read(&mut self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>>;
    /// Reads a part of a file, which is shorter than `bytes` only at the end of the file.
    fn read_at(&mut self, name: &str, offset: u64, bytes: usize) -> io::Result<Vec<u8>>;
    /// Creates an empty file, which must not exist. Its name is durable on return.
    fn create(&mut self, name: &str) -> io::Result<()>;
    /// Writes to a file, which becomes longer if necessary.
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the contents of a file durable.
    fn sync(&mut self, name: &str) -> io::Result<()>;
    /// Truncates a file to `len` bytes, durably.
    fn truncate(&mut self, name: &str, len: u64) -> io::Result<()>;
    /// Renames a file, and atomically replaces an existing one. Durable after `sync_names`; until
    /// then, a power failure may undo it.
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. Durable after `sync_names`.
    fn remove(&mut self, name: &str) -> io::Result<()>;
    /// Makes the names of the files in a folder durable.
    fn sync_names(&mut self, folder: &str) -> io::Result<()>;
    /// The path of a file, for messages.
    fn path(&self, name: &str) -> PathBuf;
}

/// A real directory.
#[derive(Clone, Debug)]
pub struct FileDisk {
    dir: PathBuf,
    /// All segments of the log stay open, so that their content outlasts their names.
    segments: BTreeMap<String, Arc<File>>,
    /// The other file that was written last.
    open: Option<(String, Arc<File>)>,
}

impl FileDisk {
    /// Uses the folders in `data_dir`, and creates missing ones.
    pub fn open(data_dir: &Path) -> Result<FileDisk, StorageError> {
        for folder in [LOG, SNAPSHOT] {
            let dir = data_dir.join(folder);
            match fs::DirBuilder::new().mode(0o700).create(&dir) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(StorageError::io("create directory", &dir)(error)),
            }
        }
        // Also for existing folders: an earlier process may have been killed before this.
        sync_dir(data_dir).map_err(StorageError::io("sync", data_dir))?;
        Ok(FileDisk { dir: data_dir.to_owned(), segments: BTreeMap::new(), open: None })
    }

    /// Restores deleted segments from their open files. Their names end in `.log`, so a job that
    /// cleans up log files may delete them on all nodes at once. A directory that has also lost its
    /// identity may have been emptied on purpose, and is left alone.
    pub(super) fn restore_deleted(&mut self) -> Result<Vec<PathBuf>, StorageError> {
        let is_missing = |name: &str| matches!(self.dir.join(name).try_exists(), Ok(false));
        if is_missing("identity") {
            return Ok(Vec::new());
        }
        if is_missing(LOG) || is_missing(SNAPSHOT) {
            FileDisk::open(&self.dir)?;
        }
        let mut restored = Vec::new();
        for (name, segment) in self.segments.iter_mut().filter(|(name, _)| is_missing(name)) {
            let path = self.dir.join(name);
            restore(segment, &path).map_err(StorageError::io("restore", &path))?;
            restored.push(path);
        }
        Ok(restored)
    }

    /// Keeps the file open if it is a segment.
    fn hold(&mut self, name: &str, file: File) {
        if Path::new(name).starts_with(LOG) {
            self.segments.insert(name.to_owned(), Arc::new(file));
        }
    }

    fn file(&mut self, name: &str) -> io::Result<Arc<File>> {
        if let Some(segment) = self.segments.get(name) {
            return Ok(segment.clone());
        }
        if let Some((open, file)) = &self.open
            && open == name
        {
            return Ok(file.clone());
        }
        let file = Arc::new(OpenOptions::new().write(true).open(self.dir.join(name))?);
        self.open = Some((name.to_owned(), file.clone()));
        Ok(file)
    }
}

impl Disk for FileDisk {
    fn list(&mut self, folder: &str) -> io::Result<Vec<String>> {
        let names = fs::read_dir(self.dir.join(folder))?.map(|entry| Ok(entry?.file_name()));
        let names: io::Result<Vec<_>> = names.collect();
        Ok(names?.into_iter().filter_map(|name| name.into_string().ok()).collect())
    }

    fn read(&mut self, name: &str, bytes_max: u64) -> io::Result<Vec<u8>> {
        let path = self.dir.join(name);
        if fs::metadata(&path)?.len() > bytes_max {
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the file is too long"));
        }
        // If the file cannot be written, the next write reports that.
        if let Ok(file) = OpenOptions::new().read(true).write(true).open(&path) {
            self.hold(name, file);
        }
        fs::read(path)
    }

    fn read_at(&mut self, name: &str, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
        let file = File::open(self.dir.join(name))?;
        let mut part = vec![0; bytes];
        let mut read = 0;
        while read < bytes {
            match file.read_at(&mut part[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        part.truncate(read);
        Ok(part)
    }

    fn create(&mut self, name: &str) -> io::Result<()> {
        let path = self.dir.join(name);
        self.hold(name, create_new(&path, 0o600)?);
        sync_dir(path.parent().unwrap_or(&self.dir))
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file(name)?.write_all_at(bytes, offset)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let file = self.file(name)?;
        fsync(&file, &self.path(name), File::sync_data)
    }

    fn truncate(&mut self, name: &str, len: u64) -> io::Result<()> {
        let file = self.file(name)?;
        file.set_len(len)?;
        fsync(&file, &self.path(name), File::sync_all)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.open = None;
        fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open = None;
        let was_held = self.segments.remove(name).is_some();
        match fs::remove_file(self.dir.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && was_held => Ok(()),
            result => result,
        }
    }

    fn sync_names(&mut self, folder: &str) -> io::Result<()> {
        sync_dir(&self.dir.join(folder))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

/// Creates a file and replaces one that an interrupted attempt left. Does not follow a symbolic
/// link.
pub(super) fn create_anew(path: &Path, mode: u32) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => create_new(path, mode),
    }
}

fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(mode).open(path)
}

/// Copies a deleted file to `path`, and makes `file` refer to the copy.
fn restore(file: &mut Arc<File>, path: &Path) -> io::Result<()> {
    let aside = path.with_added_extension("new");
    let mut content = vec![0; file.metadata()?.len() as usize];
    file.read_exact_at(&mut content, 0)?;
    let mut copy = create_anew(&aside, 0o600)?;
    copy.write_all(&content)?;
    fsync(&copy, &aside, File::sync_all)?;
    fs::rename(&aside, path)?;
    // The next start reads the copy, so all further records must go there, even after an error.
    *file = Arc::new(copy);
    sync_dir(path.parent().unwrap_or(path))
}

/// Replaces a small text file durably: after a crash, the old or the new one is complete. Only one
/// process may write the file.
pub fn replace_file(path: &Path, text: impl AsRef<[u8]>, mode: u32) -> Result<(), StorageError> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    let mut aside = path.as_os_str().to_owned();
    aside.push(".new");
    let aside = PathBuf::from(aside);
    let mut file = create_anew(&aside, mode).map_err(StorageError::io("create", &aside))?;
    let written = file.write_all(text.as_ref());
    let durable = written.and_then(|()| fsync(&file, &aside, File::sync_all));
    durable.map_err(StorageError::io("write", &aside))?;
    fs::rename(&aside, path).map_err(StorageError::io("replace", path))?;
    sync_dir(dir).map_err(StorageError::io("sync", dir))
}

/// Like [`replace_file`], with the mode of PostgreSQL's own files: the group may read the file if
/// it may read the directory. A backup by a member of that group would fail otherwise.
pub fn replace_data_file(path: &Path, text: impl AsRef<[u8]>) -> Result<(), StorageError> {
    let dir = path.parent().and_then(|dir| dir.metadata().ok());
    replace_file(path, text, 0o600 | dir.map_or(0, |dir| dir.mode() & 0o040))
}

/// Removes a file durably. Returns false if it does not exist.
pub fn remove_file(path: &Path) -> Result<bool, StorageError> {
    let dir = path.parent().unwrap_or(Path::new("/"));
    match fs::remove_file(path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(StorageError::io("remove", path)(error)),
    }
    sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    Ok(true)
}

/// Removes the log, the snapshot and the positions in the WAL, durably.
pub fn discard_log(data_dir: &Path) -> Result<(), StorageError> {
    for folder in [LOG, SNAPSHOT].map(|name| data_dir.join(name)) {
        for file in fs::read_dir(&folder).map_err(StorageError::io("list", &folder))? {
            remove_file(&file.map_err(StorageError::io("list", &folder))?.path())?;
        }
    }
    remove_file(&data_dir.join("wal")).map(drop)
}

/// Makes the names in a directory durable.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    fsync(&File::open(dir)?, dir, File::sync_all)
}

/// Makes a file or directory durable. All code uses this function, so that tests can check the
/// syncs.
#[cfg_attr(not(test), expect(unused_variables))]
fn fsync(file: &File, path: &Path, sync: fn(&File) -> io::Result<()>) -> io::Result<()> {
    #[cfg(test)]
    SYNCED.with_borrow_mut(|synced| synced.push(path.to_owned()));
    sync(file)
}

#[cfg(test)]
thread_local! {
    /// The paths that this thread has synced.
    pub(super) static SYNCED: std::cell::RefCell<Vec<PathBuf>> = const {
        std::cell::RefCell::new(Vec::new())
    };
}
