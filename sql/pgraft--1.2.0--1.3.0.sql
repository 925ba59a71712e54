/* pgraft 1.3.0: ids for new nodes, recovery, and what a site tells the other one. */

-- complain if script is sourced in psql, rather than via ALTER EXTENSION
\echo Use "ALTER EXTENSION pgraft UPDATE" to load this file. \quit

CREATE FUNCTION pgraft_next_node_id() RETURNS integer
AS 'MODULE_PATHNAME', 'pgraft_next_node_id_wrapper'
LANGUAGE C VOLATILE PARALLEL UNSAFE;
COMMENT ON FUNCTION pgraft_next_node_id() IS 'a node id that no member has, or has had';
REVOKE ALL ON FUNCTION pgraft_next_node_id() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_next_node_id() TO pg_monitor;

CREATE FUNCTION pgraft_prove_site(challenge text) RETURNS text
AS 'MODULE_PATHNAME', 'pgraft_prove_site_wrapper'
LANGUAGE C VOLATILE PARALLEL UNSAFE;
COMMENT ON FUNCTION pgraft_prove_site(text) IS 'the servers of this site, and a proof that it has the same data as the one that asks';
REVOKE ALL ON FUNCTION pgraft_prove_site(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_prove_site(text) TO pg_monitor;

CREATE FUNCTION pgraft_last_timeline() RETURNS bigint
AS 'MODULE_PATHNAME', 'pgraft_last_timeline_wrapper'
LANGUAGE C VOLATILE PARALLEL UNSAFE;
COMMENT ON FUNCTION pgraft_last_timeline() IS 'the highest timeline that this cluster has assigned to a primary';
REVOKE ALL ON FUNCTION pgraft_last_timeline() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgraft_last_timeline() TO pg_monitor;

CREATE FUNCTION pgraft_recover(give_up integer[], primary_id integer DEFAULT NULL) RETURNS boolean
AS 'MODULE_PATHNAME', 'pgraft_recover_wrapper'
LANGUAGE C VOLATILE PARALLEL UNSAFE;
COMMENT ON FUNCTION pgraft_recover(integer[], integer) IS 'go on without the lost majority of the nodes';
REVOKE ALL ON FUNCTION pgraft_recover(integer[], integer) FROM PUBLIC;
