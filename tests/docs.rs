//! Checks that the files, headings and promises exist to which the documentation and others refer.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The project's own Markdown files: those at the top, and those below these folders.
fn pages() -> Vec<PathBuf> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut open: Vec<PathBuf> = ["docs", "src", "tests", "conf"].map(|dir| top.join(dir)).into();
    open.extend(entries(top).into_iter().filter(|path| path.is_file()));
    let mut pages = Vec::new();
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(entries(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
    pages
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("a readable folder");
    entries.map(|entry| entry.expect("a readable entry").path()).collect()
}

/// The text without code, in which brackets are no links.
fn prose(text: &str) -> String {
    let mut is_code = false;
    let mut prose = String::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code && !line.starts_with("    ") {
            // Every other part is between backticks.
            prose.extend(line.split('`').step_by(2));
            prose.push('\n');
        }
    }
    prose
}

/// The targets of all links, such as `failover.md#no-server-is-promoted`.
fn links(text: &str) -> Vec<String> {
    let prose = prose(text);
    let targets = prose.split("](").skip(1).filter_map(|rest| rest.split_once(')'));
    targets.map(|(target, _)| target.to_owned()).collect()
}

/// The anchors of all headings, as GitHub and mdBook make them.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = words.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    headings.map(anchor).collect()
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    let mut broken = Vec::new();
    for page in pages() {
        let text = fs::read_to_string(&page).expect("UTF-8");
        for link in links(&text).into_iter().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = match file {
                "" => page.clone(),
                _ => page.parent().expect("a folder").join(file),
            };
            let exists = match anchor {
                "" => target.exists(),
                _ => fs::read_to_string(&target).is_ok_and(|text| anchors(&text).contains(anchor)),
            };
            if !exists {
                broken.push(format!("  {}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

/// Messages and comments name the page that describes more.
#[test]
fn pages_that_the_code_mentions_exist() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut open = vec![top.join("src"), top.join("conf")];
    let mut missing = BTreeSet::new();
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(entries(&path));
            continue;
        }
        let text = fs::read_to_string(&path).unwrap_or_default();
        let is_path = |c: char| c.is_ascii_alphanumeric() || "/-_.".contains(c);
        let words = text.split(|c| !is_path(c)).map(|word| word.trim_end_matches('.'));
        let pages = words.filter(|word| word.starts_with("docs/") && word.ends_with(".md"));
        missing.extend(pages.filter(|page| !top.join(page).exists()).map(str::to_owned));
    }
    assert!(missing.is_empty(), "missing pages: {missing:?}");
}

#[test]
fn the_tests_of_promises_and_losses_exist() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |file: &str| fs::read_to_string(top.join(file)).expect(file);
    let readme = read("README.md").split_whitespace().collect::<Vec<_>>().join(" ");
    for line in (read("tests/cluster/promises") + &read("tests/cluster/losses")).lines() {
        if let Some(promise) = line.strip_prefix("> ") {
            assert!(readme.contains(promise), "README.md does not say: {promise}");
        } else if let Some((file, test)) = line.strip_prefix('\t').and_then(|l| l.split_once(' ')) {
            let tests = read(&format!("tests/cluster/tests/{file}.rs"));
            assert!(tests.contains(&format!("#[test]\nfn {test}(")), "{file}.rs lacks {test}");
        }
    }
}

/// The console blocks of a page that are neither executed by a test nor marked as not executable.
/// `source` returns the text of a test.
fn unchecked_blocks(
    name: &str,
    page: &str,
    source: impl Fn(&str) -> Option<String>,
) -> Vec<String> {
    let (mut found, mut mark, mut heading, mut is_code) = (Vec::new(), "", "", false);
    for (at, line) in page.lines().map(str::trim).enumerate() {
        is_code ^= line.starts_with("```");
        if let Some(comment) = line.strip_prefix("<!-- ").filter(|text| text.contains("executed")) {
            mark = comment.trim_end_matches(" -->");
        } else if line.starts_with('#') && !is_code {
            heading = line.trim_start_matches(['#', ' ']);
        }
        // A test in Rust names the page and the beginning of the heading. tests/packages/run checks
        // by itself that it has executed each of its blocks.
        let executes = |test: &str| {
            let names =
                |text: &str| text.split('"').any(|it| it.len() > 4 && heading.starts_with(it));
            source(test).is_some_and(|text| {
                test == "tests/packages/run"
                    || (text.contains(name) && (names(&text) || !test.ends_with(".rs")))
            })
        };
        let is_checked = || match mark.strip_prefix("executed by ") {
            Some(test) => executes(test),
            None => mark.strip_prefix("not executed: ").is_some_and(|why| !why.is_empty()),
        };
        if line == "```console" && !is_checked() {
            found.push(format!("{name}:{}", at + 1));
        }
    }
    found
}

#[test]
fn each_console_block_for_operators_is_executed_or_says_why_not() {
    let top = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = |test: &str| fs::read_to_string(top.join(test)).ok();
    let unchecked = entries(&top.join("docs/operations")).into_iter().flat_map(|page| {
        let name = page.file_name().unwrap().to_str().unwrap();
        unchecked_blocks(name, &fs::read_to_string(&page).unwrap(), source)
    });
    assert_eq!(Vec::from_iter(unchecked), [""; 0], "see \"Style\" in CONTRIBUTING.md");

    let test = |_: &str| Some("follow(\"a.md\", \"First\")".to_owned());
    let block = "```console\n$ true\n```\n";
    let page = format!("# First\n{block}<!-- executed by a.rs -->\n{block}# Second\n{block}");
    assert_eq!(unchecked_blocks("a.md", &page, test), ["a.md:2", "a.md:10"]);
}

#[test]
fn links_and_anchors_are_found() {
    let text =
        "# A `b_c`: d\n[x](y.md#z) and `[no](link)`\n```\n[no](link)\n```\n[two\nlines](p.md)";
    assert_eq!(links(text), ["y.md#z", "p.md"]);
    assert_eq!(anchors(text), BTreeSet::from(["a-b_c-d".to_owned()]));
}
