//! The files beside postgresql.conf with which Debian's `pg_ctlcluster` starts a server.

use std::fs;
use std::path::Path;

use pgraft::postgresql_conf::parse_line;

use crate::base::program::Program;

/// Adds the variables in `environment` and the options in `pg_ctl.conf` to `pg_ctl start`.
pub fn configure(mut pg_ctl: Program, config_file: &Path) -> Program {
    let read = |name| {
        let bytes = fs::read(config_file.with_file_name(name)).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let settings = text.lines().filter_map(parse_line);
        Vec::from_iter(settings.map(|(name, value)| (name.to_owned(), value)))
    };
    for (name, value) in read("environment") {
        pg_ctl = pg_ctl.env(&name, &value);
    }
    let options = read("pg_ctl.conf").into_iter().rfind(|(name, _)| name == "pg_ctl_options");
    // pg_ctlcluster knows no quotes in them.
    pg_ctl.args(options.unwrap_or_default().1.split_whitespace())
}
