//! The free space of the tablespaces. Their disks may hang while the data directory works, so the
//! monitor does not wait for them.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use crate::base::threads;
use crate::model::reporter::Disk;

const INTERVAL: Duration = Duration::from_secs(1);

/// The links to the tablespaces, whose names are their OIDs.
pub fn links(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("pg_tblspc")).into_iter().flatten().flatten();
    entries.map(|link| link.path()).collect()
}

#[derive(Default)]
pub struct Space {
    began: Option<Instant>,
    /// The result of the check that is running.
    check: Option<Receiver<bool>>,
    is_any_full: bool,
}

impl Space {
    /// Whether the last check has found a full file system. Begins the next check if it is due.
    pub fn is_any_full(&mut self, data: &Path) -> bool {
        if let Some(is_full) = self.check.as_ref().and_then(|check| check.try_recv().ok()) {
            (self.is_any_full, self.check) = (is_full, None);
        }
        if self.check.is_none() && self.began.is_none_or(|it| it.elapsed() >= INTERVAL) {
            let data = data.to_owned();
            let check =
                move || links(&data).iter().filter_map(|it| Disk::of(it)).any(Disk::is_full);
            (self.began, self.check) =
                (Some(Instant::now()), threads::ask("ramd query", check).ok());
        }
        self.is_any_full
    }
}
