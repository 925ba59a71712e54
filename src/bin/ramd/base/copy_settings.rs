//! The keys of `ramd.conf` that say how a server is copied (docs/operations/copies.md).

use std::fmt;
use std::path::PathBuf;

use pgraft::config::{Fault, Keys, required};

use super::settings::{BARMAN_COMMAND, COPY_FROM, COPY_MAX_RATE, COPY_METHOD, PGBACKREST_COMMAND};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyMethod {
    Basebackup,
    /// `pg_basebackup --incremental`, on top of the data of a standby that is far behind.
    Incremental,
    PgBackRest,
    Barman,
    Program(PathBuf),
}

impl fmt::Display for CopyMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CopyMethod::Basebackup => "basebackup",
            CopyMethod::Incremental => "incremental",
            CopyMethod::PgBackRest => "pgbackrest",
            CopyMethod::Barman => "barman",
            CopyMethod::Program(path) => return path.display().fmt(f),
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopySettings {
    /// In the order of the attempts. `Basebackup` is always among them.
    pub methods: Vec<CopyMethod>,
    /// Shell commands, to which ramd appends arguments.
    pub pgbackrest: String,
    pub barman: String,
    /// Whether `pg_basebackup` reads from another standby if it can.
    pub from_standby: bool,
    /// In kB per second.
    pub max_rate: Option<u64>,
}

impl CopySettings {
    pub fn parse(keys: &Keys) -> Result<CopySettings, Fault> {
        use CopyMethod::*;
        const METHODS: &str = "pgbackrest, barman, incremental, basebackup or absolute paths of \
                               programs, separated by commas";
        const SOURCES: &str = "primary or standby";
        let method = |name: &str| {
            let known = [Basebackup, Incremental, PgBackRest, Barman].into_iter().find(|method| {
                method.to_string().eq_ignore_ascii_case(name.trim_start_matches("pg_"))
            });
            known
                .or(name.starts_with('/').then(|| Program(name.into())))
                .ok_or_else(|| keys.bad(COPY_METHOD, METHODS))
        };
        let names = keys.word(COPY_METHOD, METHODS)?.unwrap_or_default().split(',').map(str::trim);
        let mut methods =
            names.filter(|name| !name.is_empty()).map(method).collect::<Result<Vec<_>, _>>()?;
        if !methods.contains(&Basebackup) {
            methods.push(Basebackup);
        }
        let command = |key, method| match keys.word(key, "a shell command")?.unwrap_or_default() {
            "" if methods.contains(&method) => Err(required(key)),
            text => Ok(text.to_owned()),
        };
        Ok(CopySettings {
            pgbackrest: command(PGBACKREST_COMMAND, PgBackRest)?,
            barman: command(BARMAN_COMMAND, Barman)?,
            from_standby: match keys.word(COPY_FROM, SOURCES)? {
                None | Some("primary") => false,
                Some("standby") => true,
                Some(_) => return Err(keys.bad(COPY_FROM, SOURCES)),
            },
            max_rate: match keys.size(COPY_MAX_RATE)? {
                None | Some(-1 | 0) => None,
                Some(bytes) if (32 << 10..=1 << 30).contains(&bytes) => {
                    Some(bytes.unsigned_abs() >> 10)
                }
                Some(_) => return Err(keys.bad(COPY_MAX_RATE, "32kB to 1GB, or 0 for no limit")),
            },
            methods,
        })
    }

    /// The user's programs.
    pub fn programs(&self) -> impl Iterator<Item = &PathBuf> {
        self.methods.iter().filter_map(|method| match method {
            CopyMethod::Program(path) => Some(path),
            _ => None,
        })
    }
}
