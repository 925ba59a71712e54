//! The configuration files of a server, with all files that they include.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::postgresql_conf;

/// Larger files are ignored.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Ends the search in files that include each other.
const FILES_MAX: usize = 1000;
/// As in PostgreSQL (`CONF_FILE_MAX_DEPTH`).
const DEPTH_MAX: usize = 10;

/// The name and the syntax of each file with which a server begins to read.
pub const KINDS: [(&str, Syntax); 4] = [
    ("postgresql.conf", Syntax::Settings),
    ("postgresql.auto.conf", Syntax::Settings),
    ("pg_hba.conf", Syntax::Rules),
    ("pg_ident.conf", Syntax::Rules),
];

/// How a file names the files that it includes.
#[derive(Clone, Copy, Debug)]
pub enum Syntax {
    /// That of `postgresql.conf`.
    Settings,
    /// That of `pg_hba.conf` and `pg_ident.conf`, in which `@name` includes a list of names.
    Rules,
}

/// A configuration file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct File {
    /// It may have any encoding.
    pub contents: Vec<u8>,
    /// Its permissions.
    pub mode: u32,
}

impl File {
    /// `None` unless it is a small file that can be read.
    pub fn read(path: &Path) -> Option<File> {
        let meta = path.metadata().ok().filter(|it| it.is_file() && it.len() <= FILE_BYTES_MAX)?;
        Some(File { contents: fs::read(path).ok()?, mode: meta.permissions().mode() & 0o777 })
    }

    /// The contents as UTF-8.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.contents)
    }

    /// The lines with their ends.
    pub fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.contents.split_inclusive(|byte| *byte == b'\n')
    }
}

/// A file and the files that it includes, directly or not. They may be those of another machine.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    /// The path of the first file.
    pub main: PathBuf,
    /// All files by their paths.
    pub files: BTreeMap<PathBuf, File>,
}

/// A line of a [`Tree`] that has a setting.
#[derive(Clone, Debug)]
pub struct Line<'a> {
    /// The path of its file.
    pub path: &'a Path,
    /// Its number, from 0.
    pub index: usize,
    /// The line as the file has it.
    pub bytes: &'a [u8],
    /// In lower case.
    pub name: String,
    /// Without quotes.
    pub value: String,
}

impl Tree {
    /// Reads the files. Those that cannot be read are left out.
    pub fn read(main: PathBuf, syntax: Syntax) -> Tree {
        let read = |path: PathBuf| File::read(&path).map(|file| (path, file));
        let files = with_included(main.clone(), syntax).into_iter().filter_map(read).collect();
        Tree { main, files }
    }

    /// The settings in the order in which PostgreSQL reads them. Of equal names, the last counts.
    pub fn settings(&self) -> Vec<Line<'_>> {
        let mut lines = Vec::new();
        self.add_settings(&self.main, &mut Vec::new(), &mut lines);
        lines
    }

    /// The value of a setting that counts.
    pub fn value(&self, name: &str) -> Option<String> {
        self.settings().into_iter().rfind(|line| line.name == name).map(|line| line.value)
    }

    /// Whether PostgreSQL reads the settings in this file, or would do so if the file existed.
    pub fn would_read(&self, file: &Path) -> bool {
        let has_directory = |(path, parent): (&PathBuf, &File)| {
            let all = directives(&parent.text(), Syntax::Settings);
            let mut directories = all.iter().filter(|(name, _)| name == "include_dir");
            directories.any(|(_, directory)| is_in(&beside(path, directory), file))
        };
        self.files.contains_key(file) || self.files.iter().any(has_directory)
    }

    /// `parents` are the files that include `path`.
    fn add_settings<'a>(
        &'a self,
        path: &Path,
        parents: &mut Vec<&'a Path>,
        all: &mut Vec<Line<'a>>,
    ) {
        let is_new = parents.len() <= DEPTH_MAX && !parents.contains(&path);
        let Some((path, file)) = self.files.get_key_value(path).filter(|_| is_new) else { return };
        parents.push(path);
        for (index, bytes) in file.lines().enumerate() {
            let text = String::from_utf8_lossy(bytes);
            let Some((name, value)) = postgresql_conf::parse_line(&text) else { continue };
            let (name, named) = (name.to_ascii_lowercase(), beside(path, &value));
            match name.as_str() {
                "include" | "include_if_exists" => self.add_settings(&named, parents, all),
                "include_dir" => (self.files.keys().filter(|file| is_in(&named, file)))
                    .for_each(|file| self.add_settings(file, parents, all)),
                _ => all.push(Line { path, index, bytes, name, value }),
            }
        }
        parents.pop();
    }
}

/// The paths of `main` and of all files that it includes, directly or not.
pub fn with_included(main: PathBuf, syntax: Syntax) -> BTreeSet<PathBuf> {
    let (mut found, mut unread) = (BTreeSet::new(), vec![main]);
    while let Some(path) = unread.pop().filter(|_| found.len() < FILES_MAX) {
        if found.insert(path.clone())
            && let Some(file) = File::read(&path)
        {
            unread.extend(included(&path, &file, syntax));
        }
    }
    found
}

/// The files of this machine that `file` includes if it is at `path`.
pub fn included(path: &Path, file: &File, syntax: Syntax) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (name, value) in directives(&file.text(), syntax) {
        let named = beside(path, &value);
        match name.as_str() {
            "include" | "include_if_exists" => files.push(named),
            "include_dir" => {
                let entries = fs::read_dir(&named).into_iter().flatten().flatten();
                files.extend(entries.map(|entry| entry.path()).filter(|it| is_in(&named, it)));
                // The removal of a file changes only the time of its directory.
                files.extend(matches!(syntax, Syntax::Rules).then_some(named));
            }
            _ => {}
        }
    }
    files
}

/// The first word of each line, with the file or directory that the line may name.
fn directives(text: &str, syntax: Syntax) -> Vec<(String, String)> {
    if let Syntax::Settings = syntax {
        let settings = postgresql_conf::settings(text).flatten();
        return settings.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
    }
    let mut found = Vec::new();
    for line in text.lines().filter_map(|line| line.split('#').next()).map(str::trim) {
        let first = line.split_once([' ', '\t']);
        found.extend(first.map(|(name, rest)| (name.into(), rest.trim().trim_matches('"').into())));
        let lists = line.split([' ', '\t', ',']).filter_map(|word| word.strip_prefix('@'));
        found.extend(lists.map(|file| ("include".to_owned(), file.to_owned())));
    }
    found
}

/// The path that `name` means in this file.
fn beside(file: &Path, name: &str) -> PathBuf {
    file.parent().unwrap_or(Path::new("/")).join(name)
}

/// Whether `include_dir` of this directory reads the file.
fn is_in(directory: &Path, file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().as_encoded_bytes();
    file.parent() == Some(directory) && name.ends_with(b".conf") && !name.starts_with(b".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn included_files_are_found_and_ordered_as_postgresql_does_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("conf.d")).unwrap();
        for (name, text) in [
            ("main", &b"# caf\xe9\r\nINCLUDE 'a'\r\ninclude_dir = 'conf.d'\n#include 'b'\nX=4"[..]),
            ("a", b"x = 1\ninclude_if_exists 'main'"),
            ("b", b"x = 0"),
            ("hba", b"include \"my rules\"\r\nhost all a,@admins ::1/128 trust # @b"),
            ("admins", b"@more"),
            ("conf.d/1.conf", b"include 'c'\nx = 2"),
            ("conf.d/2.conf", b"x = '3'"),
            ("conf.d/.3.conf", b"x = 0"),
            ("conf.d/4.conf.old", b"x = 0"),
        ] {
            fs::write(path(name), text).unwrap();
        }
        let found = |main, syntax| Vec::from_iter(with_included(path(main), syntax));
        let files = ["a", "conf.d/1.conf", "conf.d/2.conf", "conf.d/c", "main"];
        assert_eq!(found("main", Syntax::Settings), files.map(path));
        assert_eq!(found("hba", Syntax::Rules), ["admins", "hba", "more", "my rules"].map(path));
        let tree = Tree::read(path("main"), Syntax::Settings);
        assert_eq!(String::from_iter(tree.settings().into_iter().map(|it| it.value)), "1234");
        assert_eq!(tree.value("x").unwrap(), "4");
        let is_read =
            ["a", "conf.d/new.conf", "b", "conf.d/new"].map(|it| tree.would_read(&path(it)));
        assert_eq!(is_read, [true, true, false, false]);
    }
}
