//! Checks that this machine has what the databases and the settings of the cluster need: libraries,
//! extensions, locales and programs. Without them, a copy would not start, or would fail in queries
//! after a failover.

use std::collections::BTreeSet;
use std::path::Path;

use pgraft::sys::libpq::{Connection, QueryError};

use super::server::{Facts, Server};
use super::{refused, sql_failure};
use crate::act::config_copy::{COPY_FILES, FOR_CLIENTS, Source};
use crate::act::next_start::items;
use crate::cli::Failure;
use crate::observe::sql::{first_value, literal};

const DATABASES: &str = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2";

/// The kind and the name of each thing that a database needs. An extension whose files the member
/// lacks, too, does not count.
const NEEDS: &str = "\
    WITH used AS (SELECT * FROM pg_collation WHERE oid >= 16384 OR oid IN \
        (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass)), \
      installed AS (SELECT oid, extname FROM pg_extension \
        WHERE extname IN (SELECT name FROM pg_available_extensions)) \
    SELECT 'extension', extname::text FROM installed \
    UNION SELECT 'library', probin FROM pg_proc p WHERE probin IS NOT NULL AND NOT EXISTS \
      (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e') \
        AND refobjid NOT IN (SELECT oid FROM installed)) \
    UNION SELECT 'library', plugin::text FROM pg_replication_slots WHERE plugin IS NOT NULL \
    UNION SELECT 'locale', unnest(ARRAY[datcollate, datctype]) FROM pg_database \
    UNION SELECT 'locale', unnest(ARRAY[collcollate, collctype]) FROM used \
      WHERE collprovider = 'c' \
    UNION SELECT 'collations of', 'ICU' FROM pg_database WHERE datlocprovider = 'i' \
    UNION SELECT 'collations of', 'ICU' FROM used WHERE collprovider = 'i'";

/// The versions of the libraries that sort text, or NULL.
const ICU_VERSION: &str =
    "SELECT pg_collation_actual_version(oid) FROM pg_collation WHERE collname = 'und-x-icu'";
const LIBC_VERSION: &str = "SELECT max(pg_collation_actual_version(oid)) FROM pg_collation \
    WHERE collprovider = 'c' AND collversion IS NOT NULL AND collname ~ '^[a-z]{2}_'";
const LIBRARY_DIRECTORY: &str = "SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'";

/// The kind and the name of each thing.
type Needs = BTreeSet<(String, String)>;

/// The server of this machine.
pub struct Machine<'a> {
    pub server: &'a Server,
    pub facts: &'a Facts,
    pub local: &'a mut Connection,
}

impl Machine<'_> {
    /// Fails with all that is missing. Otherwise, returns warnings for the plan. `connect` opens a
    /// database of the member whose configuration is `source`. This server keeps its own values of
    /// the settings in `kept`.
    pub fn check(
        &mut self,
        source: &Source,
        kept: &[&str],
        connect: impl Fn(&str) -> Result<Connection, Failure>,
    ) -> Result<String, Failure> {
        let failed = |error| sql_failure("could not compare this machine with the cluster", error);
        let (mut member, mut warnings) = (connect("postgres")?, String::new());
        let is_own =
            |name: &str| kept.contains(&name) && self.facts.chosen.iter().any(|it| it == name);
        let mut needs = of_settings(|name| source.value(name).filter(|_| !is_own(name)));
        for name in member.query(DATABASES).map_err(failed)?.into_iter().flatten().flatten() {
            let Ok(mut database) = connect(&name) else {
                warnings += &format!(
                    "warning: The role pgraft cannot connect to database \"{name}\". Check that \
                     this machine has its extensions and locales.\n"
                );
                continue;
            };
            database.query("SET search_path = pg_catalog").map_err(failed)?;
            let rows = database.query(NEEDS).map_err(failed)?.into_iter();
            needs.extend(rows.filter_map(|mut row| Some((row[0].take()?, row[1].take()?))));
        }
        let missing = self.missing(&needs, source).map_err(failed)?;
        if !missing.is_empty() {
            return Err(refused(
                format!("this machine lacks what the cluster uses:{missing}"),
                "Install the same packages as on the other servers. PostgreSQL finds a new locale \
                 only after a restart.",
            ));
        }
        if let [name, ..] = source.lacked_by(|name| !self.facts.setting(name).is_empty())[..] {
            return Err(refused(format!("this server lacks {name}, {FOR_CLIENTS}"), COPY_FILES));
        }
        Ok(warnings + &self.other_sort_orders(&needs, &mut member).map_err(failed)?)
    }

    /// A line for each thing that this machine lacks.
    fn missing(&mut self, needs: &Needs, source: &Source) -> Result<String, QueryError> {
        let directory = first_value(self.local.query(LIBRARY_DIRECTORY)?).unwrap_or_default();
        let search = source.value("dynamic_library_path").unwrap_or("$libdir".to_owned());
        if let Some(path) = source.value("extension_control_path") {
            self.local.query(&format!("SET extension_control_path = {}", literal(Some(&path))))?;
        }
        let mut missing = String::new();
        for (kind, name) in needs {
            let mut returns_row = |sql: &str| {
                let rows = self.local.query(&sql.replace("$1", &literal(Some(name))));
                rows.is_ok_and(|rows| !rows.is_empty())
            };
            let exists = match kind.as_str() {
                "extension" => returns_row("SELECT 1 FROM pg_available_extensions WHERE name = $1"),
                "locale" => returns_row("SELECT set_config('lc_time', $1, true)"),
                "library" => has_library(name, &search, &directory, &self.server.data),
                "program" => self.server.finds_program(name),
                _ => returns_row(ICU_VERSION),
            };
            if !exists {
                missing += &format!("\n  {kind} {name}");
            }
        }
        Ok(missing)
    }

    /// Warns if this machine may sort text differently. That is no reason to refuse it, because
    /// most versions agree, and a new machine is the way to a new operating system.
    fn other_sort_orders(
        &mut self,
        needs: &Needs,
        member: &mut Connection,
    ) -> Result<String, QueryError> {
        let is_plain = |name: &str| ["C", "POSIX"].contains(&name) || name.starts_with("C.");
        let has_libc = needs.iter().any(|(kind, name)| kind == "locale" && !is_plain(name));
        let has_icu = needs.iter().any(|(_, name)| name == "ICU");
        let mut warnings = String::new();
        for (library, sql, is_used) in
            [("libc", LIBC_VERSION, has_libc), ("ICU", ICU_VERSION, has_icu)]
        {
            if is_used
                && let Some(own) = first_value(self.local.query(sql)?)
                && let Some(other) = first_value(member.query(sql)?).filter(|other| *other != own)
            {
                warnings += &format!(
                    "warning: The collations of {library} have version {own} here, and {other} in \
                     the cluster. If they sort differently, indexes on text give wrong results.\n"
                );
            }
        }
        Ok(warnings)
    }
}

/// What the settings with these values need.
fn of_settings(value: impl Fn(&str) -> Option<String>) -> Needs {
    let mut needs = Needs::new();
    let mut add = |kind: &str, settings: &[&str], names: fn(&str) -> Vec<String>| {
        let names = settings.iter().filter_map(|name| value(name)).flat_map(|it| names(&it));
        needs.extend(names.filter(|name| !name.is_empty()).map(|name| (kind.to_owned(), name)));
    };
    let libraries = ["shared_preload_libraries", "session_preload_libraries", "archive_library"];
    add("library", &libraries, items);
    add("locale", &["lc_messages", "lc_monetary", "lc_numeric", "lc_time"], |it| vec![it.into()]);
    add("program", &["archive_command", "restore_command"], |command| {
        // Anything else needs a shell to be understood, or is in the data directory.
        let is_name = |word: &&str| {
            word.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c))
                && (word.starts_with('/') || !word.contains('/'))
        };
        Vec::from_iter(command.split_whitespace().next().filter(is_name).map(str::to_owned))
    });
    needs
}

/// Searches as PostgreSQL does. `search` is `dynamic_library_path`, and `directory` is `$libdir`.
fn has_library(name: &str, search: &str, directory: &str, data: &Path) -> bool {
    let plain = Some(name.strip_prefix("$libdir/").unwrap_or(name)).filter(|it| !it.contains('/'));
    let searched =
        plain.into_iter().flat_map(|it| search.split(':').map(move |at| format!("{at}/{it}")));
    let mut places = searched.chain([name.to_owned()]).map(|it| it.replace("$libdir", directory));
    places.any(|place| data.join(&place).is_file() || data.join(place + ".so").is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_name_libraries_locales_and_programs() {
        for (name, value, expected) in [
            ("shared_preload_libraries", "pg_cron, \"a b\"", "library a b, library pg_cron"),
            ("archive_library", "", ""),
            ("lc_time", "de_DE.UTF-8", "locale de_DE.UTF-8"),
            ("archive_command", "pgbackrest archive-push %p", "program pgbackrest"),
            ("restore_command", "KEY=secret wal-g wal-fetch %f %p", ""),
            ("restore_command", "./fetch %f %p", ""),
        ] {
            let needs = of_settings(|asked| (asked == name).then(|| value.to_owned()));
            let needs = Vec::from_iter(needs.iter().map(|(kind, name)| format!("{kind} {name}")));
            assert_eq!(needs.join(", "), expected);
        }
    }

    #[test]
    fn a_library_is_found_by_each_form_of_its_name() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("a.so"), "").unwrap();
        let (lib, data) = (directory.path().to_str().unwrap(), Path::new("/nonexistent"));
        for name in ["a", "a.so", "$libdir/a", &format!("{lib}/a")] {
            assert!(has_library(name, "/other:$libdir", lib, data), "{name}");
        }
        assert!(!has_library("b", "$libdir", lib, data) && !has_library("a", "/other", lib, data));
    }
}
