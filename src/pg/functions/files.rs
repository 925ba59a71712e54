//! `pgraft_get_config_files()`.

use std::ffi::CStr;
use std::path::PathBuf;

use pgrx::iter::SetOfIterator;
use pgrx::{PgSqlErrorCode, ereport, pg_extern, pg_sys};

use super::row::{Row, row};
use crate::config_files::{KINDS, Tree};
use crate::pg::{facts, guc, shared};
use crate::server::auto_conf;

#[pg_extern(sql = false)]
fn pgraft_get_config_files() -> SetOfIterator<'static, Row> {
    shared::get_or_raise();
    // The files may have passwords. Such a role can already read those in the data directory.
    // SAFETY: a backend in a transaction.
    if !unsafe { pg_sys::has_rolreplication(pg_sys::GetUserId()) } {
        ereport!(
            ERROR,
            PgSqlErrorCode::ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied: only roles with the REPLICATION attribute may read the \
             configuration files"
        );
    }
    let path = |setting: &CStr| PathBuf::from(facts::setting_named(setting));
    let altered = guc::data_directory().join(auto_conf::FILE);
    let paths = [path(c"config_file"), altered, path(c"hba_file"), path(c"ident_file")];
    let mut rows = Vec::new();
    for ((kind, syntax), path) in KINDS.into_iter().zip(paths) {
        let Tree { main, files } = Tree::read(path, syntax);
        rows.extend(files.into_iter().map(|(path, file)| {
            row! {
                kind: kind,
                path: path.to_string_lossy().into_owned(),
                included: path != main,
                mode: file.mode as i32,
                contents: file.contents,
            }
        }));
    }
    SetOfIterator::new(rows)
}
