//! Reads the project's Rust files for `tidy.rs`: their code without comments and strings, the items
//! that are not for tests, and the paths that they import.

use std::fs;
use std::path::Path;

/// A source file with its path from the top of the project.
pub struct Source {
    pub path: String,
    pub text: String,
}

/// All Rust files in a folder of the project and its subfolders.
pub fn sources(folder: &str) -> Vec<Source> {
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
    pub fn is_below(&self, folders: &[&str]) -> bool {
        folders.iter().any(|folder| self.path.starts_with(folder))
    }

    /// The text without comments and literals. The lines keep their numbers.
    pub fn code(&self) -> String {
        let (mut code, mut rest) = (String::new(), self.text.as_str());
        while let Some(first) = rest.chars().next() {
            let skipped = comment_or_literal(rest);
            let (part, after) = rest.split_at(skipped.unwrap_or(first.len_utf8()));
            code.extend(part.chars().filter(|c| skipped.is_none() || *c == '\n'));
            rest = after;
        }
        code
    }

    /// The code without tests, which are whole files or items with `#[cfg(test)]`.
    pub fn product_code(&self) -> String {
        if self.path.contains("/tests/") || self.path.ends_with("tests.rs") {
            return String::new();
        }
        let mut code = self.code();
        while let Some(start) = code.find("#[cfg(test)]") {
            let item = start..start + item_length(&code[start..]);
            let lines = "\n".repeat(code[item.clone()].matches('\n').count());
            code.replace_range(item, &lines);
        }
        code
    }

    /// The places in `code` of this file that have one of these words or paths, also as a part of
    /// an import such as `use std::{fmt, fs};`.
    pub fn places(&self, code: &str, words: &[&str]) -> Vec<String> {
        let lines = (1..).zip(code.lines().map(str::to_owned));
        let place = |(number, line): (usize, String)| {
            let word = words.iter().find(|word| has_word(&line, word))?;
            Some(format!("{}:{number}: {word}", self.path))
        };
        let mut places: Vec<String> = lines.chain(self.imports(code)).filter_map(place).collect();
        places.sort();
        places.dedup();
        places
    }

    /// The whole paths that `use` statements import, with the numbers of their lines.
    pub fn imports(&self, code: &str) -> Vec<(usize, String)> {
        let mut imports = Vec::new();
        for (at, _) in code.match_indices("use ").filter(|(at, _)| is_word_at(code, *at, "use")) {
            let number = 1 + code[..at].matches('\n').count();
            // The paths before each open brace, and the present path.
            let (mut prefixes, mut path) = (Vec::new(), String::new());
            for c in code[at + "use ".len()..].chars() {
                match c {
                    '{' => prefixes.push(path.clone()),
                    ',' | '}' | ';' => {
                        imports.push((number, self.absolute(&path)));
                        prefixes.pop_if(|_| c == '}');
                        path = prefixes.last().cloned().unwrap_or_default();
                    }
                    _ if c.is_whitespace() && (path.is_empty() || path.ends_with(':')) => {}
                    _ => path.push(c),
                }
                if c == ';' {
                    break;
                }
            }
        }
        imports
    }

    /// The path of its module, such as `crate::act::start`.
    pub fn module(&self) -> String {
        let file = self.path.replace("/bin/ramd", "").replacen("src", "crate", 1);
        file.trim_end_matches(".rs").trim_end_matches("/mod").replace('/', "::")
    }

    /// Replaces `super` by the path of that module.
    fn absolute(&self, path: &str) -> String {
        let own = self.module();
        let mut module = Vec::from_iter(own.split("::"));
        let rest = path.trim_start_matches("super::");
        match (path.len() - rest.len()) / "super::".len() {
            0 => path.to_owned(),
            levels => {
                module.truncate(module.len().saturating_sub(levels));
                format!("{}::{rest}", module.join("::"))
            }
        }
    }
}

/// The length of the comment, string or character literal with which `text` begins.
fn comment_or_literal(text: &str) -> Option<usize> {
    let up_to = |from: usize, end: &str| text[from..].find(end).map(|at| from + at + end.len());
    let hashes = text.strip_prefix('r').map(|rest| rest.len() - rest.trim_start_matches('#').len());
    match text.as_bytes() {
        [b'/', b'/', ..] => Some(text.find('\n').unwrap_or(text.len())),
        [b'/', b'*', ..] => up_to(2, "*/"),
        [b'r', ..] => {
            let hashes = hashes.filter(|hashes| text[1 + hashes..].starts_with('"'))?;
            up_to(2 + hashes, &format!("\"{}", "#".repeat(hashes)))
        }
        [b'"', rest @ ..] => {
            let mut is_escaped = false;
            let is_end = |byte: &u8| {
                let is_end = *byte == b'"' && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                is_end
            };
            rest.iter().position(is_end).map(|at| at + 2)
        }
        [b'\'', b'\\', ..] => up_to(3, "'"),
        // A lifetime has no second quote.
        [b'\'', ..] => text.char_indices().nth(2).filter(|(_, c)| *c == '\'').map(|(at, _)| at + 1),
        _ => None,
    }
}

/// The length of the item, statement or field with which `code` begins. A field ends with its line.
fn item_length(code: &str) -> usize {
    let mut depth = 0;
    for (at, c) in code.char_indices() {
        match c {
            '{' | '(' | '[' => depth += 1,
            '}' | ')' | ']' => depth -= 1,
            _ => {}
        }
        if depth <= 0 && (c == '}' || c == ';' || code[at..].starts_with(",\n")) {
            return at + 1;
        }
    }
    code.len()
}

/// Whether the code has the word, and not only as a part of a longer name.
pub fn has_word(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| is_word_at(code, at, word))
}

fn is_word_at(code: &str, at: usize, word: &str) -> bool {
    let is_name = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    !is_name(code[..at].chars().next_back()) && !is_name(code[at + word.len()..].chars().next())
}

#[test]
fn words_are_found_in_the_code_of_the_product_only() {
    let cases = [
        ("use std::fs;", true),
        ("use std::{fmt, fs};", true),
        ("use std::{\n    fmt::{self, Debug},\n    fs::{self as files},\n};", true),
        ("use {std::{fs}};", true),
        ("use std::fmt::{fs, Debug};", false),
        ("use super::super::node::Node;", true),
        ("use super::node::Node;", false),
        ("use crate::{node, raft};", true),
        ("let std::fs_like = 1; // std::fs\n/* std::fs */", false),
        ("let a = \"\\\" \\\n std::fs\"; let b = r#\"\" std::fs\"#;", false),
        ("let a = \"two\nlines\\\\\"; std::fs::read(a)", true),
        ("fn f<'a>(a: &'a str) { ['\"', '\\'', '€']; std::fs::read(a) }", true),
        ("#[cfg(test)]\nmod tests {\n    fn f() { \"}\"; }\n    use std::fs;\n}", false),
        ("#[cfg(test)]\nmod tests;\nuse std::fs;", true),
        ("#[cfg(test)]\nfn f(a: [u8; 2], b: u8) { }\nfn g() { std::fs::read(a) }", true),
        ("struct S {\n    #[cfg(test)]\n    a: u8,\n    b: std::fs::File,\n}", true),
    ];
    for (text, is_found) in cases {
        let source = Source { path: "src/raft/log.rs".to_owned(), text: text.to_owned() };
        let places = source.places(&source.product_code(), &["std::fs", "crate::node"]);
        assert_eq!(!places.is_empty(), is_found, "{text}: {places:?}");
    }
}
