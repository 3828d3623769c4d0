#!/usr/bin/env bash
# What it costs to reach a replica on another node: CPU-seconds of two proxies and their meshes, in one process, for 100,000
# requests that cross from one to the other, beside the same requests to the replica's own node. Origin and load generator
# are not counted. Rounds are interleaved; read the ratio before the figures.
#
#   bench/mesh.sh [ROUNDS] [SECONDS]      3 rounds of 5 seconds for each
#   CONNECTIONS="1 16 64" bench/mesh.sh   requests at once
#
# Builds with the `release` profile, or with CARGO_PROFILE. Set PROGRAM to measure an existing build of the `mesh` example.
set -euo pipefail
export LC_ALL=C

profile=${CARGO_PROFILE:-release}
rounds=${1:-3}
seconds=${2:-5}
repository=$(cd "$(dirname "$0")/.." && pwd)
across=127.0.0.1:19101
here=127.0.0.1:19102
origin=127.0.0.1:19100

for tool in nginx:nginx-light wrk:wrk; do
    if ! command -v "${tool%%:*}" >/dev/null && ! { [ "$(id -u)" = 0 ] && apt-get install -qq -y "${tool##*:}" >/dev/null; }; then
        echo "${tool%%:*} is missing; install it with: apt-get install ${tool##*:}" >&2
        exit 1
    fi
done

cd "$repository"
program=${PROGRAM:-}
if [ -z "$program" ]; then
    cargo build --quiet --profile "$profile" -p orca-agent --example mesh
    program=${CARGO_TARGET_DIR:-$repository/target}/$profile/examples/mesh
fi

scratch=$(mktemp -d)
started=()
finish() {
    for process in "${started[@]}"; do kill "$process" 2>/dev/null || true; done
    wait
    rm -rf "$scratch"
}
trap finish EXIT
chmod 755 "$scratch"

head -c 1024 /dev/zero | tr '\0' x >"$scratch/1k"
cat >"$scratch/nginx.conf" <<CONF
daemon off; pid $scratch/pid; error_log $scratch/error; worker_processes 1;
events { worker_connections 4096; }
http {
    access_log off; keepalive_requests 1000000000; open_file_cache max=10;
    client_body_temp_path $scratch/b; proxy_temp_path $scratch/p; fastcgi_temp_path $scratch/f;
    uwsgi_temp_path $scratch/u; scgi_temp_path $scratch/s;
    server { listen $origin; root $scratch; }
}
CONF
nginx -c "$scratch/nginx.conf" >>"$scratch/output" 2>&1 &
started+=($!)
"$program" "$across" "$here" "$origin" >>"$scratch/output" 2>&1 &
proxy=$!
started+=("$proxy")

for address in $across $here; do
    for _ in $(seq 100); do
        curl -sf -o "$scratch/got" "http://$address/1k" && break
        sleep 0.1
    done
    cmp -s "$scratch/got" "$scratch/1k" || { echo "$address does not answer:" >&2; cat "$scratch/output" >&2; exit 1; }
done

ticks=$(getconf CLK_TCK)
used() { awk '{ print $14 + $15 }' "/proc/$proxy/stat"; }

# measure ADDRESS CONNECTIONS: CPU-seconds for 100,000 requests
measure() {
    local before after requests
    before=$(used)
    requests=$(wrk -t1 -c"$2" -d"${seconds}s" "http://$1/1k" | awk '/requests in/ { print $1 }')
    after=$(used)
    awk -v used="$((after - before))" -v ticks="$ticks" -v requests="$requests" \
        'BEGIN { printf "%.2f\n", used / ticks / requests * 100000 }'
}
median() { sort -n | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

printf '%-9s %8s %8s %6s\n' 'at once' here across ratio
for connections in ${CONNECTIONS:-1 16 64}; do
    : >"$scratch/here"
    : >"$scratch/across"
    for _ in $(seq "$rounds"); do
        measure $here "$connections" >>"$scratch/here"
        measure $across "$connections" >>"$scratch/across"
    done
    local_cost=$(median <"$scratch/here")
    mesh_cost=$(median <"$scratch/across")
    ratio=$(awk -v a="$mesh_cost" -v b="$local_cost" 'BEGIN { printf "%.2f", a / b }')
    printf '%-9s %8s %8s %6s\n' "$connections" "$local_cost" "$mesh_cost" "$ratio"
done
