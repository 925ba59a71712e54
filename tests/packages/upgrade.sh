# Upgrades pgraft on the cluster of tests/packages/run by the commands of upgrades.md, and undoes it
# first. Meanwhile, an application writes.

# Writes rows and keys until the file "writing" is removed. Notes what the cluster has acknowledged,
# and when it has not.
write_constantly() {
    local n=0
    set +x
    while [ -e "$WORK/writing" ]; do
        n=$((n + 1))
        if write "INSERT INTO written SELECT $n WHERE pgraft_kv_put('written/$n', '$n')"; then
            echo "$n" >>"$WORK/acknowledged"
        else
            date +%s >>"$WORK/errors"
        fi
    done
}

# Prints the number of interruptions. Errors in consecutive seconds belong together.
interruptions() { awk '$1 > last + 1 { n++ } { last = $1 } END { print n + 0 }' "$WORK/errors"; }

# Fails if a row or a key that was acknowledged is missing on dbN.
has_all_written() {
    local query
    for query in "SELECT id FROM written" \
        "SELECT substr(key, 9) FROM pgraft_kv_list_keys('written/', false) AS key"; do
        [ -z "$(comm -23 <(sort "$WORK/acknowledged") <(sql "$1" "$query" | sort))" ] || return 1
    done
}

# Prints the replicated state of dbN.
state() { sql "$1" "SELECT pgraft_kv(false); SELECT node_id, address, name FROM pgraft_get_nodes()"; }
has_state_of_db1() { [ "$(state "$1")" = "$(state 1)" ]; }

version() { on 1 pgraftctl status | sed -n 's/^cluster .* version \([0-9.]*\),.*/\1/p'; }
has_new_version() {
    [ "$(version)" = "$(sed -n 's/^version = "\([0-9]*\.[0-9]*\).*/\1/p' Cargo.toml)" ]
}

PAGE=upgrades.md
step "upgrading two servers of three while an application writes"
sql 1 "CREATE TABLE written (id int)"
sql 1 "GRANT INSERT ON written TO shop"
sql 1 "GRANT EXECUTE ON FUNCTION pgraft_kv_put TO shop"
touch "$WORK"/{writing,acknowledged,errors}
write_constantly &
writer=$!
for n in 2 3; do
    server=$(postmaster "$n")
    daemon=$(on "$n" systemctl show --property=MainPID ramd)
    select_packages "$n" new
    run_page "$n" "pgraft" 1
    [ "$(postmaster "$n")" = "$server" ]
    [ "$(on "$n" systemctl show --property=MainPID ramd)" != "$daemon" ]
    wait_until "all servers are healthy" on 1 pgraftctl status
    on "$n" pgraftctl restart "db$n" --yes
    wait_until "all servers are healthy" on 1 pgraftctl status
done
[ "$(sql 3 "SELECT pgraft_version()")" != "$(sql 1 "SELECT pgraft_version()")" ]
on 3 pgraftctl status | grep -E "^version [0-9.]+ begins once pgraft [0-9.]+ runs on db1$"

step "undoing the upgrade"
for n in 2 3; do
    select_packages "$n" old
    run "$n" "$(page "Undo an upgrade" 1 | sed "s/db3/db$n/")"
    wait_until "all servers are healthy" on 1 pgraftctl status
    [ "$(sql "$n" "SELECT pgraft_version()")" = "$(sql 1 "SELECT pgraft_version()")" ]
done
[ "$(interruptions)" = 0 ]

step "upgrading all servers"
for n in 2 3; do
    select_packages "$n" new
    run_page "$n" "pgraft" 1
done
wait_until "all servers are healthy" on 1 pgraftctl status
on 2 pgraftctl switchover --to db2 --yes
wait_until "all servers are healthy" on 1 pgraftctl status
select_packages 1 new
run_page 1 "pgraft" 1
wait_until "all servers are healthy" on 1 pgraftctl status
run_page 1 "pgraft" 2
wait_until "all servers are healthy" on 1 pgraftctl status
move_primary_to_db1
sql 1 "$(grep --only-matching 'ALTER EXTENSION [^`]*' docs/operations/upgrades.md)"
rm "$WORK/writing"
wait "$writer"
# The switchovers are the one of the page, the one of the restart, and the one back to db1.
[ "$(interruptions)" -le 3 ]
[ "$(wc -l <"$WORK/acknowledged")" -gt 100 ]
wait_until "the cluster version is raised" has_new_version
wait_until "commits wait for a standby" sql 1 \
    "SELECT 1 / count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'"
for n in 1 2 3; do
    wait_until "db$n has all rows and keys" has_all_written "$n"
    wait_until "db$n has the same state" has_state_of_db1 "$n"
done
[ "$(sql 1 "SELECT pgraft_cluster_version()")" = "$(version)" ]

step "refusing the old version after the upgrade"
select_packages 3 old
run 3 "$(page "Undo an upgrade" 1)"
wait_until "db3 reports an error" sql 3 "SELECT 1 / (state = 'error')::int FROM pgraft_status()"
if on 1 pgraftctl status; then die "the cluster does not report that pgraft fails on db3"; fi
select_packages 3 new
run_page 3 "pgraft" 1
run 3 "pgraftctl restart db3"
wait_until "all servers are healthy" on 1 pgraftctl status
sql 1 "DROP TABLE written"
unset PAGE
