# shellcheck shell=bash
# Takes TimescaleDB, PostGIS, pgvector, pg_cron and pgaudit through a switchover, a failover, a rewind
# and a stop, with pgraft last and first in shared_preload_libraries.

others=timescaledb,pg_cron,pgaudit
log=/var/log/postgresql/postgresql-17-main.log
rows=0

# Adds a row with a value of each extension. Then waits until a worker of pg_cron has committed on the
# primary, and checks that TimescaleDB's workers and pgaudit run there, too.
check_extensions() {
    local n now
    n=$(primary)
    n=${n#db}
    rows=$((rows + 1))
    write "INSERT INTO places VALUES (now(), ST_Point($rows, 0), '[$rows, 0]'); -- row $rows"
    [ "$(write "SELECT count(*) FROM places WHERE ST_X(place) = embedding <-> '[0, 0]'")" = "$rows" ]
    on "$n" grep "AUDIT.*INSERT INTO places.*ST_Point($rows, 0)" "$log"
    now=$(write "SELECT now()")
    wait_until "the job runs on db$n" write "SELECT 1 / count(*) FROM runs WHERE at > '$now'"
    wait_until "TimescaleDB's scheduler runs on db$n" sql "$n" \
        "SELECT 1 / count(*) FROM pg_stat_activity WHERE backend_type ~ 'TimescaleDB.*Scheduler'"
}

commits() { sql "$1" "SELECT (SELECT count(*) FROM runs), (SELECT count(*) FROM cron.job_run_details)"; }

try_all() {
    local before began
    step "$1: a switchover, after which the former primary keeps running"
    check_extensions
    on 1 pgraftctl pause
    on 1 pgraftctl switchover --to db2 --yes
    before=$(commits 1)
    check_extensions
    sleep 2
    [ "$(sql 1 "SELECT pg_is_in_recovery()")" = f ]
    [ "$(commits 1)" = "$before" ] || die "a worker has committed on the former primary"
    on 1 pgraftctl resume
    wait_until "db1 is a standby" follows 1
    move_primary_to_db1

    step "$1: a failover and a rewind"
    lose_db1
    check_extensions
    start_server 1
    wait_until "db1 is a standby" follows 1
    on 1 pgraftctl history | tail -n 5 | grep "db1 became a standby again by pg_rewind"
    move_primary_to_db1
    check_extensions

    step "$1: a stop while no standby confirms commits"
    on 1 pgraftctl config set synchronous_mode=quorum
    on 1 pgraftctl pause
    for n in 2 3; do on 1 pgraftctl stop "db$n" --yes --force; done
    wait_until "a worker waits for a standby" sql 1 \
        "SELECT 1 / count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND backend_type ~ 'cron'"
    began=$SECONDS
    on 1 pgraftctl stop db1 --yes --force
    [ $((SECONDS - began)) -lt 30 ] || die "the stop has taken $((SECONDS - began)) s"
    on 1 /usr/lib/postgresql/17/bin/pg_controldata /var/lib/postgresql/17/main | grep "state: *shut down$"
    for n in 1 2 3; do on "$n" pgraftctl start "db$n"; done
    on 1 pgraftctl resume
    all_healthy
    on 1 pgraftctl config unset synchronous_mode
    move_primary_to_db1
    check_extensions
}

step "preparing a server with five extensions"
start_machines 1 2 3
allow_applications 1
on 1 tee --append /etc/postgresql/17/main/postgresql.conf <<END
listen_addresses = '*'
shared_preload_libraries = '$others'
max_worker_processes = 32
cron.use_background_workers = on
pgaudit.log = write
END
on 1 systemctl restart postgresql@17-main
for name in timescaledb postgis vector pg_cron pgaudit; do sql 1 "CREATE EXTENSION $name"; done
sql 1 "CREATE ROLE shop LOGIN PASSWORD 'shop';
    CREATE TABLE places (at timestamptz NOT NULL, place geometry, embedding vector(2));
    SELECT create_hypertable('places', 'at');
    CREATE INDEX ON places USING gist (place);
    CREATE INDEX ON places USING hnsw (embedding vector_l2_ops);
    CREATE TABLE runs (at timestamptz DEFAULT now());
    GRANT ALL ON places, runs TO shop;
    SELECT cron.schedule('1 seconds', 'INSERT INTO runs DEFAULT VALUES')"
install_packages new 1 2 3
create_cluster
for n in 2 3; do run_page "$n" 2 2; done
all_healthy

[ "$(sql 1 "SHOW shared_preload_libraries" | tr -d ' ')" = "$others,pgraft" ]
try_all "pgraft last"

on 1 pgraftctl config set "shared_preload_libraries=pgraft,$others"
on 1 pgraftctl restart --pending --yes
move_primary_to_db1
[ "$(sql 1 "SHOW shared_preload_libraries" | tr -d ' ')" = "pgraft,$others" ]
try_all "pgraft first"
for n in 1 2 3; do lose_machine "$n"; done
