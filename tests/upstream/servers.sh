# shellcheck shell=bash
# Servers without pgraft, for the scripts in this directory. PGBIN names the directory of the programs.
set -euo pipefail

PATH=${PGBIN:?must name the directory of postgres}:$PATH
WORK=$(mktemp -d)
export PGHOST=$WORK PGDATABASE=postgres PGUSER=postgres
SERVERS=()
clean_up() {
    for n in "${SERVERS[@]}"; do crash "$n" 2>/dev/null || true; done
    rm -rf "$WORK"
}
trap clean_up EXIT
mkdir "$WORK/archive"
cd "$WORK"

# A server has a number from 1 to 9, which is also the name of its data directory.
sql() { psql -XAtq -v ON_ERROR_STOP=1 -p "543$1" -d "${3:-postgres}" -c "$2"; }
configure() { printf '%s\n' "${@:2}" >>"$1/postgresql.conf"; }
start() { SERVERS+=("$1") && pg_ctl start -s -t 20 -D "$1" -l "$1.log" -o "-p 543$1"; }
crash() { pg_ctl stop -s -D "$1" -m immediate; }
promote() { pg_ctl promote -s -D "$1"; }
follow() { touch "$1/standby.signal" && configure "$1" "primary_conninfo = 'port=543$2'"; }
backup() { pg_basebackup -p 5431 -D "$1" -c fast --no-sync; }
standby() { backup "$1" && follow "$1" 1 && start "$1"; }

# Starts server 1 with these settings.
primary() {
    initdb -D 1 -U postgres -A trust --no-sync --no-locale >/dev/null
    configure 1 "listen_addresses = ''" "unix_socket_directories = '$WORK'" "fsync = off" \
        "wal_keep_size = 1GB" "autovacuum = off" "wal_retrieve_retry_interval = 200ms" "$@"
    start 1
}

# Whether a query of a server returns true within ten seconds.
becomes_true() {
    for _ in $(seq 100); do
        [ "$(sql "$1" "$2" 2>/dev/null)" = t ] && return
        sleep 0.1
    done
    return 1
}

catch_up() {
    local lsn
    lsn=$(sql 1 "SELECT pg_logical_emit_message(false, '', '', true)")
    becomes_true "$1" "SELECT pg_last_wal_replay_lsn() >= '$lsn'"
}

# Ends the script, with the status 0 if the command after the description succeeds.
fault() {
    if "${@:2}"; then echo "reproduced: $1"; else echo "not reproduced: $1" && exit 1; fi
}

fails() { ! "$@"; }
