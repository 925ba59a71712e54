//! The generated parts of the manual, for `tests/references.rs` and the unit tests of ramd.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{env, fs};

use pgraft::metrics::Metric;

/// Compares the end of a page, which follows a comment that names the `source`.
pub fn check(page: &str, source: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(page);
    let text = fs::read_to_string(&path).expect(page);
    let marker = match page.ends_with(".md") {
        true => format!("<!-- generated from {source} -->\n"),
        false => format!("# generated from {source}\n"),
    };
    let (introduction, present) = text.split_once(&marker).expect(&marker);
    if env::var_os("UPDATE_EXPECT").is_some() {
        fs::write(&path, format!("{introduction}{marker}{generated}")).expect(page);
    } else {
        let hint = "UPDATE_EXPECT=1 cargo test documented";
        assert!(present == generated, "{page} is stale; run {hint}");
    }
}

/// A table in Markdown, or nothing if there are no rows.
pub fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let line = |row: [String; N]| row.map(|cell| cell.replace('|', "\\|")).join(" | ");
    let rows: String = rows.into_iter().map(|row| format!("| {} |\n", line(row))).collect();
    match rows.is_empty() {
        true => rows,
        false => format!("\n| {} |\n{}|\n{rows}", head.join(" | "), "|---".repeat(N)),
    }
}

/// Plain text as Markdown. Options and names with an underscore become code, and pages links.
pub fn markdown(text: &str) -> String {
    let word = |word: &str| {
        let name = word.trim_start_matches('(').trim_end_matches(['.', ',', ':', ';', ']']);
        let name = name.strip_suffix(')').filter(|it| !it.contains('(')).unwrap_or(name);
        if let Some(page) = name.strip_prefix("docs/") {
            word.replace(name, &format!("[{page}]({page})"))
        } else if name.starts_with("--") || name.contains(['_', '=', '$']) || name.contains("://") {
            word.replace(name, &format!("`{name}`"))
        } else {
            word.to_owned()
        }
    };
    // Every other part is code already.
    let parts = text.split('`').enumerate().map(|(at, part)| match at % 2 {
        0 => part.split(' ').map(word).collect::<Vec<_>>().join(" "),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

/// The table of these metrics. Fails unless they have each name with this `prefix` in their `code`.
pub fn metrics(metrics: &[Metric], code: &str, prefix: &str) -> String {
    let mut rows = BTreeMap::new();
    for metric in metrics {
        let labels = metric.labels.iter().map(|(name, _)| name.as_str()).filter(|it| *it != "le");
        let labels = format!("{{{}}}", labels.collect::<Vec<_>>().join(",")).replace("{}", "");
        let name = format!("`{}{labels}`", metric.family());
        rows.insert(metric.name, [name, metric.kind.to_owned(), markdown(metric.help)]);
    }
    let code = code.split("#[cfg(test)]").next().unwrap_or_default();
    let names = code.split('"').filter(|it| it.starts_with(prefix) && !it.contains(' '));
    let missing: Vec<&str> = names.filter(|name| !rows.contains_key(name)).collect();
    assert!(missing.is_empty(), "the node of this test lacks {missing:?}");
    table(["metric", "type", "meaning"], BTreeSet::from_iter(rows.into_values()))
}
