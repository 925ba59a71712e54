//! The settings that a role may change for the cluster without `GRANT ALTER SYSTEM`
//! (docs/operations/settings.md). What is not listed here needs the grant.

use crate::cluster::settings::is_of_pgraft;

/// The beginning of the statement in the refusal of a change that needs grants.
pub const GRANT: &str = "GRANT ALTER SYSTEM ON PARAMETER";

/// The settings of PostgreSQL that tune it, although only a superuser may set them.
/// `*` stands for any beginning or end.
const TUNING: &str = "\
    archive_mode archive_timeout authentication_timeout autovacuum* bgwriter_* bonjour* \
    checkpoint_* cluster_name commit_delay compute_query_id deadlock_timeout \
    dynamic_shared_memory_type event_source file_copy_method file_extend_method hot_standby \
    hot_standby_feedback huge_page* idle_replication_slot_timeout io_* lc_messages \
    listen_addresses log_auto* log_checkpoints log_connections log_destination log_disconnections \
    log_duration log_error_verbosity log_executor_stats log_hostname log_line_prefix log_lock_* \
    log_min_* log_parameter_max_length log_parser_stats log_planner_stats \
    log_recovery_conflict_waits log_replication_commands log_rotation_* \
    log_startup_progress_interval log_statement* log_temp_files log_timezone \
    log_transaction_sample_rate log_truncate_on_rotation logging_collector max_* min_* port \
    recovery_init_sync_method recovery_prefetch reserved_connections restart_after_crash \
    shared_memory_type summarize_wal superuser_reserved_connections syslog_* temp_file_limit \
    timing_clock_source track_* update_process_title wal_compression wal_decode_buffer_size \
    wal_init_zero wal_keep_size wal_level wal_log_hints wal_receiver_* wal_recycle \
    wal_retrieve_retry_interval wal_summary_keep_time wal_sync_method wal_writer_* *_buffers";
/// The same for pgraft and the modules that come with PostgreSQL.
const TUNING_OF_MODULES: &str = "\
    auth_delay.milliseconds auto_explain.* pg_prewarm.* pg_stat_statements.* pg_trgm.* \
    plpgsql.check_asserts plpgsql.extra_* plpgsql.print_strict_params \
    postgres_fdw.application_name pgraft.hold_subscriptions";

/// Boolean settings that protect the server, each with its safe value.
const CHECKS: [(&str, bool); 7] = [
    ("fsync", true),
    ("full_page_writes", true),
    ("ssl", true),
    ("ssl_prefer_server_ciphers", true),
    ("event_triggers", true),
    ("pgraft.fence", true),
    ("allow_alter_system", false),
];

/// Settings that name programs, libraries or files. Any user may set some of them for one session,
/// but with a value for all sessions, a role could make a superuser run its code.
const CODE: &str = "*command *library *libraries *provider *path *dir *directory *directories \
                    *file *filename *_init *start_proc";

fn is_among(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|pattern| {
        match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
            (Some(end), _) => name.ends_with(end),
            (_, Some(start)) => name.starts_with(start),
            _ => name == pattern,
        }
    })
}

/// Whether a setting only tunes PostgreSQL or pgraft, so that its value is no secret either.
pub fn is_tuning(name: &str) -> bool {
    let list = if name.contains('.') { TUNING_OF_MODULES } else { TUNING };
    is_of_pgraft(name) || (is_among(list, name) && !is_among(CODE, name))
}

/// Whether the value of a setting may be a secret, or lead to one.
pub fn may_be_secret(name: &str) -> bool {
    !is_tuning(name) && (name.contains('.') || is_among(CODE, name) || name.contains("conninfo"))
}

/// Whether a change needs no grant. `is_for_users`: any user may set this for a session.
/// `switch` is the new value, if that is a boolean one.
pub fn is_allowed(name: &str, is_for_users: bool, switch: Option<bool>) -> bool {
    is_tuning(name)
        || (is_for_users && !is_among(CODE, name))
        || switch.is_some_and(|value| CHECKS.contains(&(name, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_turn_a_check_off_or_name_code_need_a_grant() {
        let refused = "archive_command session_preload_libraries pgraft.fence fsync ssl \
                       session_replication_role lo_compat_privileges event_triggers log_file_mode \
                       log_directory zero_damaged_pages data_sync_retry pgaudit.log cron.max_jobs \
                       max_x.y other.shared_buffers passwordcheck.min_password_length new_in_20";
        for name in refused.split(' ') {
            assert!(!is_allowed(name, false, Some(false)), "{name}");
        }
        for name in ["search_path", "local_preload_libraries", "plperl.on_plperl_init"] {
            assert!(!is_allowed(name, true, None), "{name}");
        }
        let allowed = "shared_buffers max_connections wal_init_zero log_statement archive_mode \
                       auto_explain.log_min_duration pg_stat_statements.max synchronous_mode";
        assert!(allowed.split(' ').all(|name| is_allowed(name, false, None)));
        assert!(is_allowed("work_mem", true, None) && is_allowed("fsync", false, Some(true)));
    }
}
