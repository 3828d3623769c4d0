#!/usr/bin/env bash
# Compares the downtime of `orca deploy --upgrade-postgres` with the duration of a manual dump and restore. Both convert the same
# 1 GB of pgbench's tables from PostgreSQL 15 to 18, on one test machine. Prints a Markdown table.
#
#   bench/postgres-upgrade.sh ORCA [ROUNDS]     3 rounds by default
#
# Orca's downtime is the longest time in which a client commits no row. The manual procedure pipes `pg_dumpall` into a server that is
# already running, and its time includes no restart and no ANALYZE. postgres.sh lists the variables that select the test machines.
# shellcheck disable=SC2034,SC2154 # The variables are shared with the library of the availability tests.
set -euo pipefail

rounds=${2:-3}
if [ $# = 0 ] || ! [[ $rounds =~ ^[1-9][0-9]*$ ]]; then
    echo 'usage: bench/postgres-upgrade.sh ORCA [ROUNDS], where ROUNDS is at least 1' >&2
    exit 2
fi
# shellcheck source=bench/postgres.sh
. "$(dirname "$0")/postgres.sh"

NEW_IMAGE=orca-test/postgres-conda:18
# Each unit is 100,000 rows, or 15 MB with their index.
PGBENCH_SCALE=68

# Writes the service file of the project $1, with the image $2 and the path $3 of the volume.
write_project() {
    cat >"$directory/service.toml" <<END
project = "$1"
$(image=$2 data_path=$3 service_toml db data)
env = { POSTGRES_PASSWORD = "test" }
expose = ["5432:5432/tcp"]
END
}

# Prints the seconds that a dump of the running database takes to load into a new server.
measure_manual_upgrade() {
    local old started
    old=$(bed sh 1 docker ps --quiet --filter name=-db-)
    setup bed sh 1 docker run --detach --name manual --network none --env POSTGRES_PASSWORD=test $NEW_IMAGE \
        -c unix_socket_directories=/var/lib/postgresql,/var/run/postgresql,/tmp
    within 60 bed sh 1 docker exec manual pg_isready --host=127.0.0.1

    started=$EPOCHREALTIME
    setup bed sh 1 docker run --rm --network "container:$old" --volumes-from manual --entrypoint sh $NEW_IMAGE -c \
        'pg_dumpall -h 127.0.0.1 -U postgres | psql -q -h /var/lib/postgresql -U postgres'
    awk -v from="$started" -v to="$EPOCHREALTIME" 'BEGIN { printf "%.1f", to - from }'

    [ "$(bed sh 1 docker exec manual psql -XAt -h 127.0.0.1 -U postgres -c 'SELECT count(*) FROM pgbench_accounts')" = \
        "${PGBENCH_SCALE}00000" ] || fail 'the manual restore is incomplete' >&2
    setup bed sh 1 docker rm --force --volumes manual
}

setup bed up --servers 1 --agents 0 --systemd
offline 1
mkdir -p "$writes"
for name in "$image" $NEW_IMAGE; do docker save "$name" | setup bed sh 1 docker load; done
start_port_writer 1 port1

echo '| Round | Orca, s | Estimate | Manual, s |'
echo '|---|---|---|---|'
for round in $(seq "$rounds"); do
    write_project "round$round" "$image" /var/lib/postgresql/data
    setup orca deploy -y -f "$directory/service.toml"
    setup orca exec "round$round/db" -- pgbench --username=postgres --initialize --quiet --scale=$PGBENCH_SCALE postgres
    setup sql 1 'CREATE TABLE orders (id bigint PRIMARY KEY); CHECKPOINT'
    sync
    manual=$(measure_manual_upgrade)
    sync

    fault_time=$EPOCHREALTIME
    write_project "round$round" $NEW_IMAGE /var/lib/postgresql
    setup orca deploy -y -f "$directory/service.toml" --upgrade-postgres
    estimate=$(sed -n 's/.*expected downtime for //p' "$directory/setup")
    within 60 has_written_since port1 "$EPOCHREALTIME"
    check_orders 1 >/dev/null
    echo "| $round | $(longest_gap port1) | $estimate | $manual |"

    setup orca down -y --volumes "round$round"
    forget_orders
done
