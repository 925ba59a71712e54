//! The part of the doctor that finds what would make the next rewind, copy or command fail.

use std::fs;
use std::path::Path;
use std::time::Duration;

use pgraft::node::host::tables::is_version_directory;
use pgraft::size;

use super::other_files;
use crate::base::daemon::Daemon;
use crate::base::files::inner_links;
use crate::base::place::Place;
use crate::model::problem::{Finding, found, quoted};
use crate::model::reporter::Disk;
use crate::observe::server::Server;
use crate::observe::sql::{self, Target, first_value, query};

const TIMEOUT: Duration = Duration::from_secs(5);

/// What a rewind needs, and the role of ramd lacks.
const MISSING_PRIVILEGES: &str = "\
    SELECT string_agg(name, ', ') FROM ( \
        SELECT name FROM unnest(ARRAY['pg_ls_dir(text, boolean, boolean)', \
            'pg_stat_file(text, boolean)', 'pg_read_file(text)', 'pg_read_binary_file(text)', \
            'pg_read_binary_file(text, bigint, bigint, boolean)', 'pgraft_is_leader()', \
            'pg_tablespace_location(oid)', 'pg_control_checkpoint()', 'pg_control_init()', \
            'pg_control_recovery()', 'pg_control_system()', 'pg_current_wal_insert_lsn()', \
            'pg_current_wal_lsn()', 'pg_walfile_name(pg_lsn)']) name \
        WHERE NOT has_function_privilege(name, 'EXECUTE') \
        UNION ALL SELECT name FROM unnest(ARRAY['pg_tablespace', 'pg_database']) name \
        WHERE NOT has_table_privilege(name, 'SELECT') \
        UNION ALL SELECT 'CHECKPOINT' WHERE NOT pg_has_role('pg_checkpoint', 'USAGE')) missing";

/// The functions for commands that the role of ramd may not call. An older extension lacks some.
const FORBIDDEN_COMMANDS: &str = "\
    SELECT string_agg(split_part(name, '(', 1), ', ') FROM unnest(ARRAY[ \
        'pgraft_transfer_leadership(integer)', 'pgraft_force_election()', \
        'pgraft_pause(timestamptz)', 'pgraft_resume()', 'pgraft_add_node(text, integer)', \
        'pgraft_remove_node(integer, boolean)', \
        'pgraft_set_config(text[], text[], integer, boolean)', \
        to_regproc('pgraft_alter_node')::regprocedure::text, \
        to_regproc('pgraft_set_site')::regprocedure::text]) name \
    WHERE NOT has_function_privilege(to_regprocedure(name), 'EXECUTE')";

/// What makes a copy of the server fail. The tar format has 99 bytes for the target of a link, and
/// a copy adds a directory to the location.
const OBSTACLES_TO_COPY: &str = "\
    SELECT 'NoSlotForCopy', '' FROM pg_replication_slots \
    HAVING count(*) >= current_setting('max_replication_slots')::int \
    UNION ALL SELECT 'NoSendersForCopy', '' FROM pg_stat_replication \
    WHERE application_name <> 'ramd' \
    HAVING count(*) + 2 > current_setting('max_wal_senders')::int \
    UNION ALL SELECT 'LongLocation', location \
    FROM pg_tablespace, pg_tablespace_location(oid) location WHERE octet_length(location) > 99 \
    UNION ALL SELECT 'InPlaceTablespace', quote_ident(spcname) \
    FROM pg_tablespace WHERE pg_tablespace_location(oid) ^@ 'pg_tblspc/' \
        AND NOT current_setting('allow_in_place_tablespaces')::bool";

/// Asks a server what would make a copy of it fail.
pub fn obstacles_to_copy(server: &Target, timeout: Duration) -> Vec<Finding> {
    sql::findings(server, OBSTACLES_TO_COPY, timeout).unwrap_or_default()
}

pub fn findings(daemon: &Daemon, server: &Server) -> Vec<Finding> {
    let value = |sql| first_value(query(&Target::local(daemon).ok()?, sql, TIMEOUT).ok()?);
    let privileges = value(MISSING_PRIVILEGES).map(found::RewindForbidden);
    let commands = value(FORBIDDEN_COMMANDS).map(found::CommandsForbidden);
    let bytes = value("SELECT pg_tablespace_size('pg_default')").and_then(|it| it.parse().ok());
    let copy = no_copy(server.data(), bytes.unwrap_or(0)).filter(|_| server.has_data());
    let of_server = Target::local(daemon).map(|local| obstacles_to_copy(&local, TIMEOUT));
    let data = server.data();
    [
        privileges,
        commands,
        copy,
        inner_location(data),
        relative_tablespace(data),
        linked_data(data),
        other_files::obstacle_to_rewind(data),
        other_files::obstacle_to_copy(data),
    ]
    .into_iter()
    .flatten()
    .chain(of_server.unwrap_or_default())
    .collect()
}

fn inner_location(data: &Path) -> Option<Finding> {
    let links = Some(inner_links(data)).filter(|links| !links.is_empty())?;
    Some(found::InnerLinks(format!("{links:?}")))
}

/// ramd corrects such a link when it starts the server.
fn relative_tablespace(data: &Path) -> Option<Finding> {
    let mut links = fs::read_dir(data.join("pg_tblspc")).ok()?.flatten().map(|it| it.path());
    let link = links.find(|it| it.read_link().is_ok_and(|target| target.is_relative()))?;
    Some(found::RelativeLink(quoted(&link)))
}

/// `pg_basebackup` skips most links, and `pg_rewind` refuses them.
fn linked_data(data: &Path) -> Option<Finding> {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let tablespaces = entries(&data.join("pg_tblspc")).flat_map(|it| entries(&it.path()));
    let tablespaces = tablespaces.filter(|it| is_version_directory(&it.file_name()));
    let databases = tablespaces.map(|it| it.path()).chain([data.join("base")]);
    let databases =
        databases.flat_map(|it| entries(&it)).filter(|it| it.file_name() != "pgsql_tmp");
    let is_of_server = |entry: &fs::DirEntry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        (["base", "global"].contains(&&*name) || (name.starts_with("pg_") && entry.path().is_dir()))
            && !["pg_wal", "pg_stat_tmp", "pg_log"].contains(&&*name)
    };
    let tables = databases.flat_map(|it| entries(&it.path()).chain([it]));
    let mut all = entries(data).filter(is_of_server).chain(tables);
    let path = all.find(|it| it.file_type().is_ok_and(|kind| kind.is_symlink()))?.path();
    Some(found::LinkedData(quoted(&path)))
}

/// The old data directory stays until a copy is complete.
fn no_copy(data: &Path, bytes: u64) -> Option<Finding> {
    let place = Place::of(data);
    if let Err(error) = place.check() {
        return Some(found::NoRoomForCopy(&error, error.hint()));
    }
    let disk = Disk::of(place.other("").parent()?)?;
    let [size, free] = [bytes, disk.free_bytes].map(size::format);
    let advice = "Enlarge the file system. The old data stays until the copy is complete.";
    (disk.free_bytes < bytes)
        .then(|| found::NoRoomForCopy(format!("it has {size}, and only {free} are free"), advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_needs_room_and_entries_that_can_move() {
        let top = tempfile::tempdir().unwrap();
        let data = top.path().join("data");
        fs::create_dir(&data).unwrap();
        assert_eq!(no_copy(&data, 1), None);
        assert!(no_copy(&data, u64::MAX).unwrap().problem.ends_with("are free"));
        assert!(no_copy(Path::new("/"), 1).unwrap().problem.contains("is a mount point"));
    }

    #[test]
    fn a_tablespace_in_the_data_directory_is_found() {
        let data = tempfile::tempdir().unwrap();
        let link =
            |oid, to| std::os::unix::fs::symlink(to, data.path().join("pg_tblspc").join(oid));
        fs::create_dir(data.path().join("pg_tblspc")).unwrap();
        link("1", "/elsewhere".into()).unwrap();
        link("2", "../../missing".into()).unwrap();
        assert_eq!(inner_location(data.path()), None);
        link("3", data.path().join("inner")).unwrap();
        assert!(inner_location(data.path()).unwrap().problem.contains("pg_tblspc/3"));
    }

    #[test]
    fn links_are_found_where_postgresql_does_not_expect_them() {
        for (name, is_found) in [
            ("pg_replslot", true),
            ("base/5", true),
            ("pg_tblspc/9/PG_18_1/5/16400", true),
            ("pg_wal", false),
            ("base/pgsql_tmp", false),
        ] {
            let (data, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let link = data.path().join(name);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(disk.path(), link).unwrap();
            assert_eq!(linked_data(data.path()).is_some(), is_found, "{name}");
        }
    }
}
