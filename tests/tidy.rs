//! Rules for the source files. Each test name states the rule that it checks.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A source file with its path from the top of the project.
struct Source {
    path: String,
    text: String,
}

/// All Rust files in a folder of the project and its subfolders.
fn sources(folder: &str) -> Vec<Source> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut open = vec![top.join(folder)];
    while let Some(path) = open.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).expect("a readable folder");
            open.extend(entries.map(|entry| entry.expect("a readable entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let below = path.strip_prefix(top).expect("a path below the top");
            let text = fs::read_to_string(&path).expect("UTF-8");
            found.push(Source { path: below.display().to_string(), text });
        }
    }
    assert!(!found.is_empty(), "no source in {folder}");
    found
}

impl Source {
    /// The lines with their numbers, without comments and without the text of string literals. Only
    /// literals in one line are recognized.
    fn code(&self) -> impl Iterator<Item = (usize, String)> {
        self.text.lines().enumerate().map(|(number, line)| (number + 1, without_text(line)))
    }

    fn is_below(&self, folders: &[&str]) -> bool {
        folders.iter().any(|folder| self.path.starts_with(folder))
    }

    fn is_test(&self) -> bool {
        self.path.contains("/tests/") || self.path.ends_with("tests.rs")
    }
}

/// Removes the comment and the text between quotes from a line.
fn without_text(line: &str) -> String {
    let mut code = String::new();
    let mut characters = line.chars().peekable();
    let mut in_string = false;
    while let Some(character) = characters.next() {
        match character {
            '\\' if in_string => drop(characters.next()),
            '"' => in_string = !in_string,
            '\'' if !in_string && characters.peek() == Some(&'"') => drop(characters.next()),
            '/' if !in_string && characters.peek() == Some(&'/') => break,
            _ if in_string => {}
            _ => code.push(character),
        }
    }
    code
}

/// Whether the code has the word, and not only as a part of a longer name.
fn has_word(code: &str, word: &str) -> bool {
    let is_name = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    code.match_indices(word).any(|(at, _)| {
        !is_name(code[..at].chars().next_back()) && !is_name(code[at + word.len()..].chars().next())
    })
}

/// Fails with a list of all places that break the rule.
fn assert_none(rule: &str, places: Vec<String>) {
    assert!(places.is_empty(), "{rule}:\n  {}", places.join("\n  "));
}

/// The places where the code of the files that `applies` selects has one of these words.
fn places(folder: &str, words: &[&str], applies: impl Fn(&Source) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for source in sources(folder).iter().filter(|source| applies(source)) {
        for (number, code) in source.code() {
            if let Some(word) = words.iter().find(|word| has_word(&code, word)) {
                found.push(format!("{}:{number}: {word}", source.path));
            }
        }
    }
    found
}

#[test]
fn only_pg_uses_pgrx() {
    let found =
        places("src", &["pgrx", "pg_sys"], |source| !source.is_below(&["src/pg/", "src/lib.rs"]));
    assert_none("pgrx is used outside src/pg and src/lib.rs", found);
}

#[test]
fn raft_cluster_and_failover_are_pure() {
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
    const PURE: [&str; 4] = ["src/raft/", "src/cluster/", "src/primary/", "src/server/"];
    // Tests may read transcripts from files.
    let mut found = places("src", &IMPURE, |source| source.is_below(&PURE) && !source.is_test());
    // Raft counts ticks. The other parts may contain durations, but no clocks.
    found.extend(places("src", &["std::time"], |source| source.is_below(&["src/raft/"])));
    assert_none("a pure module uses I/O, threads, clocks or chance", found);
}

#[test]
fn layers_use_only_lower_layers() {
    /// The layers that no lower layer may use.
    const TOP: [&str; 6] = ["primary", "server", "node", "shmem", "config", "pg"];
    const RULES: [(&str, &[&str]); 10] = [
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
    ];
    let mut found = Vec::new();
    for (folder, higher) in RULES {
        let own = folder.trim_start_matches("src/").trim_end_matches('/');
        let higher = TOP.rsplit(|layer| *layer == own).next().unwrap().iter().chain(higher);
        let names: Vec<String> = higher.map(|layer| format!("crate::{layer}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        found.extend(places("src", &names, |s| s.is_below(&[folder]) && !s.is_test()));
    }
    assert_none("a layer uses a higher one", found);
}

#[test]
fn components_do_not_know_the_event_loop() {
    let found = places("src/node", &["event_loop", "EventLoop"], |source| {
        !["src/node/mod.rs", "src/node/event_loop.rs"].contains(&source.path.as_str())
            && !source.is_test()
    });
    assert_none("a component of the event loop names the event loop", found);
}

#[test]
fn unsafe_code_is_only_in_pg_shmem_and_sys() {
    const ALLOWED: [&str; 4] = ["src/pg/", "src/shmem", "src/sys.rs", "src/sys/"];
    // src/lib.rs has the functions that PostgreSQL calls when it loads the library.
    let found = places("src", &["unsafe"], |source| {
        !source.is_below(&ALLOWED) && source.path != "src/lib.rs"
    });
    assert_none("unsafe code outside src/pg, src/shmem and src/sys", found);
}

#[test]
fn threads_are_started_in_one_place() {
    const SPAWNS: [&str; 3] = ["thread::spawn", "thread::Builder", "thread::scope"];
    let mut found = Vec::new();
    for source in sources("src") {
        // ramd has no signal handlers of PostgreSQL, and starts its threads in its own way.
        let allowed = ["src/node/spawn.rs", "src/bin/ramd/threads.rs"];
        if allowed.contains(&source.path.as_str()) || source.is_test() {
            continue;
        }
        // Unit tests may start threads.
        let product = source.text.lines().take_while(|line| line.trim() != "#[cfg(test)]").count();
        for (number, code) in source.code().take(product) {
            if SPAWNS.iter().any(|word| code.contains(word)) {
                found.push(format!("{}:{number}", source.path));
            }
        }
    }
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
fn the_systemd_unit_restarts_only_ramd_and_drops_privileges() {
    const WANTED: [(&str, &str); 9] = [
        ("Unit", "StartLimitIntervalSec=0"),
        ("Service", "Restart=always"),
        ("Service", "RestartSec=1"),
        ("Service", "KillMode=process"),
        ("Service", "SendSIGHUP=no"),
        ("Service", "NoNewPrivileges=yes"),
        ("Service", "ProtectSystem=strict"),
        ("Service", "CapabilityBoundingSet="),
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
    let all = sources("src");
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
        for (_, code) in source.code() {
            if let Some(name) = module_declared(&code) {
                declared.insert(folder.join(format!("{name}.rs")));
                declared.insert(folder.join(name).join("mod.rs"));
            }
        }
    }
    let orphans = all.iter().filter(|source| {
        let root = source.path == "src/lib.rs" || source.path.starts_with("src/bin/");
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
fn comments_and_text_are_not_code() {
    assert_eq!(without_text(r#"let a = "unsafe \" // x"; // unsafe"#), "let a = ; ");
    assert_eq!(without_text(r#"let q = '"'; unsafe"#), "let q = '; unsafe");
    assert!(has_word("unsafe { }", "unsafe"));
    assert!(!has_word("unsafe_code", "unsafe"));
    assert_eq!(module_declared("pub(crate) mod node;"), Some("node"));
    assert_eq!(module_declared("use a::mod_b;"), None);
}
