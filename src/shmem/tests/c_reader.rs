//! A C program reads the page with `include/pgraft_shmem.h`.

use super::sysv::key;
use super::*;
use crate::shmem::page::{OFFSETS, PUBLIC_BYTES};
use crate::shmem::view::MemberCells;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Compiles `tests/c/read_page.c` once for all tests.
fn program() -> &'static PathBuf {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| compile("pgraft_read_page", "tests/c/read_page.c", "include"))
}

fn compile(name: &str, source: &str, include: &str) -> PathBuf {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    // Next to this test program, in cargo's target directory. It is compiled under another name
    // first, because another test run may be executing it.
    let program = std::env::current_exe().unwrap().with_file_name(name);
    let aside = program.with_extension(sys::own_pid().to_string());
    let output = Command::new(std::env::var_os("CC").unwrap_or("cc".into()))
        .args(["-std=gnu11", "-Wall", "-Wextra", "-Werror", "-O2", "-I"])
        .arg(root.join(include))
        .arg("-o")
        .arg(&aside)
        .arg(root.join(source))
        .output()
        .expect("a C compiler is needed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    std::fs::rename(&aside, &program).unwrap();
    program
}

fn run(args: &[&str]) -> Output {
    Command::new(program()).args(args).output().unwrap()
}

fn values(output: &Output) -> BTreeMap<String, String> {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout.clone()).unwrap();
    let pairs = text.lines().filter_map(|line| line.split_once(' '));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Other programs rely on the layout: a change needs a new `LAYOUT_VERSION`.
#[test]
fn the_header_and_the_documentation_describe_the_layout() {
    let of_c = values(&run(&["layout"]));
    let fields = OFFSETS.iter().map(|(name, at)| (name.trim_start_matches("head."), *at));
    let sizes = [("sizeof_member", size_of::<MemberCells>()), ("sizeof_page", PUBLIC_BYTES)];
    let of_rust: BTreeMap<_, _> =
        fields.chain(sizes).map(|(name, at)| (name.to_owned(), at.to_string())).collect();
    assert_eq!(of_c, of_rust);
    let documentation = include_str!("../../../docs/shared-memory.md");
    for (name, at) in OFFSETS {
        let row = format!("| {at} | `{}` |", name.trim_start_matches("head."));
        assert!(documentation.contains(&row), "docs/shared-memory.md lacks {row}");
    }
}

/// A program that was compiled with the header of the last release.
#[test]
fn earlier_c_programs_read_the_page() {
    let published = SysvPage::publish_at(key(10)).unwrap();
    let page = published.page();
    page.open(sys::own_pid(), 60_000_000_000);
    page.publish(&view_of(7));
    let key_text = key(10).to_string();
    let now = values(&run(&[&key_text]));
    let layout = values(&run(&["layout"]));
    let program = compile("pgraft_released", "tests/c/read_page.c", "tests/released/0fbad0d4");
    let run = |arg: &str| values(&Command::new(&program).arg(arg).output().unwrap());
    assert_eq!(run(&key_text), now);
    assert_eq!(run("layout"), layout);
}

#[test]
fn c_programs_read_the_leader_and_the_term() {
    let key_text = key(8).to_string();
    let output = run(&[&key_text]);
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("could not find"));

    let published = SysvPage::publish_at(key(8)).unwrap();
    let page = published.page();
    page.open(sys::own_pid(), 60_000_000_000);
    let now = sys::now_boottime_ns();
    page.beat(now);
    let mut view = view_of(7);
    view.role = Some(RaftRole::Leader);
    view.leader = 1;
    view.lease_expires_ns = now + 60_000_000_000;
    page.publish(&view);
    let read = values(&run(&[&key_text]));
    let expected = [
        ("node_id", "1"),
        ("node_name", "node7"),
        ("fresh", "1"),
        ("is_leader", "1"),
        ("leader", "1"),
        ("term", "7"),
        ("state", "3"),
        ("role", "3"),
        ("members", "4"),
        ("member2", "2 name7 7.example.net:7"),
    ];
    let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(read, BTreeMap::from(expected));
    page.clear();
    let read = values(&run(&[&key_text]));
    assert_eq!((read["fresh"].as_str(), read["is_leader"].as_str()), ("0", "0"));
}

#[test]
fn c_programs_never_read_a_partial_write() {
    let published = SysvPage::publish_at(key(9)).unwrap();
    let page = published.page();
    page.publish(&view_of(0));
    let key_text = key(9).to_string();
    let mut child = Command::new(program()).args([&key_text, "5000"]).spawn().unwrap();
    let start = Instant::now();
    let mut n = 0;
    let status = loop {
        n += 1;
        assert!(start.elapsed() < Duration::from_secs(60), "the reader does not end");
        page.publish_consensus(&view_of(n % 60_000).consensus);
        // Without pauses, the reader would never find the page at rest.
        (0..n % 50).for_each(|_| std::hint::spin_loop());
        if let Some(status) = n.is_multiple_of(64).then(|| child.try_wait().unwrap()).flatten() {
            break status;
        }
    };
    assert!(status.success());
}
