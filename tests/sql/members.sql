-- Members are added, compared and removed; the largest node id is a node like any other.
SELECT pgraft_add_node('no-such-host.invalid:7400', 2147483647);
SELECT node_id, address, is_leader, name, voter, is_self FROM pgraft_get_nodes() ORDER BY node_id;
SELECT pgraft.get_nodes_from_raft()::jsonb -> 1 -> 'id' AS id;
SELECT pgraft_transfer_leadership(2147483647);

-- The same member again changes nothing. Node ids and addresses belong to one member each.
SELECT pgraft_add_node(2147483647, 'no-such-host.invalid', 7400);
SELECT pgraft_add_node('127.0.0.1:1', 2147483647);
SELECT pgraft_add_node('no-such-host.invalid:7400', 3);
\echo :LAST_ERROR_SQLSTATE

-- Roles that are left out stay as they are. Invalid ones change nothing.
SELECT pgraft_alter_node(2147483647, 0, false, false, 'it''s "west"', '90 min', '1');
SELECT pgraft_alter_node(2147483647, failover_priority => 2147483647);
SELECT pgraft_alter_node(1, replicate_from => '2147483647');
SELECT pgraft_alter_node(1, replicate_from => 'db2');
SELECT pgraft_alter_node(1, -1);
SELECT pgraft_alter_node(1, zone => repeat('x', 64));
SELECT pgraft_alter_node(1, apply_delay => '-1 s');
SELECT pgraft_alter_node(1, apply_delay => 'infinity');
SELECT pgraft_alter_node(4, 1);
SELECT * FROM pgraft_get_roles();

SELECT pgraft_remove_node(2147483647);
SELECT pgraft_remove_node(2147483647);
SELECT pgraft_remove_node(4, true);
SELECT pgraft_next_node_id() IS NULL AS highest_id_was_used;
SELECT pgraft_transfer_leadership(4);
SELECT node_id, voter FROM pgraft_get_nodes();

-- A single voter has no other node to elect.
SELECT pgraft_force_election();
SELECT pgraft_transfer_leadership(1);
SELECT pgraft_is_leader();

SELECT pgraft_pause(), pgraft_resume();
SELECT pgraft_pause('2020-01-01');
