# shellcheck shell=bash disable=SC2154  # run_page sets $output
# Takes over a server with settings, rules, jobs and an archive of its own, by the commands of
# install.md and no others. Then kills that server. Meanwhile, it records the containers' network.

row="card 4111-1111-1111-1111"
conf=/etc/postgresql/17/main
backrest="pgbackrest --stanza=main --pg1-path=/var/lib/postgresql/17/main --repo1-path=/mnt/backup"

step "preparing a server that is in use"
start_machines 1 2 3
on 1 chown postgres: /mnt/backup
allow_applications 1
# db1 has no certificate. The others have that of Debian.
remove_certificate 1
on 1 tee --append $conf/postgresql.conf <<END
listen_addresses = '*'
max_connections = 150
timezone = 'Asia/Tokyo'
shared_preload_libraries = 'pg_cron'
cron.host = '/run/postgresql'
archive_mode = on
archive_command = '$backrest archive-push %p'
END
on 1 systemctl restart postgresql@17-main
on 1 sudo -u postgres sh -c "$backrest stanza-create"
sql 1 "CREATE ROLE shop LOGIN PASSWORD 'shop';
    CREATE TABLE cards AS SELECT '$row' AS card;
    CREATE TABLE runs (at timestamptz DEFAULT now());
    GRANT ALL ON cards, runs TO shop;
    CREATE EXTENSION pg_cron;
    SELECT cron.schedule('1 seconds', 'INSERT INTO runs DEFAULT VALUES')"
install_packages new 1 2 3

step "creating the cluster"
tcpdump --interface=servers --relinquish-privileges=root --buffer-size=200000 --immediate-mode \
    -w "$WORK/capture" 2>"$WORK/tcpdump" &
tcpdump=$!
wait_until "the capture has begun" grep listening "$WORK/tcpdump"
create_cluster

if is_thorough; then
    step "refusing db3, because it has data of its own"
    sql 3 "CREATE TABLE customers (id int)"
    configuration() { on 3 sh -c "find /etc /var/lib/pgraft -type f | xargs cksum | cksum"; }
    before=$(configuration)
    if run_page 3 2 2; then die "db3 has joined the cluster"; fi
    [ "$(configuration)" = "$before" ]
    [ "$(sql 1 "SELECT count(*) FROM pgraft_get_nodes()")" = 1 ]
    sql 3 "DROP TABLE customers"

    step "reading the code from standard input"
    on 3 pgraftctl init --join - --dry-run <<<"$(join_code pgraftctl)"
fi

step "joining db2 and db3"
run_page 2 2 2 &
run_page 3 2 2
wait $!
all_healthy
wait_until "commits wait for a standby" has_synchronous_standbys
[ "$(sql 1 "SELECT string_agg(DISTINCT authentication, ' ') FROM pgraft_get_nodes()")" = token ]
for n in 1 2; do
    run_page "$n" 2 1
    grep -F "init --join 'db$n" <<<"$output"
done
check_units 1

step "killing all processes on db1, the primary"
write "INSERT INTO cards VALUES ('$row')"
lose_db1
next=$(primary)
next=${next#db}
write "INSERT INTO cards VALUES ('$row')"
[ "$(write "SELECT count(*), current_setting('timezone') FROM cards")" = "3|Asia/Tokyo" ]
now=$(write "SELECT now()")
wait_until "the job runs" write "SELECT 1 / count(*) FROM runs WHERE at > '$now'"
segment=$(sql "$next" "SELECT pg_walfile_name(pg_switch_wal())")
wait_until "the archive has the segment" \
    on "$next" sudo -u postgres sh -c "$backrest archive-get $segment /tmp/segment"
sql "$next" "COPY cards TO '/srv/export/cards'"

step "starting db1 again"
start_server 1
wait_until "db1 is a standby" follows 1
wait_until "the doctor finds no problem" run_page 3 2 3

step "searching the capture for secrets and rows"
# This application does without TLS, to show that the search finds what is there.
on 1 psql -XAtqc "SELECT 'in the clear'" \
    "host=db2 dbname=postgres user=shop password=shop sslmode=disable"
wait_until "the capture is complete" grep --text --quiet "in the clear" "$WORK/capture"
kill "$tcpdump"
wait "$tcpdump"
grep -x "0 packets dropped by kernel" "$WORK/tcpdump"
secrets=$(on 1 sed 's/.*://' /etc/pgraft/{secret,token,passfile} | grep -E '^\S{16,}$')
[ "$(wc -l <<<"$secrets")" = 3 ]
keys=$(grep --only-matching -E '[0-9a-f]{32}' "$WORK/codes")
if grep --text --only-matching -F -e "$secrets" -e "$keys" -e "$row" "$WORK/capture"; then
    die "the network has carried this in the clear"
fi
for n in 1 2 3; do lose_machine "$n"; done
