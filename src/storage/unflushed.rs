//! The file `unflushed`. It exists only in clusters that have used `remote_write`.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::disk::replace_file;
use super::error::StorageError;
use super::sealed::{self, Lines};
use crate::cluster::Unflushed;

const FILE: &str = "unflushed";

impl Unflushed {
    /// Reads the file in `dir`. A damaged one is of another boot.
    pub fn load(dir: &Path) -> Unflushed {
        let parse = |text: &str| {
            let values = sealed::values(text).ok()?;
            let timeline = values.get("timeline")?.parse().ok()?;
            Some(Unflushed { timeline, boot: values.get("boot")?.parse().ok()? })
        };
        match fs::read_to_string(dir.join(FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Unflushed::default(),
            text => parse(&text.unwrap_or_default())
                .unwrap_or(Unflushed { timeline: u32::MAX, boot: 0 }),
        }
    }

    /// Replaces the file in `dir`.
    pub fn store(&self, dir: &Path) -> Result<(), StorageError> {
        let mut lines = Lines::new("commits may rely on the memory of this machine; do not edit");
        lines.add("timeline", self.timeline);
        lines.add("boot", self.boot);
        replace_file(&dir.join(FILE), lines.seal(), 0o600)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_opens_and_only_a_missing_file_means_no_record() {
        let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/1.4");
        let (record, dir) = (Unflushed::load(&sample), tempfile::tempdir().unwrap());
        assert_eq!(record, Unflushed { timeline: 3, boot: 8_231_907_114_682_533_417 });
        assert_eq!(Unflushed::load(dir.path()).timeline, 0);
        record.store(dir.path()).unwrap();
        assert_eq!(Unflushed::load(dir.path()), record);
        fs::write(dir.path().join(FILE), "").unwrap();
        assert_ne!(Unflushed::load(dir.path()).timeline, 0);
    }
}
