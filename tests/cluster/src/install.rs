//! The PostgreSQL installation of the servers.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::account::checkout;
use crate::check::expect;
use crate::{Account, Failure, Result};

/// An installed PostgreSQL.
#[derive(Clone, Debug)]
pub struct Install {
    /// The program that describes it.
    pub pg_config: PathBuf,
    /// The folder of PostgreSQL's programs. The servers' account can enter it.
    pub bin: PathBuf,
    /// The major version.
    pub major: u32,
    /// The output of `pg_config --version`.
    pub version: String,
    /// The path of the extension's library, which may not exist.
    pub library: PathBuf,
}

impl Install {
    /// The installation of `$PG_CONFIG`, which make sets, or the one in `.pg/18`.
    pub fn find(account: &Account) -> Result<Install> {
        Install::find_at(None, account)
    }

    /// The same, unless `pg_config` names another one.
    pub fn find_at(pg_config: Option<&Path>, account: &Account) -> Result<Install> {
        let pg_config = pg_config.map(PathBuf::from);
        let pg_config = pg_config.or(std::env::var_os("PG_CONFIG").map(PathBuf::from));
        let pg_config = pg_config.unwrap_or_else(|| checkout().join(".pg/18/bin/pg_config"));
        let found = Install::of(&pg_config)?;
        if account.can_enter(&found.bin) {
            return Ok(found);
        }
        Err(Failure::new(format!(
            "the user \"{}\", under which the servers run, cannot enter \"{}\": \
             open the folders above it, or name another server in PG_CONFIG",
            account.name,
            found.bin.display(),
        )))
    }

    fn of(pg_config: &Path) -> Result<Install> {
        let ask = |what: &str| {
            let doing = format!("run \"{}\" (set PG_CONFIG)", pg_config.display());
            Command::new(pg_config)
                .arg(what)
                .output()
                .map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned())
                .map_err(Failure::while_doing(doing))
        };
        let version = ask("--version")?;
        let digits = version.trim_start_matches(|c: char| !c.is_ascii_digit());
        let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
        let major = digits[..end]
            .parse()
            .map_err(Failure::while_doing(format!("read the version \"{version}\"")))?;
        let library = Path::new(&ask("--pkglibdir")?).join("pgraft.so");
        Ok(Install {
            pg_config: pg_config.into(),
            bin: ask("--bindir")?.into(),
            major,
            version,
            library,
        })
    }

    /// The path of a program.
    pub fn program(&self, name: &str) -> PathBuf {
        self.bin.join(name)
    }

    /// Fails with an instruction if pgraft is not installed.
    pub fn require_extension(&self) -> Result<()> {
        if self.library.exists() {
            return Ok(());
        }
        Err(Failure::new(format!(
            "pgraft is not installed in this server (no \"{}\"): run \
             \"make install PG_CONFIG={}/pg_config\"",
            self.library.display(),
            self.bin.display(),
        )))
    }
}

/// Runs a script in `.ci/` that installs a tool unless it is there, and returns the path it prints.
pub fn fetch_tool(script: &str, arguments: &[&str]) -> Result<String> {
    let output = Command::new(checkout().join(".ci").join(script)).args(arguments).output();
    let output = output.map_err(Failure::while_doing(format!("run {script}")))?;
    expect(output.status.success(), || format!("{script}: {output:?}"))?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
