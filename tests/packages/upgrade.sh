# Creates a cluster with the last release, and upgrades it by the commands of upgrades.md. Meanwhile,
# an application writes. The thorough test undoes a first attempt.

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

step "creating a cluster with the last release, on servers without certificates"
start_machines 1 2 3
for n in 1 2 3; do
    allow_applications "$n"
    remove_certificate "$n"
done
sql 1 "CREATE ROLE shop LOGIN PASSWORD 'shop'; GRANT CREATE ON SCHEMA public TO shop"
install_packages old 1 2 3
former_join=$(on 1 pgraftctl init --yes | grep --only-matching "sudo pgraftctl init --join '.*'")
run 2 "$former_join" &
run 3 "$former_join"
wait $!
all_healthy
[ "$(sql 1 "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE NOT ssl")" = 2 ]
# The sandbox of that release, widened as by its `init` and by its example of a virtual IP address.
on 2 tee --append /etc/systemd/system/ramd.service.d/pgraft.conf <<<"ProtectHome=read-only
RestrictAddressFamilies=AF_PACKET"
export_rows="COPY (SELECT) TO '/srv/export/rows'; COPY (SELECT) TO '/home/export/rows'"
on 2 install -d -o postgres /home/export
if sql 2 "$export_rows"; then die "the release has no sandbox"; fi

PAGE=upgrades.md
sql 1 "CREATE TABLE written (id int)"
sql 1 "GRANT INSERT ON written TO shop"
sql 1 "GRANT EXECUTE ON FUNCTION pgraft_kv_put TO shop"
touch "$WORK"/{writing,acknowledged,errors}
write_constantly &
writer=$!
if is_thorough; then
    step "upgrading two servers of three"
    for n in 2 3; do
        server=$(postmaster "$n")
        daemon=$(on "$n" systemctl show --property=MainPID ramd)
        select_packages "$n" new
        run_page "$n" "pgraft" 1
        [ "$(postmaster "$n")" = "$server" ]
        [ "$(on "$n" systemctl show --property=MainPID ramd)" != "$daemon" ]
        all_healthy
        on "$n" pgraftctl restart "db$n" --yes
        all_healthy
    done
    [ "$(sql 3 "SELECT pgraft_version()")" != "$(sql 1 "SELECT pgraft_version()")" ]
    on 3 pgraftctl status | grep -E "^version [0-9.]+ begins once pgraft [0-9.]+ runs on db1$"

    step "undoing the upgrade"
    for n in 2 3; do
        select_packages "$n" old
        run "$n" "$(page "Undo an upgrade" 1 | sed "s/db3/db$n/")"
        all_healthy
        [ "$(sql "$n" "SELECT pgraft_version()")" = "$(sql 1 "SELECT pgraft_version()")" ]
    done
    [ "$(interruptions)" = 0 ]
fi

step "upgrading all servers while an application writes"
for n in 2 3; do select_packages "$n" new; done
run_page 2 "pgraft" 1 &
run_page 3 "pgraft" 1
wait $!
all_healthy
on 2 pgraftctl switchover --to db2 --yes
all_healthy
select_packages 1 new
run_page 1 "pgraft" 1
all_healthy
run_page 1 "pgraft" 2
all_healthy
move_primary_to_db1
sql 1 "$(grep --only-matching 'ALTER EXTENSION [^`]*' docs/operations/upgrades.md)"
rm "$WORK/writing"
wait "$writer"
# The switchovers are the one of the page, the one of the restart, and the one back to db1.
[ "$(interruptions)" -le 3 ]
[ "$(wc -l <"$WORK/acknowledged")" -gt 100 ]
wait_until "the cluster version is raised" has_new_version
for n in 2 3; do
    wait_until "db$n demands a proof of the primary" sql "$n" "SELECT 1 / count(*)
        FROM pg_stat_wal_receiver WHERE status = 'streaming' AND conninfo ~ 'channel_binding=require'"
done
wait_until "commits wait for a standby" has_synchronous_standbys
sql 2 "$export_rows"
check_units 2
for n in 1 2 3; do
    wait_until "db$n has all rows and keys" has_all_written "$n"
    wait_until "db$n has the same state" has_state_of_db1 "$n"
done
[ "$(sql 1 "SELECT pgraft_cluster_version()")" = "$(version)" ]

if is_thorough; then
    step "refusing the old version after the upgrade"
    select_packages 3 old
    run 3 "$(page "Undo an upgrade" 1)"
    wait_until "db3 reports an error" sql 3 "SELECT 1 / (state = 'error')::int FROM pgraft_status()"
    if on 1 pgraftctl status; then die "the cluster does not report that pgraft fails on db3"; fi
    select_packages 3 new
    run_page 3 "pgraft" 1
    run 3 "pgraftctl restart db3"
    all_healthy
fi
sql 1 "DROP TABLE written"
unset PAGE
