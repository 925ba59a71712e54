//! Configures a data directory as a standby: `standby.signal`, `primary_conninfo`, and
//! `primary_slot_name`. pgraft keeps these settings up to date, but only once recovery is
//! consistent, which may need WAL from the primary.

use std::fs;
use std::path::Path;

use pgraft::cluster::Address;
use pgraft::cluster::site::SITE_SLOT;
use pgraft::config::Config;
use pgraft::conninfo::{Conninfo, SECRETS};
use pgraft::repair::Primary;
use pgraft::server::auto_conf::{self, FILE as AUTO_CONF};
use pgraft::server::standby_name;

use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{remove, replace, sync_dir};
use crate::base::settings::Settings;
use crate::observe::server::Server;
use crate::observe::{configuration, primary};

const CONNINFO: &str = "primary_conninfo";
const SLOT: &str = "primary_slot_name";
/// pgraft saves `primary_conninfo` here when it clears the setting.
const SAVED_CONNINFO: &str = "pgraft.conninfo";
pub const SAVED_RESTORE_COMMAND: &str = "pgraft.restore_command";
pub const RESTORE_COMMAND: &str = "restore_command";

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
    let path = dir.join(AUTO_CONF);
    let text = without_target(dir);
    let conninfo = base_conninfo(daemon, dir)?.to(&primary.address, &name).to_string();
    let mut text = auto_conf::set(&text, CONNINFO, &conninfo);
    text = auto_conf::set(&text, SLOT, slot);
    for (name, value) in more {
        text = auto_conf::set(&text, name, value);
    }
    replace(&path, &text)?;
    replace(&dir.join("standby.signal"), "")?;
    remove(&dir.join("recovery.signal"))?;
    sync_dir(dir)
}

/// Makes the stopped primary a standby that follows no server yet.
pub fn demote(daemon: &Daemon) -> Result<()> {
    let dir = &daemon.settings.data;
    replace(&dir.join(SAVED_CONNINFO), &base_conninfo(daemon, dir)?.to_string())?;
    replace(&dir.join(AUTO_CONF), &auto_conf::set(&without_target(dir), CONNINFO, ""))?;
    replace(&dir.join("standby.signal"), "")
}

/// The text of `postgresql.auto.conf`. A restore to an earlier time leaves a recovery target there,
/// at which a standby would stop again.
fn without_target(dir: &Path) -> String {
    let text = fs::read_to_string(dir.join(AUTO_CONF)).unwrap_or_default();
    auto_conf::remove(&text, |name| name.starts_with("recovery_target"))
}

/// `restore_command` in the `postgresql.auto.conf` of `dir`.
pub fn altered_restore_command(dir: &Path) -> Option<String> {
    auto_conf::get(&fs::read_to_string(dir.join(AUTO_CONF)).ok()?, RESTORE_COMMAND)
}

/// Turns `restore_command` on in `dir` if pgraft has turned it off, because recovery may need it
/// before pgraft runs. Returns whether there is one.
pub fn enable_restore(daemon: &Daemon, server: &Server, dir: &Path) -> Result<bool> {
    if let Ok(saved) = fs::read_to_string(dir.join(SAVED_RESTORE_COMMAND))
        && altered_restore_command(dir).as_deref() == Some("")
    {
        let path = dir.join(AUTO_CONF);
        let text = fs::read_to_string(&path).map_err(Error::file("read", &path))?;
        replace(
            &path,
            &match saved.is_empty() {
                true => auto_conf::remove(&text, |name| name == RESTORE_COMMAND),
                false => auto_conf::set(&text, RESTORE_COMMAND, &saved),
            },
        )?;
    }
    Ok(has_restore_command(daemon, server, dir))
}

/// Whether the configuration in `dir` has a `restore_command`, even if pgraft has turned it off.
pub fn has_restore_command(daemon: &Daemon, server: &Server, dir: &Path) -> bool {
    let settings = Settings { data: dir.to_owned(), ..Settings::clone(&daemon.settings) };
    dir.join(SAVED_RESTORE_COMMAND).exists()
        || configuration::value(&settings, server, RESTORE_COMMAND)
            .is_ok_and(|command| !command.is_empty())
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
    let conninfo = base_conninfo(daemon, dir)?.to(address, "ramd");
    let password = conninfo.get("password").map(str::to_owned);
    Ok(CopySource { conninfo: conninfo.without(&SECRETS).to_string(), password })
}

/// `pg_rewind` uses the connection of ramd, because it needs the rights to read files.
pub fn rewind_conninfo(daemon: &Daemon, dir: &Path, address: &Address) -> Result<String> {
    Ok(daemon.settings.own(base_conninfo(daemon, dir)?).to(address, "ramd").to_string())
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
fn base_conninfo(daemon: &Daemon, dir: &Path) -> Result<Conninfo> {
    let parse = |text: &str, origin: &'static str| {
        let conninfo = Conninfo::parse(text).map(|conninfo| conninfo.base());
        conninfo.map_err(|error| Error::Conninfo { origin, error })
    };
    let pgraft = daemon.current_pgraft_conf();
    if !pgraft.replication_conninfo.is_empty() {
        return parse(&pgraft.replication_conninfo, "replication_conninfo in pgraft.conf");
    }
    let text = fs::read_to_string(dir.join(AUTO_CONF)).unwrap_or_default();
    let saved = || fs::read_to_string(dir.join(SAVED_CONNINFO)).unwrap_or_default();
    let previous = auto_conf::get(&text, CONNINFO).filter(|text| !text.is_empty());
    let previous = previous.unwrap_or_else(saved);
    let previous = parse(previous.trim_end(), "the previous primary_conninfo")?;
    if !previous.is_empty() {
        return Ok(previous);
    }
    let own = daemon.settings.own(Conninfo::default()).without(&["dbname"]);
    Ok(own.with("user", &daemon.settings.replication_user))
}
