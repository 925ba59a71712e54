//! Converts the stopped primary, and undoes that.
//!
//! `pg_upgrade` begins the WAL on timeline 1. The new server gets a timeline of its own instead, so
//! its files never have the name of an old one, and no history file of the old version is later.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgraft::lsn::Lsn;
use pgraft::repair::upgrade::{Converted, Stage};
use pgraft::{label_file, timeline_history, wal_files};

use super::journal::{Journal, directory};
use super::private::{self, Private};
use super::{CONTROL, OLD_CONTROL, TIMEOUT, bundle, check, layout, refusal, switch};
use crate::act::{control, slots};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{remove, remove_tree, rename};
use crate::observe::control_data;
use crate::observe::server::Server;
use crate::observe::sql::{literal, query, texts};

pub fn run(daemon: &Daemon, journal: &Journal) -> Result<Converted> {
    let Journal { old, new, record, .. } = journal;
    let outlook = record.outlook.as_ref().ok_or_else(|| refusal("the plan is lost", ""))?;
    let (staged, private) = (journal.staged(), Private::new(daemon, journal)?);
    let old_timeline = control_data::read(&Server::new(daemon))?.timeline;
    let stopped = old.data.join(CONTROL).metadata().and_then(|it| it.modified());
    let stopped = stopped.map_err(Error::file("access", &old.data))?;
    // This file keeps the server from starting without pgraft, which writes it again.
    if label_file::is_original(&old.data).is_some() {
        remove(&old.data.join(label_file::NAME))?;
    }
    private.copy_altered(&staged)?;
    private.upgrade(&old.data, &staged)?;

    let (timeline, server) = (outlook.timeline, Server::with_programs(&staged, &new.bin));
    let first_segment = format!("{timeline:08X}{:016X}", 0);
    let reset = private.program(new, "pg_resetwal").args(["-l", &first_segment, "-D"]);
    reset.arg(&staged).output()?;
    let control = control_data::read(&server)?;
    let first_lsn = control.redo_lsn.0 - control.redo_lsn.0 % control.segment_bytes;
    let file =
        |data: &Path, timeline| data.join("pg_wal").join(timeline_history::file_name(timeline));
    let mut history = wal_files::read_history(&file(&old.data, old_timeline)).unwrap_or_default();
    history +=
        &format!("{old_timeline}\t{}\tupgrade to PostgreSQL {}\n", Lsn(first_lsn), new.major);
    let file = file(&staged, timeline);
    for (path, text) in [(&file, &*history), (&wal_files::status_file(&file, "ready"), "")] {
        std::fs::write(path, text).map_err(Error::file("write", path))?;
    }

    // This start also writes the settings to the control file, with which standbys compare theirs.
    create_slots(&private, &staged)?;
    if !control_data::read(&server)?.is_shut_down() {
        return Err(refusal("the new server was not shut down in order", ""));
    }
    let bundle_bytes = bundle::write(daemon, journal, stopped)?;
    Ok(Converted {
        system_identifier: control.system_identifier,
        timeline,
        first_lsn,
        bundle_bytes,
    })
}

/// `pg_upgrade` creates only the logical slots, and those on the WAL that was just replaced.
fn create_slots(private: &Private, staged: &Path) -> Result<()> {
    let running = private.start(&private.journal.new, staged)?;
    let (target, failed) = (&running.target, || Error::query("the new server"));
    let logical = "SELECT database, format('SELECT pg_drop_replication_slot(%L); \
        SELECT pg_create_logical_replication_slot(%1$L, %L, false, %L, %L)', \
        slot_name, plugin, two_phase, failover) FROM pg_replication_slots WHERE plugin IS NOT NULL";
    for [database, sql] in texts(target, logical, TIMEOUT).map_err(failed())? {
        query(&target.clone().with_database(&database), &sql, TIMEOUT).map_err(failed())?;
    }
    let create = |(name, is_reserved): (String, bool)| {
        let name = literal(Some(&name));
        format!(
            "SELECT pg_create_physical_replication_slot({name}, {is_reserved}) WHERE NOT EXISTS \
             (SELECT FROM pg_replication_slots WHERE slot_name = {name});"
        )
    };
    let physical = slots::physical(&private.journal.old.data)?.into_iter().map(create);
    query(target, &(String::from_iter(physical) + "SELECT"), TIMEOUT).map(drop).map_err(failed())
}

/// Leaves the node as it was before the upgrade, except that its server may be down.
pub fn undo(daemon: &Daemon, journal: &Journal) -> Result<()> {
    let (data, staged, scratch) = (&journal.old.data, journal.staged(), check::scratch(journal));
    // The servers that `pg_upgrade` has started outlast it.
    for dir in [data, &staged].into_iter().chain(&scratch) {
        let server = Server::in_directory(dir);
        let Some(postmaster) = server.private_postmaster() else { continue };
        let _ = kill(Pid::from_raw(postmaster.pid), Signal::SIGINT); // it may have ended
        if !control::wait_until(daemon, Duration::MAX, || server.private_postmaster().is_none()) {
            return Err(Error::Exiting);
        }
    }
    let mut new = layout::tablespaces(data, journal.new.major)?;
    new.extend(scratch.into_iter().chain(journal.wal.clone()));
    new.extend([staged, private::sockets(daemon, journal)]);
    new.iter().try_for_each(|dir| remove_tree(dir))?;
    remove(&directory(&daemon.settings).join("schema.sql"))?;
    switch::unstage_configuration(journal)?;
    if journal.stage >= Stage::Converting && !data.join(CONTROL).exists() {
        rename(&data.join(OLD_CONTROL), &data.join(CONTROL))?;
    }
    Ok(())
}
