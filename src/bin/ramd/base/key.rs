//! The kinds of values in `ramd.conf`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use log::LevelFilter;
use pgraft::cluster::Address;
use pgraft::config::{Fault, Keys, required};
use pgraft::conninfo::{Conninfo, SECRETS};
use pgraft::repair::CopyMethod;

const PATH_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 63;

type Result<T> = std::result::Result<T, Fault>;

/// One key of a file.
pub struct Key<'a> {
    pub keys: &'a Keys,
    pub name: &'static str,
}

impl Key<'_> {
    /// The value that `parse` makes of a text that is not empty. `allowed` describes valid texts.
    fn text<T>(&self, allowed: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>> {
        let text = self.keys.word(self.name, allowed)?.filter(|text| !text.is_empty());
        text.map(|text| parse(text).ok_or_else(|| self.keys.bad(self.name, allowed))).transpose()
    }

    /// The same for texts that are separated by commas.
    fn list<T>(&self, allowed: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Vec<T>> {
        let all = |text: &str| {
            text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(&parse).collect()
        };
        Ok(self.text(allowed, all)?.unwrap_or_default())
    }

    fn check<T>(&self, value: T, is_valid: impl Fn(&T) -> bool, allowed: &str) -> Result<T> {
        if is_valid(&value) { Ok(value) } else { Err(self.keys.bad(self.name, allowed)) }
    }

    pub fn is_enabled(&self) -> Result<bool> {
        Ok(self.keys.truth(self.name)?.unwrap_or(true))
    }

    /// Whether the value is `other` instead of `default`.
    pub fn either(&self, default: &str, other: &str) -> Result<bool> {
        let allowed = format!("{default} or {other}");
        let word = self.keys.word(self.name, &allowed)?.unwrap_or(default);
        self.check(word == other, |is_other| *is_other || word == default, &allowed)
    }

    pub fn number<T: TryFrom<i64>>(&self, min: i64, max: i64) -> Result<Option<T>> {
        Ok(self.keys.number(self.name, min, max)?.and_then(|number| number.try_into().ok()))
    }

    pub fn ms(&self, min: i64, max: i64, default: u64) -> Result<Duration> {
        Ok(Duration::from_millis(self.number(min, max)?.unwrap_or(default)))
    }

    pub fn seconds(&self, min: i64, max: i64, default: u64) -> Result<Duration> {
        Ok(Duration::from_secs(self.number(min, max)?.unwrap_or(default)))
    }

    pub fn longest_pause(&self, first: Duration) -> Result<Duration> {
        let allowed = format!("at least retry_interval_ms, {} ms", first.as_millis());
        self.check(self.ms(100, 3_600_000, 60_000)?, |longest| *longest >= first, &allowed)
    }

    /// In kB per second.
    pub fn rate(&self) -> Result<Option<u64>> {
        let bytes = self.keys.size(self.name)?.filter(|bytes| *bytes > 0).map(i64::unsigned_abs);
        let is_valid = |kb: &Option<u64>| kb.is_none_or(|kb| (32..=1 << 20).contains(&kb));
        self.check(bytes.map(|bytes| bytes >> 10), is_valid, "32kB to 1GB, or 0 for no limit")
    }

    pub fn level(&self) -> Result<LevelFilter> {
        Ok(self.keys.level(self.name)?.unwrap_or(LevelFilter::Info))
    }

    pub fn path(&self) -> Result<Option<PathBuf>> {
        self.keys.path(self.name, PATH_BYTES_MAX)
    }

    pub fn path_if(&self, is_required: bool) -> Result<Option<PathBuf>> {
        let path = self.path()?;
        if is_required && path.is_none() { Err(required(self.name)) } else { Ok(path) }
    }

    pub fn data_directory(&self) -> Result<PathBuf> {
        let (path, allowed) = (self.path_if(true)?, "the path of a directory that is not the root");
        self.check(path.unwrap_or_default(), |path| path.file_name().is_some(), allowed)
    }

    pub fn outside(&self, data: &Path) -> Result<Option<PathBuf>> {
        let is_outside = |path: &Option<PathBuf>| !path.iter().any(|path| path.starts_with(data));
        self.check(self.path()?, is_outside, "a directory outside the data directory")
    }

    pub fn command(&self, is_required: bool) -> Result<String> {
        match self.text("a shell command", |text| Some(text.to_owned()))? {
            None if is_required => Err(required(self.name)),
            command => Ok(command.unwrap_or_default()),
        }
    }

    /// The name of a role or a database.
    pub fn name(&self, default: Option<&str>) -> Result<String> {
        let allowed = format!("1 to {NAME_BYTES_MAX} bytes without control characters");
        let is_valid =
            |text: &str| text.len() <= NAME_BYTES_MAX && !text.contains(char::is_control);
        let name = self.text(&allowed, |text| is_valid(text).then(|| text.to_owned()))?;
        Ok(name.unwrap_or_else(|| default.unwrap_or("postgres").to_owned()))
    }

    pub fn conninfo(&self) -> Result<Conninfo> {
        let allowed = "libpq connection parameters without passwords, such as sslmode=verify-full \
                       sslrootcert=/etc/pgraft/ca.crt";
        let is_public = |info: &Conninfo| SECRETS.iter().all(|secret| info.get(secret).is_none());
        let info = self.text(allowed, |text| Conninfo::parse(text).ok().filter(is_public))?;
        Ok(info.unwrap_or_default().base())
    }

    pub fn host(&self) -> Result<Option<String>> {
        self.text(
            "a host name, an IP address, or the absolute path of a socket directory",
            |text| {
                let is_socket = text.starts_with('/') && !text.contains(char::is_control);
                (is_socket || Address::new(text, 1).is_ok()).then(|| text.to_owned())
            },
        )
    }

    pub fn member(&self) -> Result<Option<Address>> {
        self.text("the host:port of a member's PostgreSQL server", |text| Address::parse(text).ok())
    }

    pub fn bind_address(&self) -> Result<IpAddr> {
        let allowed =
            "an IP address of this host, 0.0.0.0 for all IPv4 addresses, or :: for all addresses";
        Ok(self.text(allowed, |text| text.parse().ok())?.unwrap_or([127, 0, 0, 1].into()))
    }

    pub fn host_names(&self) -> Result<Vec<String>> {
        self.list("host names, separated by commas, without ports", |name| {
            (Address::new(name, 1).is_ok() && !name.contains(':')).then(|| name.to_owned())
        })
    }

    pub fn urls(&self) -> Result<Vec<String>> {
        self.list("URLs such as http://db1:8008, separated by commas", |url| {
            let url = url.trim_end_matches('/');
            let address = url.strip_prefix("http://").or(url.strip_prefix("https://"))?;
            Address::parse(address).ok().map(|_| url.to_owned())
        })
    }

    pub fn copy_methods(&self) -> Result<Vec<CopyMethod>> {
        use CopyMethod::*;
        let allowed = "pgbackrest, barman, incremental, basebackup or absolute paths of programs, \
                       separated by commas";
        let mut methods = self.list(allowed, |name| {
            let known = [Basebackup, Incremental, PgBackRest, Barman].into_iter().find(|method| {
                method.to_string().eq_ignore_ascii_case(name.trim_start_matches("pg_"))
            });
            known.or(name.starts_with('/').then(|| Program(name.into())))
        })?;
        if !methods.contains(&Basebackup) {
            methods.push(Basebackup);
        }
        Ok(methods)
    }
}
