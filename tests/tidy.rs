//! Rules for the source files. Each test name states the rule that it checks.

mod sources;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use sources::{Source, has_word, sources};

const MODEL: &str = "src/bin/ramd/model/";
const REPORT: &str = "src/bin/ramd/report/";

/// Fails with a list of all places that break the rule.
fn assert_none(rule: &str, places: Vec<String>) {
    assert!(places.is_empty(), "{rule}:\n  {}", places.join("\n  "));
}

/// The places where the code of the files that `applies` selects has one of these words.
fn places(words: &[&str], applies: impl Fn(&Source) -> bool) -> Vec<String> {
    let selected = sources("src").into_iter().filter(applies);
    selected.flat_map(|source| source.places(&source.code(), words)).collect()
}

/// The same without the code of tests.
fn product_places(words: &[&str], applies: impl Fn(&Source) -> bool) -> Vec<String> {
    let selected = sources("src").into_iter().filter(applies);
    selected.flat_map(|source| source.places(&source.product_code(), words)).collect()
}

#[test]
fn only_pg_uses_pgrx() {
    let found = places(&["pgrx", "pg_sys"], |source| !source.is_below(&["src/pg/", "src/lib.rs"]));
    assert_none("pgrx is used outside src/pg and src/lib.rs", found);
}

#[test]
fn decisions_and_reports_are_pure() {
    const IMPURE: [&str; 13] = [
        "std::thread",
        "std::fs",
        "std::net",
        "std::env",
        "std::io",
        "Instant",
        "SystemTime",
        "thread_local",
        "static mut",
        "HashMap",
        "HashSet",
        "crossbeam_channel",
        "libc",
    ];
    const PURE: [&str; 7] =
        ["src/raft/", "src/cluster/", "src/primary/", "src/server/", "src/repair/", MODEL, REPORT];
    // Tests may read transcripts from files.
    let mut found = product_places(&IMPURE, |source| source.is_below(&PURE));
    // Reports use the facts that `observe/` returns, and not its means of finding them out.
    let means =
        ["Daemon", "Monitor", "Program", "Target", "PageReader", "clock::unix_ms", "pgraft::sys"];
    found.extend(product_places(&means, |source| source.is_below(&[REPORT])));
    // Raft counts ticks. The other parts may contain durations, but no clocks.
    found.extend(places(&["std::time"], |source| source.is_below(&["src/raft/"])));
    assert_none("a pure module uses I/O, threads, clocks or chance", found);
}

/// A file may use the modules that contain it, whose job is to put their parts together.
#[test]
fn no_files_of_ramd_import_each_other_in_a_circle() {
    let files = sources("src/bin/ramd");
    let modules = BTreeSet::from_iter(files.iter().map(Source::module));
    let is_in = |path: &str, module: &str| format!("{path}::").starts_with(&format!("{module}::"));
    let uses = |file: &Source| {
        let (own, paths) = (file.module(), file.imports(&file.product_code()));
        let paths = paths.into_iter().map(|(_, path)| match path.starts_with("crate::") {
            true => path,
            false => format!("{own}::{}", path.trim_start_matches("self::")),
        });
        let used = paths.filter_map(|path| modules.iter().rfind(|it| is_in(&path, it)));
        (own.clone(), Vec::from_iter(used.filter(|it| !is_in(&own, it))))
    };
    let mut left = BTreeMap::from_iter(files.iter().map(uses));
    assert!(left.values().flatten().count() > files.len(), "the imports are found");
    while let Some((free, _)) =
        left.iter().find(|(_, used)| !used.iter().any(|it| left.contains_key(*it)))
    {
        left.remove(&free.clone());
    }
    assert_none("these files are in a circle, or use one", left.into_keys().collect());
}

#[test]
fn layers_use_only_lower_layers() {
    /// The layers that no lower layer may use.
    const TOP: [&str; 7] = ["primary", "server", "repair", "node", "shmem", "config", "pg"];
    const RULES: [(&str, &[&str]); 11] = [
        ("src/raft/", &["cluster", "wire", "storage", "net"]),
        ("src/cluster/", &["wire", "storage", "net"]),
        ("src/wire/", &["storage", "net"]),
        ("src/storage/", &["net"]),
        ("src/tcp/", &["wire", "storage", "net", "http"]),
        ("src/tls/", &["wire", "storage", "net"]),
        ("src/net/", &["storage"]),
        ("src/http/", &["storage"]),
        ("src/primary/", &["wire", "storage", "net"]),
        ("src/server/", &["wire", "storage", "net"]),
        ("src/repair/", &["wire", "storage", "net"]),
    ];
    let mut found = Vec::new();
    for (folder, higher) in RULES {
        let own = folder.trim_start_matches("src/").trim_end_matches('/');
        let higher = TOP.rsplit(|layer| *layer == own).next().unwrap().iter().chain(higher);
        let names: Vec<String> = higher.map(|layer| format!("crate::{layer}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        found.extend(product_places(&names, |source| source.is_below(&[folder])));
    }
    assert_none("a layer uses a higher one", found);
}

/// The files beside `main.rs` come last, so no circle of imports crosses a folder.
#[test]
fn the_folders_of_ramd_use_only_earlier_ones() {
    const ORDER: [&str; 9] =
        ["model", "base", "observe", "report", "act", "inventory", "changes", "api", "cli"];
    let all = sources("src/bin/ramd");
    let module = |source: &Source| source.path.split(['/', '.']).nth(3).unwrap().to_owned();
    let rank = |name: &str| ORDER.iter().position(|folder| *folder == name).unwrap_or(ORDER.len());
    let modules: BTreeSet<String> = all.iter().map(module).collect();
    let mut found = Vec::new();
    for source in &all {
        let own = rank(&module(source));
        assert!(
            own < ORDER.len() || source.path.matches('/').count() == 3,
            "{}: no place in the order",
            source.path
        );
        let later = modules.iter().filter(|name| rank(name) > own);
        let later: Vec<String> = later.map(|name| format!("crate::{name}")).collect();
        found.extend(
            source.places(&source.code(), &Vec::from_iter(later.iter().map(String::as_str))),
        );
    }
    assert_none("a folder of ramd uses a later one", found);
}

#[test]
fn the_api_has_neither_queries_nor_findings() {
    let words = ["observe::sql", "Target::local", "local_value", "Finding", "found::", "problem::"];
    let found = product_places(&words, |source| source.is_below(&["src/bin/ramd/api/"]));
    assert_none("the API asks a server, or judges its answer", found);
}

#[test]
fn ramd_does_not_branch_on_a_message() {
    const TEXTS: [&str; 14] = [
        "message",
        "reason",
        "problem",
        "advice",
        "hint",
        "command",
        "would",
        "error",
        "last_error",
        "detail",
        "outcome",
        "repair",
        "why",
        "to_string()",
    ];
    const EXCEPTIONS: [&str; 4] = [
        // ramd 1.2 has stored only the texts of its events.
        "src/bin/ramd/model/former.rs",
        // libpq has no SQLSTATE for a missing password.
        "src/bin/ramd/cli/init/plan.rs",
        "src/bin/ramd/cli/init/start.rs",
        // The other site tells of a failed disk only in `last_error`.
        "src/bin/ramd/observe/site.rs",
    ];
    let tests = ["contains", "starts_with", "ends_with", "strip_prefix", "split", "split_once"];
    let words =
        Vec::from_iter(TEXTS.iter().flat_map(|text| tests.map(|it| format!("{text}.{it}"))));
    let found = product_places(&Vec::from_iter(words.iter().map(String::as_str)), |source| {
        source.is_below(&["src/bin/ramd/"]) && !source.is_below(&EXCEPTIONS)
    });
    assert_none("ramd takes a sentence apart", found);
}

#[test]
fn components_do_not_know_the_event_loop() {
    let found = product_places(&["event_loop", "EventLoop"], |source| {
        source.is_below(&["src/node/"])
            && !source.is_below(&["src/node/mod.rs", "src/node/event_loop"])
    });
    assert_none("a component of the event loop names the event loop", found);
}

#[test]
fn unsafe_code_is_only_in_pg_shmem_and_sys() {
    const ALLOWED: [&str; 4] = ["src/pg/", "src/shmem", "src/sys.rs", "src/sys/"];
    // src/lib.rs has the functions that PostgreSQL calls when it loads the library.
    let found =
        places(&["unsafe"], |source| !source.is_below(&ALLOWED) && source.path != "src/lib.rs");
    assert_none("unsafe code outside src/pg, src/shmem and src/sys", found);
}

/// docs/decisions/internals.md has the reasons.
#[test]
fn the_running_postgresql_is_patched_only_for_fresh_reads() {
    const PATCHES: [&str; 6] =
        ["RmgrTable", "sigaction", "SIGRTMIN", "sigqueue", "libc::signal", "libc::system"];
    let mut found = places(&PATCHES, |it| it.is_below(&["src/pg/"]));
    let others = |it: &Source| it.is_below(&["src/pg/"]) && it.path != "src/pg/read/input.rs";
    found.extend(places(&["imports"], others));
    assert_none("the running PostgreSQL is patched", found);
}

#[test]
fn symbols_of_postgresql_are_declared_in_one_file() {
    let declares = |source: &Source| {
        let code = source.code();
        code.split("extern").skip(1).any(|rest| rest.trim_start().starts_with('{'))
    };
    let files = sources("src/pg").into_iter().filter(declares).map(|source| source.path);
    assert_eq!(Vec::from_iter(files), ["src/pg/internals/symbols.rs"]);
}

#[test]
fn threads_are_started_in_one_place() {
    const SPAWNS: [&str; 3] = ["thread::spawn", "thread::Builder", "thread::scope"];
    // ramd has no signal handlers of PostgreSQL, and starts its threads in its own way.
    // The attempts of a probe inherit the blocked signals of its thread.
    const ALLOWED: [&str; 3] =
        ["src/node/host/spawn.rs", "src/bin/ramd/base/threads.rs", "src/net/probe.rs"];
    let found = product_places(&SPAWNS, |source| !source.is_below(&ALLOWED));
    assert_none("a thread is started outside spawn.rs and ramd's threads.rs", found);
}

#[test]
fn lines_fit_in_100_columns() {
    let mut found = Vec::new();
    for source in sources("src").iter().chain(&sources("tests")) {
        for (number, line) in source.text.lines().enumerate() {
            let columns = line.chars().count();
            if columns > 100 {
                found.push(format!("{}:{}: {columns} columns", source.path, number + 1));
            }
        }
    }
    assert_none("a line is longer than 100 columns", found);
}

#[test]
fn files_are_smaller_than_40_kb() {
    let files = sources("src").into_iter().chain(sources("tests"));
    let large = files.filter(|source| source.text.len() >= 40_000);
    assert_none("a file is too large", large.map(|source| source.path).collect());
}

#[test]
fn the_systemd_unit_restarts_only_ramd_and_runs_as_postgres() {
    const WANTED: [(&str, &str); 7] = [
        ("Unit", "StartLimitIntervalSec=0"),
        ("Service", "Restart=always"),
        ("Service", "RestartSec=1"),
        ("Service", "KillMode=process"),
        ("Service", "SendSIGHUP=no"),
        ("Service", "User=postgres"),
        ("Install", "WantedBy=multi-user.target"),
    ];
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("conf/ramd.service");
    let unit = fs::read_to_string(path).expect("conf/ramd.service");
    let mut section = "";
    let mut found = BTreeSet::new();
    for line in unit.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(name) => section = name,
            None => drop(found.insert((section, line))),
        }
    }
    let missing = WANTED.iter().filter(|wanted| !found.contains(*wanted));
    let missing = missing.map(|(section, line)| format!("[{section}] {line}")).collect();
    assert_none("conf/ramd.service lacks", missing);
}

#[test]
fn no_code_is_marked_as_unfinished() {
    // `concat!` hides the marks from this test.
    let marks = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let macros = [concat!("to", "do!"), concat!("unimpl", "emented!"), concat!("#[ign", "ore")];
    let mut found = Vec::new();
    for source in sources("src").iter().chain(&sources("tests")) {
        for (number, line) in source.text.lines().enumerate() {
            let marked = marks.iter().any(|mark| has_word(line, mark));
            if marked || macros.iter().any(|name| line.contains(name)) {
                found.push(format!("{}:{}: {}", source.path, number + 1, line.trim()));
            }
        }
    }
    assert_none("code is marked as unfinished", found);
}

#[test]
fn every_file_starts_with_a_comment() {
    let files = sources("src").into_iter().chain(sources("tests"));
    let uncommented = files.filter(|source| !source.text.starts_with("//!"));
    assert_none("a file does not start with //!", uncommented.map(|source| source.path).collect());
}

#[test]
fn every_file_belongs_to_a_module() {
    let mut all = sources("src");
    all.extend(sources("tests/cluster/tests"));
    let mut declared: BTreeSet<PathBuf> = BTreeSet::new();
    for source in &all {
        let path = Path::new(&source.path);
        let stem = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        let parent = path.parent().expect("a file in a folder");
        // Submodules are beside mod.rs, lib.rs and main.rs. Other files have a folder of their
        // name.
        let folder = match stem {
            "mod" | "lib" | "main" => parent.to_owned(),
            _ => parent.join(stem),
        };
        for name in source.code().lines().filter_map(module_declared) {
            declared.insert(folder.join(format!("{name}.rs")));
            declared.insert(folder.join(name).join("mod.rs"));
        }
    }
    let orphans = all.iter().filter(|source| {
        let root = source.path == "src/lib.rs" || source.path.ends_with("/main.rs");
        !root && !declared.contains(Path::new(&source.path))
    });
    assert_none("a file belongs to no module", orphans.map(|source| source.path.clone()).collect());
}

/// The name of the module that the line declares, as in `pub mod name;`.
fn module_declared(code: &str) -> Option<&str> {
    let rest = code.trim().strip_suffix(';')?;
    let (before, name) = rest.split_once("mod ").unwrap_or(("-", rest));
    let visibility = before.trim();
    (visibility.is_empty() || visibility.starts_with("pub")).then_some(name.trim())
}

#[test]
fn declarations_of_modules_are_recognized() {
    assert_eq!(module_declared("pub(crate) mod node;"), Some("node"));
    assert_eq!(module_declared("use a::mod_b;"), None);
}
