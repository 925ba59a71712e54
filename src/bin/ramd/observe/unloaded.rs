//! The configuration files of the server, and which have changed since it has read them. pgraft
//! reloads a server whenever its role changes, so such an edit would take effect in a failover.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::cluster::settings::{SETTINGS_MAX, is_setting};
use pgraft::config::SecuritySettings;
use pgraft::postgresql_conf;
use pgraft::server::auto_conf;

use super::sql::{Target, query};
use crate::base::clock::unix_ms;
use crate::base::daemon::Daemon;
use crate::base::settings::Settings;

/// The time of the last reload, the three configuration files, the files for TLS, and those from
/// which the settings come.
const SQL: &str = "\
    SELECT (extract(epoch FROM pg_conf_load_time()) * 1000)::bigint, \
        current_setting('config_file'), current_setting('hba_file'), \
        current_setting('ident_file'); \
    SELECT setting FROM pg_settings \
    WHERE name ~ '^ssl_.*_file$' AND setting <> '' AND current_setting('ssl')::bool; \
    SELECT DISTINCT sourcefile FROM pg_settings WHERE NOT pending_restart";
/// pgraft reloads the server within this time after it has changed a file itself.
const RELOAD_TIME: Duration = Duration::from_millis(200);
/// Larger files are not searched for `include`.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Ends the search in files that include each other.
const FILES_MAX: usize = 1000;

/// Empty if the server does not answer within `timeout`.
pub fn files(daemon: &Daemon, timeout: Duration) -> Vec<PathBuf> {
    let first = changed(daemon, timeout).unwrap_or_default();
    if first.is_empty() {
        return first;
    }
    std::thread::sleep(RELOAD_TIME);
    changed(daemon, timeout).into_iter().flatten().filter(|file| first.contains(file)).collect()
}

/// Whether `pg_hba.conf`, or a file that it includes, has changed.
pub fn has_rules(daemon: &Daemon, timeout: Duration) -> bool {
    let Ok(Ok(rows)) = Target::local(daemon).map(|own| query(&own, SQL, timeout)) else {
        return false;
    };
    let Some([Some(loaded_ms), _, Some(rules), _]) = rows.first().map(Vec::as_slice) else {
        return false;
    };
    let is_new = |file: &PathBuf| loaded_ms.parse().is_ok_and(|ms| is_changed(file, ms));
    with_included(rules.into(), in_rules).iter().any(is_new)
}

fn changed(daemon: &Daemon, timeout: Duration) -> Option<Vec<PathBuf>> {
    let rows = query(&Target::local(daemon).ok()?, SQL, timeout).ok()?;
    let mut values = rows.into_iter().flatten().flatten();
    let loaded_ms: i64 = values.next()?.parse().ok()?;
    let settings = &daemon.settings;
    let mut files = with_included(values.next()?.into(), in_settings);
    files.extend(values.by_ref().take(2).flat_map(|file| with_included(file.into(), in_rules)));
    let in_use = Vec::from_iter(values.map(|file| settings.data.join(file)));
    files.extend(in_use.clone());
    files.extend([settings.data.join(auto_conf::FILE), settings.pgraft_config.clone()]);
    let security = daemon.current_pgraft_conf().security.clone();
    let SecuritySettings { token_file, cert_file, key_file, ca_file, crl_file, .. } = security;
    files.extend([token_file, cert_file, key_file, ca_file, crl_file].into_iter().flatten());
    files.retain(|file| is_changed(file, loaded_ms));
    files.extend(in_use.into_iter().filter(|file| !file.exists()));
    Some(files.into_iter().collect())
}

/// Whether the file, or a link in its path, has changed since this time.
fn is_changed(file: &Path, since_ms: i64) -> bool {
    let links = file.ancestors().flat_map(Path::symlink_metadata).filter(|it| it.is_symlink());
    // Unlike the modification time, this one is not preserved by programs that copy files. It is in
    // the future if the clock was set back.
    let all = links.chain(file.metadata());
    let mut times = all.map(|it| it.ctime() * 1000 + it.ctime_nsec() / 1_000_000);
    times.any(|ms| since_ms < ms && ms.unsigned_abs() <= unix_ms())
}

/// The names with a dot in the configuration files. `pg_settings` omits those of applications.
pub fn custom_settings(daemon: &Daemon) -> BTreeSet<String> {
    let files = setting_files(&daemon.settings);
    let names = files.filter_map(|file| read(&file)).flat_map(|text| in_settings(&text));
    let names = names.map(|(name, _)| name).filter(|it| it.contains('.') && is_setting(it, ""));
    names.filter(|name| !name.starts_with("pgraft.")).take(SETTINGS_MAX).collect()
}

/// When each file with settings of the server or of pgraft was last changed.
pub fn change_times(settings: &Settings) -> Vec<Option<(i64, i64)>> {
    let files = setting_files(settings).chain([settings.pgraft_config.clone()]);
    files.map(|file| file.metadata().ok().map(|it| (it.ctime(), it.ctime_nsec()))).collect()
}

fn setting_files(Settings { data, config_file, .. }: &Settings) -> impl Iterator<Item = PathBuf> {
    let main = config_file.clone().unwrap_or_else(|| data.join("postgresql.conf"));
    with_included(main, in_settings).into_iter().chain([data.join(auto_conf::FILE)])
}

fn read(file: &Path) -> Option<String> {
    file.metadata().ok().filter(|it| it.is_file() && it.len() <= FILE_BYTES_MAX)?;
    Some(String::from_utf8_lossy(&fs::read(file).ok()?).into_owned())
}

/// The directives in the text of a file, each with the file or directory that it names.
type Directives = fn(&str) -> Vec<(String, String)>;

fn in_settings(text: &str) -> Vec<(String, String)> {
    let settings = postgresql_conf::settings(text).flatten();
    settings.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect()
}

/// In `pg_hba.conf` and `pg_ident.conf`, `@name` includes a list of users or databases.
fn in_rules(text: &str) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for line in text.lines().filter_map(|line| line.split('#').next()).map(str::trim) {
        let first = line.split_once([' ', '\t']);
        found.extend(first.map(|(name, rest)| (name.into(), rest.trim().trim_matches('"').into())));
        let lists = line.split([' ', '\t', ',']).filter_map(|word| word.strip_prefix('@'));
        found.extend(lists.map(|file| ("include".to_owned(), file.to_owned())));
    }
    // List each included directory itself, because the removal of a file changes only its time.
    let directories = found.iter().filter(|(name, _)| name == "include_dir");
    found.extend(Vec::from_iter(directories.map(|(_, path)| ("include".to_owned(), path.clone()))));
    found
}

/// `main` and all files that it includes, directly or not.
fn with_included(main: PathBuf, directives: Directives) -> BTreeSet<PathBuf> {
    let (mut found, mut unread) = (BTreeSet::new(), vec![main]);
    while let Some(file) = unread.pop().filter(|_| found.len() < FILES_MAX) {
        if found.insert(file.clone()) {
            unread.extend(included(&file, directives).unwrap_or_default());
        }
    }
    found
}

fn included(file: &Path, directives: Directives) -> Option<Vec<PathBuf>> {
    let (text, directory) = (read(file)?, file.parent()?);
    let is_read = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        name.ends_with(b".conf") && !name.starts_with(b".")
    };
    let mut files = Vec::new();
    for (name, value) in directives(&text) {
        match name.as_str() {
            "include" | "include_if_exists" => files.push(directory.join(value)),
            "include_dir" => {
                let entries = fs::read_dir(directory.join(value)).into_iter().flatten().flatten();
                files.extend(entries.map(|entry| entry.path()).filter(is_read));
            }
            _ => {}
        }
    }
    Some(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn included_files_are_found_as_postgresql_finds_them() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        fs::create_dir(path("conf.d")).unwrap();
        for (name, text) in [
            ("main", &b"# caf\xe9\r\nINCLUDE 'a'\r\ninclude_dir = 'conf.d'\n#include 'b'"[..]),
            ("a", b"include_if_exists 'main'"),
            ("b", b""),
            ("hba", b"include \"my rules\"\r\nhost all a,@admins ::1/128 trust # @b"),
            ("admins", b"@more"),
            ("conf.d/1.conf", b"include 'c'"),
            ("conf.d/1.conf.bak", b""),
            ("conf.d/.1.conf", b""),
        ] {
            fs::write(path(name), text).unwrap();
        }
        let expected = ["a", "conf.d/1.conf", "conf.d/c", "main"].map(path);
        assert_eq!(with_included(path("main"), in_settings), expected.into());
        let expected = ["admins", "hba", "more", "my rules"].map(path);
        assert_eq!(with_included(path("hba"), in_rules), expected.into());
    }

    #[test]
    fn a_removed_file_of_rules_and_a_replaced_link_are_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        ["rules", "new"].iter().for_each(|name| fs::create_dir(path(name)).unwrap());
        for (name, text) in [("hba", "include_dir rules"), ("rules/a.conf", ""), ("new/crt", "")] {
            fs::write(path(name), text).unwrap();
        }
        let loaded_ms = unix_ms().cast_signed();
        let changes = || {
            let files = with_included(path("hba"), in_rules).into_iter().chain([path("live/crt")]);
            Vec::from_iter(files.filter(|file| is_changed(file, loaded_ms)))
        };
        assert!(changes().is_empty());
        // The clock of the file system is coarse.
        std::thread::sleep(Duration::from_millis(50));
        fs::remove_file(path("rules/a.conf")).unwrap();
        std::os::unix::fs::symlink("new", path("live")).unwrap();
        assert_eq!(changes(), ["rules", "live/crt"].map(path));
    }
}
