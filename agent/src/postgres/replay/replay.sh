#!/bin/sh
# Runs in a temporary container of a PostgreSQL image, as the owner of the data: replays WAL on a restored base backup,
# promotes the server and stops it. All settings are on the command line, so none stays in the data directory.
# Arguments: the data directory, a scratch directory with the WAL in `wal`, the target time (empty for the end of the
# WAL), and the service's own server options. It prints the time of the last replayed commit, or the cause of a failure.

data=$1
scratch=$2
target=$3
shift 3

log=$scratch/log
missing=$scratch/missing
export LC_COLLATE=C

fail() {
    printf '%s\n' "$1"
    exit 1
}

fail_with_log() {
    fail "$(grep -E '(FATAL|PANIC):|terminated by signal' "$log" || tail -n 3 "$log")"
}

# A directory in the container's own file system would be lost with it.
check_links() {
    for link in pg_wal pg_tblspc/*; do
        [ -L "$link" ] || continue
        if [ ! -d "$link" ] || [ "$(stat -Lc %d "$link")" = "$(stat -c %d /)" ]; then
            fail "$link leads to $(readlink "$link"), which is in no restored volume; restore the whole service"
        fi
    done
}

# Without `hot_standby`, limits such as `max_connections` need not reach those of the server that wrote the WAL. No
# worker may change the data after the promotion. The server accepts one kind of target, so the others are cleared first.
start_server() {
    time=$1
    shift
    exec postgres "$@" -D "$data" -c data_directory="$data" -c config_file="$configuration" \
        -c hba_file="$scratch/hba" -c ident_file="$scratch/empty" -c external_pid_file="$scratch/pid" \
        -c listen_addresses= -c unix_socket_directories="$scratch" -c ssl=off -c huge_pages=off \
        -c archive_mode=off -c hot_standby=off -c synchronous_standby_names= -c max_prepared_transactions="$prepared" \
        -c autovacuum=off -c max_worker_processes=0 -c max_logical_replication_workers=0 \
        -c logging_collector=off -c log_destination=stderr -c log_line_prefix= -c log_min_messages=warning \
        -c lc_messages=C -c timezone=GMT \
        -c restore_command="cp $scratch/wal/%f %p 2>/dev/null || { echo %f >>$missing; exit 1; }" \
        -c archive_cleanup_command= -c recovery_end_command= -c recovery_min_apply_delay=0 \
        -c recovery_target= -c recovery_target_lsn= -c recovery_target_name= -c recovery_target_xid= \
        -c recovery_target_time="$time" -c recovery_target_inclusive=on -c recovery_target_timeline=latest \
        -c recovery_target_action=promote
}

# Succeeds if the server was promoted and has shut down cleanly.
replay() {
    rm -f "$missing" postmaster.pid standby.signal
    : >recovery.signal
    start_server "$@" >"$log" 2>&1 &
    server=$!

    until grep -qs '^ready' postmaster.pid; do
        kill -0 "$server" 2>/dev/null || return 1
        sleep 0.2
    done
    kill -INT "$server"
    wait "$server" && [ ! -e recovery.signal ] && ! grep -q 'abnormal database system shutdown' "$log"
}

# Prints the highest position among the segment names on standard input. A name starts with eight digits of timeline.
last_position() {
    grep -E '^[0-9A-F]{24}$' | cut -c 9- | sort | tail -n 1
}

# The server treats an invalid record as the end of the WAL. It has read all segments only if it requested a later one.
check_end_of_wal() {
    fetched=$(for file in "$scratch"/wal/*; do echo "${file##*/}"; done | last_position)
    requested=$(last_position <"$missing")
    if [ -n "$fetched" ] && ! expr "x$requested" '>' "x$fetched" >/dev/null; then
        fail "the replay stopped before the end of the archived WAL: $(grep -B 1 'redo done' "$log")"
    fi
}

cd "$data" || exit
PATH=$PATH:/usr/lib/postgresql/$(cat PG_VERSION)/bin
command -v postgres >/dev/null || fail 'the image has no postgres in its PATH'
chmod 700 .
check_links

echo 'local all all reject' >"$scratch/hba"
: >"$scratch/empty"
# The configuration may be in a file of the service, or include one, which this container does not have.
configuration=$data/postgresql.conf
if ! prepared=$(postgres -C max_prepared_transactions "$@" -D "$data" -c config_file="$configuration" 2>/dev/null); then
    configuration=$scratch/empty
fi
# The limit may have been raised after the base backup.
[ "${prepared:-0}" -gt 1000 ] || prepared=1000

if ! replay "$target" "$@"; then
    # The server recognizes the target only by a later commit. If all WAL has none, its end is the state at the target.
    grep -q 'recovery ended before configured recovery target was reached' "$log" || fail_with_log
    check_end_of_wal
    target=
    replay '' "$@" || fail_with_log
fi
[ -n "$target" ] || check_end_of_wal
check_links

sed -n 's/.*last completed transaction was at log time //p' "$log"
