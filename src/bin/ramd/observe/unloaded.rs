//! The configuration files of the server, and which have changed since it has read them. pgraft
//! reloads a server whenever its role changes, so such an edit would take effect in a failover.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pgraft::cluster::settings::{SETTINGS_MAX, is_setting};
use pgraft::config::SecuritySettings;
use pgraft::config_files::{Syntax, Tree, with_included};
use pgraft::protection::CERTIFICATE_FILE;
use pgraft::server::auto_conf;

use super::configuration::main_files;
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
    with_included(rules.into(), Syntax::Rules).iter().any(is_new)
}

fn changed(daemon: &Daemon, timeout: Duration) -> Option<Vec<PathBuf>> {
    let rows = query(&Target::local(daemon).ok()?, SQL, timeout).ok()?;
    let mut values = rows.into_iter().flatten().flatten();
    let loaded_ms: i64 = values.next()?.parse().ok()?;
    let settings = &daemon.settings;
    let mut files = with_included(values.next()?.into(), Syntax::Settings);
    files
        .extend(values.by_ref().take(2).flat_map(|file| with_included(file.into(), Syntax::Rules)));
    // pgraft writes this file after the server has read its settings, and before it loads the file.
    let values = values.filter(|file| file.as_bytes() != CERTIFICATE_FILE.to_bytes());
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
    let trees = setting_trees(&daemon.settings);
    let names = trees.iter().flat_map(Tree::settings).map(|line| line.name);
    let names = names.filter(|name| name.contains('.') && is_setting(name, ""));
    names.filter(|name| !name.starts_with("pgraft.")).take(SETTINGS_MAX).collect()
}

/// When each file with settings of the server or of pgraft was last changed.
pub fn change_times(settings: &Settings) -> Vec<Option<(i64, i64)>> {
    let files = main_files(settings).into_iter().flat_map(|it| with_included(it, Syntax::Settings));
    let files = files.chain([settings.pgraft_config.clone()]);
    files.map(|file| file.metadata().ok().map(|it| (it.ctime(), it.ctime_nsec()))).collect()
}

/// `postgresql.conf` and `postgresql.auto.conf`, in the order in which the server reads them.
pub fn setting_trees(settings: &Settings) -> [Tree; 2] {
    main_files(settings).map(|main| Tree::read(main, Syntax::Settings))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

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
            let files =
                with_included(path("hba"), Syntax::Rules).into_iter().chain([path("live/crt")]);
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
