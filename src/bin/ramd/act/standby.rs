//! Configures a data directory as a standby: `standby.signal`, `primary_conninfo`, and
//! `primary_slot_name`. pgraft keeps these settings up to date, but only once recovery is
//! consistent, which may need WAL from the primary.

use std::path::Path;

use pgraft::archive::closed;
use pgraft::cluster::Address;
use pgraft::cluster::site::SITE_SLOT;
use pgraft::config::Config;
use pgraft::conninfo::{Conninfo, SECRETS};
use pgraft::repair::Primary;
use pgraft::server::auto_conf::{self, FILE as AUTO_CONF};
use pgraft::server::standby_name;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{read, read_text, remove, replace, sync_dir};
use crate::base::settings::Settings;
use crate::observe::server::Server;
use crate::observe::{configuration, primary};

const CONNINFO: &str = "primary_conninfo";
const SLOT: &str = "primary_slot_name";
/// pgraft saves `primary_conninfo` here when it clears the setting.
const SAVED_CONNINFO: &str = "pgraft.conninfo";
pub const RESTORE_COMMAND: &str = "restore_command";
/// The recovery targets, each with the value that sets none.
const TARGETS: [(&str, &str); 6] = [
    ("recovery_target", ""),
    ("recovery_target_lsn", ""),
    ("recovery_target_name", ""),
    ("recovery_target_time", ""),
    ("recovery_target_xid", ""),
    ("recovery_target_timeline", "latest"),
];

/// Makes `dir`, on which no server runs, the data directory of a standby of `primary`. `more` has
/// further settings for `postgresql.auto.conf`.
pub fn configure(
    daemon: &Daemon,
    dir: &Path,
    primary: &Primary,
    more: &[(&str, String)],
) -> Result<()> {
    // The other site has members with the same numbers.
    let name = if primary.site.is_some() {
        SITE_SLOT.to_owned()
    } else {
        standby_name(daemon.pgraft.node_id)
    };
    let sql = format!("SELECT 1 FROM pg_replication_slots WHERE slot_name = '{name}'");
    let slots = drop_lost_slot(daemon, primary).and_then(|()| primary::rows(daemon, primary, &sql));
    let slot = match slots.map(|slots| !slots.is_empty()) {
        _ if primary.site.is_some() => "",
        Ok(true) => name.as_str(),
        // pgraft sets the name when it has created the slot.
        Ok(false) => "",
        Err(error) => {
            log::warn!("could not check the replication slots of the primary: {error}");
            &name
        }
    };
    let mut conninfo = base_conninfo(daemon, dir)?;
    // Otherwise the first attempt to copy the failover slots fails, and the next is 10 s later.
    if conninfo.get("dbname").is_none() && setting(daemon, dir, "wal_level") == "logical" {
        conninfo = conninfo.with("dbname", "postgres");
    }
    let conninfo = daemon.protection().apply(conninfo.to(&primary.address, &name)).to_string();
    let values = [(CONNINFO, conninfo), (SLOT, slot.to_owned())].into_iter().chain(more.to_vec());
    alter(dir, values.map(|(name, value)| (name, Some(value))))?;
    remove_target(daemon, dir)?;
    replace(&dir.join("standby.signal"), "")?;
    remove(&dir.join("recovery.signal"))?;
    sync_dir(dir)
}

/// A value in the configuration of `dir`; empty if that cannot be read.
fn setting(daemon: &Daemon, dir: &Path, name: &str) -> String {
    let settings = Settings { data: dir.to_owned(), ..Settings::clone(&daemon.settings) };
    configuration::value(&settings, &Server::new(daemon), name).unwrap_or_default()
}

/// Makes the stopped primary a standby that follows no server yet.
pub fn demote(daemon: &Daemon) -> Result<()> {
    let dir = &daemon.settings.data;
    replace(&dir.join(SAVED_CONNINFO), base_conninfo(daemon, dir)?.to_string())?;
    alter(dir, [(CONNINFO, Some(String::new()))])?;
    remove_target(daemon, dir)?;
    replace(&dir.join("standby.signal"), "")
}

/// Changes `postgresql.auto.conf`. Its other lines may have any encoding.
pub fn alter<'a>(
    dir: &Path,
    values: impl IntoIterator<Item = (&'a str, Option<String>)>,
) -> Result<()> {
    let changes = values.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let path = dir.join(AUTO_CONF);
    replace(&path, auto_conf::changed(&read(&path)?.unwrap_or_default(), &changes))
}

/// A value in `postgresql.auto.conf`.
pub fn altered(dir: &Path, name: &str) -> Result<Option<String>> {
    let bytes = read(&dir.join(AUTO_CONF))?.unwrap_or_default();
    Ok(auto_conf::get(&String::from_utf8_lossy(&bytes), name))
}

/// Whether [`configure`] or pgraft has directed the standby in `dir` to this primary.
pub fn connects_to(dir: &Path, primary: &Primary) -> Result<bool> {
    let own = Conninfo::parse(&altered(dir, CONNINFO)?.unwrap_or_default()).unwrap_or_default();
    let wanted = own.to(&primary.address, "");
    Ok(["host", "port"].iter().all(|keyword| own.get(keyword) == wanted.get(keyword)))
}

/// A restore to an earlier time leaves a recovery target, at which a standby would stop again.
fn remove_target(daemon: &Daemon, dir: &Path) -> Result<()> {
    let others = ["recovery_target_action", "recovery_target_inclusive"];
    alter(dir, TARGETS.map(|(name, _)| name).into_iter().chain(others).map(|name| (name, None)))?;
    // Only a target that is set is overridden, because PostgreSQL refuses two kinds of targets.
    let settings = Settings { data: dir.to_owned(), ..Settings::clone(&daemon.settings) };
    let values = configuration::values(&settings, &Server::new(daemon), TARGETS.map(|it| it.0));
    // If the files have an error, the start fails, and PostgreSQL says why.
    let set = TARGETS
        .into_iter()
        .zip(values)
        .filter(|((_, none), value)| value.as_ref().is_ok_and(|value| value != none));
    alter(dir, set.map(|((name, none), _)| (name, Some(none.into()))))
}

/// Opens the gate to the archive in `dir`, because recovery may need it before pgraft runs. Returns
/// whether there is a `restore_command`.
pub fn enable_restore(daemon: &Daemon, dir: &Path) -> Result<bool> {
    closed::convert(dir).map_err(Error::file("write", dir))?;
    remove(&dir.join(closed::FILE))?;
    Ok(has_restore_command(daemon, dir))
}

/// Whether the configuration in `dir` has a `restore_command`.
pub fn has_restore_command(daemon: &Daemon, dir: &Path) -> bool {
    !setting(daemon, dir, RESTORE_COMMAND).is_empty()
}

/// Drops this node's slot on the primary if it has lost WAL, so that pgraft creates a new one. The
/// standby could not use WAL that is still there otherwise.
pub fn drop_lost_slot(daemon: &Daemon, primary: &Primary) -> Result<()> {
    if primary.site.is_some() {
        return Ok(());
    }
    let name = standby_name(daemon.pgraft.node_id);
    let sql = format!(
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
         WHERE slot_name = '{name}' AND wal_status = 'lost' AND NOT active"
    );
    primary::rows(daemon, primary, &sql).map(drop)
}

/// The connection of `pg_basebackup`.
pub struct CopySource {
    /// Without secrets, because all users can read arguments.
    pub conninfo: String,
    pub password: Option<String>,
}

/// The copy uses the standby's connection with another `application_name`, because PostgreSQL would
/// count the copy as a synchronous standby otherwise.
pub fn copy_source(daemon: &Daemon, dir: &Path, address: &Address) -> Result<CopySource> {
    let conninfo = daemon.protection().apply(base_conninfo(daemon, dir)?.to(address, "ramd"));
    let password = conninfo.get("password").map(str::to_owned);
    Ok(CopySource { conninfo: conninfo.without(&SECRETS).to_string(), password })
}

/// `pg_rewind` uses the connection of ramd, because it needs the rights to read files.
pub fn rewind_conninfo(daemon: &Daemon, dir: &Path, address: &Address) -> Result<String> {
    let conninfo = daemon.settings.own(base_conninfo(daemon, dir)?).to(address, "ramd");
    let conninfo = daemon.protection().apply(conninfo);
    // pg_rewind is idle while it reads the local WAL. It turns the other timeouts off itself.
    let options = format!("{} -c idle_session_timeout=0", conninfo.get("options").unwrap_or(""));
    Ok(conninfo.with("options", options.trim()).to_string())
}

/// Checks that `replication_conninfo` can be passed to `pg_basebackup` without revealing secrets.
pub fn check_conninfo(settings: &Settings, pgraft: &Config) -> Result<()> {
    // A value that cannot be parsed is reported when it is needed, as in pgraft.
    let conninfo = Conninfo::parse(&pgraft.replication_conninfo).unwrap_or_default();
    let mut secrets = SECRETS.into_iter().filter(|keyword| *keyword != "password");
    match secrets.find(|keyword| conninfo.get(keyword).is_some()) {
        None => Ok(()),
        Some(keyword) => {
            let pgraft_conf = settings.pgraft_config.clone();
            Err(Error::SecretInConninfo { pgraft_conf, keyword })
        }
    }
}

/// The parameters of this node's standby connection, without the address: from `pgraft.conf`, else
/// from the previous `primary_conninfo` in `dir`, else from `ramd.conf`.
pub fn base_conninfo(daemon: &Daemon, dir: &Path) -> Result<Conninfo> {
    let parse = |text: &str, origin: &'static str| {
        let conninfo = Conninfo::parse(text).map(|conninfo| conninfo.base());
        conninfo.map_err(|error| Error::Conninfo { origin, error })
    };
    let pgraft = daemon.current_pgraft_conf();
    if !pgraft.replication_conninfo.is_empty() {
        return parse(&pgraft.replication_conninfo, "replication_conninfo in pgraft.conf");
    }
    let previous = match altered(dir, CONNINFO)?.filter(|text| !text.is_empty()) {
        Some(previous) => previous,
        None => read_text(&dir.join(SAVED_CONNINFO))?.unwrap_or_default(),
    };
    let previous = parse(previous.trim_end(), "the previous primary_conninfo")?;
    if !previous.is_empty() {
        return Ok(previous);
    }
    let own = daemon.settings.own(Conninfo::default()).without(&["dbname"]);
    Ok(own.with("user", &daemon.settings.replication_user))
}
