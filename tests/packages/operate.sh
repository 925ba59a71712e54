# Runs the commands of cluster.md, haproxy.md, pgbouncer.md, failover.md, troubleshooting.md and
# security.md on the cluster of tests/packages/run. Before and after this, the members are db1, the
# primary, db2 and db3.

# Starts a new machine with the packages: add_machine N
add_machine() {
    start_machines "$1"
    install_packages new "$1"
    await_autovacuum "$1"
}

# Waits until dbN has a new row of the primary: receives_changes N
receives_changes() {
    local row
    row=$(write "INSERT INTO changes DEFAULT VALUES RETURNING id")
    wait_until "db$1 follows" sql "$1" "SELECT 1 / count(*) FROM changes WHERE id = $row"
}

# Prints the command or the SQL for a task in the table of failover.md: by_hand TASK command|sql
by_hand() {
    awk -F '`' -v task="| $1 |" -v field="$([ "$2" = sql ] && echo 4 || echo 2)" \
        'index($0, task) == 1 { print $field }' docs/failover.md | grep .
}

# Runs the SQL function for a task on the server dbN: call N TASK
call() { [ "$(sql "$1" "$(by_hand "$2" sql)")" = t ]; }

members() { sql 1 "SELECT string_agg(name, ' ' ORDER BY name) FROM pgraft_get_nodes()"; }

write "CREATE TABLE changes (id serial)"
PAGE=cluster.md
step "adding db4"
add_machine 4
conf=/etc/postgresql/17/main
on 4 install -d -o postgres /srv/archive
on 4 sh -c "echo \"ARCHIVED = 'of db4'\" >>$conf/environment
    echo \"pg_ctl_options = '-o --work_mem=7MB'\" >>$conf/pg_ctl.conf"
on 4 tee $conf/conf.d/archive.conf <<<"archive_mode = always
archive_command = 'echo \$ARCHIVED >/srv/archive/%f'"
on 4 systemctl restart postgresql@17-main
# A unit that cannot start is found while PostgreSQL still runs.
server=$(postmaster 4)
unit=/etc/systemd/system/ramd.service.d
on 4 sh -c "mkdir $unit; printf '[Service]\nReadWritePaths=/missing\n' >$unit/own.conf"
if run_page 4 "Add a node" 1; then die "db4 has joined with a wrong unit"; fi
grep -F '"/missing" does not exist' <<<"$output"
[ "$(postmaster 4)" = "$server" ]
on 4 rm $unit/own.conf
run_page 4 "Add a node" 1
all_healthy
receives_changes 4

step "using Debian's files on db4, and the cluster's settings instead of its own"
[ "$(sql 4 "SHOW work_mem")" = 7MB ]
on 4 grep -q "pgraft: consensus starts" /var/log/postgresql/postgresql-17-main.log
[ "$(sql 4 "SHOW archive_command")" = "$(sql 1 "SHOW archive_command")" ]
sql 4 "COPY (SELECT) TO PROGRAM 'cat >/dev/null; echo \$ARCHIVED >/srv/archive/file'"
on 4 grep -x "of db4" /srv/archive/file

step "shutting down the machine db4"
kill -RTMIN+4 "${init[4]}"
wait "${nspawn[4]}"
log=$WORK/db4/root/var/log/postgresql/postgresql-17-main.log
sed -n '/pgraft: consensus starts/,$p' "$log" | grep "received fast shutdown request"
tail -n 1 "$log" | grep "database system is shut down"
start_server 4
all_healthy

step "removing db4, and adding it again"
run_page 1 "Remove a node" 1
run_page 4 "Remove a node" 2
[ "$(members)" = "db1 db2 db3" ]
if PAGE=install.md run_page 4 2 2; then die "db4 has joined, although it was removed"; fi
grep -F "node 4 was removed from the cluster" <<<"$output"
run 4 "$(page "Remove a node" 3 | head -n 1)"
run 1 "$(page "Remove a node" 3 | tail -n 1)"
all_healthy
[ "$(members)" = "db1 db2 db3 db4" ]
receives_changes 4

step "replacing db4 by a new machine"
lose_machine 4
run_page 1 "Remove a node" 1
add_machine 4
run_page 4 "Add a node" 1
all_healthy
receives_changes 4

step "replacing db4 on the same machine"
run_page 1 "Remove a node" 1
run_page 4 "Replace a node" 1
run_page 4 "Add a node" 1
all_healthy
receives_changes 4

step "copying the primary to db3"
run_page 1 "Replace a node" 2
all_healthy
receives_changes 3

step "stopping db3"
before=$(postmaster 3)
run_page 1 "Restart" 2
all_healthy
[ "$(postmaster 3)" != "$before" ]

step "moving db4 to another address"
network 4 address add 10.0.0.14/24 dev host0
on 4 sed -i 's/^raft_advertise_address.*/raft_advertise_address = 10.0.0.14:7400/' \
    /etc/pgraft/pgraft.conf
run_page 4 "Move a node" 1
has_new_address() { follows 4 | grep -F 10.0.0.14:5432; }
wait_until "db4 has its new address" has_new_address
receives_changes 4

step "connecting through HAProxy and PgBouncer, and moving the primary"
# Prints the server to which a port of a proxy leads: behind PORT [DATABASE]
behind() {
    on 1 psql -XAtqc "SELECT inet_server_addr()" \
        "host=localhost port=$1 user=shop dbname=${2:-postgres} connect_timeout=2"
}
leads_to_db2() { [ "$(behind "$@")" = 10.0.0.2 ]; }
leads_to_a_standby() { [[ $(behind "$@") == 10.0.0.[134] ]]; }
on 1 cp /usr/share/doc/pgraft/examples/haproxy.cfg /etc/haproxy/
on 1 sh -c 'umask 077; echo "*:*:*:shop:shop" >~/.pgpass'
on 1 systemctl restart haproxy
PGUSER=shop PGDATABASE=postgres PAGE=haproxy.md \
    wait_until "HAProxy leads to the primary" run_page 1 "HAProxy" 1
on 1 sed -i -e '/^\[databases\]/a app = dbname=postgres' -e 's/^;pool_mode.*/pool_mode = transaction/' \
    /etc/pgbouncer/pgbouncer.ini
on 1 tee /etc/pgbouncer/userlist.txt <<<'"shop" "shop"'
on 1 systemctl restart pgbouncer
PAGE=pgbouncer.md run_page 1 "Set it up" 1
is_followed() { on 2 pgraftctl status | grep "followers: pgbouncer@db1:6432"; }
wait_until "the service follows" is_followed
run_page 1 "Move the primary" 1
wait_until "HAProxy leads to the new primary" leads_to_db2 5000
wait_until "HAProxy leads queries to a standby" leads_to_a_standby 5001
wait_until "PgBouncer leads to the new primary" leads_to_db2 6432 app
wait_until "PgBouncer leads queries to a standby" leads_to_a_standby 6432 app_ro
on 1 systemctl disable --now pgraft-pgbouncer@etc-pgbouncer-pgbouncer.ini.service
all_healthy

step "moving a virtual IP address with the primary"
has_address() { [ -n "$(on "$1" ip -oneline address show to 10.0.0.10)" ]; }
has_no_address() { ! has_address "$1"; }
file=/etc/pgraft/virtual-ip
for n in 1 2 3 4; do
    on "$n" install /usr/share/doc/pgraft/examples/hooks/virtual-ip "$file"
    on "$n" sed -n 's/^#   on_/on_/p' "$file" | on "$n" tee --append /etc/pgraft/ramd.conf
    on "$n" sed -n '/\[Service\]/,/Environment/s/^#   //p' "$file" |
        sed 's/192.0.2.10/10.0.0.10/; s/eth0/host0/' |
        on "$n" systemctl edit --stdin ramd
    on "$n" systemctl restart ramd
done
wait_until "db2 has the address" has_address 2
all_healthy
on 1 pgraftctl switchover --to db1 --yes
wait_until "db1 has the address" has_address 1
wait_until "db2 has no address" has_no_address 2
all_healthy

step "restarting all servers"
postmasters() { for n in 1 2 3 4; do echo "db$n $(postmaster "$n")"; done; }
before=$(postmasters)
run_page 1 "Restart" 1
all_healthy
[ -z "$(comm -12 <(echo "$before") <(postmasters))" ]
move_primary_to_db1

step "replacing a lost primary by hand"
PAGE=../failover.md
call 2 "prevent automatic failover"
call 2 "allow it again"
run 1 "$(by_hand "prevent automatic failover" command)"
kill -KILL "${init[1]}"
no_primary() { grep "^NO WRITES.* automatic failover is paused" <(on 2 pgraftctl status); }
wait_until "the primary is lost" no_primary
run_page 2 "Manual failover" 1
wait_until "db2 accepts writes" is_primary db2
run 2 "$(by_hand "allow it again" command)"
start_server 1
all_healthy

step "rewinding the former primary db2 without ramd"
on 2 systemctl stop ramd
sql 3 "$(by_hand "move the primary" sql | sed 's/(2)/(1)/')"
wait_until "db1 accepts writes" is_primary db1
sql 1 "CHECKPOINT"
commands=$(page "Bring a former primary back" 1 |
    sed -e '/^pg_ctl start/d' -e 's/host=db2 user=postgres/host=db1 user=pgraft/')
on 2 sudo -u postgres env PGPASSFILE=/etc/pgraft/passfile PGDATA=/var/lib/postgresql/17/main \
    PATH="/usr/lib/postgresql/17/bin:/usr/bin" bash -euxc "$commands"
on 2 sudo -u postgres pg_ctlcluster 17 main start
receives_changes 2
on 2 systemctl start ramd
all_healthy

step "using db4 outside the cluster"
PAGE=cluster.md
run_page 1 "Remove a node" 1
run_page 4 "Remove a node" 2
PAGE=../failover.md
sql 4 "SELECT pg_promote()"
if sql 4 "CREATE TABLE alone ()"; then die "db4 accepts writes"; fi
page "Use a server outside its cluster" 1 | on 4 tee --append /etc/pgraft/pgraft.conf
on 4 pg_ctlcluster 17 main stop
on 4 pg_ctlcluster 17 main start
sql 4 "CREATE TABLE alone ()"
lose_machine 4

step "replacing raft_data_dir on db3"
PAGE=../troubleshooting.md
run_page 1 "Troubleshooting" 1
sql 1 "$(page "Debug messages" 1)"
id=$(sql 3 "SELECT node_id FROM pgraft_status()")
sql 1 "SELECT pgraft_remove_node($id)"
run_page 3 "Replace raft_data_dir" 1
sql 1 "SELECT pgraft_add_node('db3:7400', $id)"
all_healthy
[ "$(members)" = "db1 db2 db3" ]

step "changing the token and the password"
PAGE=../security.md
secrets="NEW_TOKEN=a-new-token-of-the-api NEW_PASSWORD=a-new-password"
old=$(on 1 cat /etc/pgraft/token)
for block in 1 2; do
    for n in 1 2 3; do
        run "$n" "$secrets; $(page "Change the token" "$block")"
        on 1 pgraftctl reload --all
    done
done
if on 1 env PGRAFT_CONTEXT=/dev/null PGRAFT_TOKEN="$old" pgraftctl pause; then
    die "the old token still works"
fi
run 1 "$secrets; $(page "Change the password" 1)"
for n in 1 2 3; do
    receives_changes 3
    run "$n" "$secrets; $(page "Change the password" 2)"
done
wait_until "the new password works" run_page 2 "Change the password" 3
PAGE=upgrades.md run_page 1 "Minor versions" 2
move_primary_to_db1
write "DROP TABLE changes"
unset PAGE
