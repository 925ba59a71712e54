//! Finds out whether a server has anything that initdb has not created. A copy of the primary
//! replaces a server that has nothing, so whatever cannot be examined counts as data.
//!
//! Object IDs that were used prove nothing, because autovacuum uses them to store statistics.
//! Settings, passwords, privileges and comments of initdb's objects do not count as data.

use pgraft::sys::libpq::{Connection, QueryError};

use super::server::Server;
use crate::observe::sql::first_value;

/// The first object ID that is not from initdb (access/transam.h).
const FIRST_NORMAL_OID: u32 = 16384;
/// The databases of initdb that accept connections. Others are found in `pg_database`.
const DATABASES: [&str; 2] = ["postgres", "template1"];
/// The most objects that are named for one catalog.
const NAMED_MAX: u32 = 3;

/// The catalogs that may have any rows, because each row describes an object in another catalog.
/// All other catalogs may have only the rows of initdb, also those of a later PostgreSQL version.
const DESCRIBING: [&str; 22] = [
    "pg_aggregate",
    "pg_attribute",
    "pg_db_role_setting",
    "pg_depend",
    "pg_description",
    "pg_enum",
    "pg_foreign_table",
    "pg_index",
    "pg_inherits",
    "pg_init_privs",
    "pg_largeobject",
    "pg_partitioned_table",
    "pg_range",
    "pg_seclabel",
    "pg_sequence",
    "pg_shdepend",
    "pg_shdescription",
    "pg_shseclabel",
    "pg_statistic",
    "pg_statistic_ext_data",
    "pg_subscription_rel",
    "pg_ts_config_map",
];

/// The name of each catalog, whether all databases share it, and whether its rows have IDs.
const CATALOGS: &str = "\
    SELECT relname, relisshared, \
      EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'oid') \
    FROM pg_class c WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r' \
    ORDER BY relname <> 'pg_class', relname";

/// What a server has outside its catalogs.
const STATE: &str = "\
    SELECT 'replication slot ' || slot_name FROM pg_replication_slots \
    UNION ALL SELECT 'prepared transaction ' || gid FROM pg_prepared_xacts \
    UNION ALL SELECT 'an open transaction with changes, in process ' || pid FROM pg_stat_activity \
      WHERE backend_xid IS NOT NULL AND backend_type <> 'autovacuum worker'";

/// Whether template0, which refuses connections, has always done so. To allow them changes its row
/// in `pg_database`, and initdb writes that row before the comment. Single-user mode needs no such
/// change, but a table has a file.
const TEMPLATE0_IS_UNUSED: &str = "\
    SELECT NOT datallowconn AND age(d.xmin) > age(c.xmin) AND NOT EXISTS \
      (SELECT FROM pg_ls_dir('base/4') file WHERE substring(file, '^[0-9]+')::bigint >= 16384) \
    FROM pg_database d JOIN pg_shdescription c ON (objoid, classoid) = (d.oid, d.tableoid) \
    WHERE d.oid = 4 AND description = 'unmodifiable empty database'";

/// Describes what the server has, such as `table public.orders in database postgres`. The list is
/// not complete, but it is empty only if the server has nothing.
pub fn find(server: &Server) -> Vec<String> {
    let examine = |database: &str| {
        in_database(server, database).unwrap_or_else(|error| {
            vec![format!("database {database}, which could not be examined: {}", error.message)]
        })
    };
    DATABASES.into_iter().flat_map(examine).collect()
}

fn in_database(server: &Server, database: &str) -> Result<Vec<String>, QueryError> {
    let mut connection = server.connect_to(database)?;
    connection.query("SET search_path = pg_catalog")?;
    let is_first = database == DATABASES[0];
    // Before the catalogs, so that a transaction that commits meanwhile is found in one of them.
    let mut found = if is_first { outside_catalogs(&mut connection)? } else { Vec::new() };
    let mut parts = Vec::new();
    for row in connection.query(CATALOGS)? {
        let column = |at: usize| row[at].as_deref().unwrap_or_default();
        let (catalog, is_shared, has_ids) = (column(0), column(1) == "t", column(2) == "t");
        if DESCRIBING.contains(&catalog) || (is_shared && !is_first) {
            continue;
        }
        let place = if is_shared { String::new() } else { format!(" in database {database}") };
        for object in connection.query(&new_objects(catalog, has_ids))? {
            let name = object[0].as_deref().unwrap_or(catalog);
            let list = if object[1].as_deref() == Some("t") { &mut parts } else { &mut found };
            list.push(format!("{name}{place}"));
        }
    }
    // A user knows the table, but not its row type.
    Ok(if found.is_empty() { parts } else { found })
}

fn outside_catalogs(connection: &mut Connection) -> Result<Vec<String>, QueryError> {
    let mut found: Vec<String> = connection.query(STATE)?.into_iter().flatten().flatten().collect();
    if first_value(connection.query(TEMPLATE0_IS_UNUSED)?).as_deref() != Some("t") {
        found.push("database template0, which is not as initdb has left it".to_owned());
    }
    Ok(found)
}

/// A query for the objects in a catalog that are not from initdb. It returns the description of
/// each, and whether it is a part of another object.
fn new_objects(catalog: &str, has_ids: bool) -> String {
    let is_new = format!("oid >= {FIRST_NORMAL_OID}");
    let (class, condition) = match catalog {
        _ if !has_ids => {
            return format!("SELECT 'rows in {catalog}', false FROM {catalog} LIMIT 1");
        }
        // The user may choose the ID of a large object.
        "pg_largeobject_metadata" => ("pg_largeobject", "true".to_owned()),
        // The schemas of a session's temporary tables remain after the session.
        "pg_namespace" => (catalog, format!("{is_new} AND nspname !~ '^pg_(toast_)?temp_'")),
        _ => (catalog, is_new),
    };
    format!(
        "SELECT pg_describe_object('{class}'::regclass, oid, 0), is_part FROM \
           (SELECT oid, EXISTS (SELECT FROM pg_depend WHERE deptype IN ('a', 'e', 'i') \
              AND (classid, objid, objsubid) = (c.tableoid, c.oid, 0)) AS is_part \
            FROM {catalog} c WHERE {condition} ORDER BY is_part, oid LIMIT {NAMED_MAX}) objects"
    )
}
