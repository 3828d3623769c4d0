# shellcheck shell=bash
# Three systemd servers with two replicas, and a client in the namespace of their switch. Source it from a case.
# shellcheck source=/dev/null
source "$(dirname "${BASH_SOURCE[0]}")/../common.sh"

CLIENT=$(dirname "${BASH_SOURCE[0]}")/client.py
SWITCH=orca${SLOT:?}sw
NETWORK=10.77.$SLOT
IPV4=$NETWORK.100
IPV6=fd77::100
WORK=${directory:?}
FAILURES=0
trap 'touch "$WORK/stop" "$WORK/exiting"; wait; bed down >/dev/null 2>&1; rm -rf "$WORK"' EXIT

# Unlike `fail`, it lets the remaining scenarios run.
record_failure() {
    echo "FAILED: $*"
    FAILURES=$((FAILURES + 1))
}

finish() {
    orca events | grep 'floating address'
    exit $((FAILURES > 0))
}

# Prints the number of the machine whose entry in `orca nodes` has this field set.
machine_with() {
    orca nodes --json | python3 -c '
import json, sys
nodes = json.load(sys.stdin)
nodes = nodes["nodes"] if isinstance(nodes, dict) else nodes
print(next(node["name"][1:] for node in nodes if node.get(sys.argv[1])))' "$1"
}
holder() { machine_with floating_addresses; }
leader() { machine_with leads; }

has_address() { bed sh "$1" ip address show | grep " $IPV4/32" >/dev/null; }
lacks_address() { ! has_address "$1"; }
has_moved_from() { local current; current=$(holder) && [ "$current" != "$1" ] && has_address "$current"; }
status_has() { grep "$1" <<<"$(orca status 2>&1)"; }
responds() { ip netns exec "$SWITCH" curl -fs -m 1 -H 'Host: web.test' "http://$IPV4/"; }
add_ipv6() { bed sh "$1" ip address replace "fd77::1$1/64" dev eth0 nodad; }

is_settled() {
    local status
    status=$(orca status 2>&1) || true
    echo "$status"
    [ "$(grep -c '^  n[0-9] *alive' <<<"$status")" = 3 ] && grep -q ' 2/2 ' <<<"$status" &&
        ! grep -q 'cannot hold' <<<"$status" && responds
}

boot() {
    setup bed start "$1"
    setup add_ipv6 "$1"
    within 60 is_settled
}

# Deploys cluster.toml with these lines.
configure() {
    printf '%s\n' '[network]' 'tunnel = "vxlan"' "$@" >"$WORK/cluster.toml"
    orca deploy -y -f "$WORK/cluster.toml"
}

# under_traffic NAME (lossless | SECONDS) COMMAND...: runs the command while the client sends requests.
under_traffic() {
    local name=$1 limit=$2 client
    shift 2
    step "$name"
    rm -f "$WORK/stop"
    ip netns exec "$SWITCH" python3 "$CLIENT" "$IPV4" "$IPV6" "$WORK/stop" "$limit" &
    client=$!

    sleep 2
    ("$@") >"$WORK/output" 2>&1 || record_failure "$name: $(cat "$WORK/output")"
    sleep 4
    touch "$WORK/stop"
    wait "$client" || record_failure "$name: the client's limit is $limit"
}

start_cluster() {
    setup bed up --servers 3 --agents 0 --systemd
    setup ip -n "$SWITCH" address add "$NETWORK.2/24" dev br0
    setup ip -n "$SWITCH" address add fd77::2/64 dev br0 nodad
    for machine in 1 2 3; do setup add_ipv6 "$machine"; done
    setup configure

    cat >"$WORK/service.toml" <<'END'
project = "shop"

[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
replicas = 2
domain = "web.test"
tls = "off"
env = { EXTRA_PORT = "8081" }
expose = ["7000:8080/tcp", "7000:8080/udp"]
END
    setup orca deploy -y -f "$WORK/service.toml"
}

enable_address() {
    setup configure '[floating_address]' "addresses = ['$IPV4', '$IPV6']" "$@"
}
