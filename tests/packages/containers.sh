# Containers with Debian 13 for the tests in this directory, which set TEST to their name.
#
# The processes, mounts and network of the containers are in namespaces of the test, so the kernel
# removes them when the test ends. Files are in the directory $WORK.

step() { STEP=$*; echo "== $* ($((SECONDS - ${STARTED:-0})) s)" >&3; }
die() { echo "$TEST: $*" >&2; exit 1; }

# Installs missing tools, and creates $WORK.
prepare_containers() {
    local missing=()
    [ "$(id -u)" = 0 ] || die "only root can start containers"
    command -v mmdebstrap >/dev/null || missing+=(mmdebstrap)
    command -v systemd-nspawn >/dev/null || missing+=(systemd-container)
    command -v ip >/dev/null || missing+=(iproute2)
    [ ${#missing[@]} -eq 0 ] || .ci/need-packages "${missing[@]}"

    WORK=$(mktemp -d -p /var/tmp "pgraft-$TEST.XXXXXX")
    CGROUPS=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)/${WORK##*/}
    export WORK CGROUPS
    mkdir "$CGROUPS"
    trap clean_up EXIT
}

clean_up() {
    # The processes of the containers may need a moment to end.
    for _ in {1..50}; do
        find "$CGROUPS" -depth -type d -exec rmdir {} + 2>/dev/null && break
        sleep 0.1
    done
    rm -rf --one-file-system "$WORK"
}

# Runs a command in new namespaces, because mmdebstrap and buildah mount file systems. Writes its
# output to the log. Fails after 500 seconds.
isolated() {
    timeout --signal=KILL 500 unshare --mount --pid --fork --kill-child --mount-proc \
        "$@" >>"$WORK/log" 2>&1 || { tail -n 20 "$WORK/log"; die "$1 has failed"; }
}

# Installs Debian with further PACKAGES, separated by commas: install_debian DIRECTORY [PACKAGES]
install_debian() {
    local mirror
    mirror=$(.ci/debian-mirror)
    isolated mmdebstrap --variant=minbase ${2:+--include="$2"} trixie "$1" "$mirror"
}

# Runs the test again, in namespaces, with the argument in-namespaces and the given ones.
# TIME_LIMIT is in seconds.
enter_namespaces() {
    local status=0 limit=${TIME_LIMIT:-600}
    [ -z "${PGRAFT_THOROUGH:-}" ] || limit=1500
    STARTED=-$SECONDS timeout --signal=KILL "$limit" \
        unshare --mount --net --pid --fork --kill-child --mount-proc "$0" in-namespaces "$@" ||
        status=$?
    [ "$status" != 137 ] || die "the test took more than $limit seconds"
    exit "$status"
}

# Creates the network of the containers.
create_network() {
    ip link add servers type bridge
    ip link set servers up
}

# Creates the files of the server dbN from a directory with the system: create_server N SYSTEM
create_server() {
    local files=$WORK/db$1
    mkdir -p "$files"
    # PostgreSQL waits for the disk often.
    mount -t tmpfs tmpfs "$files"
    mkdir "$files"/{changes,work,root}
    mount -t overlay overlay "$files/root" \
        -o "lowerdir=$2,upperdir=$files/changes,workdir=$files/work,redirect_dir=on"
    echo "db$1" >"$files/root/etc/hostname"
    printf '%s\n' "127.0.0.1 localhost" "10.0.0.1 db1" "10.0.0.2 db2" "10.0.0.3 db3" \
        "10.0.0.4 db4" >"$files/root/etc/hosts"
}

# Deletes the files of the server dbN.
delete_server() {
    umount --recursive "$WORK/db$1"
    rmdir "$WORK/db$1"
}

# The processes of systemd-nspawn, by the numbers of the servers.
declare -A nspawn=()

# Starts the server dbN with further arguments of systemd-nspawn, and sets init[N] to the PID of its
# first process, whose name is PROCESS: start_container N PROCESS ARGUMENT ...
start_container() {
    local n=$1 process=$2 cgroup
    shift 2
    # A killed container uses its directory for a moment longer.
    [ -z "${nspawn[$n]:-}" ] || wait "${nspawn[$n]}" || true
    # systemd-nspawn creates the cgroups of the container in its own cgroup.
    cgroup=$(mktemp -d "$CGROUPS/db$n.XXXXXX")
    (
        echo "$BASHPID" >"$cgroup/cgroup.procs"
        SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --quiet --console=pipe \
            --register=no --keep-unit --machine="db$n" --directory="$WORK/db$n/root" \
            --network-bridge=servers "$@" </dev/null
    ) &
    nspawn[$n]=$!
    until init[$n]=$(pgrep --exact --parent "${nspawn[$n]}" "$process"); do
        kill -0 "${nspawn[$n]}"
        sleep 0.1
    done
    network "$n" address add "10.0.0.$n/24" dev host0
    network "$n" link set host0 up
}

# Changes the network of the server dbN: network N ARGUMENT_OF_IP ...
network() { nsenter --target "${init[$1]}" --net ip "${@:2}"; }

# Runs a command on the server dbN as root.
on() {
    local target=${init[$1]}
    shift
    nsenter --target "$target" --all --root --wd -- \
        env --unset=TMPDIR DEBIAN_FRONTEND=noninteractive "$@"
}

# Waits up to 60 seconds until a command succeeds: wait_until DESCRIPTION COMMAND ...
wait_until() {
    local description=$1 deadline=$((SECONDS + 60))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || die "timed out: $description"
        sleep 0.2
    done
}

# Whether the server dbN is a standby, and the cluster is healthy.
follows() {
    on "$1" pgraftctl status | tee --append /dev/stderr | grep -E "db$1 +(sync )?standby +streaming"
}

# Shows the end of all logs if a command fails.
report() {
    local status=$? last
    [ "$status" != 0 ] || return 0
    set +x
    last=$(tail -n 30 "$WORK/log")
    {
        echo "$last"
        for n in "${!init[@]}"; do
            echo "-- ramd on db$n:"
            on "$n" journalctl --unit=ramd --lines=15 --no-pager --output=cat || true
        done
        echo "$TEST: failed while ${STEP:-starting}: $(tail -n 12 <<<"$last" | paste -s -d '|')"
    } >&3 2>&3
}

# Prints the commands or the output in a code block of the installation page, or of PAGE:
# code_block commands|output SECTION BLOCK
#
# Other text than a console session counts as commands. The commands for PostgreSQL 18 become those
# for version 17, or PG_MAJOR.
code_block() {
    awk -v part="$1" -v section="# $2" -v block="$3" -v tried="$WORK/tried" '
        /^ *```/ {
            inside = !inside
            blocks += inside
            is_console = /console/
            if (inside && here && blocks == block) print FILENAME ":" FNR >>tried
            next
        }
        !inside && /^#/ { here = index($0, section); blocks = 0 }
        inside && here && blocks == block {
            if ((is_console && !/^ *\$ / ? "output" : "commands") == part) print
        }' "docs/operations/${PAGE:-install.md}" |
        sed -E -e 's/^ *(\$ )?//' \
            -e "s,(postgresql[-/@]|patroni[/@]|ctlcluster )18,\\1${PG_MAJOR:-17},g"
}

# Prints the commands, SQL or settings in a code block: page SECTION BLOCK
page() {
    code_block commands "$@" | grep . || die "the page has no code block $2 in section $1"
}

# Prints a new join code of db1, in its quotes, and records it: join_code PROGRAM
join_code() {
    # The command also repairs the role, which PostgreSQL lets only one session do at a time.
    on 1 flock /root pgraftctl init | sed -n "s/^ *sudo $1 init --join //p" | tail -n 1 |
        tee --append "$WORK/codes" | grep .
}

# Runs commands on the server dbN, and confirms what they ask: run N COMMANDS
run() {
    local commands asks="failover|init|leave|reinit|remove|restart|resume --force|site promote|stop|switchover"
    asks+="|upgrade --to [0-9]+|upgrade finish"
    local code=""
    case $2 in
    *"pgraft-witness init --join"*) code=$(join_code pgraft-witness) ;;
    *"'db1:5432/...'"*) code=$(join_code pgraftctl) ;;
    esac
    commands=$(sed -E -e "s/pgraftctl ($asks)/& --yes/" -e "s|'db1:5432/\.\.\.'|$code|" <<<"$2")
    on "$1" bash -euxo pipefail -c "cd /root
$commands" </dev/null
}

# Runs code blocks of the page on the server dbN, and sets $output. Fails if the output lacks a line
# that the page shows: run_page N SECTION BLOCK ...
run_page() {
    local n=$1 section=$2 commands="" expected="" missing block
    shift 2
    for block; do
        commands+=$(page "$section" "$block")$'\n'
        expected+=$(code_block output "$section" "$block")$'\n'
    done
    output=$(run "$n" "$commands" 2>&1 | tee --append /dev/stderr) || return
    missing=$(diff --minimal <(comparable <<<"$expected") <(comparable <<<"$output")) || true
    missing=$(grep '^<' <<<"$missing") || return 0
    echo "$TEST: the output lacks these lines of the page:"$'\n'"$missing" >&2
    return 1
}

# Removes what differs between two runs: numbers, and the width of columns. Also removes the lines
# "...", which stand for any others.
comparable() {
    sed -E -e '/^\.\.\.$/d' -e 's/[0-9][0-9.:]*/N/g' -e 's/ +/ /g' -e 's/^ | $//g' -e '/^$/d'
}

# Fails if a console block that is marked as executed by this script was used neither by run_page nor
# by page: check_all_tried SCRIPT [PAGE ...]. All blocks of the given pages count as marked.
check_all_tried() {
    local script=$1
    shift
    {
        awk -v own="<!-- executed by $script -->" '
            FNR == 1 || /<!-- (not )?executed/ { is_own = index($0, own) }
            is_own && /```console/ { print FILENAME ":" FNR }' docs/operations/*.md
        [ $# = 0 ] || grep -nH '```console' "${@/#/docs/operations/}" | cut -d : -f 1,2
    } >"$WORK/marked"
    ! grep -vxFf "$WORK/tried" "$WORK/marked" || die "these commands are not tested"
}

# Creates the cluster on db1.
create_cluster() { run_page 1 2 1; }

# Runs SQL on the server dbN.
sql() { on "$1" sudo -u postgres psql -XAtqc "$2"; }

# Waits until autovacuum has analyzed the catalogs on dbN, as it has when a person types the next
# command. This takes seconds instead of a minute, because autovacuum runs more often meanwhile.
await_autovacuum() {
    sql "$1" "ALTER SYSTEM SET autovacuum_naptime = 1"
    sql "$1" "SELECT pg_reload_conf()"
    wait_until "autovacuum has analyzed template1 on db$1" on "$1" sudo -u postgres \
        psql -XAtqc "SELECT 1 / count(last_autoanalyze) FROM pg_stat_all_tables" template1
    sql "$1" "ALTER SYSTEM RESET autovacuum_naptime"
    sql "$1" "SELECT pg_reload_conf()"
}

# Runs SQL on the server that accepts writes, as an application does.
write() {
    on 2 psql -XAtqc "$1" "$(PAGE=install.md page 3 1) dbname=postgres user=shop password=shop"
}

# Kills all processes on the primary db1. Waits for the next primary, because a primary that is back
# sooner is not replaced.
lose_db1() {
    kill -KILL "${init[1]}"
    wait_until "another server accepts writes" \
        write "SELECT 1 / (inet_server_addr() <> '10.0.0.1')::int"
}

# Lets the role shop connect to dbN.
allow_applications() {
    echo "host postgres,replication shop samenet scram-sha-256" |
        on "$1" tee -a /etc/postgresql/17/main/pg_hba.conf
}

# PostgreSQL 17.12 gives each column the option pg_attver, which 18.6 refuses, so pg_upgrade fails.
# Until Debian has a later 18, this makes its pg_dump on dbN leave out the options of columns.
allow_upgrade_from_17_12() {
    local pg_dump=/usr/lib/postgresql/18/bin/pg_dump
    [[ $(on "$1" "$pg_dump" --version) == *" 18."[0-6]" "* ]] || return 0
    # Both expressions have the same length.
    on "$1" sed -i "s/array_to_string(a\.attoptions,/array_to_string('{}'::text[],/" "$pg_dump"
}
