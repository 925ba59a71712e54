CREATE FUNCTION pgraft_get_config_files()
RETURNS TABLE (kind text, path text, included boolean, mode integer, contents bytea)
AS 'MODULE_PATHNAME', 'pgraft_get_config_files_wrapper'
LANGUAGE C VOLATILE PARALLEL UNSAFE;
COMMENT ON FUNCTION pgraft_get_config_files() IS 'the configuration files of this server, for roles with the REPLICATION attribute';
REVOKE ALL ON FUNCTION pgraft_get_config_files() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_get_config_files() TO pg_monitor;
