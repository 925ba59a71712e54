//! The SQL functions. The scripts in `sql/` declare them by hand; `tests/sql` calls each, which
//! fails if a declaration does not match.
//!
//! Functions that read the state of the node use shared memory and do not wait. Functions that
//! change something, and all functions of the key/value store, check their arguments and send a
//! request to the worker (`command`).

use pgrx::extension_sql_file;

mod changes;
mod files;
mod is_leader;
mod logs;
mod nodes;
mod reads;
mod roles;
mod row;
mod settings;
mod site;
mod status;
mod store;
mod types;

// `cargo pgrx install` joins these scripts to one. `make install` copies them.
extension_sql_file!("../../../sql/pgraft--1.0.0.sql", name = "install", bootstrap);
extension_sql_file!("../../../sql/pgraft--1.0.0--1.1.0.sql", name = "update_1_1_0");
extension_sql_file!(
    "../../../sql/pgraft--1.1.0--1.2.0.sql",
    name = "update_1_2_0",
    requires = ["update_1_1_0"]
);
extension_sql_file!(
    "../../../sql/pgraft--1.2.0--1.3.0.sql",
    name = "update_1_3_0",
    requires = ["update_1_2_0"]
);
extension_sql_file!("../../../sql/pgraft--1.3.0--1.4.0.sql", name = "update_1_4_0", finalize);
