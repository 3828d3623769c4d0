#!/usr/bin/env bash
# The CPU time of a request to a component, in the whole Orca server and in `wasmtime serve` with its defaults. Each server
# has one core, and the load generator another. The rounds alternate between the servers. A WASI 0.3 component is measured
# again with `reuse_instances`, because `wasmtime serve` reuses its instances.
#
#   bench/wasm-serve.sh ORCA COMPONENT...
#
# `wasmtime` must be in PATH, in the version of Cargo.lock. `tests/long/wasm/build.sh` builds JavaScript and Python components.
set -euo pipefail
export LC_ALL=C

orca=$(realpath "${1:?usage: bench/wasm-serve.sh ORCA COMPONENT...}")
shift
rounds=${ROUNDS:-5}
seconds=${SECONDS_PER_ROUND:-3}
connections=${CONNECTIONS:-8}
orca_address=127.0.0.1:18940
peer_address=127.0.0.1:18942

for tool in wrk taskset curl wasmtime; do
    command -v $tool >/dev/null || { echo "$tool is missing" >&2; exit 1; }
done

scratch=$(mktemp -d)
trap 'jobs -p | xargs -r kill; wait; rm -rf "$scratch"' EXIT
# The client keeps its contexts there, and Wasmtime its cache.
export HOME=$scratch

wait_for() {
    for _ in $(seq 1200); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.1
    done
    echo "timed out: $*" >&2
    exit 1
}

cpu_ticks() {
    awk '{ print $14 + $15 }' "/proc/$1/stat"
}

# Prints the microseconds of CPU time that the process $1 uses for a request to the address $2.
measure() {
    local before
    before=$(cpu_ticks "$1")
    taskset -c 0 wrk -t1 -c"$connections" -d"${seconds}s" "http://$2/" >"$scratch/wrk"
    ! grep -E 'Non-2xx|Socket errors' "$scratch/wrk" >&2 || exit 1
    awk -v ticks=$(($(cpu_ticks "$1") - before)) -v hertz="$(getconf CLK_TCK)" \
        '/requests in/ { printf "%.1f\n", ticks / hertz * 1e6 / $1 }' "$scratch/wrk"
}

median() {
    sort -n "$1" | awk '{ values[NR] = $1 } END { print values[int((NR + 1) / 2)] }'
}

# Deploys the component with `reuse_instances` set to $1.
deploy() {
    printf '%s\n' 'project = "bench"' '[[service]]' 'name = "web"' 'routes = ["/*"]' \
        "module = { path = \"./web.wasm\", reuse_instances = $1 }" >"$scratch/service.toml"
    "$orca" deploy -y -q -f "$scratch/service.toml" >/dev/null
}

# Measures both servers, and prints the result with the name $1.
compare() {
    local round suffix
    rm -f "$scratch"/{orca,peer}.results
    for round in $(seq 0 "$rounds"); do
        # The first round warms both servers up.
        suffix=$([ "$round" = 0 ] && echo warm || echo results)
        measure "$server" $orca_address >>"$scratch/orca.$suffix"
        measure "$peer" $peer_address >>"$scratch/peer.$suffix"
    done

    awk -v name="$1" -v orca="$(median "$scratch/orca.results")" -v peer="$(median "$scratch/peer.results")" \
        'BEGIN { printf "%s: Orca %.0f µs, wasmtime serve %.0f µs, ratio %.2f\n", name, orca, peer, orca / peer }'
}

taskset -c 1 "$orca" server --data-dir "$scratch/data" --http $orca_address --listen 127.0.0.1:18941 >"$scratch/log" 2>&1 &
server=$!
wait_for "$orca" nodes
wasmtime --version

for component in "$@"; do
    cp "$component" "$scratch/web.wasm"
    taskset -c 0 wasmtime compile --output "$scratch/web.cwasm" "$scratch/web.wasm" &
    deploy false
    wait $!

    taskset -c 1 wasmtime serve -S cli --allow-precompiled --addr $peer_address "$scratch/web.cwasm" >/dev/null 2>&1 &
    peer=$!
    wait_for curl --fail "http://$peer_address/"

    compare "$(basename "$component")"
    if grep -q -F 'wasi:http/handler@0.3' "$component"; then
        deploy true
        compare "$(basename "$component") with reuse_instances"
    fi

    kill $peer
    wait $peer || true
done
