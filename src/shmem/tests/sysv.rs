//! The SysV segment, with real processes: the test program starts itself as another server.

use super::*;
use crate::shmem::page::PUBLIC_BYTES;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The key of the child's segment. Without this variable, the child's test does nothing.
const CHILD_KEY: &str = "PGRAFT_TEST_SYSV_KEY";

/// A key that no other test and no other test run uses. Never 0.
pub fn key(n: i32) -> i32 {
    0x5000_0000 | (sys::own_pid() & 0x00ff_ffff) << 4 | n
}

/// Not a test, but the other server. It publishes without a pause until it is killed.
#[test]
fn child_publishes_until_killed() {
    let Ok(key) = std::env::var(CHILD_KEY) else { return };
    let published = SysvPage::publish_at(key.parse().unwrap()).unwrap();
    let page = published.page();
    page.open(sys::own_pid(), 1_000_000_000);
    page.publish(&view_of(0));
    println!("published");
    // It ends by itself if its parent has died.
    let end = Instant::now() + Duration::from_secs(30);
    for n in 0.. {
        page.beat(sys::now_boottime_ns());
        page.publish(&view_of(n % 60_000));
        if n % 1000 == 0 && Instant::now() > end {
            break;
        }
    }
}

#[test]
fn the_page_of_a_version_before_the_last_release_is_refused() {
    let key = key(12);
    let segment = sys::segment_create(key, PUBLIC_BYTES, 0o600).unwrap();
    let mapping = sys::Mapping::attach(segment, false).unwrap();
    // The head: the magic, the layout version, and the size.
    let size = PUBLIC_BYTES as u32;
    let head = [&b"PGRAFT\0\0"[..], &1_u32.to_ne_bytes(), &size.to_ne_bytes()].concat();
    // SAFETY: the new segment is larger, and nobody else uses it.
    unsafe { mapping.start().as_ptr().copy_from(head.as_ptr(), head.len()) };
    let error = SysvReader::attach(key).map(drop);
    sys::segment_remove(segment).unwrap();
    assert!(error.unwrap_err().to_string().contains("upgrade to 1.3 first, or stop all nodes"));
}

struct Server(Child, i32);

impl Server {
    fn start(key: i32) -> Server {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "shmem::tests::sysv::child_publishes_until_killed", "--nocapture"])
            .env(CHILD_KEY, key.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let ready = lines.any(|line| line.is_ok_and(|line| line.contains("published")));
        assert!(ready, "the child did not publish");
        Server(child, key)
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }

    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // An error means that the process was killed before.
        let _ = self.0.kill();
        let _ = self.0.wait();
        // Remove its segment, if the test has not done so.
        drop(SysvPage::publish_at(self.1));
    }
}

#[test]
fn the_segment_of_a_killed_server_is_replaced() {
    let key = key(1);
    let mut server = Server::start(key);
    let reader = SysvReader::attach(key).unwrap();
    let (mut read, mut terms) = (0, std::collections::BTreeSet::new());
    let start = Instant::now();
    // On a busy machine, the child may get little processor time.
    while read < 1000 || terms.len() < 20 {
        if let Some(view) = reader.page().view() {
            assert_consistent(&view);
            terms.insert(view.term);
            read += 1;
        }
        let found = format!("{read} reads of {} views", terms.len());
        assert!(start.elapsed() < Duration::from_secs(20), "only {found}");
    }
    assert!(reader.page().heartbeat_age_ns(sys::now_boottime_ns()).is_some());
    assert!(reader.creator_lives());

    // The key is in use while the server runs.
    let error = SysvPage::publish_at(key).unwrap_err();
    let pid = server.pid();
    assert!(matches!(error, SysvError::InUse { pid: holder, .. } if holder == pid), "{error}");
    assert_eq!(
        error.to_string(),
        format!(
            "shared memory key {key} is in use by the pgraft worker of another server (process \
             {pid})"
        )
    );

    server.kill();
    assert!(!reader.creator_lives());
    let published = SysvPage::publish_at(key).unwrap();
    assert_eq!(published.page().creator().0, sys::own_pid());
    assert_eq!(published.page().view(), Some(View::default()), "the segment is not new");
    published.page().publish(&view_of(5));
    assert_consistent(&SysvReader::attach(key).unwrap().page().view().unwrap());
    // The old mapping remains readable, but its page is no longer fresh after a while.
    assert!(reader.page().term() < 60_000);
    assert!(!reader.page().is_fresh(sys::now_boottime_ns() + 2_000_000_000));
}

#[test]
fn the_group_can_read_the_segment_and_its_owner_removes_it() {
    let key = key(2);
    assert!(matches!(SysvReader::attach(key), Err(SysvError::Missing { .. })));
    let published = SysvPage::publish_at(key).unwrap();
    let stat = sys::segment_stat(sys::segment_find(key).unwrap()).unwrap();
    assert_eq!((stat.mode, stat.creator_pid), (0o640, sys::own_pid()));
    assert_eq!(stat.bytes, size_of::<StatusPage>());
    let reader = SysvReader::attach(key).unwrap();
    published.page().open(1, 1);
    published.page().beat(sys::now_boottime_ns());
    drop(published);
    assert!(matches!(SysvReader::attach(key), Err(SysvError::Missing { .. })));
    assert!(!reader.page().is_fresh(0), "attached readers must notice it");
    drop(SysvPage::publish_at(key).unwrap());
}

#[test]
fn segments_of_other_programs_are_not_changed() {
    let key = key(3);
    for bytes in [8, size_of::<StatusPage>()] {
        let segment = sys::segment_create(key, bytes, 0o600).unwrap();
        let mapping = sys::Mapping::attach(segment, false).unwrap();
        // SAFETY: the mapping has at least eight bytes and nobody else knows it.
        unsafe { mapping.start().cast::<[u8; 8]>().write(*b"NOTOURS!") };
        let error = SysvPage::publish_at(key).unwrap_err();
        assert!(matches!(error, SysvError::Foreign { pid: Some(_), .. }), "{error}");
        assert!(error.hint().contains("ipcrm"));
        assert!(matches!(SysvReader::attach(key), Err(SysvError::Foreign { .. })));
        assert!(sys::segment_stat(segment).is_ok(), "removed");
        sys::segment_remove(segment).unwrap();
    }
    // An empty segment may belong to a server that is just creating it: here, to this process.
    let segment = sys::segment_create(key, size_of::<StatusPage>(), 0o600).unwrap();
    let error = SysvPage::publish_at(key).unwrap_err();
    assert!(matches!(error, SysvError::InUse { pid, .. } if pid == sys::own_pid()), "{error}");
    sys::segment_remove(segment).unwrap();
}

#[test]
fn the_blank_segment_of_a_killed_worker_is_replaced() {
    let key = key(15);
    // SAFETY: the child makes one system call before it executes a program.
    let child = unsafe {
        let create = move || sys::segment_create(key, size_of::<StatusPage>(), 0o640).map(drop);
        Command::new("true").pre_exec(create).status()
    };
    assert!(child.unwrap().success());
    assert!(matches!(SysvReader::attach(key), Err(SysvError::Missing { .. })));
    drop(SysvPage::publish_at(key).unwrap());
}

#[test]
fn key_0_means_no_segment() {
    assert!(matches!(SysvPage::publish_at(0), Err(SysvError::NoKey)));
    assert!(matches!(SysvReader::attach(0), Err(SysvError::NoKey)));
}

#[test]
fn a_creator_is_identified_by_pid_and_start_time() {
    let key = key(4);
    let left_behind = SysvPage::publish_at(key).unwrap();
    let (pid, start_time) = left_behind.page().creator();
    left_behind.page().init(pid, start_time + 1);
    let new = SysvPage::publish_at(key).unwrap();
    assert_eq!(new.page().creator(), (pid, start_time));
    // The former owner removes its own segment and not the new one.
    drop(left_behind);
    assert!(SysvReader::attach(key).is_ok());
}

#[test]
fn both_pages_have_the_same_values() {
    let shared = shared(SHMEM_BYTES_MIN);
    let pages =
        Pages { in_postgres: shared.page(), sysv: Some(SysvPage::publish_at(key(5)).unwrap()) };
    shared.page().set_debug(true);
    shared.page().add(Counter::Elections, 3);
    pages.open(1, 1_000_000_000);
    let now = sys::now_boottime_ns();
    pages.beat(now);
    pages.publish(&view_of(8));
    let reader = SysvReader::attach(key(5)).unwrap();
    for page in [shared.page(), reader.page()] {
        assert_consistent(&page.view().unwrap());
        assert!(page.is_fresh(now) && page.debug());
        assert_eq!(page.counter(Counter::Elections), 3);
    }
    pages.clear();
    assert!(!shared.page().is_fresh(now) && !reader.page().is_fresh(now));
}
