//! Identity, lock and location of the directory, on real files.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::cluster::Uuid;

/// A temporary directory, which is removed at the end of the test.
pub struct TempDir(PathBuf);

impl TempDir {
    pub fn new(what: &str) -> TempDir {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("pgraft-test-{}-{what}-{count}", std::process::id());
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).unwrap();
        TempDir(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // This may fail if a failed test left the directory unreadable.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn identity() -> Identity {
    Identity {
        node: NodeId::new(7).unwrap(),
        cluster_id: "a = b, \"c\"".to_owned(),
        directory: Uuid::from_bytes([0xab; 16]),
        cluster: None,
        system_identifier: Some(u64::MAX),
        boots: 7,
        promise_ms: 350,
        superseded: None,
        rejoins: false,
        started: true,
    }
}

#[test]
fn an_identity_is_read_as_it_was_stored() {
    let dir = TempDir::new("identity");
    assert_eq!(Identity::load(dir.path()).unwrap(), None);
    identity().store(dir.path()).unwrap();
    assert_eq!(Identity::load(dir.path()).unwrap(), Some(identity()));
    let later = Identity {
        cluster: Some(Uuid::from_bytes([1; 16])),
        system_identifier: None,
        started: false,
        ..identity()
    };
    later.store(dir.path()).unwrap();
    assert_eq!(Identity::load(dir.path()).unwrap(), Some(later));
    let mode = fs::metadata(dir.path().join("identity")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn an_incomplete_new_identity_leaves_the_old_one() {
    let dir = TempDir::new("aside");
    identity().store(dir.path()).unwrap();
    fs::write(dir.path().join("identity.new"), "# pgra").unwrap();
    assert_eq!(Identity::load(dir.path()).unwrap(), Some(identity()));
    identity().store(dir.path()).unwrap();
    assert!(!dir.path().join("identity.new").exists());
}

#[test]
fn a_changed_or_shortened_identity_is_refused() {
    let dir = TempDir::new("damaged");
    identity().store(dir.path()).unwrap();
    let file = dir.path().join("identity");
    let good = fs::read(&file).unwrap();
    let check = |bytes: &[u8], what: &str| {
        fs::write(&file, bytes).unwrap();
        match Identity::load(dir.path()) {
            Err(error @ StorageError::Damaged { .. }) => {
                assert!(error.to_string().contains("/identity\" is damaged"), "{error}");
            }
            loaded => panic!("{what}: {loaded:?}"),
        }
    };
    for at in 0..good.len() - 1 {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        check(&bad, &format!("byte {at} changed"));
        check(&good[..at], &format!("cut at {at}"));
    }
    check(&[&good[..], b"started = true\n"].concat(), "a line more");
    check(&vec![b'#'; 1 << 20], "a megabyte");
    check(b"\xff\xfe", "no text");
}

#[test]
fn a_lost_identity_is_damage_if_there_is_a_log() {
    let dir = TempDir::new("lost");
    drop(FileDisk::open(dir.path()).unwrap());
    assert_eq!(Identity::load(dir.path()).unwrap(), None, "an empty log belongs to no node");
    Storage::open(FileDisk::open(dir.path()).unwrap()).unwrap();
    let error = Identity::load(dir.path()).unwrap_err().to_string();
    assert!(error.contains("missing"), "{error}");
}

#[test]
fn a_directory_is_locked_once_and_the_error_names_the_process() {
    let dir = TempDir::new("lock");
    fs::write(dir.path().join("LOCK"), "4294967295 a former holder's pid, longer\n").unwrap();
    let lock = DirLock::acquire(dir.path()).unwrap();
    let error = DirLock::acquire(dir.path()).unwrap_err();
    let pid = std::process::id();
    assert!(error.to_string().ends_with(&format!("is in use by process {pid}")), "{error}");
    assert!(!error.hint().is_empty());
    drop(lock);
    DirLock::acquire(dir.path()).unwrap();
}

#[test]
fn only_the_servers_user_can_read_the_files() {
    let dir = TempDir::new("modes");
    let (storage, _) = Storage::open(FileDisk::open(dir.path()).unwrap()).unwrap();
    let (meta, data) = snapshot(id(1, 1), 10);
    storage.snapshots().store(&meta, &data).unwrap();
    let mode =
        |name: &str| fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("log"), mode("snapshot")), (0o700, 0o700));
    assert_eq!(mode("log/0000000001.log"), 0o600);
    assert_eq!(mode("snapshot/current"), 0o600);
}

/// A power failure may undo changes of names that were not synced.
#[test]
fn changes_of_names_are_synced_before_they_are_reported_as_done() {
    let dir = TempDir::new("synced");
    let path = |name: &str| dir.path().join(name);
    let synced = || disk::SYNCED.take();
    let mut disk = FileDisk::open(dir.path()).unwrap();
    assert_eq!(synced(), [path("")]);
    disk.create("log/a").unwrap();
    assert_eq!(synced(), [path("log")]);
    disk.write_at("log/a", 0, b"data").unwrap();
    disk.sync("log/a").unwrap();
    disk.truncate("log/a", 2).unwrap();
    assert_eq!(synced(), [path("log/a"), path("log/a")]);
    disk.rename("log/a", "log/b").unwrap();
    disk.sync_names("log").unwrap();
    assert_eq!(synced(), [path("log")]);
    replace_file(&path("text"), "new", 0o600).unwrap();
    assert_eq!(synced(), [path("text.new"), path("")]);
    assert!(remove_file(&path("text")).unwrap());
    assert_eq!(synced(), [path("")]);
}

#[test]
fn real_files_are_replaced_atomically_and_removed() {
    let dir = TempDir::new("replace");
    let mut disk = FileDisk::open(dir.path()).unwrap();
    for (name, text) in [("snapshot/current", "old"), ("snapshot/new", "newer")] {
        disk.create(name).unwrap();
        disk.write_at(name, 0, text.as_bytes()).unwrap();
        disk.sync(name).unwrap();
    }
    // An open handle still reads the old file.
    let mut reader = fs::File::open(dir.path().join("snapshot/current")).unwrap();
    disk.rename("snapshot/new", "snapshot/current").unwrap();
    disk.sync_names("snapshot").unwrap();
    // The old name can be used for another file, which gets further writes.
    disk.create("snapshot/new").unwrap();
    disk.write_at("snapshot/new", 0, b"another").unwrap();
    assert_eq!(disk.read("snapshot/new", 9).unwrap(), b"another");
    disk.remove("snapshot/new").unwrap();
    let mut read = String::new();
    std::io::Read::read_to_string(&mut reader, &mut read).unwrap();
    assert_eq!(read, "old");
    assert_eq!(disk.list("snapshot").unwrap(), ["current"]);
    assert_eq!(disk.read("snapshot/current", 9).unwrap(), b"newer");
    assert_eq!(disk.read_at("snapshot/current", 1, 3).unwrap(), b"ewe");
    assert_eq!(disk.read_at("snapshot/current", 3, 9).unwrap(), b"er");
    assert_eq!(disk.read_at("snapshot/current", 5, 9).unwrap(), b"");
    assert!(disk.read("snapshot/current", 4).is_err(), "longer than it may be");

    // Writes go to the file that has the name now.
    disk.write_at("snapshot/current", 5, b"!").unwrap();
    assert_eq!(disk.read("snapshot/current", 9).unwrap(), b"newer!");
    disk.remove("snapshot/current").unwrap();
    disk.sync_names("snapshot").unwrap();
    assert!(disk.list("snapshot").unwrap().is_empty());
    let gone = disk.write_at("snapshot/current", 0, b"!").unwrap_err();
    assert_eq!(gone.kind(), std::io::ErrorKind::NotFound);
    let gone = disk.remove("snapshot/current").unwrap_err();
    assert_eq!(gone.kind(), std::io::ErrorKind::NotFound);
}

#[test]
fn snapshots_and_compaction_work_on_real_files() {
    let dir = TempDir::new("snapshots");
    let open = || Storage::open_with(FileDisk::open(dir.path()).unwrap(), SEGMENT_BYTES).unwrap();
    let files = |folder: &str| fs::read_dir(dir.path().join(folder)).unwrap().count();
    let (mut storage, _) = open();
    for index in 1..=20 {
        storage.save(Some(&hard_state(1, 1, index)), &[entry(1, index, 150)], true).unwrap();
        if index % 5 == 0 {
            let (meta, data) = snapshot(id(1, index), 90_000);
            storage.snapshots().store(&meta, &data).unwrap();
            storage.compact(id(1, index - 2)).unwrap();
        }
    }
    assert_eq!(files("snapshot"), 1);
    assert!(files("log") <= 3, "{} segments are left", files("log"));
    drop(storage);
    let (mut storage, recovered) = open();
    assert_eq!(recovered.snapshot, Some(snapshot(id(1, 20), 90_000)));
    assert!(recovered.base.index >= LogIndex(14) && recovered.base.index <= LogIndex(18));
    assert_eq!(recovered.entries.last(), Some(&entry(1, 20, 150)));

    let (meta, data) = snapshot(id(2, 500), 70_000);
    storage.install(&meta, &data, Some(&hard_state(2, 0, 500))).unwrap();
    assert_eq!((files("snapshot"), files("log")), (1, 1));
    storage.save(None, &[entry(2, 501, 10)], true).unwrap();
    let part = storage.snapshots().read(&meta, 65_000, 1000).unwrap();
    assert_eq!(part.as_deref(), Some(&data[65_000..66_000]));
    drop(storage);
    let (_, recovered) = open();
    assert_eq!(recovered.snapshot, Some((meta, data)));
    assert_eq!((recovered.base, recovered.hard_state), (id(2, 500), hard_state(2, 0, 500)));
    assert_eq!(recovered.entries, [entry(2, 501, 10)]);
}

fn assert_inside_pgdata(dir: &Path, pgdata: &Path) {
    match check_location(dir, pgdata) {
        Err(StorageError::InsidePgData { .. }) => {}
        other => panic!("{}: {other:?}", dir.display()),
    }
}

#[test]
fn a_directory_inside_pgdata_is_refused_by_any_path() {
    let top = TempDir::new("inside");
    let pgdata = top.path().join("pgdata");
    fs::create_dir_all(pgdata.join("base")).unwrap();
    fs::create_dir(top.path().join("other")).unwrap();
    symlink(&pgdata, top.path().join("link")).unwrap();
    symlink("../pgdata/base", top.path().join("other/up")).unwrap();
    for inside in
        ["pgdata", "pgdata/raft", "pgdata/a/b/c", "other/../pgdata/raft", "link/raft", "other/up/x"]
    {
        assert_inside_pgdata(&top.path().join(inside), &pgdata);
        assert_inside_pgdata(&top.path().join(inside), &top.path().join("link"));
    }
    assert!(!pgdata.join("raft").exists(), "a refused directory is not created");
    // These paths only have a common prefix with pgdata.
    check_location(&top.path().join("pgdata-raft"), &pgdata).unwrap();
    check_location(&pgdata.join("../raft"), &pgdata).unwrap();
}

#[test]
fn a_dangling_link_creates_nothing_in_pgdata() {
    let top = TempDir::new("dangling");
    let pgdata = top.path().join("pgdata");
    fs::create_dir(&pgdata).unwrap();
    symlink(pgdata.join("later"), top.path().join("link")).unwrap();
    for dir in ["link", "link/raft"] {
        assert!(check_location(&top.path().join(dir), &pgdata).is_err(), "{dir}");
    }
    assert!(!pgdata.join("later").exists());
}

#[test]
fn a_missing_directory_is_created_for_the_servers_user_only() {
    let top = TempDir::new("made");
    let dir = top.path().join("a/b");
    check_location(&dir, &pgdata(&top)).unwrap();
    assert_eq!(fs::metadata(&dir).unwrap().permissions().mode() & 0o777, 0o700);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0, "the test file is removed");
}

#[test]
fn a_directory_for_temporary_files_causes_a_warning() {
    let top = TempDir::new("tmp");
    let warnings = check_location(&top.path().join("raft"), &pgdata(&top)).unwrap();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("temporary files"), "{}", warnings[0]);
}

#[test]
fn a_path_that_cannot_be_written_is_refused() {
    let top = TempDir::new("refused");
    let pgdata = pgdata(&top);
    let file = top.path().join("file");
    fs::write(&file, "").unwrap();
    for dir in [file.clone(), file.join("raft"), PathBuf::from("/proc/pgraft")] {
        let error = check_location(&dir, &pgdata).unwrap_err();
        assert!(matches!(error, StorageError::Io { .. }), "{error}");
        assert!(error.to_string().contains(&*dir.to_string_lossy()), "{error}");
    }
}

#[test]
fn a_directory_that_other_users_can_write_to_is_refused() {
    let top = TempDir::new("others");
    let (pgdata, dir) = (pgdata(&top), top.path().join("raft"));
    fs::create_dir(&dir).unwrap();
    for mode in [0o770, 0o702, 0o1777] {
        fs::set_permissions(&dir, fs::Permissions::from_mode(mode)).unwrap();
        let error = check_location(&dir, &pgdata).unwrap_err();
        assert!(matches!(error, StorageError::OthersWrite { .. }), "{error}");
        assert!(error.to_string().contains(&format!("{mode:04o}")), "{error}");
    }
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    // A symbolic link in the place of the test file is not followed.
    let (victim, probe) = (top.path().join("victim"), dir.join("write.test"));
    fs::write(&victim, "precious").unwrap();
    symlink(&victim, &probe).unwrap();
    check_location(&dir, &pgdata).unwrap();
    assert_eq!(fs::read_to_string(&victim).unwrap(), "precious");
}

#[test]
fn a_directory_of_another_user_is_refused() {
    let top = TempDir::new("owner");
    let (pgdata, dir, link) = (pgdata(&top), top.path().join("raft"), top.path().join("link"));
    let refused = |dir: &Path| {
        let error = check_location(dir, &pgdata).unwrap_err();
        assert!(matches!(error, StorageError::OtherOwner { .. }), "{error}");
    };
    if crate::sys::effective_uid() != 0 {
        // Only root can change the owner of a file.
        return refused(Path::new("/usr"));
    }
    fs::create_dir(&dir).unwrap();
    symlink(&dir, &link).unwrap();
    check_location(&link, &pgdata).unwrap();
    std::os::unix::fs::lchown(&link, Some(65_534), None).unwrap();
    refused(&link);
    std::os::unix::fs::chown(&dir, Some(65_534), None).unwrap();
    refused(&dir);
}

fn pgdata(top: &TempDir) -> PathBuf {
    let pgdata = top.path().join("pgdata");
    fs::create_dir_all(&pgdata).unwrap();
    pgdata
}

#[test]
fn deleted_segments_are_restored_unless_the_identity_is_gone_too() {
    let dir = TempDir::new("deleted");
    identity().store(dir.path()).unwrap();
    let open = || Storage::open_with(FileDisk::open(dir.path()).unwrap(), 100).unwrap();
    let mut storage = open().0;
    let entries = Vec::from_iter((1..=6).map(|index| entry(1, index, 60)));
    let segments = || fs::read_dir(dir.path().join("log")).unwrap().map(|it| it.unwrap().path());
    for entry in entries.chunks(1) {
        segments().for_each(|segment| fs::remove_file(segment).unwrap());
        storage.save(Some(&hard_state(1, 1, 0)), entry, true).unwrap();
        assert!(!storage.restore_deleted().unwrap().is_empty());
        assert_eq!(segments().count() as u64, storage.number);
        assert!(storage.restore_deleted().unwrap().is_empty());
    }
    assert!(storage.number > 1, "the log needs several segments");
    segments().for_each(|segment| fs::remove_file(segment).unwrap());
    storage.restore_deleted().unwrap();
    // This record fits in the restored segment, and must not go to the deleted one.
    storage.segment_bytes = u64::MAX;
    storage.save(Some(&hard_state(2, 2, 0)), &[], true).unwrap();
    let recovered = open().1;
    assert_eq!((recovered.entries, recovered.hard_state), (entries, hard_state(2, 2, 0)));

    fs::remove_file(dir.path().join("identity")).unwrap();
    fs::remove_dir_all(dir.path().join("log")).unwrap();
    assert!(storage.restore_deleted().unwrap().is_empty());
}
