# shellcheck shell=bash
# shellcheck disable=SC2034  # containers.sh reads PAGE
# Runs the remaining commands of the manual on the upgraded cluster of tests/packages/run: those for
# operation (operate.sh), a second site, the restore of a backup, and the removal of the packages,
# after which db3 becomes a witness.

step "killing all processes on db1, the primary"
write "CREATE TABLE orders AS SELECT 1 AS id"
lose_db1
write "INSERT INTO orders VALUES (2)"

step "starting db1 again"
start_server 1
wait_until "db1 is a standby" follows 1

step "moving the primary back to db1"
move_primary_to_db1

. tests/packages/operate.sh

step "founding a second site on db4, and moving the writes there and back"
add_machine 4
PAGE=second-site.md
run_page 4 "Set it up" 1
run_page 4 "Move the writes" 1
sql 4 "CREATE TABLE western (); ALTER TABLE western OWNER TO shop"
all_healthy
on 1 pgraftctl site promote --yes
write "DROP TABLE western"
on 1 pgraftctl site detach --yes
PAGE=lost.md run_page 4 "Use a server alone" 2
on 4 sh -c "! systemctl is-enabled ramd && ! systemctl is-active ramd"
sql 4 "SELECT pg_promote()"
sql 4 "CREATE TABLE alone ()"
lose_machine 4
all_healthy
is_primary db1 || on 1 pgraftctl switchover --to db1 --yes
unset PAGE

step "making a backup"
PAGE=backup.md
on 1 chown postgres: /var/lib/pgbackrest
for n in 1 2 3; do
    page "Set up the backups" 1 | on "$n" tee /etc/pgbackrest.conf
    page "Set up the backups" 2 | on "$n" tee /etc/postgresql/17/main/conf.d/backup.conf
done
on 1 pgraftctl restart --all --yes
move_primary_to_db1
run_page 1 "Set up the backups" 3
run 1 "sudo -u postgres sh -c '$(page "Set up the backups" 4)'"
write "INSERT INTO orders VALUES (3)"
# pgBackRest compares whole seconds.
sleep 1
noon=$(sql 1 "SELECT now()")
write "DELETE FROM orders"

step "restoring the state before a mistake"
run 1 "$(page "Restore an earlier state" 1 | sed "s/2026-12-24 18:00:00+00/$noon/")"
wait_until "db1 accepts writes" write "INSERT INTO orders VALUES (4)"
run_page 1 "Restore an earlier state" 2
for n in 2 3; do
    wait_until "db$n follows" sql "$n" "SELECT 1 / count(*) FROM orders WHERE id = 4"
    wait_until "db$n is a standby" follows "$n"
done
[ "$(write "SELECT string_agg(id::text, ' ' ORDER BY id) FROM orders")" = "1 2 3 4" ]
unset PAGE

step "removing the packages from db3"
server=$(postmaster 3)
run_page 1 "Remove pgraft" 1
run_page 3 "Remove pgraft" 2
[ "$(sql 3 "SELECT count(*) FROM orders")" = 4 ]
[ "$(postmaster 3)" = "$server" ]
on 3 test -s /etc/pgraft/pgraft.conf
on 3 sed -i '/^shared_preload_libraries/d' /etc/postgresql/17/main/conf.d/pgraft.conf
run_page 3 "Remove pgraft" 3
wait_until "PostgreSQL runs without pgraft" sql 3 "SELECT count(*) FROM orders"
on 3 apt-get purge --yes pgraft
on 3 sh -c "[ ! -e /etc/pgraft ] && [ ! -e /var/lib/pgraft ]"
on 3 test -s /var/lib/postgresql/17/main/PG_VERSION
[ "$(write "SELECT count(*) FROM orders")" = 4 ]

step "making db3 the witness of the other two"
PAGE=witness.md
run_page 1 "Set it up" 1 2
run_page 2 "Set it up" 1 3
run_page 3 "Set it up" 4
wait_until "the witness votes" run_page 1 "Set it up" 5
unset PAGE
lose_db1
write "INSERT INTO orders VALUES (5)"
on 3 apt-get purge --yes pgraft-witness
on 3 sh -c "! systemctl is-active pgraft-witness@7400 && [ ! -e /var/lib/pgraft-witness ]"

check_all_tried tests/packages/run ../failover.md ../security.md ../troubleshooting.md
