#!/bin/bash
# Bans hold with tc, with XDP and without eBPF, for IPv4 and IPv6, and across restarts. The control port stays reachable.
# shellcheck disable=SC2317 # The functions are called through `within` and `setup`.
# shellcheck source=/dev/null
source "$(dirname "$0")/../common.sh"

PROGRAMS=$(dirname "$0")/../bans
NODE=orca${SLOT:?}n1
CLIENTS=orca${SLOT}clients
WORK=${directory:?}
link=
trap 'kill $link 2>/dev/null || true; ip netns delete "$CLIENTS" || true; bed down >/dev/null 2>&1; rm -rf "$WORK"' EXIT

# client ACTION SOURCE EXPECTED
client() {
    local node=10.88.0.1
    case $2 in *:*) node=fd88::1 ;; esac
    ip netns exec "$CLIENTS" python3 "$PROGRAMS/visitor.py" "$1" "$node" "$2" "$3"
}

configure() {
    printf '%s\n' '[network]' 'tunnel = "vxlan"' "xdp = '$1'" '[proxy]' 'ban_exempt = ["10.88.0.4"]' >"$WORK/cluster.toml"
    orca deploy -y -f "$WORK/cluster.toml"
}

has_hook() { grep -E "\"device\": ?\"public\", ?\"hook\": ?\"$1\"" <<<"$(orca dataplane --json)"; }
has_event() { grep "$1" <<<"$(orca events)"; }
has_device() { ip -n "$1" link show public; }

# The clients' IPv6 prefixes differ from that of the node, which is exempt.
connect_clients() {
    ip netns add "$CLIENTS"
    python3 "$PROGRAMS/link.py" "$NODE" "$CLIENTS" &
    link=$!
    within 10 has_device "$CLIENTS"

    printf '%s\n' 'link set public up' 'address add 10.88.0.1/24 dev public' 'address add fd88::1/64 dev public nodad' \
        'route add default via 10.88.0.2 metric 1000' 'route add fd89::/16 via fd88::2' | ip -n "$NODE" -batch -
    {
        printf '%s\n' 'link set lo up' 'link set public up'
        printf 'address add 10.88.0.%s/24 dev public\n' 2 3 4
        printf 'address add %s/64 dev public nodad\n' fd88::2 fd89:1::2 fd89:1::3 fd89:2::2
        echo "route add 10.77.$SLOT.0/24 via 10.88.0.1 src 10.88.0.2"
    } | ip -n "$CLIENTS" -batch -
}

# Bans one client of each IP version, whose requests are then dropped or refused, as $1 says.
ban_clients() {
    setup client fail 10.88.0.2 "$1"
    setup client fail fd89:1::2 "$1"
    setup client get fd89:1::3 "$1"
    setup client get 10.88.0.3 served
    setup client get fd89:2::2 served
}

# The command comes from a banned address.
remove_bans() {
    setup ip netns exec "$CLIENTS" orca bans rm 10.88.0.2 fd89:1::2
    within 5 client get 10.88.0.2 served
    within 5 client get fd89:1::2 served
}

# Restarts Orca with this command of systemctl, after which the bans must have the effect $2.
restart() {
    setup bed sh 1 systemctl "$1" orca
    within 30 client get 10.88.0.3 served
    within 30 orca bans
    expect 0 'fd89:1::/64 +shop/web' bans
    setup client get 10.88.0.2 "$2"
    setup client get fd89:1::2 "$2"
}

setup bed up --servers 1 --agents 1 --systemd
connect_clients
setup configure off
cat >"$WORK/service.toml" <<'END'
project = "shop"

[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
domain = "web.test"
tls = "off"
placement = { node = "n1" }
ban = { paths = ["/status"], per_minute = 3 }
END
setup orca deploy -y -f "$WORK/service.toml"
within 20 client get fd89:2::2 served

step "tc, and a handover"
within 30 has_hook tc
ban_clients dropped
within 15 has_event 'node n1 banned 10.88.0.2'
restart reload dropped
remove_bans

step "exempt clients, and a manual ban that expires"
setup client fail 10.88.0.4 served
expect 1 'ban_exempt' bans add 10.88.0.4
expect 0 'on n1, n2' bans add 10.88.0.3 --duration 4s
within 2 client get 10.88.0.3 dropped
within 10 client get 10.88.0.3 served

step "XDP, and a restart"
setup configure on
within 30 has_hook xdp
ban_clients dropped
restart restart dropped
remove_bans

step "no eBPF, and a restart"
setup orca dataplane off n1
ban_clients refused
restart restart refused
remove_bans
step "passed"
