CREATE FUNCTION pgraft_get_config_files()
RETURNS TABLE (kind text, path text, included boolean, mode integer, contents bytea)
AS 'MODULE_PATHNAME', 'pgraft_get_config_files_wrapper'
LANGUAGE C VOLATILE PARALLEL UNSAFE;
COMMENT ON FUNCTION pgraft_get_config_files() IS 'the configuration files of this server, for roles with the REPLICATION attribute';
REVOKE ALL ON FUNCTION pgraft_get_config_files() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_get_config_files() TO pg_monitor;

-- The role of ramd, as `pgraftctl init` has created it, may use `reserved_connections`.
DO $$ BEGIN
    IF pg_catalog.has_function_privilege(pg_catalog.to_regrole('pgraft')::oid,
        'pgraft_remove_node(integer, boolean)', 'EXECUTE')
    THEN
        GRANT pg_use_reserved_connections TO pgraft WITH INHERIT TRUE;
    END IF;
END $$;
