//! What a node tries before anything stops. Each one starts the new version with its settings and
//! libraries. The primary also runs the real `pg_upgrade` on a copy of the schema, which finds what
//! `pg_upgrade --check` misses, and measures the pause.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Instant;

use pgraft::repair::Control;
use pgraft::repair::upgrade::{Outlook, Part};
use pgraft::{size, text};
use ring::rand::{SystemRandom, generate};

use super::journal::{Journal, beside, directory};
use super::private::Private;
use super::upkeep::Superuser;
use super::{TIMEOUT, record, refusal, switch};
use crate::base::daemon::Daemon;
use crate::base::error::{Error, Result};
use crate::base::files::{remove, remove_tree};
use crate::model::reporter::Disk;
use crate::observe::server::Server;
use crate::observe::sql::{literal, query, texts};
use crate::observe::{archive, configuration, control_data};

/// The time without writes beside that of `pg_upgrade`.
const OTHER_STEPS_MS: u64 = 2000;
/// `pg_upgrade` restores so many large objects in a millisecond.
const LARGE_OBJECTS_PER_MS: u64 = 10;
/// The space for an empty database cluster and its WAL.
const EMPTY_BYTES: u64 = 100 << 20;

/// What keeps `pg_upgrade` from its work on the primary, but is not in the schema, with a hint.
const OBSTACLES: &str = "\
    SELECT format('transaction %L is prepared', gid), 'Commit it, or roll it back.' \
        FROM pg_prepared_xacts \
    UNION ALL SELECT format('database %I accepts no connections', datname), \
        'Allow them, or drop it.' FROM pg_database \
        WHERE datname <> 'template0' AND (NOT datallowconn OR datconnlimit = -2) \
    UNION ALL SELECT format('logical replication slot %I has no consumer', slot_name), \
        'Its changes cannot outlast the upgrade. Start its consumer, or drop it.' \
        FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary AND NOT active \
    UNION ALL SELECT format('WAL segment %s cannot be archived', last_failed_wal), \
        'The new version cannot archive the old WAL. Repair archive_command.' \
        FROM pg_stat_archiver \
        WHERE last_failed_time > greatest(last_archived_time, pg_postmaster_start_time())";

/// What does not outlast the upgrade on this server.
const NOTES: &str = "\
    SELECT format('the consumer of physical slot %I needs a new base backup', slot_name) \
        FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary \
        AND slot_name !~ '^pgraft_' AND NOT pg_is_in_recovery() \
    UNION ALL SELECT 'the times of earlier commits are not kept' \
        WHERE current_setting('track_commit_timestamp')::bool AND NOT pg_is_in_recovery()";

/// What a database needs of the new version: the kind of each row, and its value.
const NEEDS: &str = "\
    SELECT 'extension', extname::text FROM pg_extension \
    UNION SELECT 'library', probin FROM pg_proc WHERE prolang = 13 AND oid >= 16384 \
    UNION SELECT 'library', plugin FROM pg_replication_slots WHERE plugin IS NOT NULL \
    UNION SELECT 'copying', srrelid::regclass::text FROM pg_subscription_rel \
        WHERE srsubstate NOT IN ('i', 'r') \
    UNION SELECT 'objects', count(*)::text FROM pg_largeobject_metadata \
    UNION SELECT 'bytes', sum(pg_total_relation_size(oid))::text FROM pg_class \
        WHERE relkind = 'r' AND oid < 16384 AND relname <> 'pg_largeobject'";

const VERSION: &str = "SELECT default_version FROM pg_available_extensions WHERE name = 'pgraft'";

/// The two data directories of the rehearsal.
pub fn scratch(journal: &Journal) -> [PathBuf; 2] {
    ["rehearsal-old", "rehearsal-new"].map(|suffix| beside(&journal.old.data, suffix))
}

/// Leaves an empty data directory of the new version on the primary.
pub fn run(daemon: &Daemon, journal: &mut Journal) -> Result<(Option<Outlook>, Vec<String>)> {
    if !daemon.settings.stand_in {
        let hint = "Turn it on in ramd.conf: the nodes must vote while all servers are down.";
        return Err(refusal("stand_in_enabled is off", hint));
    }
    let (server, superuser) = (Server::new(daemon), Superuser::log_in(daemon)?);
    journal.superuser.clone_from(&superuser.name);
    let is_primary = journal.record.node_with(Part::Primary) == Some(daemon.pgraft.node_id.get());
    if is_primary && let Some([message, hint]) = superuser.texts("", OBSTACLES)?.pop() {
        return Err(refusal(message, &hint));
    }
    let mut needs = Vec::new();
    for database in superuser.databases()? {
        needs.extend(superuser.texts::<2>(&database, NEEDS)?);
    }
    let of = |kind| needs.iter().filter(move |it| it[0] == kind).map(|it| it[1].as_str());
    let sum = |kind| of(kind).filter_map(|it| it.parse::<u64>().ok()).sum::<u64>();
    if let Some(table) = of("copying").next() {
        return Err(refusal(format!("a subscription is copying table {table}"), "Wait for that."));
    }
    // The new catalogs, their WAL, and the two clusters of the rehearsal.
    check_space(
        &journal.old.data,
        (EMPTY_BYTES + 2 * sum("bytes")) * if is_primary { 3 } else { 1 },
    )?;
    check_space(&daemon.settings.state, 2 * sum("bytes"))?;
    switch::stage_configuration(journal).and_then(|()| switch::unstage_configuration(journal))?;

    let (private, control) = (Private::new(daemon, journal)?, control_data::read(&server)?);
    let staged = journal.staged();
    private.initdb(
        &journal.new,
        &staged,
        journal.wal.as_deref().filter(|_| is_primary),
        &control,
    )?;
    let version = superuser.texts::<1>("", VERSION)?;
    try_libraries(&private, of("extension").collect(), of("library").collect(), version)?;
    let notes = superuser.texts::<1>("", NOTES)?.concat();
    if !is_primary {
        return remove_tree(&staged).map(|()| (None, notes));
    }
    let rehearsed_ms = rehearse(daemon, &private, &superuser, &control)?;
    let known = record::last_timeline(daemon)?.max(control.position().timeline);
    let last =
        archive::later_timelines(daemon, &server, known).last().map_or(known, |it| it.timeline);
    let key = generate::<[u8; 32]>(&SystemRandom::new());
    let key = key.map_err(|_| refusal("the system has no random numbers", ""))?;
    let outlook = Outlook {
        pause_ms: rehearsed_ms + OTHER_STEPS_MS + sum("objects") / LARGE_OBJECTS_PER_MS,
        // The restore of an old backup ends its search for timelines at the gap.
        timeline: last + 2,
        has_archive: configuration::value(&daemon.settings, &server, "archive_mode")? != "off",
        key: text::hex(&key.expose()),
    };
    Ok((Some(outlook), notes))
}

fn check_space(path: &Path, bytes: u64) -> Result<()> {
    match Disk::of(path).filter(|disk| disk.total_bytes > 0 && disk.free_bytes < bytes) {
        None => Ok(()),
        Some(disk) => {
            let [free, needed] = [disk.free_bytes, bytes].map(size::format);
            let message =
                format!("the file system of {path:?} has {free} free, but needs {needed}");
            Err(refusal(message, "Free some space."))
        }
    }
}

/// Starts the new version, and loads the libraries. `version` is that of pgraft on the old server.
fn try_libraries(
    private: &Private,
    extensions: BTreeSet<&str>,
    libraries: BTreeSet<&str>,
    version: Vec<[String; 1]>,
) -> Result<()> {
    let new = &private.journal.new;
    let running = private.start(new, &private.journal.staged())?;
    let (target, major) = (&running.target, new.major);
    let ask = |sql| texts::<1>(target, sql, TIMEOUT).map_err(Error::query("the new version"));
    let available = ask("SELECT name FROM pg_available_extensions")?.concat();
    let install = |what: &str| format!("Install {what} for PostgreSQL {major}.");
    if let Some(name) = extensions.iter().find(|it| !available.iter().any(|name| name == *it)) {
        return Err(refusal(
            format!("PostgreSQL {major} lacks extension \"{name}\""),
            &install("it"),
        ));
    } else if ask(VERSION)? != version {
        let message = format!("PostgreSQL {major} has another version of pgraft");
        return Err(refusal(message, &install(&format!("pgraft {}", version.concat().concat()))));
    }
    for library in libraries {
        query(target, &format!("LOAD {}", literal(Some(library))), TIMEOUT).map_err(|error| {
            refusal(format!("PostgreSQL {major} cannot load a library: {error}"), &install("it"))
        })?;
    }
    Ok(())
}

/// Returns the time of `pg_upgrade` for the schema.
fn rehearse(
    daemon: &Daemon,
    private: &Private,
    source: &Superuser,
    control: &Control,
) -> Result<u64> {
    let Journal { old, new, .. } = private.journal;
    let (dirs, dump) = (scratch(private.journal), directory(&daemon.settings).join("schema.sql"));
    (private.program(old, "pg_dumpall").args(source.login()))
        .args(["--schema-only", "--no-tablespaces", "--no-subscriptions", "--no-role-passwords"])
        .args(["--no-sync", "--lock-wait-timeout=60s", "-f"])
        .arg(&dump)
        .run(daemon)?;
    private.initdb(old, &dirs[0], None, control)?;
    let running = private.start(old, &dirs[0])?;
    // Some statements fail, such as the one that creates the superuser.
    let restore =
        private.program(old, "psql").args(private.login()).args(["-Xq", "postgres", "-f"]);
    restore.arg(&dump).run(daemon).and(remove(&dump))?;
    drop(running);
    private.initdb(new, &dirs[1], None, control)?;
    let began = Instant::now();
    private.upgrade(&dirs[0], &dirs[1])?;
    let ms = began.elapsed().as_millis() as u64;
    dirs.iter().try_for_each(|dir| remove_tree(dir)).map(|()| ms)
}
