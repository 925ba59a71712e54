//! The files beside postgresql.conf with which Debian's `pg_ctlcluster` starts a server.

use std::fs;
use std::path::Path;

use pgraft::postgresql_conf::parse_line;

use crate::base::program::Program;

fn read(config_file: &Path, name: &str) -> Vec<(String, String)> {
    let bytes = fs::read(config_file.with_file_name(name)).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().filter_map(parse_line).map(|(name, value)| (name.to_owned(), value)).collect()
}

/// The variables in `environment`.
pub fn variables(config_file: &Path) -> Vec<(String, String)> {
    read(config_file, "environment")
}

/// Adds them to a program.
pub fn environment(program: Program, config_file: &Path) -> Program {
    variables(config_file).iter().fold(program, |it, (name, value)| it.env(name, value))
}

/// Adds them and the options in `pg_ctl.conf` to `pg_ctl start`.
pub fn configure(pg_ctl: Program, config_file: &Path) -> Program {
    let options = read(config_file, "pg_ctl.conf").into_iter().rfind(|it| it.0 == "pg_ctl_options");
    // pg_ctlcluster knows no quotes in them.
    environment(pg_ctl, config_file).args(options.unwrap_or_default().1.split_whitespace())
}
