#!/usr/bin/env bash
# Compares Orca's PostgreSQL standby with Patroni and etcd: commit latency, and the interruption of writes by a switchover and by
# the loss of the primary's machine. Prints a Markdown table.
#
#   bench/standby.sh ORCA [ROUNDS]     3 rounds by default
#
# Both run Debian's PostgreSQL 15 with a synchronous standby, at the same time, on the same two test machines. A third machine has
# Orca's witness and the third member of etcd. Orca uses VXLAN, and Patroni the shortest lease that it accepts. For each system, a writer
# on the host connects to each machine, and the interruption is the longest time in which neither commits a row.
#
# postgres.sh lists the variables that select the test machines.
# shellcheck disable=SC2034,SC2154 # The variables are shared with the library of the availability tests.
set -euo pipefail

rounds=${2:-3}
if [ $# = 0 ] || ! [[ $rounds =~ ^[1-9][0-9]*$ ]]; then
    echo 'usage: bench/standby.sh ORCA [ROUNDS], where ROUNDS is at least 1' >&2
    exit 2
fi
for program in patroni etcd pgbench; do
    command -v $program >/dev/null && continue
    echo "$program is missing; run \`apt-get install patroni etcd-server python3-etcd postgresql-15\`" >&2
    exit 2
done

# shellcheck source=bench/postgres.sh
. "$(dirname "$0")/postgres.sh"
image=orca-test/postgres:15

declare -A PORTS=([orca]=5432 [patroni]=5433)
# The measurements of each system alternate, so that changes in the machine's speed affect both.
LATENCY_ROUNDS=60
LATENCY_COMMITS=200

# Starts the command $3 on machine $1 as the unit $2, also after a reboot.
start_unit() {
    printf '[Service]\nExecStart=%s\nRestart=always\n[Install]\nWantedBy=multi-user.target\n' "$3" |
        setup bed sh "$1" sh -ec "cat >/etc/systemd/system/$2.service; systemctl enable --now $2"
}

start_etcd() {
    local members=n1=http://$network.11:2380,n2=http://$network.12:2380,n3=http://$network.13:2380 url
    for machine in 1 2 3; do
        url=http://$network.1$machine
        start_unit $machine bench-etcd "/usr/bin/etcd --name n$machine --data-dir /srv/shared/etcd-$machine \
--initial-cluster $members --listen-peer-urls $url:2380 --initial-advertise-peer-urls $url:2380 \
--listen-client-urls $url:2379 --advertise-client-urls $url:2379"
    done
}

start_patroni() {
    local address=$network.1$1
    install -d -o postgres "$BED_DIR/shared/patroni-$1"
    cat >"$BED_DIR/shared/patroni-$1/patroni.yml" <<END
scope: bench
name: n$1
restapi: { listen: "$address:8008", connect_address: "$address:8008" }
etcd3: { hosts: "$network.11:2379,$network.12:2379,$network.13:2379" }
bootstrap:
  dcs: { ttl: 20, loop_wait: 1, retry_timeout: 3, synchronous_mode: true }
  pg_hba: ["host all all all scram-sha-256", "host replication all all scram-sha-256"]
postgresql:
  listen: "$address:${PORTS[patroni]}"
  connect_address: "$address:${PORTS[patroni]}"
  bin_dir: /usr/lib/postgresql/15/bin
  data_dir: /srv/shared/patroni-$1/data
  pgpass: /srv/shared/patroni-$1/pgpass
  remove_data_directory_on_diverged_timelines: true
  parameters: { unix_socket_directories: /tmp }
  authentication:
    superuser: { username: postgres, password: test }
    replication: { username: replicator, password: test }
END
    start_unit "$1" bench-patroni "/usr/bin/setpriv --reuid postgres --regid postgres --init-groups /usr/bin/patroni \
/srv/shared/patroni-$1/patroni.yml"
}

patroni_sql() {
    PGPORT=${PORTS[patroni]} sql "$@"
}

# Both systems have their primary on the same machine, and could promote their standby.
are_both_protected() {
    is_protected && curl --fail --silent "http://$network.1$standby:8008/synchronous" &&
        [ "$(patroni_sql "$primary" "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'")" = 1 ]
}

# Records the mean latency in ms of single-row commits.
measure_latency() {
    echo 'INSERT INTO orders VALUES ((random() * 9e18)::bigint)' >"$directory/insert.sql"
    PGPASSWORD='test' pgbench --no-vacuum --host="$network.1$primary" --port="${PORTS[$1]}" --username=postgres \
        --transactions=$LATENCY_COMMITS --file="$directory/insert.sql" postgres |
        awk '/^latency average/ { print $4 }' >>"$directory/latency-$1"
}

merge_writers() {
    acknowledged "$writes/$1"[12] | sort -t '|' -k 2 -n >"$writes/$1"
}

has_resumed() {
    merge_writers "$1" && has_written_since "$1" "$2"
}

# Records the interruption of the system $1 since `fault_time`, as the result $2.
record_gap() {
    within 120 has_resumed "$1" "$EPOCHREALTIME"
    printf '%s\n' "$(longest_gap "$1")" >>"$directory/$2-$1"
}

measure_switchovers() {
    fault_time=$EPOCHREALTIME
    setup orca standby switchover shop/db -y
    record_gap orca switchover
    # The start of Orca's new standby must not slow Patroni down.
    wait_until_protected

    fault_time=$EPOCHREALTIME
    setup curl --fail-with-body --silent --data "{\"leader\": \"n$standby\", \"candidate\": \"n$primary\"}" \
        "http://$network.1$standby:8008/switchover"
    record_gap patroni switchover
    within 180 are_both_protected
}

measure_failovers() {
    local lost=$primary
    fault_time=$EPOCHREALTIME
    setup bed kill "$lost"
    record_gap orca failover
    record_gap patroni failover

    setup bed start "$lost"
    within 180 are_both_protected
}

median() {
    sort -n "$1" | awk '{ values[NR] = $1 } END { print (values[int((NR + 1) / 2)] + values[int(NR / 2) + 1]) / 2 }'
}

# Prints the row $1 with the medians and ranges of the result $2.
print_row() {
    local system row="| $1 |"
    for system in orca patroni; do
        row+=" $(median "$directory/$2-$system") ($(sort -n "$directory/$2-$system" | sed -n '1p;$p' | paste -sd -)) |"
    done
    echo "$row $(awk "BEGIN { printf \"%.2f\", $(median "$directory/$2-orca") / $(median "$directory/$2-patroni") }") |"
}

echo "$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1), $(nproc) cores, $(date +%F);" \
    "load $(cut -d' ' -f1 /proc/loadavg) at the start; $(patroni --version); $rounds rounds"
echo
start_cluster
start_etcd
deploy true
wait_until_protected
within 60 replicates_directly
start_patroni "$primary"
within 120 patroni_sql "$primary" 'CREATE TABLE orders (id bigint PRIMARY KEY)'
setup sql "$primary" 'CREATE TABLE orders (id bigint PRIMARY KEY)'
start_patroni "$standby"
within 180 are_both_protected

echo '| Median (range) | Orca | Patroni | Ratio |'
echo '|---|---|---|---|'
for _ in $(seq $LATENCY_ROUNDS); do
    measure_latency orca
    measure_latency patroni
done
print_row 'Commit latency, ms' latency

for system in orca patroni; do
    for machine in 1 2; do
        PGPORT=${PORTS[$system]} start_port_writer "$machine" "$system$machine"
    done
    within 60 has_resumed $system "$EPOCHREALTIME"
done
for _ in $(seq "$rounds"); do
    measure_switchovers
    measure_failovers
done
print_row 'Switchover, s' switchover
print_row 'Failover, s' failover

for system in orca patroni; do
    acknowledged "$writes/$system"[12] | cut -d '|' -f 1 | sort >"$directory/acknowledged"
    printf '\n%s:' $system
    PGPORT=${PORTS[$system]} compare_orders "$primary"
done
