-- On a member without consensus nothing that writes commits. The first attempt waits as long as
-- pgraft.fence_wait says by default.
SELECT fenced FROM pgraft_status();
SELECT clock_timestamp() AS start \gset
INSERT INTO t VALUES (101);
SELECT clock_timestamp() - :'start'::timestamptz >= current_setting('pgraft.fence_wait')::interval AS waited;
SET pgraft.fence_wait = 0;

\set VERBOSITY terse
UPDATE t SET a = a + 1000;
DELETE FROM t;
\echo :LAST_ERROR_SQLSTATE
TRUNCATE t;
BEGIN READ WRITE;
INSERT INTO t VALUES (101);
COMMIT;
BEGIN;
SAVEPOINT x;
INSERT INTO t VALUES (101);
RELEASE x;
COMMIT;
COPY t FROM PROGRAM 'echo 101';
COPY t FROM STDIN;
101
\.
CREATE TABLE u AS SELECT * FROM t;
CREATE INDEX CONCURRENTLY i ON t (a);
ALTER TABLE t ADD b text;
DROP TABLE t;
REINDEX TABLE t;
VACUUM FULL t;
CREATE ROLE another;
CREATE DATABASE another;
DROP DATABASE other;
CALL insert_two(101);
DO 'BEGIN INSERT INTO t VALUES (101); END';
SELECT nextval('s');
SELECT pg_current_xact_id() IS NULL;
SELECT pg_logical_emit_message(true, 'a', 'b') IS NULL;
BEGIN;
INSERT INTO t VALUES (101);
PREPARE TRANSACTION 'three';
COMMIT PREPARED 'one';

-- The extended protocol commits at the client's Sync message.
INSERT INTO t VALUES ($1) \bind 101 \g
BEGIN;
INSERT INTO t VALUES (101);
COMMIT \bind \g

-- Nothing has changed, and the files of the database are still there.
\set VERBOSITY default
SELECT count(*) FROM t;
SELECT gid FROM pg_prepared_xacts ORDER BY gid;
SELECT value AS commits_in_progress FROM pgraft_get_metrics() WHERE metric = 'pgraft_commits_in_progress';
\c other
\c postgres

-- Statements that commit nothing that others could miss.
BEGIN READ ONLY;
SELECT max(a) FROM t;
COMMIT;
BEGIN;
INSERT INTO t VALUES (101);
ROLLBACK;
COPY t TO PROGRAM 'cat >/dev/null';
VACUUM t;
CHECKPOINT;
LISTEN x;
UNLISTEN x;
NOTIFY x;
SELECT slot_name FROM pg_create_physical_replication_slot('physical', true);
SELECT count(*) FROM pg_logical_slot_peek_binary_changes('decoded', NULL, NULL,
    'proto_version', '1', 'publication_names', 'none');
SELECT pg_drop_replication_slot('decoded');

-- The fate of a prepared transaction is decided on the primary.
ROLLBACK PREPARED 'two';

-- Errors of other statements keep their context.
COPY t FROM PROGRAM 'echo 1';

-- A superuser can turn the fence off, and gets a warning for each commit.
SET pgraft.fence = off;
INSERT INTO t VALUES (101);
COMMIT PREPARED 'one';
ROLLBACK PREPARED 'two';
CALL insert_two(102);
SELECT count(*) FROM t;
RESET pgraft.fence;
SET ROLE someone;
SET pgraft.fence = off;
SET pgraft.fence_wait = 0;
INSERT INTO t VALUES (105);
