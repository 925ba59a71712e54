//! The file `backup_label` that keeps a primary from starting without pgraft. `pg::fence::label`
//! writes it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

/// The name of the label file in the data directory.
pub const NAME: &str = "backup_label";

/// The text at the beginning of each label file that pgraft writes.
pub const TEXT: &str = "\
This server belongs to a pgraft cluster, and does not start without pgraft.
Add pgraft to shared_preload_libraries.
To use the server outside the cluster, delete this file and pgraft.member.
";

/// A line that identifies this file, and is different for any copy of it.
pub fn identity(file: &fs::Metadata) -> String {
    match file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()) {
        Some(time) => format!("This file was created at {} ns.\n", time.as_nanos()),
        None => format!("This file has inode {}.\n", file.ino()),
    }
}

/// Whether pgraft has written the file in this data directory. A copy may have replaced the label
/// of a backup. `None`: there is no such file, or it is the label of a backup.
pub fn is_original(data: &Path) -> Option<bool> {
    let path = data.join(NAME);
    Some(match fs::read_to_string(&path).ok()?.strip_prefix(TEXT)? {
        // The file of pgraft 1.2 has no identity. Every start writes `postmaster.opts`, and backup
        // programs omit it. So a directory without it was restored from a backup.
        "" => data.join("postmaster.opts").exists(),
        recorded => fs::metadata(path).is_ok_and(|file| identity(&file) == recorded),
    })
}
