//! Checks this node for what would make a later failover fail: settings, connections to the other
//! servers, replication slots, disk space, certificates. pgraftctl compares the clocks and versions
//! of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use pgraft::cluster::Switch;
use pgraft::cluster::site::NO_WAL;
use pgraft::repair::policy::ServerState;
use pgraft::server::auto_conf;
use pgraft::server::reconciler::SYNCHRONOUS_STANDBY_NAMES;
use pgraft::size;
use pgraft::tls::{self, Identity};
use pgraft::wal_files::{history_of, segment_start};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::{Collector, after_restart, connections, preflight, repairs, rounds, settings};
use crate::act::next_start;
use crate::act::settings::ledger;
use crate::act::start::check_pgraft_files;
use crate::base::api_error::api_error;
use crate::base::clock::unix_ms;
use crate::base::error::{Error, SqlError};
use crate::base::settings::Settings;
use crate::base::threads;
use crate::model::answer::{ApiError, Examination};
use crate::model::checks::LoginFailure;
use crate::model::member::{Member, State};
use crate::model::problem::{Finding, Severity, found, quoted};
use crate::model::reporter::Disk;
use crate::model::settings::Setting;
use crate::observe::page::Page;
use crate::observe::recovery::local_value;
use crate::observe::server::Server;
use crate::observe::sql::{self, Row, Target, first_value, query};
use crate::observe::{
    abandoned, archive, configuration, hidden_edits, tablespaces, unarchived, unloaded,
};
use crate::report::doctor::{of_primary, of_site_leader};
use crate::report::inventory::Inventory;
use crate::report::problems::misleads_restore;
use crate::report::status::Status;

const TIMEOUT: Duration = Duration::from_secs(5);
/// For a check that a server which hangs must not delay.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Less free space is a finding.
const DISK_FREE_MIN: u64 = 1 << 30;
const EXPIRY_DAYS: u64 = 30;
const DAY_SECONDS: u64 = 86_400;

/// Finds problems in the catalogs and statistics of the server.
const SQL: &str = "\
    WITH slots AS (SELECT *, quote_ident(slot_name) name, quote_literal(slot_name) quoted, \
        CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END \
            - restart_lsn kept FROM pg_replication_slots) \
    SELECT 'IdleSlot', name, quoted, pg_size_pretty(kept) FROM slots \
    WHERE NOT active AND kept > 1 << 30 \
    UNION ALL SELECT 'ErrorInRules', line_number::text, error, '' FROM pg_hba_file_rules \
    WHERE error IS NOT NULL \
    UNION ALL SELECT 'ExpiringPassword', quote_ident(rolname), rolvaliduntil::text, '' \
    FROM pg_roles WHERE rolvaliduntil < now() + interval '30 days' AND NOT pg_is_in_recovery() \
        AND (rolname = session_user OR oid IN \
            (SELECT usesysid FROM pg_stat_replication WHERE application_name ~ '^pgraft_')) \
    UNION ALL SELECT 'FenceOff', '', '', '' FROM pg_settings \
    WHERE name = 'pgraft.fence' AND setting = 'off' AND source <> 'user' \
    UNION ALL SELECT CASE current_setting('pgraft.hold_subscriptions', true) \
        WHEN 'on' THEN 'HeldSubscription' ELSE 'IdleSubscription' END, \
        quote_ident(subname), '', '' \
    FROM pg_subscription s WHERE subenabled AND NOT pg_is_in_recovery() AND NOT EXISTS \
        (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND received_lsn IS NOT NULL) \
    UNION ALL SELECT 'SummarizerFails', '', '', '' FROM pg_stat_activity \
    WHERE wait_event = 'WalSummarizerError' \
    UNION ALL SELECT 'StartedWithoutArchive', '', '', '' FROM pg_settings \
    WHERE name = 'restore_command' AND setting = '' AND source = 'command line' \
        AND pg_is_in_recovery() \
    UNION ALL SELECT 'ArchiverFails', last_failed_wal, '', '' FROM pg_stat_archiver \
    WHERE last_failed_time > greatest(last_archived_time, pg_postmaster_start_time()) \
    UNION ALL SELECT 'SlotKeepsRows', name, quoted, '' FROM slots \
    WHERE NOT active AND xmin IS NOT NULL AND NOT synced \
    UNION ALL SELECT 'DelayKeepsRows', '', '', '' \
    WHERE pg_is_in_recovery() AND current_setting('hot_standby_feedback')::bool \
        AND current_setting('recovery_min_apply_delay') <> '0' \
    UNION ALL SELECT 'AwaitedSlot', quote_ident(slot), '', '' \
    FROM regexp_split_to_table(lower(current_setting('synchronized_standby_slots')), '[, \"]') \
        slot \
    WHERE slot !~ '^(pgraft_|$)' AND NOT EXISTS \
        (SELECT FROM slots WHERE slot_name = slot AND (active OR pg_is_in_recovery())) \
    UNION ALL SELECT 'InvalidSlot', name, quoted, invalidation_reason FROM slots \
    WHERE slot_type = 'logical' AND invalidation_reason IS NOT NULL AND NOT pg_is_in_recovery() \
    UNION ALL SELECT 'UnreadySlot', name, '', '' FROM slots \
    WHERE pg_is_in_recovery() AND synced AND temporary \
    UNION ALL SELECT 'PreparedHoldsSlots', quote_literal(gid), quote_ident(database), '' \
    FROM (SELECT * FROM pg_prepared_xacts ORDER BY prepared LIMIT 1) oldest \
    WHERE prepared < now() - interval '10 s' AND NOT pg_is_in_recovery() \
        AND EXISTS (SELECT FROM slots WHERE failover)";

/// The versions of the running server and of the library that it has loaded.
const VERSIONS: &str = "SELECT split_part(current_setting('server_version'), ' ', 1), \
    pgraft_version()";

/// They run side by side.
const CHECKS: [fn(&Collector, &Inventory) -> Vec<Finding>; 10] = [
    loaded_settings,
    next_starts,
    suitability,
    catalogs,
    connections::within_site,
    connections::to_other_site,
    databases,
    next_primary,
    |facts, _| repairs::findings(&facts.daemon, &Server::new(&facts.daemon)),
    wal,
];

pub fn examine(facts: &Collector) -> Examination {
    let other = facts.clone();
    let values = threads::ask("ramd query", move || values(&other));
    let findings = findings(facts, &facts.inventory());
    let values = values.ok().and_then(|it| it.recv().ok()).unwrap_or_default();
    Examination { findings, unix_ms: unix_ms(), ..values }
}

/// What `pgraftctl` compares with the other nodes.
fn values(facts: &Collector) -> Examination {
    Examination {
        versions: versions(facts),
        limits: settings::limits(facts),
        origins_max: origins_max(facts),
        rules: rules(facts),
        revocations: configuration::revocations(
            &facts.daemon.settings,
            &Server::new(&facts.daemon),
        ),
        pgraft: facts.daemon.pgraft_in_force().values(),
        ..Examination::default()
    }
}

fn findings(facts: &Collector, inventory @ Inventory { status, .. }: &Inventory) -> Vec<Finding> {
    // The state of the cluster says that. Meanwhile, the files may be those of another node.
    if status.activity.repair().is_some() {
        return Vec::new();
    }
    let mut all = reported(facts, inventory);
    // Each query would wait for its time limit.
    if status.server_state() == ServerState::Hung {
        all.push(found::Reported("ramd cannot examine the server: it does not respond"));
        return all;
    }
    all.extend(threads::map("ramd query", &CHECKS, |check| check(facts, inventory)).concat());
    let mut known = BTreeSet::new();
    all.retain(|finding| known.insert(finding.problem.clone()));
    all
}

/// What pgraft says about this node.
fn reported(facts: &Collector, Inventory { status, cluster, .. }: &Inventory) -> Vec<Finding> {
    let page = match status.page() {
        Ok(page) => page,
        Err(_) if status.server_state() == ServerState::Stopped => return Vec::new(),
        Err(reason) => return vec![found::Reported(reason)],
    };
    // During a restore, the standbys keep the present data on purpose.
    let is_kept =
        page.view.paused && cluster.member(page.node_id).is_some_and(Member::has_diverged);
    let texts =
        page.problems.of_node.iter().chain(page.problems.of_server.iter().filter(|_| !is_kept));
    let taken_back = ledger(&facts.daemon).problems().into_iter().map(found::TakenBack);
    taken_back.chain(texts.map(found::Reported)).collect()
}

fn unsuitable(error: Error) -> Finding {
    found::Unsuitable(&error, error.hint())
}

/// Where the settings in force are not those in the files or in the log.
fn loaded_settings(
    facts @ Collector { daemon, .. }: &Collector,
    inventory: &Inventory,
) -> Vec<Finding> {
    let own = settings::read(facts).unwrap_or_default();
    let pending = Some(own.pending_restart.join(", ")).filter(|names| !names.is_empty());
    let unloaded = unloaded::files(daemon, TIMEOUT).into_iter();
    (pending.map(found::PendingRestart).into_iter())
        .chain(
            unloaded.map(|file| found::UnloadedFile(format!("{file:?}"), &daemon.pgraft.node_name)),
        )
        .chain(hidden_edits::find(&daemon.settings))
        .chain(own.cluster.iter().filter(|it| it.value.is_some()).filter_map(Setting::difference))
        .chain(hidden_standby_names(facts, inventory))
        .chain(immutable_settings(&daemon.settings.data))
        .collect()
}

/// What would keep pgraft, ramd or the server from starting again.
fn next_starts(facts @ Collector { daemon, .. }: &Collector, _: &Inventory) -> Vec<Finding> {
    let state = &daemon.settings.state;
    let all = [
        check_pgraft_files(daemon).err().map(unsuitable),
        next_start_of_ramd(&daemon.settings),
        next_start::check(daemon, &Server::new(daemon)).err().map(found::NextStartFails),
        (!state.exists()).then(|| found::NoStateDirectory(quoted(state))),
        after_restart::obstacle(facts),
    ];
    all.into_iter().flatten().collect()
}

/// Whether the settings, the disks and the certificates suit a cluster.
fn suitability(
    facts @ Collector { daemon, .. }: &Collector,
    inventory: &Inventory,
) -> Vec<Finding> {
    let (settings, pgraft) = (&daemon.settings, daemon.current_pgraft_conf());
    let warnings = configuration::warnings(settings, &pgraft, &Server::new(daemon));
    let lag = inventory.config().lag_warning();
    (lag.map(|it| found::Unsuitable(it, "Add a unit, as in 16MB.")).into_iter())
        .chain(warnings.unwrap_or_else(|error| vec![unsuitable(error)]))
        .chain(settings_for_slots(facts, &inventory.status))
        .chain(full_file_systems(&settings.data, &pgraft.data_dir, &settings.state))
        .chain(certificates(facts))
        .collect()
}

fn catalogs(facts: &Collector, _: &Inventory) -> Vec<Finding> {
    let Ok(target) = Target::local(&facts.daemon) else { return Vec::new() };
    let mut all = sql::findings(&target, SQL, TIMEOUT).unwrap_or_else(|error| {
        let advice = match error.failure() {
            LoginFailure::Forbidden => {
                "Grant pg_monitor to its role, and the privilege that the error names."
            }
            failure => failure.advice(),
        };
        vec![found::Unexamined(format!("ramd cannot examine the server: {error}"), advice)]
    });
    all.extend(check_extension(facts).err().map(|error| found::NoFunctions(error.message)));
    all
}

/// Fails if the local server says that ramd cannot call the functions of pgraft.
pub fn check_extension(facts: &Collector) -> Result<(), ApiError> {
    check_statement(facts, "SELECT FROM pgraft_status()")
}

/// Fails if a function in `sql` is missing or forbidden. `sql` must be a single statement, and is
/// only explained, not executed.
pub fn check_statement(facts: &Collector, sql: &str) -> Result<(), ApiError> {
    let Ok(target) = Target::local(&facts.daemon) else { return Ok(()) };
    match query(&target, &format!("EXPLAIN {sql}"), CHECK_TIMEOUT) {
        Err(error @ SqlError::Server { .. }) if api_error(&error).reason == "not_set_up" => {
            Err(api_error(&error))
        }
        _ => Ok(()),
    }
}

/// Repeats the regular checks. The state of the cluster has their faults.
fn databases(facts: &Collector, _: &Inventory) -> Vec<Finding> {
    let findings = rounds::repeat(facts).findings.into_iter();
    findings.filter(|it| it.severity < Severity::Fault).collect()
}

/// On the primary or the leader of a standby site: what the next change of the primary would mean.
fn next_primary(
    facts: &Collector,
    inventory @ Inventory { status, .. }: &Inventory,
) -> Vec<Finding> {
    let leads_site = |page: &&Page| page.site.follows() && page.primary_id == page.node_id;
    let site = status.page().ok().filter(leads_site);
    if site.is_none() && status.check_writable().is_err() {
        return Vec::new();
    }
    let mut inventory = inventory.clone();
    facts.ask_nodes(&mut inventory);
    facts.ask_servers(&mut inventory, false);
    let Some(page) = site else { return of_primary(&inventory) };
    facts.ask_other_site(&mut inventory);
    let late = with_undone_commits(page, &facts.daemon.settings.data);
    of_site_leader(&inventory).into_iter().chain(late).collect()
}

/// Whether a restore or a standby would get the WAL that it needs.
fn wal(facts @ Collector { daemon, .. }: &Collector, inventory: &Inventory) -> Vec<Finding> {
    let (server, status) = (Server::new(daemon), &inventory.status);
    let kept = unarchived::directory(&daemon.settings);
    let stopped = status
        .snapshot
        .unarchived_wal
        .as_ref()
        .filter(|_| status.server_state() == ServerState::Stopped);
    let all = [
        archive_for_site(facts, status, &server),
        later_timeline(facts, inventory),
        archive::failure(daemon, &server).map(|status| match status.code() {
            Some(code @ ..126) => found::RestoreFails(code),
            _ => found::NoRestoreProgram(),
        }),
        archive::lacks_end_program(daemon, &server).then(found::NoEndProgram),
        (unarchived::first_needed(&kept).map(|first| found::KeptWal(first, quoted(&kept))))
            .or(stopped.map(found::StoppedUnarchived)),
    ];
    all.into_iter().flatten().chain(removed_wal(facts, inventory).unwrap_or_default()).collect()
}

/// Reports what would keep ramd from starting again. It reads `ramd.conf` only at its start, so an
/// error would otherwise go unnoticed until then.
fn next_start_of_ramd(present: &Settings) -> Option<Finding> {
    let check = || {
        let next = Settings::load(&present.path)?;
        preflight::check_own_files(&next)?;
        preflight::check(&next).map(|_| next)
    };
    let problem = match check() {
        Err(error) => error.to_string(),
        Ok(next)
            if Server::in_directory(&present.data).has_data()
                && !Server::in_directory(&next.data).has_data() =>
        {
            format!("postgresql_data_directory is now {:?}, which has no data", next.data)
        }
        Ok(_) => return None,
    };
    Some(found::RamdWouldNotStart(problem))
}

/// pgraft replaces a file for which it lacks permissions, but cannot do so with an immutable one.
fn immutable_settings(data: &Path) -> Option<Finding> {
    let file = data.join(auto_conf::FILE);
    let error = fs::File::options().append(true).open(&file).err()?;
    (error.raw_os_error() == Some(Errno::EPERM as i32))
        .then(|| found::ImmutableFile(quoted(&file), error))
}

/// At the end of quorum mode or of `max_loss`, pgraft leaves an empty value. A reset is worse:
/// commits would suddenly wait if the names in `postgresql.conf` are those of former standbys.
fn hidden_standby_names(
    facts: &Collector,
    Inventory { cluster, .. }: &Inventory,
) -> Option<Finding> {
    const NAME: &str = SYNCHRONOUS_STANDBY_NAMES;
    let (server, settings) = (&Server::new(&facts.daemon), &facts.daemon.settings);
    if cluster.synchronous_mode || cluster.max_loss_ms.is_some() {
        return None;
    }
    let own = configuration::unaltered_value(settings, server, NAME).ok()?;
    (!own.is_empty() && configuration::value(settings, server, NAME).ok()?.is_empty())
        .then(|| found::HiddenStandbyNames(format!("{own:?}")))
}

/// An interrupted promotion or a test restore may have left one in the archive.
fn later_timeline(
    facts: &Collector,
    Inventory { status, cluster, .. }: &Inventory,
) -> Option<Finding> {
    let info = status.server().ok().filter(|info| !info.in_recovery);
    let timeline = info.filter(|_| status.check_writable().is_ok())?.timeline;
    let later = abandoned::in_archive(&facts.daemon, timeline)?;
    Some(misleads_restore(cluster, later))
}

/// A delayed standby would notice only after its delay that this primary lacks WAL for it.
fn removed_wal(
    facts: &Collector,
    Inventory { status, cluster, .. }: &Inventory,
) -> Option<Vec<Finding>> {
    const OLDEST: &str = "SELECT min(substr(name, 9) COLLATE \"C\") FROM pg_ls_waldir() \
        WHERE name ~ '^[0-9A-F]{24}$' AND current_setting('restore_command') = ''";
    status.page().ok().filter(|page| page.primary_id == page.node_id)?;
    let oldest = local_rows(facts, OLDEST)?.pop()?.pop()??;
    let oldest = segment_start(&oldest, status.server().ok()?.segment_bytes)?;
    let mut members = cluster.members.clone();
    members.retain(|it| it.held_back && it.is_standby() && it.state == State::Running);
    members.retain(|it| it.wal_end.is_some_and(|end| end < oldest));
    members.retain(|it| it.roles.replicate_from.is_none());
    Some(members.into_iter().map(|it| found::RemovedWal(it.name)).collect())
}

/// `None` at once if the local server hangs.
fn local_rows(facts: &Collector, sql: &str) -> Option<Vec<Row>> {
    let answers = facts.monitor.latest().server.state != ServerState::Hung;
    query(&Target::local(&facts.daemon).ok().filter(|_| answers)?, sql, TIMEOUT).ok()
}

fn versions(facts: &Collector) -> BTreeMap<String, Option<String>> {
    let mut row = local_rows(facts, VERSIONS).into_iter().flatten().flatten();
    let mut next = || row.next().flatten();
    let own = Some(env!("CARGO_PKG_VERSION").to_owned());
    [("PostgreSQL".into(), next()), ("pgraft".into(), next()), ("ramd".into(), own)].into()
}

fn origins_max(facts: &Collector) -> Option<(String, String)> {
    // In PostgreSQL 17, `max_replication_slots` also limits the origins.
    const SQL: &str = "SELECT name, setting FROM pg_settings \
        WHERE name IN ('max_active_replication_origins', 'max_replication_slots') \
        AND EXISTS (SELECT FROM pg_replication_origin) ORDER BY name";
    let mut row = local_rows(facts, SQL)?.into_iter().flatten().flatten();
    row.next().zip(row.next())
}

/// Options may have passwords, so they are only a digest.
fn rules(facts: &Collector) -> BTreeMap<String, Option<Vec<String>>> {
    const HBA: &str = "SELECT concat_ws(' ', type, array_to_string(database, ','), \
        array_to_string(user_name, ','), address, netmask, auth_method, \
        '(options ' || left(encode(sha256(textsend(options::text)), 'hex'), 4) || ')') \
        FROM pg_hba_file_rules WHERE error IS NULL ORDER BY rule_number";
    const IDENT: &str = "SELECT concat_ws(' ', map_name, sys_name, pg_username) \
        FROM pg_ident_file_mappings WHERE error IS NULL ORDER BY 1";
    let read = |sql| Some(local_rows(facts, sql)?.into_iter().flatten().flatten().collect());
    [("pg_hba".into(), read(HBA)), ("pg_ident".into(), read(IDENT))].into()
}

/// The servers that may still have commits which a forced promotion of the other site has undone.
fn with_undone_commits(page: &Page, data: &Path) -> Option<Finding> {
    let timeline = |id| page.presence(id).map(|presence| presence.timeline);
    let (end, own) = (page.site.end.filter(|end| *end != NO_WAL)?, timeline(page.node_id)?);
    let has_end = |it: &Switch| it.timeline == end.timeline && it.ends >= end.ends;
    if own == end.timeline || history_of(data, own).iter().any(has_end) {
        return None;
    }
    let late =
        page.members.iter().find(|it| !page.is_witness(it.id) && timeline(it.id) != Some(own))?;
    Some(found::SiteNotFollowedYet(page.name_of(late.id)))
}

/// Any candidate may become the leader of a site that follows only the archive.
fn archive_for_site(facts: &Collector, status: &Status, server: &Server) -> Option<Finding> {
    let page = status.page().ok().filter(|page| page.site.follows() && !page.site.streams)?;
    page.standing(page.node_id).filter(|own| own.roles.is_candidate())?;
    let command = configuration::value(&facts.daemon.settings, server, "restore_command").ok()?;
    command.is_empty().then(found::SiteWithoutArchive)
}

/// Reports a setting that keeps this standby from copying the failover slots of the primary.
fn settings_for_slots(facts: &Collector, status: &Status) -> Option<Finding> {
    // pgraft turns the feedback on if nobody has set it.
    const SQL: &str = "SELECT name || ' = ' || setting FROM pg_settings \
        WHERE (name, setting) = ('wal_level', 'replica') \
          OR (name, setting) = ('hot_standby_feedback', 'off') AND source <> 'default'";
    let page = status.page().ok()?;
    let lacks_slots = page.ready_slots(page.node_id) < page.ready_slots(page.primary_id);
    page.standing(page.node_id).filter(|own| lacks_slots && own.roles.is_candidate())?;
    let setting = local_value(&facts.daemon, SQL).ok().filter(|it| !it.is_empty())?;
    Some(found::NoSlotCopies(setting))
}

/// A full file system stops PostgreSQL, pgraft or ramd. Several directories may share one.
fn full_file_systems(data: &Path, raft: &Path, state: &Path) -> Vec<Finding> {
    let directories = [
        ("the data directory", data.to_owned()),
        ("pg_wal", data.join("pg_wal")),
        ("raft_data_dir", raft.to_owned()),
        ("ramd_state_directory", state.to_owned()),
    ];
    let tablespaces = tablespaces::links(data).into_iter().filter_map(|link| {
        Some((format!("the tablespace with OID {}", link.file_name()?.display()), link))
    });
    let directories = directories.map(|(name, path)| (name.to_owned(), path));
    let mut devices = BTreeSet::new();
    let mut check = |(name, path): (String, PathBuf)| {
        let is_next = devices.insert(fs::metadata(&path).ok()?.dev());
        let disk = Disk::of(&path).filter(|_| is_next)?;
        let is_full = disk.free_bytes < DISK_FREE_MIN || disk.free_bytes < disk.total_bytes / 20;
        is_full.then(|| found::LittleSpace(name, size::format(disk.free_bytes)))
    };
    directories.into_iter().chain(tablespaces).filter_map(&mut check).collect()
}

fn certificates(facts: &Collector) -> Vec<Finding> {
    let raft = &facts.daemon.current_pgraft_conf().security;
    let raft = raft.cert_file.as_deref().zip(raft.key_file.as_deref());
    let http =
        facts.daemon.settings.http_cert.as_deref().zip(facts.daemon.settings.http_key.as_deref());
    let reload = format!("pgraftctl reload {}", facts.daemon.pgraft.node_name);
    let raft = raft.and_then(|files| certificate("pgraft", files, &reload));
    let http = http.and_then(|files| certificate("the API", files, "systemctl reload ramd"));
    raft.into_iter().chain(http).chain(server_certificate(facts, &reload)).collect()
}

/// The key is left alone: it may be encrypted, or have permissions that only PostgreSQL accepts.
fn server_certificate(facts: &Collector, reload: &str) -> Option<Finding> {
    const SQL: &str = "SELECT current_setting('ssl_cert_file') WHERE current_setting('ssl')::bool";
    let file = first_value(query(&Target::local(&facts.daemon).ok()?, SQL, TIMEOUT).ok()?)?;
    let cert = CertificateDer::from_pem_file(facts.daemon.settings.data.join(file)).ok()?;
    expiry("PostgreSQL", tls::not_after(&cert)?, reload)
}

/// `reload` is the command that loads new files.
fn certificate(of: &str, (cert, key): (&Path, &Path), reload: &str) -> Option<Finding> {
    match Identity::load(cert, key) {
        Ok(identity) => expiry(of, identity.not_after()?, reload),
        Err(error) => Some(found::BadCertificate(&error, error.hint())),
    }
}

fn expiry(of: &str, expires: u64, reload: &str) -> Option<Finding> {
    let when = match expires.checked_sub(unix_ms() / 1000).map(|left| left / DAY_SECONDS) {
        Some(EXPIRY_DAYS..) => return None,
        Some(0 | 1) => "expires within 2 days",
        Some(days) => &format!("expires in {days} days"),
        None => "has expired",
    };
    Some(found::ExpiringCertificate(of, when, reload))
}

#[cfg(test)]
#[path = "../../../../tests/net_harness/authority.rs"]
mod authority;

#[cfg(test)]
mod tests {
    use super::authority::Authority;
    use super::*;
    use rcgen::date_time_ymd;
    use std::os::unix::fs::symlink;

    #[test]
    fn each_full_file_system_is_found_once() {
        let data = tempfile::tempdir().unwrap();
        let found = |raft: &str| {
            let found = full_file_systems(data.path(), Path::new(raft), data.path()).into_iter();
            let problems = found.map(|finding| finding.problem);
            // The temporary directory may be full, too.
            problems.filter(|problem| !problem.contains("the data directory")).collect::<Vec<_>>()
        };
        assert!(found("/nonexistent").is_empty());
        // It has no space at all.
        let wal = "the file system of pg_wal has only 0 B left";
        let raft = "the file system of raft_data_dir has only 0 B left";
        assert_eq!(found("/proc"), [raft]);
        symlink("/proc", data.path().join("pg_wal")).unwrap();
        assert_eq!(found("/proc"), [wal]);
        assert_eq!(found("/sys"), [wal, raft]);
        fs::create_dir(data.path().join("pg_tblspc")).unwrap();
        symlink("/sys", data.path().join("pg_tblspc/16384")).unwrap();
        assert!(found("/proc")[1].contains("the tablespace with OID 16384 has only 0 B"));
    }

    #[test]
    fn certificates_that_expire_or_cannot_be_used_are_found() {
        let ca = Authority::new();
        let check = |valid_days: u64| {
            let files = ca.issue(1, |params| {
                let until = Duration::from_secs(unix_ms() / 1000 + valid_days * DAY_SECONDS + 60);
                params.not_after = date_time_ymd(1970, 1, 1) + until;
            });
            certificate("the API", (&files.cert, &files.key), "it").map(|found| found.problem)
        };
        assert_eq!(check(EXPIRY_DAYS), None);
        assert_eq!(check(3).unwrap(), "the certificate of the API expires in 3 days");
        let expired = ca.issue(1, |params| params.not_after = date_time_ymd(2021, 2, 3));
        let problem = |cert: &Path, key: &Path| {
            certificate("pgraft", (cert, key), "it").map(|found| found.problem).unwrap()
        };
        assert_eq!(problem(&expired.cert, &expired.key), "the certificate of pgraft has expired");
        let problem = problem(&expired.cert, Path::new("/nonexistent"));
        assert!(problem.starts_with("could not read file \"/nonexistent\""), "{problem}");
    }
}
