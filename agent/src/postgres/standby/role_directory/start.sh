#!/bin/sh
# Starts a PostgreSQL server that has a standby, or is one. The arguments are the container's original command line.
# The files beside this script have the role that the node last stored, so the script needs no running Orca.

directory=${0%/*}
# /dev/shm is writable in every container, and belongs to no backup.
configuration=${ORCA_CONFIGURATION:-/dev/shm/orca-postgresql.conf}
partial_copy=$PGDATA/.orca-copy
complete_copy=$PGDATA/.orca-copied
# Orca removes this file when the server has started, and saves its configuration files with the prefix .orca-working-.
starting=$PGDATA/.orca-starting
reverted=$PGDATA/.orca-reverted
connection=service=orca_standby
export PGSYSCONFDIR="$directory"

# The reconciler reports these exit codes as problems.
data_missing=91
other_database=92
unsuitable=93

fail() {
    printf 'orca: %s\n' "$2" >&2
    exit "$1"
}

# An unknown system identifier is written as a hyphen.
read_role() {
    read -r role system_id volume <"$directory/role" || fail 1 'the role of this copy is unknown'
}

check_image() {
    [ -n "$PGDATA" ] || fail $unsuitable 'a standby needs an image that sets PGDATA; use the official postgres image'
    for program in postgres psql pg_basebackup pg_controldata; do
        command -v "$program" >/dev/null ||
            fail $unsuitable "a standby needs $program in the image; use the official postgres image"
    done

    major=$(postgres --version | sed 's/^[^0-9]*\([0-9]*\).*/\1/')
    [ "$major" -ge 13 ] || fail $unsuitable "a standby needs PostgreSQL 13 or later, but the image has $major"
}

# An image's own VOLUME can hide a part of the service's volume.
check_volume() {
    message="a standby needs the data directory in the service's volume; mount the volume at $PGDATA"
    case $PGDATA/ in "$volume"/*) ;; *) fail $unsuitable "$message" ;; esac
    while read -r _ mount_point _; do
        case $mount_point in "$volume"/*) ;; *) continue ;; esac
        case $PGDATA/ in "$mount_point"/*) fail $unsuitable "$message" ;; esac
    done </proc/self/mounts
}

check_major() {
    [ "$1" = "$major" ] || fail $unsuitable \
        "the database is of PostgreSQL $1, but the image has $major; convert the data with orca deploy --upgrade-postgres"
}

check_system_id() {
    [ "$system_id" = - ] || [ "$1" = "$system_id" ] || fail $other_database \
        "expected the database with the system identifier $system_id, but found $1; restore its volume"
}

# The service's own configuration overrides Orca's defaults, but not the settings of the role.
write_configuration() {
    own=$PGDATA/postgresql.conf
    for argument; do
        case $argument in
            -D*) fail $unsuitable 'a standby needs the data directory in PGDATA; remove -D from the command' ;;
            *config[_-]file=*) own=${argument#*=} ;;
        esac
    done

    rm -f "$configuration"
    printf "include '%s'\n" "$directory/defaults.conf" "$own" "$directory/role.conf" >"$configuration" &&
        chmod 644 "$configuration" || exit
}

# The primary's name may not resolve yet.
wait_for_primary() {
    attempt=1
    until found=$(psql -XAtw -c IDENTIFY_SYSTEM -c 'SHOW server_version_num' "$connection replication=true" 2>&1); do
        [ "$attempt" -lt 30 ] || fail 1 "cannot connect to the primary: $found"
        attempt=$((attempt + 1))
        sleep 1
    done

    version=$(echo "$found" | sed -n '$p')
    check_major "${version%????}"
    check_system_id "$(echo "$found" | sed -n 's/|.*//p')"
}

# A slot could fill the primary's disk. `wal_keep_size` retains the WAL instead.
copy_primary() {
    if [ -e "$PGDATA/base" ] || [ -e "$PGDATA/global" ]; then
        fail $data_missing 'the volume of the standby has an incomplete database'
    fi
    mkdir -p "$PGDATA" && rm -rf "$partial_copy" || exit
    wait_for_primary

    echo 'orca: copying the database from the primary' >&2
    pg_basebackup --dbname="$connection" --pgdata="$partial_copy" --checkpoint=fast --wal-method=stream --no-slot \
        --no-manifest --no-password &
    wait $! || fail 1 'cannot copy the database from the primary'
    : >"$partial_copy/standby.signal" && sync "$partial_copy" && mv "$partial_copy" "$complete_copy" && sync "$PGDATA" ||
        exit
}

# The data directory may be a mount point, so it cannot be renamed. After an interruption, the next start continues.
install_copy() {
    for entry in "$complete_copy"/* "$complete_copy"/.[!.]*; do
        [ ! -e "$entry" ] || [ -e "$PGDATA/${entry##*/}" ] || mv "$entry" "$PGDATA/" || exit
    done
    sync "$PGDATA" && rm -rf "$complete_copy" && sync "$PGDATA" || exit
}

# A standby adopts the configuration files of its primary. If it cannot start with them, it cannot receive a correction
# either, so it returns to the files of its last successful start.
revert_failed_configuration() {
    if [ "$role" = primary ] || [ ! -e "$starting" ]; then
        rm -f "$reverted"
        return
    fi

    for working in "$PGDATA"/.orca-working-*; do
        file=$PGDATA/${working##*/.orca-working-}
        if [ ! -f "$working" ] || [ -L "$file" ] || [ "$(cat "$working")" = "$(cat "$file")" ]; then
            continue
        fi
        echo "orca: the last start failed, so the standby starts with its previous ${file##*/}" >&2
        cat "$working" >"$file" && : >"$reverted"
    done
}

# The slots of a former primary never advance, so they would retain WAL until the disk is full.
drop_slots() {
    for slot in "$PGDATA"/pg_replslot/*; do
        [ -e "$slot" ] || continue
        echo "orca: dropping the replication slot ${slot##*/}, because this copy is a standby" >&2
        # The server ignores and deletes a directory with this suffix, so an interruption leaves no partial slot.
        mv "$slot" "$slot.tmp" && rm -rf "$slot.tmp" || exit
    done
}

control_value() {
    echo "$control" | sed -n "s/^$1: *//p"
}

# Prints the value of the setting $1. The other arguments are the command line.
configured_value() {
    name=$1
    shift
    while [ $# -gt 0 ] && { [ "$1" = -- ] || [ "${1#-}" = "$1" ]; }; do shift; done
    postgres -C "$name" "$@" -c config_file="$configuration"
}

# A standby cannot replay with lower limits than those of the primary, which the control file records.
raised_limits() {
    for name in max_connections max_worker_processes max_wal_senders max_prepared_transactions max_locks_per_transaction; do
        label=$(echo "$name" | sed s/transaction/xact/)
        required=$(control_value "$label setting")
        # The server reports an invalid configuration itself.
        configured=$(configured_value "$name" "$@" 2>/dev/null) || return 0
        [ "$configured" -ge "$required" ] || echo "--$name=$required"
    done
}

trap 'exit 1' INT TERM
read_role
check_image
check_volume
write_configuration "$@"

if [ "$role" = new-standby ] && [ ! -e "$complete_copy" ] && [ ! -s "$PGDATA/PG_VERSION" ]; then
    copy_primary
fi
[ ! -e "$complete_copy" ] || install_copy

limits=
if [ -s "$PGDATA/PG_VERSION" ]; then
    check_major "$(cat "$PGDATA/PG_VERSION")"
    [ -s "$PGDATA/global/pg_control" ] || fail $data_missing 'the database has no control file; restore its volume'
    control=$(LC_ALL=C pg_controldata -D "$PGDATA") || fail 1 'cannot read the control file of the database'
    check_system_id "$(control_value 'Database system identifier')"

    if [ "$role" != primary ] && [ ! -e "$PGDATA/standby.signal" ]; then
        : >"$PGDATA/standby.signal" && sync "$PGDATA" || exit
    fi
    [ "$role" = primary ] || drop_slots
    revert_failed_configuration
    touch "$starting"

    [ ! -e "$PGDATA/standby.signal" ] || limits=$(raised_limits "$@")
    [ -z "$limits" ] || echo "orca.raised_limits = '$(echo "$limits" | tr '\n' ' ')'" >>"$configuration"
elif [ "$role" != primary ] || [ "$system_id" != - ]; then
    # From release 18, each release has its own data directory.
    for version in /var/lib/postgresql/data/PG_VERSION /var/lib/postgresql/*/docker/PG_VERSION; do
        [ ! -s "$version" ] || check_major "$(cat "$version")"
    done
    # The image's entry point would create an empty database.
    fail $data_missing "$PGDATA has no database; restore its volume from a backup"
fi

# shellcheck disable=SC2086 # a list of options
exec "$@" -c config_file="$configuration" $limits
