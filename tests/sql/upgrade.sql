-- The SQL functions of earlier versions work with this library, and are updated while views use them.
CREATE DATABASE released;
\c released
CREATE EXTENSION pgraft VERSION '1.0.0';
SELECT state, debug FROM pgraft_status();
CREATE VIEW status AS SELECT * FROM pgraft_status();
CREATE VIEW nodes AS SELECT * FROM pgraft.get_nodes();
ALTER EXTENSION pgraft UPDATE;
SELECT state, debug FROM status;
SELECT count(*) FROM nodes;
SELECT state, pgraft_cluster_version() FROM pgraft_status();

-- The first script with the version 1.0.0.
CREATE DATABASE first;
\c first
\set script `sed '/^.echo/d; s/MODULE_PATHNAME/$libdir\/pgraft/; s/@extschema@/public/g' "$PG_ABS_SRCDIR/released/ab96afc/pgraft--1.0.0.sql"`
SET client_min_messages = warning;
:script
SELECT state FROM pgraft_status();
SELECT count(*) FROM pgraft_get_nodes();
CREATE VIEW status AS SELECT node_id, state, role, debug FROM pgraft_status();
CREATE VIEW nodes AS SELECT n.*, g.wal_lsn AS again FROM pgraft_get_nodes() n, pgraft.get_nodes() g;
CREATE VIEW pause AS SELECT pgraft_pause();
SELECT pgraft_pause();
\set script `sed '/^.echo/d; s/MODULE_PATHNAME/$libdir\/pgraft/; s/@extschema@/public/g' "$PG_ABS_SRCDIR"/../sql/pgraft--*--*.sql`
:script
SELECT state, role, debug FROM status;
SELECT count(*) FROM nodes;
SELECT * FROM pause;
SELECT pgraft_pause(now() - interval '1 day');
SELECT state, raft_role, pgraft_cluster_version() FROM pgraft_status();

-- Both have the same functions as a new installation.
\set functions 'SELECT string_agg(p.oid::regprocedure || pg_get_function_result(p.oid) || pg_get_function_arguments(p.oid), chr(10) ORDER BY p.oid::regprocedure::text) FROM pg_proc p WHERE probin LIKE ''%pgraft'' OR pronamespace = ''pgraft''::regnamespace'
:functions \gset first_
\c released
:functions \gset released_
\c postgres
:functions \gset new_
SELECT :'first_string_agg' = :'new_string_agg' AS first, :'released_string_agg' = :'new_string_agg' AS released;
DROP DATABASE released;
DROP DATABASE first;
