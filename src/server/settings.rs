//! Warnings about PostgreSQL settings that would make a later failover fail.
//!
//! `conf/postgresql.conf` has the recommended settings. With them and PostgreSQL's defaults there
//! are no warnings.

/// The settings that must not be lower on a standby than on its primary, in the order of the
/// control file.
pub const STANDBY_LIMITS: [&str; 5] = [
    "max_connections",
    "max_worker_processes",
    "max_wal_senders",
    "max_prepared_transactions",
    "max_locks_per_transaction",
];

/// Whether pgraft or ramd set this themselves, or it must be the node's own.
pub fn is_reserved(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        "primary_conninfo",
        "sync_replication_slots",
        "synchronized_standby_slots",
        "primary_slot_name",
        "recovery_min_apply_delay",
        "synchronous_standby_names",
        "pgraft.config_file",
        "pgraft.synchronous_standby_names",
    ];
    NAMES.contains(&name) || name.starts_with("recovery_target")
}

/// Whether a setting describes the machine: its addresses, files and certificates. The paths of
/// extensions, whose names have a dot, are usually the same on all servers.
pub fn belongs_to_machine(name: &str) -> bool {
    const NAMES: [&str; 6] =
        ["bonjour_name", "cluster_name", "huge_pages", "listen_addresses", "port", "ssl"];
    const PREFIXES: [&str; 2] = ["ssl_passphrase_", "unix_socket_"];
    const SUFFIXES: [&str; 4] = ["_dir", "_directory", "_file", "_keyfile"];
    NAMES.contains(&name)
        || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || (!name.contains('.') && SUFFIXES.iter().any(|suffix| name.ends_with(suffix)))
}

/// Whether a setting has an effect only on a standby.
pub fn is_for_standbys(name: &str) -> bool {
    const NAMES: [&str; 3] = ["archive_cleanup_command", "hot_standby_feedback", "restore_command"];
    const PREFIXES: [&str; 3] = ["max_standby_", "recovery_", "wal_receiver_"];
    NAMES.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether pgraft could not run with this value, and so could not take it back.
pub fn disables_pgraft(name: &str, value: &str) -> bool {
    match (name, value.to_ascii_lowercase().as_str()) {
        ("shared_preload_libraries", libraries) => !libraries.contains("pgraft"),
        ("hot_standby", value) => !["on", "true", "yes", "1"].contains(&value),
        ("wal_level", "minimal") | ("max_worker_processes", "0" | "1" | "2") => true,
        _ => false,
    }
}

/// The settings on which failover and pg_rewind depend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServerSettings {
    /// `hot_standby`.
    pub hot_standby: bool,
    /// `wal_log_hints`, or data checksums, which have the same effect.
    pub hints_are_logged: bool,
    /// `full_page_writes`.
    pub full_page_writes: bool,
    /// `wal_keep_size`, in MB.
    pub wal_keep_mb: u32,
    /// `max_wal_senders`.
    pub wal_senders_max: u32,
    /// `max_replication_slots`.
    pub slots_max: u32,
    /// `max_worker_processes`.
    pub workers_max: u32,
    /// `max_parallel_workers`: the workers that queries may take.
    pub parallel_workers_max: u32,
}

/// The background workers that parallel queries must leave free: the pgraft worker, its admin
/// worker, and the launcher of logical replication.
const WORKERS_MIN: u32 = 3;

/// The problem and the advice for each setting that should change on a server with so many other
/// members.
pub fn warnings(settings: &ServerSettings, others: usize) -> Vec<[String; 2]> {
    let mut list = Vec::new();
    if !settings.hot_standby {
        list.push([
            "hot_standby is off: pgraft cannot change settings and slots of this server while it \
             is a standby, so it cannot follow a new primary"
                .to_owned(),
            "turn it on".to_owned(),
        ]);
    }
    if !settings.hints_are_logged {
        list.push([
            "neither wal_log_hints nor data checksums are on: if this server becomes a deposed \
             primary, pg_rewind cannot bring it back and it must be cloned"
                .to_owned(),
            "turn on wal_log_hints".to_owned(),
        ]);
    }
    if !settings.full_page_writes {
        list.push([
            "full_page_writes is off: pg_rewind cannot take its data from this server".to_owned(),
            "turn it on".to_owned(),
        ]);
    }
    if settings.wal_keep_mb == 0 {
        list.push([
            "wal_keep_size is 0: a deposed primary soon removes the WAL that pg_rewind needs, and \
             must then be cloned"
                .to_owned(),
            "set it to the value of max_wal_size".to_owned(),
        ]);
    }
    list.extend(shortages(settings, others).into_iter().map(|(_, warning)| warning));
    let ServerSettings { workers_max, parallel_workers_max, .. } = *settings;
    let workers_min = parallel_workers_max + WORKERS_MIN;
    if workers_max < workers_min {
        list.push([
            format!(
                "max_worker_processes is {workers_max} and max_parallel_workers \
             {parallel_workers_max}: parallel queries may leave no background worker for pgraft. \
             A standby then cannot follow a new primary and, with synchronous_mode on, does not \
             count in a failover"
            ),
            format!("set max_worker_processes to at least {workers_min}"),
        ]);
    }
    list
}

/// The limits that are too low for a primary with so many other members, each with its warning.
pub fn shortages(settings: &ServerSettings, others: usize) -> Vec<(&'static str, [String; 2])> {
    let limits = [
        ("max_wal_senders", settings.wal_senders_max),
        ("max_replication_slots", settings.slots_max),
    ];
    let shortage = |(name, max)| {
        let problem = format!(
            "{name} is {max}: as the primary, this server must serve {others} members, so some of \
             them could not follow it"
        );
        // A copy of the primary needs two more.
        (name, [problem, format!("set it to at least {}", others + 2)])
    };
    limits.into_iter().filter(|(_, max)| (*max as usize) < others).map(shortage).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unsuitable_setting_has_a_warning() {
        let good = ServerSettings {
            hot_standby: true,
            hints_are_logged: true,
            full_page_writes: true,
            wal_keep_mb: 1024,
            wal_senders_max: 4,
            slots_max: 4,
            workers_max: 8,
            parallel_workers_max: 5,
        };
        assert!(warnings(&good, 4).is_empty());
        let bad = [
            (ServerSettings { hot_standby: false, ..good }, "hot_standby"),
            (ServerSettings { hints_are_logged: false, ..good }, "wal_log_hints"),
            (ServerSettings { full_page_writes: false, ..good }, "full_page_writes"),
            (ServerSettings { wal_keep_mb: 0, ..good }, "wal_keep_size is 0"),
            (ServerSettings { wal_senders_max: 3, ..good }, "max_wal_senders is 3"),
            (ServerSettings { slots_max: 0, ..good }, "max_replication_slots is 0"),
            (ServerSettings { workers_max: 7, ..good }, "max_worker_processes is 7"),
            (ServerSettings { parallel_workers_max: 9, ..good }, "max_parallel_workers 9"),
        ];
        for (settings, named) in bad {
            let said = warnings(&settings, 4);
            assert!(said.len() == 1 && said[0][0].contains(named), "{said:?}");
        }
    }

    #[test]
    fn the_recommended_settings_cause_no_warnings() {
        let file = include_str!("../../conf/postgresql.conf");
        let (_, settings) = file.split_once('\n').unwrap();
        let value = |name: &str| {
            let line = settings.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|rest| rest.split_whitespace().nth(1)).unwrap()
        };
        // Settings that are not in the file have the defaults of PostgreSQL 17.
        let installed = ServerSettings {
            hot_standby: true,
            hints_are_logged: value("wal_log_hints") == "on",
            full_page_writes: true,
            wal_keep_mb: if value("wal_keep_size") == "1GB" { 1024 } else { 0 },
            wal_senders_max: 10,
            slots_max: 10,
            workers_max: value("max_worker_processes").parse().unwrap(),
            parallel_workers_max: 8,
        };
        assert!(warnings(&installed, 6).is_empty());
    }
}
