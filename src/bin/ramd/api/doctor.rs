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
use pgraft::server::ledger::TAKEN_BACK;
use pgraft::server::reconciler::SYNCHRONOUS_STANDBY_NAMES;
use pgraft::server::{DIVERGED, auto_conf};
use pgraft::size;
use pgraft::tls::{self, Identity};
use pgraft::wal_files::{history_of, segment_start};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::changes::check_extension;
use super::connections::{self, advice_on_login};
use super::{Api, after_restart, forecast, preflight, repairs, settings};
use crate::act::control::check_pgraft_files;
use crate::base::clock::unix_ms;
use crate::base::error::SqlError;
use crate::base::settings::Settings;
use crate::model::answer::Examination;
use crate::model::finding::Finding;
use crate::model::member::{Member, State};
use crate::model::reporter::Disk;
use crate::model::settings::{Limits, Setting};
use crate::observe::page::Page;
use crate::observe::recovery::local_value;
use crate::observe::server::Server;
use crate::observe::sql::{Row, Target, first_value, query};
use crate::observe::{
    abandoned, archive, configuration, hidden_edits, next_start, tablespaces, unarchived, unloaded,
};
use crate::report::cluster::COMMITS_WAIT;
use crate::report::findings::misleads_restore;
use crate::report::forecast::{
    MORE_CONFIRMERS, NAMED_ADVICE, Severity, of as consequences, without_primary,
};
use crate::report::status::Status;
use crate::report::successor::{none_by_roles, obstacle};

pub const TIMEOUT: Duration = Duration::from_secs(5);
/// Less free space is a finding.
const DISK_FREE_MIN: u64 = 1 << 30;
const NO_PRIVILEGE: &str = "42501";
const EXPIRY_DAYS: u64 = 30;
const DAY_SECONDS: u64 = 86_400;

/// Finds problems in the catalogs and statistics of the server. Each row has a problem and advice.
const SQL: &str = "\
    SELECT format('replication slot %I is not in use and keeps %s of WAL', slot_name, \
        pg_size_pretty(pg_wal_lsn_diff(lsn, restart_lsn))), \
      format('Start the standby or the program that uses it, or run SELECT \
        pg_drop_replication_slot(%L).', slot_name) \
    FROM pg_replication_slots, \
      (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
        ELSE pg_current_wal_lsn() END AS lsn) s \
    WHERE NOT active AND pg_wal_lsn_diff(lsn, restart_lsn) > 1 << 30 \
    UNION ALL \
    SELECT format('line %s of pg_hba.conf has an error: %s', line_number, error), \
      'Correct the line, and run pgraftctl reload --all.' \
    FROM pg_hba_file_rules WHERE error IS NOT NULL \
    UNION ALL \
    SELECT format('the password of role %I is valid only until %s, and a failover needs it', \
        rolname, rolvaliduntil), \
      format('Run ALTER ROLE %I VALID UNTIL ''infinity''.', rolname) \
    FROM pg_roles WHERE rolvaliduntil < now() + interval '30 days' AND NOT pg_is_in_recovery() \
      AND (rolname = session_user \
        OR oid IN (SELECT usesysid FROM pg_stat_replication WHERE application_name ~ '^pgraft_')) \
    UNION ALL \
    SELECT 'pgraft.fence is off for all sessions, so a former primary would accept writes', \
      'Remove the setting.' \
    FROM pg_settings WHERE name = 'pgraft.fence' AND setting = 'off' AND source <> 'user' \
    UNION ALL \
    SELECT format('subscription %I receives no changes', subname), \
      CASE current_setting('pgraft.hold_subscriptions', true) WHEN 'on' THEN \
        'Unless another site runs it, run pgraftctl config unset pgraft.hold_subscriptions, or \
         reset that setting by ALTER SYSTEM.' \
      ELSE 'See the log of the server, and max_logical_replication_workers.' END \
    FROM pg_subscription s WHERE subenabled AND NOT pg_is_in_recovery() AND NOT EXISTS \
      (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND received_lsn IS NOT NULL) \
    UNION ALL \
    SELECT 'the WAL summarizer fails, so the server keeps all WAL and may fail in a promotion', \
      'See the log of the server, or turn summarize_wal off.' \
    FROM pg_stat_activity WHERE wait_event = 'WalSummarizerError' \
    UNION ALL \
    SELECT 'this server was started without restore_command, so it gets no WAL from the archive', \
      'Restart it. If that does not help, the archive has a conflicting timeline: run \
       pgraftctl switchover, take a new base backup, and restart this server again.' \
    FROM pg_settings WHERE name = 'restore_command' AND setting = '' AND source = 'command line' \
      AND pg_is_in_recovery() \
    UNION ALL \
    SELECT format('the server cannot archive %s', last_failed_wal), 'See the log of the server.' \
    FROM pg_stat_archiver \
    WHERE last_failed_time > greatest(last_archived_time, pg_postmaster_start_time()) \
    UNION ALL \
    SELECT format('replication slot %I is not in use and keeps VACUUM from removing dead rows', \
        slot_name), \
      format('Start the standby that uses it. If that takes long, run SELECT \
        pg_drop_replication_slot(%L); the standby may then need a new copy.', slot_name) \
    FROM pg_replication_slots WHERE NOT active AND xmin IS NOT NULL AND NOT synced \
    UNION ALL \
    SELECT 'this delayed standby keeps VACUUM on the primary from removing dead rows', \
      'Run pgraftctl config set hot_standby_feedback=off with --node for it.' \
    WHERE pg_is_in_recovery() AND current_setting('hot_standby_feedback')::bool \
      AND current_setting('recovery_min_apply_delay') <> '0' \
    UNION ALL \
    SELECT format('on a primary, failover slots wait for slot %I, which is missing or idle', \
        name), \
      'Start its client, or remove it from synchronized_standby_slots with ALTER SYSTEM.' \
    FROM regexp_split_to_table(lower(current_setting('synchronized_standby_slots')), '[, \"]') \
      name \
    WHERE name !~ '^(pgraft_|$)' AND NOT EXISTS (SELECT FROM pg_replication_slots \
      WHERE slot_name = name AND (active OR pg_is_in_recovery())) \
    UNION ALL \
    SELECT format('logical slot %I is invalid (%s)', slot_name, invalidation_reason), \
      format('Run SELECT pg_drop_replication_slot(%L), and set its consumer up again.', slot_name) \
    FROM pg_replication_slots \
    WHERE slot_type = 'logical' AND invalidation_reason IS NOT NULL AND NOT pg_is_in_recovery() \
    UNION ALL \
    SELECT format('a failover would lose logical slot %I', slot_name), \
      'This standby lacks older WAL of the slot. Start its consumer, and let it catch up.' \
    FROM pg_replication_slots WHERE pg_is_in_recovery() AND synced AND temporary \
    UNION ALL \
    SELECT format('prepared transaction %L keeps new copies of failover slots from getting ready', \
        gid), \
      format('Run COMMIT PREPARED or ROLLBACK PREPARED for it in database %I.', database) \
    FROM (SELECT * FROM pg_prepared_xacts ORDER BY prepared LIMIT 1) oldest \
    WHERE prepared < now() - interval '10 s' AND NOT pg_is_in_recovery() \
      AND EXISTS (SELECT FROM pg_replication_slots WHERE failover)";

/// The versions of the running server and of the library that it has loaded.
const VERSIONS: &str = "SELECT split_part(current_setting('server_version'), ' ', 1), \
    pgraft_version()";

pub fn examine(api: &Api) -> Examination {
    Examination {
        findings: findings(api),
        versions: versions(api),
        limits: limits(api),
        origins_max: origins_max(api),
        rules: rules(api),
        revocations: configuration::revocations(&api.daemon.settings, &Server::new(&api.daemon)),
        pgraft: api.daemon.pgraft_in_force().values(),
        unix_ms: unix_ms(),
    }
}

fn findings(api: &Api) -> Vec<Finding> {
    let status = Status::now(api);
    let daemon = &api.daemon;
    let server = Server::new(daemon);
    let mut found = Vec::new();
    // The state of the cluster says that. Meanwhile, the files may be those of another node.
    if status.activity.repair().is_some() {
        return found;
    }
    const LOGS: &str = "See the logs of PostgreSQL and ramd.";
    const UNSET: &str = "Run pgraftctl config unset for it, or set another value.";
    match status.page() {
        Ok(page) => {
            let problems = page.problems.of_node.iter().chain(&page.problems.of_server);
            // During a restore, the standbys keep the present data on purpose.
            let problems = problems.filter(|problem| !(page.view.paused && *problem == DIVERGED));
            let hint = |problem: &str| if problem.contains(TAKEN_BACK) { UNSET } else { LOGS };
            found.extend(problems.map(|problem| Finding::new(problem, hint(problem))));
        }
        Err(_) if status.server_state() == ServerState::Stopped => {}
        Err(reason) => found.push(Finding::new(reason.to_string(), LOGS)),
    }
    // Each query would wait for its time limit.
    if status.server_state() == ServerState::Hung {
        found.push(Finding::new("ramd cannot examine the server: it does not respond", LOGS));
        return found;
    }
    let own = settings::read(api).unwrap_or_default();
    if !own.pending_restart.is_empty() {
        let problem =
            format!("changed settings need a restart: {}", own.pending_restart.join(", "));
        found.push(Finding::new(problem, "Run pgraftctl restart --pending."));
    }
    found.extend(unloaded::files(daemon, TIMEOUT).into_iter().map(|file| {
        let problem = format!("{file:?} has changed, and would take effect in a failover");
        let name = &daemon.pgraft.node_name;
        Finding::new(problem, format!("Run pgraftctl reload {name}, and the doctor once more."))
    }));
    found.extend(hidden_edits::find(&daemon.settings));
    let conflicts = own.cluster.iter().filter(|setting| setting.value.is_some());
    found.extend(conflicts.filter_map(Setting::difference));
    let pgraft = daemon.pgraft_in_force();
    found.extend(
        pgraft.lag_warning().map(|warning| Finding::new(warning, "Add a unit, as in 16MB.")),
    );
    if let Err(error) = check_pgraft_files(daemon) {
        found.push(Finding::new(error.to_string(), error.hint()));
    }
    found.extend(
        next_start_of_ramd(&daemon.settings)
            .filter(|it| !found.iter().any(|known| known.problem == it.problem)),
    );
    if let Err(error) = next_start::check(&daemon.settings, &server) {
        found.push(Finding::new(error.to_string(), "Correct that before the next restart."));
    }
    if !daemon.settings.state.exists() {
        let problem = format!("no repair is possible without {:?}", daemon.settings.state);
        found.push(Finding::new(problem, "Create that directory for the server's user."));
    }
    found.extend(after_restart::obstacle(api));
    match configuration::warnings(&daemon.settings, &daemon.current_pgraft_conf(), &server) {
        Ok(warnings) => found.extend(warnings),
        Err(error) => found.push(Finding::new(error.to_string(), error.hint())),
    }
    if let Ok(target) = Target::local(daemon) {
        match query(&target, SQL, TIMEOUT) {
            Ok(rows) => found.extend(rows.into_iter().filter_map(from_row)),
            Err(error) => found.push(Finding::new(
                format!("ramd cannot examine the server: {error}"),
                match error {
                    SqlError::Server { ref sqlstate, .. } if sqlstate == NO_PRIVILEGE => {
                        "Grant pg_monitor to its role, and the privilege that the error names."
                    }
                    _ => advice_on_login(&error).unwrap_or(LOGS),
                },
            )),
        }
    }
    if let Err(error) = check_extension(api) {
        found.push(Finding::new(
            format!("ramd can neither repair servers nor execute commands: {}", error.message),
            connections::ROLE_SQL,
        ));
    }
    found.extend(connections::within_site(api, &status));
    found.extend(connections::to_other_site(api, &status));
    found.extend(settings_for_slots(api, &status));
    found.extend(successors(api, &status));
    found.extend(hidden_standby_names(api, &server));
    found.extend(site_promotion(api, &status));
    found.extend(archive_for_site(api, &status, &server));
    found.extend(repairs::findings(daemon, &server));
    let raft = &daemon.current_pgraft_conf().data_dir;
    found.extend(full_file_systems(&daemon.settings.data, raft, &daemon.settings.state));
    found.extend(certificates(api));
    found.extend(later_timeline(api, &status));
    found.extend(removed_wal(api, &status).unwrap_or_default());
    found.extend(immutable_settings(&daemon.settings.data));
    found.extend(archive::failure(daemon, &server).map(|status| match status.code() {
        Some(code @ ..126) => Finding::new(
            format!("restore_command fails with status {code}, so the archive may be unreadable"),
            "Check the archive. For a file that it does not have, the command should exit with 1.",
        ),
        _ => Finding::new(
            "restore_command cannot be executed, so this server gets no WAL from the archive",
            "Install its program, or correct the setting.",
        ),
    }));
    if archive::lacks_end_program(daemon, &server) {
        let problem = "recovery_end_command cannot be executed";
        found.push(Finding::new(problem, "Install its program, or correct the setting."));
    }
    let kept = unarchived::directory(&daemon.settings);
    if let Some(first) = unarchived::first_needed(&kept) {
        let problem =
            format!("the archive may lack WAL from {first} on, which ramd keeps in {kept:?}");
        let advice = "Make archive_command work, or archive these files yourself and remove the \
                      directory. After a crash, the archive may have only a part of a file.";
        found.push(Finding::new(problem, advice));
    } else if let Some(first) = &status.snapshot.unarchived_wal
        && status.server_state() == ServerState::Stopped
    {
        let problem = format!("the stopped server has not archived its WAL from {first} on");
        found.push(Finding::new(problem, "Start it, or archive these files yourself."));
    }
    found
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
    Some(Finding::new(problem, "Correct that before ramd starts again."))
}

/// pgraft replaces a file for which it lacks permissions, but cannot do so with an immutable one.
fn immutable_settings(data: &Path) -> Option<Finding> {
    let file = data.join(auto_conf::FILE);
    let error = fs::File::options().append(true).open(&file).err()?;
    let problem = format!("a failover must change {file:?}: {error}");
    let advice = "Run chattr -i on it. To forbid ALTER SYSTEM, set allow_alter_system = off.";
    (error.raw_os_error() == Some(Errno::EPERM as i32)).then(|| Finding::new(problem, advice))
}

/// At the end of quorum mode or of `max_loss`, pgraft leaves an empty value. A reset is worse:
/// commits would suddenly wait if the names in `postgresql.conf` are those of former standbys.
fn hidden_standby_names(api: &Api, server: &Server) -> Option<Finding> {
    const NAME: &str = SYNCHRONOUS_STANDBY_NAMES;
    let (cluster, settings) = (api.cluster(), &api.daemon.settings);
    if cluster.synchronous_mode || cluster.max_loss_ms.is_some() {
        return None;
    }
    let own = configuration::unaltered_value(settings, server, NAME).ok()?;
    (!own.is_empty() && configuration::value(settings, server, NAME).ok()?.is_empty()).then(|| {
        Finding::new(
            format!("{NAME} is empty in postgresql.auto.conf, so commits do not wait for {own:?}"),
            "Run ALTER SYSTEM RESET for it and reload, or remove it from postgresql.conf.",
        )
    })
}

/// An interrupted promotion or a test restore may have left one in the archive.
fn later_timeline(api: &Api, status: &Status) -> Option<Finding> {
    let info = status.server().ok().filter(|info| !info.in_recovery);
    let timeline = info.filter(|_| status.check_writable().is_ok())?.timeline;
    let later = abandoned::in_archive(&api.daemon, timeline)?;
    Some(misleads_restore(&api.cluster(), later))
}

/// A delayed standby would notice only after its delay that this primary lacks WAL for it.
fn removed_wal(api: &Api, status: &Status) -> Option<Vec<Finding>> {
    const OLDEST: &str = "SELECT min(substr(name, 9) COLLATE \"C\") FROM pg_ls_waldir() \
        WHERE name ~ '^[0-9A-F]{24}$' AND current_setting('restore_command') = ''";
    status.page().ok().filter(|page| page.primary_id == page.node_id)?;
    let oldest = local_rows(api, OLDEST)?.pop()?.pop()??;
    let oldest = segment_start(&oldest, status.server().ok()?.segment_bytes)?;
    let mut members = api.cluster().members;
    members.retain(|it| it.held_back && it.is_standby() && it.state == State::Running);
    members.retain(|it| it.wal_end.is_some_and(|end| end < oldest));
    members.retain(|it| it.roles.replicate_from.is_none());
    let finding = |Member { name, .. }| {
        Finding::new(
            format!("{name} needs WAL that was removed here, so ramd will copy it after its delay"),
            "Rescue its data first, if you need it. Check max_slot_wal_keep_size.",
        )
    };
    Some(members.into_iter().map(finding).collect())
}

/// `None` at once if the local server hangs.
fn local_rows(api: &Api, sql: &str) -> Option<Vec<Row>> {
    let answers = api.monitor.latest().server.state != ServerState::Hung;
    query(&Target::local(&api.daemon).ok().filter(|_| answers)?, sql, TIMEOUT).ok()
}

fn versions(api: &Api) -> BTreeMap<String, Option<String>> {
    let mut row = local_rows(api, VERSIONS).into_iter().flatten().flatten();
    let mut next = || row.next().flatten();
    let own = Some(env!("CARGO_PKG_VERSION").to_owned());
    [("PostgreSQL".into(), next()), ("pgraft".into(), next()), ("ramd".into(), own)].into()
}

fn origins_max(api: &Api) -> Option<(String, String)> {
    // In PostgreSQL 17, `max_replication_slots` also limits the origins.
    const SQL: &str = "SELECT name, setting FROM pg_settings \
        WHERE name IN ('max_active_replication_origins', 'max_replication_slots') \
        AND EXISTS (SELECT FROM pg_replication_origin) ORDER BY name";
    let mut row = local_rows(api, SQL)?.into_iter().flatten().flatten();
    row.next().zip(row.next())
}

/// Options may have passwords, so they are only a digest.
fn rules(api: &Api) -> BTreeMap<String, Option<Vec<String>>> {
    const HBA: &str = "SELECT concat_ws(' ', type, array_to_string(database, ','), \
        array_to_string(user_name, ','), address, netmask, auth_method, \
        '(options ' || left(encode(sha256(textsend(options::text)), 'hex'), 4) || ')') \
        FROM pg_hba_file_rules WHERE error IS NULL ORDER BY rule_number";
    const IDENT: &str = "SELECT concat_ws(' ', map_name, sys_name, pg_username) \
        FROM pg_ident_file_mappings WHERE error IS NULL ORDER BY 1";
    let read = |sql| Some(local_rows(api, sql)?.into_iter().flatten().flatten().collect());
    [("pg_hba".into(), read(HBA)), ("pg_ident".into(), read(IDENT))].into()
}

pub fn limits(api: &Api) -> Option<Limits> {
    configuration::limits(&api.daemon.settings, &Server::new(&api.daemon)).ok()
}

pub(super) fn from_row(row: Row) -> Option<Finding> {
    let mut columns = row.into_iter().flatten();
    Some(Finding::new(columns.next()?, columns.next()?))
}

/// On the primary, reports each standby whose failure would stop commits, and the problems of a
/// failover to each candidate.
fn successors(api: &Api, status: &Status) -> Vec<Finding> {
    if status.check_writable().is_err() {
        return Vec::new();
    }
    let cluster = api.cluster();
    let mut facts = forecast::facts(api, &cluster);
    // Each node reports its own connections and files.
    for server in facts.servers.values_mut() {
        (server.login_error, server.refuses) = Default::default();
        (server.has_unloaded_files, server.cannot_start) = (false, false);
    }
    let is_needed =
        |it: &&Member| it.is_standby() && cluster.cost_of_stopping(it.id) == Some(COMMITS_WAIT);
    let mut found = Vec::from_iter(cluster.members.iter().filter(is_needed).map(|standby| {
        let problem = format!("if {} fails, commits will wait for it", standby.name);
        Finding::new(problem, cluster.standbys_needed.map_or(NAMED_ADVICE, |_| MORE_CONFIRMERS))
    }));
    found.extend(none_by_roles(&cluster));
    let able = cluster.members.iter().filter(|it| obstacle(it).is_none());
    for next in able.filter(|it| facts.servers.contains_key(&it.id)) {
        found.extend(without_primary(&cluster, next, api.daemon.pgraft_in_force().spans_zones));
        for (severity, finding) in consequences(&cluster, &facts, next) {
            if severity > Severity::Expected && !found.contains(&finding) {
                found.push(finding);
            }
        }
    }
    found
}

/// On the leader of a standby site: what would keep it from accepting the writes, or from being
/// replaced.
fn site_promotion(api: &Api, status: &Status) -> Vec<Finding> {
    let leads = |page: &&Page| page.site.follows() && page.primary_id == page.node_id;
    let Some(page) = status.page().ok().filter(leads) else { return Vec::new() };
    let other = forecast::primary_of_other_site(api, status);
    let consequences = forecast::site_promotion(api, other).into_iter();
    let outages = consequences.filter(|(severity, _)| *severity == Severity::Outage);
    let found = outages.map(|(_, finding)| finding).chain(none_by_roles(&api.cluster()));
    found.chain(with_undone_commits(page, &api.daemon.settings.data)).collect()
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
    let problem = format!(
        "node {} has not followed the other site yet, so a promotion needs --force",
        late.id
    );
    Some(Finding::new(problem, "Wait for it, copy it with pgraftctl reinit, or remove it."))
}

/// Any candidate may become the leader of a site that follows only the archive.
fn archive_for_site(api: &Api, status: &Status, server: &Server) -> Option<Finding> {
    let page = status.page().ok().filter(|page| page.site.follows() && !page.site.streams)?;
    page.standing(page.node_id).filter(|own| own.roles.is_candidate())?;
    let command = configuration::value(&api.daemon.settings, server, "restore_command").ok()?;
    let problem = "without restore_command, this server gets no WAL as the leader of its site";
    command.is_empty().then(|| Finding::new(problem, "Set it by pgraftctl config set."))
}

/// Reports a setting that keeps this standby from copying the failover slots of the primary.
fn settings_for_slots(api: &Api, status: &Status) -> Option<Finding> {
    // pgraft turns the feedback on if nobody has set it.
    const SQL: &str = "SELECT name || ' = ' || setting FROM pg_settings \
        WHERE (name, setting) = ('wal_level', 'replica') \
          OR (name, setting) = ('hot_standby_feedback', 'off') AND source <> 'default'";
    let page = status.page().ok()?;
    let lacks_slots = page.ready_slots(page.node_id) < page.ready_slots(page.primary_id);
    page.standing(page.node_id).filter(|own| lacks_slots && own.roles.is_candidate())?;
    let setting = local_value(&api.daemon, SQL).ok().filter(|it| !it.is_empty())?;
    Some(Finding::new(
        format!("this standby cannot copy failover slots with {setting}"),
        "Use hot_standby_feedback=on and wal_level=logical there, or failover priority 0.",
    ))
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
        let free = size::format(disk.free_bytes);
        let problem = format!("the file system of {name} has only {free} left");
        let advice = "Enlarge it, or remove files that do not belong to PostgreSQL or pgraft.";
        is_full.then(|| Finding::new(problem, advice))
    };
    directories.into_iter().chain(tablespaces).filter_map(&mut check).collect()
}

fn certificates(api: &Api) -> Vec<Finding> {
    let raft = &api.daemon.current_pgraft_conf().security;
    let raft = raft.cert_file.as_deref().zip(raft.key_file.as_deref());
    let http =
        api.daemon.settings.http_cert.as_deref().zip(api.daemon.settings.http_key.as_deref());
    let reload = format!("pgraftctl reload {}", api.daemon.pgraft.node_name);
    let raft = raft.and_then(|files| certificate("pgraft", files, &reload));
    let http = http.and_then(|files| certificate("the API", files, "systemctl reload ramd"));
    raft.into_iter().chain(http).chain(server_certificate(api, &reload)).collect()
}

/// The key is left alone: it may be encrypted, or have permissions that only PostgreSQL accepts.
fn server_certificate(api: &Api, reload: &str) -> Option<Finding> {
    const SQL: &str = "SELECT current_setting('ssl_cert_file') WHERE current_setting('ssl')::bool";
    let file = first_value(query(&Target::local(&api.daemon).ok()?, SQL, TIMEOUT).ok()?)?;
    let cert = CertificateDer::from_pem_file(api.daemon.settings.data.join(file)).ok()?;
    expiry("PostgreSQL", tls::not_after(&cert)?, reload)
}

/// `reload` is the command that loads new files.
fn certificate(of: &str, (cert, key): (&Path, &Path), reload: &str) -> Option<Finding> {
    match Identity::load(cert, key) {
        Ok(identity) => expiry(of, identity.not_after()?, reload),
        Err(error) => Some(Finding::new(error.to_string(), error.hint())),
    }
}

fn expiry(of: &str, expires: u64, reload: &str) -> Option<Finding> {
    let problem = match expires.checked_sub(unix_ms() / 1000).map(|left| left / DAY_SECONDS) {
        Some(EXPIRY_DAYS..) => return None,
        Some(0 | 1) => format!("the certificate of {of} expires within 2 days"),
        Some(days) => format!("the certificate of {of} expires in {days} days"),
        None => format!("the certificate of {of} has expired"),
    };
    Some(Finding::new(problem, format!("Replace the files, and run {reload}.")))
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
