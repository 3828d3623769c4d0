#!/usr/bin/env bash
# What a module costs behind the proxy, with more connections than it serves at once: CPU of the whole server for a request,
# and how even the latencies are. The server has one core, the load generator another.
#
#   bench/module.sh ORCA [CONNECTIONS] [SECONDS] [ROUNDS]      the path of an `orca` built with `--release`; 256, 5 s, 3
set -euo pipefail
export LC_ALL=C

orca=${1:?usage: bench/module.sh ORCA [CONNECTIONS] [SECONDS] [ROUNDS]}
connections=${2:-256}
seconds=${3:-5}
rounds=${4:-3}
http=127.0.0.1:18940
repository=$(cd "$(dirname "$0")/.." && pwd)

for tool in wrk taskset curl; do
    command -v $tool >/dev/null || { echo "$tool is missing" >&2; exit 1; }
done

scratch=$(mktemp -d)
server=
finish() {
    [ -z "$server" ] || kill "$server" 2>/dev/null || true
    wait
    rm -rf "$scratch"
}
trap finish EXIT
# The command line keeps its contexts there.
export HOME=$scratch
cp "$repository"/examples/hello/{hello.wasm,service.toml} "$scratch"

taskset -c 1 "$orca" server --data-dir "$scratch/data" --http $http --listen 127.0.0.1:18941 >"$scratch/log" 2>&1 &
server=$!
for _ in $(seq 100); do
    [ -s "$scratch/data/admin/token" ] && "$orca" deploy -y -q -f "$scratch/service.toml" >"$scratch/deploy" 2>&1 && break
    sleep 0.2
done
curl -fs -o /dev/null "http://$http/" || { cat "$scratch/log" "$scratch/deploy" >&2; exit 1; }

# Nanoseconds that all threads of the server have used.
cpu() { { cat /proc/"$server"/task/*/schedstat 2>/dev/null || true; } | awk '{ all += $1 } END { printf "%.0f", all }'; }

for round in $(seq "$rounds"); do
    before=$(cpu)
    taskset -c 0 wrk -t1 -c"$connections" -d"${seconds}s" --latency "http://$http/" >"$scratch/wrk"
    after=$(cpu)
    ! grep -q Non-2xx "$scratch/wrk" || { cat "$scratch/wrk" >&2; exit 1; }
    awk -v round="$round" -v cpu=$((after - before)) '
        $1 == "50%" { half = $2 } $1 == "99%" { most = $2 } /requests in/ { count = $1 }
        END { printf "round %d: %.0f µs of CPU for a request, %d requests, median %s, p99 %s\n", round, cpu / count / 1000, count, half, most }
    ' "$scratch/wrk"
done
