#!/usr/bin/env bash
# What it costs to bring a client's packets to a container of the node: Orca's part of the kernel beside DNAT by nftables
# and by iptables, and beside the container's own address, which is merely routed.
#
# Client, node and container are network namespaces of this script's own. Rounds are interleaved, so that whatever else the
# machine does falls on all of them; read the ratios before the figures.
#
#   bench/l4.sh [ROUNDS] [SECONDS]      5 rounds of 3 seconds for each way and each of connections and bulk
#
# Builds with the `dist` profile, or with CARGO_PROFILE. Set EXPOSE to measure an existing build of the `expose` example.
set -euo pipefail
export LC_ALL=C

profile=${CARGO_PROFILE:-dist}
rounds=${1:-5}
seconds=${2:-3}
ways=(orca nftables iptables direct)
repository=$(cd "$(dirname "$0")/.." && pwd)
name=orca-bench-$$
pins=/sys/fs/bpf/$name

if [ "$(id -u)" != 0 ]; then
    echo "only root may make network namespaces and load programs into the kernel" >&2
    exit 1
fi
for tool in nginx:nginx-light wrk:wrk nft:nftables iptables:iptables; do
    if ! command -v "${tool%%:*}" >/dev/null && ! apt-get install -qq -y "${tool##*:}" >/dev/null; then
        echo "${tool%%:*} is missing; install it with: apt-get install ${tool##*:}" >&2
        exit 1
    fi
done
cd "$repository"
if [ -z "${EXPOSE:-}" ]; then
    cargo build --quiet --profile "$profile" -p orca-dataplane --example expose
    EXPOSE=${CARGO_TARGET_DIR:-$repository/target}/$profile/examples/expose
fi

scratch=$(mktemp -d)
chmod 755 "$scratch"
server=
finish() {
    if [ -n "$server" ]; then kill "$server" 2>/dev/null || true; wait "$server" 2>/dev/null || true; fi
    "$EXPOSE" "$pins" || true
    for part in client node container; do ip netns del "$name-$part" 2>/dev/null || true; done
    rm -rf "$scratch"
}
trap finish EXIT

at() { nsenter --net="/run/netns/$name-$1" -- "${@:2}"; }

for part in client node container; do
    ip netns add "$name-$part"
    ip -n "$name-$part" link set lo up
done
ip -n "$name-node" link add eth0 type veth peer name eth0 netns "$name-client"
ip -n "$name-node" link add cable type veth peer name eth0 netns "$name-container"
ip -n "$name-node" link add br0 type bridge
ip -n "$name-node" link set cable master br0
for device in eth0 cable br0; do ip -n "$name-node" link set $device up; done
ip -n "$name-node" addr add 192.0.2.1/24 dev eth0
ip -n "$name-node" addr add 10.9.0.1/24 dev br0
ip -n "$name-client" addr add 192.0.2.2/24 dev eth0
ip -n "$name-client" link set eth0 up
ip -n "$name-client" route add 10.9.0.0/24 via 192.0.2.1
ip -n "$name-container" addr add 10.9.0.2/24 dev eth0
ip -n "$name-container" link set eth0 up
ip -n "$name-container" route add default via 10.9.0.1
at node sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'
# More connections than there are ports come within a minute.
at client sh -c 'echo "10000 65000" >/proc/sys/net/ipv4/ip_local_port_range; echo 1 >/proc/sys/net/ipv4/tcp_tw_reuse'

mkdir "$scratch/www"
: >"$scratch/www/empty"
head -c 67108864 /dev/zero >"$scratch/www/bulk"
cat >"$scratch/nginx.conf" <<CONF
worker_processes 1;
pid $scratch/nginx.pid;
error_log $scratch/error.log;
events { worker_connections 4096; }
http { access_log off; sendfile on; server { listen 8080 backlog=4096; root $scratch/www; } }
CONF
# Not by `at`: its process would be a shell's, and nginx would outlive it.
nsenter --net="/run/netns/$name-container" -- nginx -c "$scratch/nginx.conf" -g 'daemon off;' >/dev/null &
server=$!

# Sets one way up; all have the node's port 80 but the last.
open() {
    target=192.0.2.1:80
    case $1 in
        orca) at node "$EXPOSE" "$pins" eth0 80 10.9.0.2:8080 ;;
        nftables)
            at node nft -f - <<'RULES'
table ip bench {
    chain to { type nat hook prerouting priority dstnat; tcp dport 80 dnat to 10.9.0.2:8080; }
}
RULES
            ;;
        iptables) at node iptables -t nat -A PREROUTING -p tcp --dport 80 -j DNAT --to-destination 10.9.0.2:8080 ;;
        direct) target=10.9.0.2:8080 ;;
    esac
}

close() {
    case $1 in
        orca) "$EXPOSE" "$pins" ;;
        nftables) at node nft delete table ip bench ;;
        iptables) at node iptables -t nat -F PREROUTING ;;
        direct) ;;
    esac
}

until at client wrk -t1 -c1 -d1 http://10.9.0.2:8080/empty 2>/dev/null | grep -q Requests/sec; do :; done
for _ in $(seq "$rounds"); do
    for way in "${ways[@]}"; do
        open "$way"
        at client wrk -t1 -c64 -d"$seconds" -H 'Connection: close' "http://$target/empty" >"$scratch/said"
        if grep -q 'Non-2xx' "$scratch/said"; then cat "$scratch/said" >&2; exit 1; fi
        awk '/Requests\/sec/ { print $2 }' "$scratch/said" >>"$scratch/connections-$way"
        at client wrk -t1 -c4 -d"$seconds" "http://$target/bulk" >"$scratch/said"
        # In MB: wrk writes 512.00KB, 1.25MB or 2.10GB.
        awk '/Transfer\/sec/ { v = $2 + 0; if ($2 ~ /GB/) v *= 1024; if ($2 ~ /KB/) v /= 1024; print v }' \
            "$scratch/said" >>"$scratch/bulk-$way"
        close "$way"
    done
done

# The middle of the rounds' ratios, not the ratio of the middles: what disturbed a round disturbed both.
median() { sort -g | awk '{ v[NR] = $1 } END { print v[int((NR + 1) / 2)] }'; }
echo "| way | connections/s | orca's are so many times as many | bulk, MB/s | orca's is so many times as much |"
echo "|---|---|---|---|---|"
for way in "${ways[@]}"; do
    row="| $way"
    for what in connections bulk; do
        figure=$(median <"$scratch/$what-$way")
        ratio=$(paste "$scratch/$what-orca" "$scratch/$what-$way" | awk '{ print $1 / $2 }' | median)
        row+=$(printf ' | %.0f | %.2f' "$figure" "$ratio")
    done
    echo "$row |"
done
