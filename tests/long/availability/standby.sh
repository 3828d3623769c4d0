# shellcheck shell=bash
# The servers n1 and n2 with a PostgreSQL database of release POSTGRES_MAJOR and its standby, and the witness n3.
#
# Each server has two writers: `nameN` runs in a container and uses the service's name, and `portN` runs on the host and uses
# the server's exposed port. A case calls `start_cluster` and `start_protected`, and then applies faults with `survive`.
# ONLY is a regular expression that selects some of these faults by their names.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "${BASH_SOURCE[0]}")/postgres.sh"

library=$(dirname "${BASH_SOURCE[0]}")/standby
network=10.77.${SLOT:?}
# Machines see this directory as /srv/shared/writes.
writes=$BED_DIR/shared/writes
logs=$BED_DIR/../long-availability/logs/$(basename "$0" .sh)-$major
# The process groups of the clients on the host.
clients=()
# More lines of cluster.toml and of the database's table, and more services.
cluster_settings=
database_settings=
more_services=
# The machines that run a writer in a container.
writer_machines=(1 2)
# How the servers reach each other.
path=vxlan
# Set by `read_roles`. The nodes are machine numbers.
mode='' primary='' standby=''
fault_time=0

clean_up() {
    local code=$? client
    set +e
    for client in "${clients[@]}"; do kill -- "-$client" 2>/dev/null; done
    [ $code = 0 ] || save_logs
    bed down >/dev/null 2>&1
    rm -rf "$directory"
}
trap clean_up EXIT
trap 'exit 1' TERM INT

save_logs() {
    local machine
    echo "FAILED after $SECONDS s"
    rm -rf "$logs"
    mkdir -p "$logs"
    timeout 10 orca status shop/db
    timeout 10 orca events --last 40
    for machine in 1 2 3; do timeout 10 bed logs $machine >"$logs/n$machine.log" 2>&1; done
    for machine in 1 2; do
        # shellcheck disable=SC2016 # expanded on the machine
        timeout 10 bed sh $machine sh -c 'for id in $(docker ps -aq --filter name=shop-db); do docker logs -t $id; done' \
            >"$logs/n$machine-postgres.log" 2>&1
    done
    cp "$writes"/*.errors "$logs"
    echo "the logs are in $(realpath "$logs")"
}

# The cluster

start_cluster() {
    local token
    setup bed up --bare --servers 3 --agents 0 --systemd
    mkdir -p "$writes" "$directory/shop"
    cp "$library/writer.sh" "$writes"
    load_image "$image"
    for machine in 1 2 3; do offline $machine; done
    if declare -F prepare_machines >/dev/null; then prepare_machines; fi

    setup bed sh 1 sh -c 'orca install-service && systemctl start orca'
    within 60 bed sh 1 orca nodes
    join_cluster 2 --server
    join_cluster 3 --witness
    token=$(bed sh 1 orca --quiet token create host --role admin)
    ORCA_TOKEN=$token setup orca context add cluster --address "$network.11:6880"
    within 90 has_voters 3

    # Not every kernel has WireGuard, and the nodes would then use the mesh.
    printf '%s\n' "backup = { repository = \"$repository\" }" 'policy = { allow_host = ["/srv/shared/writes"] }' \
        'network = { tunnel = "vxlan" }' "$cluster_settings" >"$directory/shop/cluster.toml"
}

load_image() {
    setup docker save --output "$writes/image.tar" "$1"
    for machine in 1 2; do setup bed sh $machine docker load --input /srv/shared/writes/image.tar; done
    rm "$writes/image.tar"
}

join_cluster() {
    local token
    token=$(bed sh 1 orca token create --join --server --json | json_field 'value["token"]')
    setup bed sh "$1" orca install-service --leader "$network.11:6880" --token "$token" "$2"
    setup bed sh "$1" systemctl start orca
}

# Prints a Python expression of the JSON `value` on standard input.
json_field() {
    python3 -c "import json, sys; value = json.load(sys.stdin); print($1)"
}

has_voters() {
    [ "$(orca nodes --json | json_field 'sum(node["condition"] == "alive" and node["votes"] for node in value["nodes"])')" = "$1" ]
}

# Prints the number of the machine whose entry in `orca nodes` has this field set.
machine_with() {
    orca nodes --json | json_field "next(node['name'][1:] for node in value['nodes'] if node.get('$1'))"
}

# Drops the tunnel's packets until the machines reboot, so that all connections between them use the mesh.
block_tunnel() {
    for machine in 1 2; do
        setup bed sh $machine nft 'table inet tunnel_fault { chain input { type filter hook input priority -10; udp dport 6885 drop; }; }'
    done
    path=mesh
    within 60 uses_path
}

uses_path() {
    [ "$(orca dataplane | grep -ciE "n[12] -> n[12] +$path")" = 2 ]
}

# The database

# Deploys the project. $1 is the value of `standby`.
deploy() {
    cat >"$directory/shop/service.toml" <<END
project = "shop"
$(service_toml db data)
env = { POSTGRES_PASSWORD = "test" }
expose = ["5432:5432/tcp"]
standby = $1
$database_settings
$(for machine in "${writer_machines[@]}"; do writer_toml "$machine"; done)
$more_services
END
    setup orca deploy -y -f "$directory/shop"
}

writer_toml() {
    cat <<END
[[service]]
name = "writer$1"
image = "$image"
command = ["sh", "/writes/writer.sh", "db", "/writes/name$1"]
stop_signal = "SIGKILL"
volume = { host = "/srv/shared/writes", path = "/writes" }
shared_paths = ["/writes"]
placement = { node = "n$1" }
deploy = { min_healthy_secs = 0 }
END
}

# Deploys the database with its standby, and starts the writers.
start_protected() {
    step 'a database with a standby'
    deploy true
    within 60 uses_path
    start_writers
    wait_until_protected
    expect_writes 1 2
}

# Runs the statement $2 through the exposed port of machine $1.
sql() {
    PGCONNECT_TIMEOUT=5 PGPASSWORD=test timeout 30 psql -XAtq --host="$network.1$1" --username=postgres --command="$2"
}

# Sets `mode`, `primary` and `standby`.
read_roles() {
    local roles
    # The exit code of `orca status` reports the cluster's health.
    roles=$({ timeout 10 orca status --json || true; } | python3 -c '
import json, sys
[status] = [service["standby"] for service in json.load(sys.stdin)["services"] if service["name"] == "shop/db"]
print(status["state"], status["primary_node"][1:], (status["standby_node"] or "")[1:])') || return 1
    read -r mode primary standby <<<"$roles"
    echo "$roles"
}

has_mode() {
    read_roles && [ "$mode" = "$1" ]
}

has_primary() {
    read_roles && [ "$primary" = "$1" ]
}

# The mode can be outdated while a node is unreachable, so the primary is queried too.
is_protected() {
    has_mode protected && [ "$(sql "$primary" "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'")" = 1 ]
}

wait_until_protected() {
    within 180 is_protected
}

database_container() {
    bed sh "$1" docker ps --quiet --filter name=shop-db
}

# Sends the signal $2 to the PostgreSQL process of type $3, such as `checkpointer`, on machine $1.
signal_process() {
    local container pid
    container=$(database_container "$1")
    pid=$(bed sh "$1" docker exec "$container" psql -XAtq -U postgres -c "SELECT pid FROM pg_stat_activity WHERE backend_type = '$3'")
    bed sh "$1" docker exec "$container" kill "-$2" "$pid"
}

# The writers

start_client() {
    setsid "$@" </dev/null >/dev/null 2>&1 &
    clients+=($!)
}

start_writers() {
    within 60 sql 1 'CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY)'
    for machine in 1 2; do start_port_writer "$machine" "port$machine"; done
}

# Starts the writer $2, which connects to machine $1. Only keepalives show it that this machine has lost its connections.
start_port_writer() {
    start_client sh "$library/writer.sh" "$network.1$1" "$writes/$2" 'keepalives_idle=5 keepalives_interval=1 tcp_user_timeout=10000'
}

# Prints the `ID|TIME` of the acknowledged orders in these files.
acknowledged() {
    grep -hsE '^[0-9]+\|[0-9.]+$' "$@" || true
}

has_written_since() {
    acknowledged "$writes/$1" | awk -F '|' -v since="$2" '$2 > since { found = 1 } END { exit !found }'
}

# Prints the longest time between two orders of a writer since the last fault.
longest_gap() {
    acknowledged "$writes/$1" | awk -F '|' -v since="$fault_time" '
        last && $2 > since && $2 - last > gap { gap = $2 - last }
        { last = $2 }
        END { printf "%.1f", gap }'
}

# Waits until both writers of each of these machines have committed a new order.
expect_writes() {
    local now=$EPOCHREALTIME machine writer gaps=
    for machine; do
        for writer in "name$machine" "port$machine"; do
            within 90 has_written_since "$writer" "$now"
            gaps+=" $writer $(longest_gap "$writer") s,"
        done
    done
    echo "    longest gaps:${gaps%,}"
}

# Expects that no writer commits an order that it has started in the next $1 seconds.
expect_no_writes() {
    local now=$EPOCHREALTIME writer
    sleep "$1"
    for writer in name1 name2 port1 port2; do
        ! has_written_since $writer "$now" || fail "a commit of $writer was acknowledged"
    done
}

record_acknowledged() {
    acknowledged "$writes"/{name1,name2,port1,port2,floating} | cut -d '|' -f 1 | sort >"$directory/acknowledged"
    [ -s "$directory/acknowledged" ] || fail 'no order was acknowledged'
}

read_stored() {
    sql "$1" 'SELECT id FROM orders' | sort >"$directory/stored"
}

# Expects the recorded orders in the database, which is read through machine $1.
compare_orders() {
    local missing
    within 60 read_stored "$1"
    missing=$(comm -23 "$directory/acknowledged" "$directory/stored" | wc -l)
    [ "$missing" = 0 ] || fail "$missing of $(wc -l <"$directory/acknowledged") acknowledged orders are missing"
    echo "    all $(wc -l <"$directory/acknowledged") acknowledged orders are stored"
}

check_orders() {
    record_acknowledged
    compare_orders "$1"
}

# For use after a step that discards orders on purpose.
forget_orders() {
    truncate --no-create --size=0 "$writes"/{name1,name2,port1,port2,floating}
}

# The faults

# Starts a step if ONLY selects it.
begin() {
    [[ $1 =~ ${ONLY:-.} ]] || return 1
    within 30 read_roles
    step "$1 (the primary is on n$primary)"
    fault_time=$EPOCHREALTIME
}

expect_recovery() {
    within 90 has_voters 3
    wait_until_protected
    [ "$path" = mesh ] || within 60 replicates_directly
    expect_writes 1 2
    check_orders "$primary"
}

# Orca's process connects from the first address of a subnet.
replicates_directly() {
    [ "$(sql "$primary" "SELECT bool_and(host(client_addr) NOT LIKE '%.1') FROM pg_stat_replication")" = t ]
}

# survive NAME RESULT FAULT REPAIR
#
# Applies a fault to a protected database, checks the result, repairs the fault and waits for the protection to return. FAULT
# and REPAIR are shell commands, in which P and S are the machines that had the primary and the standby. RESULT is one of:
#
#   failover   The standby becomes the primary, and the writers of its machine continue
#   alone      The primary continues without its standby
#   unchanged  The primary stays, and all writers continue
#   any        Writes may stop until the repair
survive() {
    begin "$1" || return 0
    local P=$primary S=$standby
    eval "$3"

    case $2 in
        failover)
            within 90 has_primary "$S"
            expect_writes "$S"
            check_orders "$S"
            ;;
        alone)
            within 90 has_mode alone
            [ "$primary" = "$P" ] || fail 'the primary has changed'
            expect_writes "$P"
            ;;
        unchanged)
            hold_fault
            expect_writes 1 2
            within 30 has_primary "$P"
            ;;
        any) hold_fault ;;
    esac

    eval "$4"
    expect_recovery
}

# Outlasts the 10 s after which Orca replaces an unready primary.
hold_fault() {
    sleep 14
}

is_off() {
    ! bed sh "$1" pgrep -x orca
}

# Shuts a machine down as an operator would, and starts it again.
reboot_machine() {
    bed sh "$1" systemctl --no-block start poweroff.target
    within 120 is_off "$1"
    bed kill "$1"
    bed start "$1"
}
