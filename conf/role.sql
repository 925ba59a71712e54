-- Creates the role of ramd and the standbys, and the extension, or repairs their privileges. Run it
-- as a superuser on the primary. The password changes only if its placeholder below is replaced.
SET log_statement = 'none';
SET synchronous_commit = local;
SET password_encryption = 'scram-sha-256';
SET role_sql.password = '{password}';
DO $$ BEGIN
    IF to_regrole('pgraft') IS NULL THEN CREATE ROLE pgraft; END IF;
    IF current_setting('role_sql.password') <> '{' || 'password}' THEN
        EXECUTE format('ALTER ROLE pgraft PASSWORD %L', current_setting('role_sql.password'));
    END IF;
END $$;
ALTER ROLE pgraft LOGIN REPLICATION;
GRANT pg_monitor, pg_checkpoint, pg_use_reserved_connections TO pgraft WITH INHERIT TRUE;
DO $$ DECLARE
    place text := coalesce(
        (SELECT extnamespace::regnamespace FROM pg_extension WHERE extname = 'pgraft'),
        to_regnamespace('public'), to_regnamespace(quote_ident(current_schema())), 'pg_catalog');
BEGIN
    PERFORM set_config('search_path', place, false);
    CREATE EXTENSION IF NOT EXISTS pgraft;
    EXECUTE format('GRANT USAGE ON SCHEMA %s TO pgraft', place);
    EXECUTE format('GRANT CONNECT ON DATABASE %I TO pgraft', current_database());
    IF to_regproc('pgraft_alter_node') IS NOT NULL THEN
        GRANT EXECUTE ON FUNCTION pgraft_alter_node TO pgraft;
    END IF;
    IF to_regproc('pgraft_get_config') IS NOT NULL THEN
        GRANT EXECUTE ON FUNCTION pgraft_set_config(text[], text[], integer, boolean),
            pgraft_set_site TO pgraft;
    END IF;
END $$;
GRANT SELECT ON pg_hba_file_rules, pg_ident_file_mappings, pg_tablespace, pg_database TO pgraft;
GRANT EXECUTE ON FUNCTION pg_hba_file_rules(), pg_ident_file_mappings(), pg_read_file(text),
    pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), pg_read_binary_file(text),
    pg_read_binary_file(text, bigint, bigint, boolean),
    pgraft_transfer_leadership(integer), pgraft_force_election(),
    pgraft_pause(timestamptz), pgraft_resume(),
    pgraft_add_node(text, integer), pgraft_remove_node(integer, boolean),
    pgraft_init(), pgraft_start(), pgraft_is_leader() TO pgraft;
