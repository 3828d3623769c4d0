#!/usr/bin/env bash
# Runs the shipped `orca server` in front of a local origin. It takes the arguments of the `forward` example, so that
# bench/proxy.sh and bench/upload.py can measure either. The server starts one worker for each core that it may use.
#
#   ORCA=PATH bench/server.sh LISTEN ORIGIN WORKERS LISTEN-HTTPS
#
# A container in the host's network represents the origin: it only sleeps, and its `port` is the origin's port. It starts only
# while that port is free, so start the origin after this script prints "waiting for the origin". This needs root, Docker
# and `cargo xtask images`.
set -euo pipefail

orca=${ORCA:?set ORCA to the path of an optimized orca binary}
usage="usage: bench/server.sh LISTEN ORIGIN WORKERS LISTEN-HTTPS"
http=${1:?$usage}
origin=${2:?$usage}
https=${4:?$usage}

scratch=$(mktemp -d)
server=
finish() {
    if [ -n "$server" ]; then
        timeout 60 "$orca" rm -y bench/origin || echo "failed to remove the container of bench/origin" >&2
        kill "$server" 2>/dev/null || true
        wait "$server" || true
    fi
    rm -rf "$scratch"
}
trap finish EXIT
trap 'exit 0' INT TERM
# The CLI must find only this server.
export HOME=$scratch XDG_CONFIG_HOME=$scratch/config
unset ORCA_CONTEXT ORCA_ADDRESS ORCA_TOKEN ORCA_UNSEAL_KEY

# Also identifies the container.
duration=$((1000000 + $$))
mkdir "$scratch/bench"
cat >"$scratch/bench/cluster.toml" <<TOML
[policy]
allow_host = ["network"]
TOML
cat >"$scratch/bench/service.toml" <<TOML
[[service]]
name = "origin"
image = "orca-test/busybox:1"
command = ["sleep", "$duration"]
network = "host"
port = ${origin##*:}
routes = ["/*"]
TOML

"$orca" server --data-dir "$scratch/data" --unseal-key "$scratch/unseal.key" --http "$http" --https "$https" \
    --listen "127.0.0.1:$((${http##*:} + 2000))" &
server=$!
for _ in $(seq 100); do
    "$orca" status >/dev/null 2>&1 && break
    sleep 0.2
done
"$orca" deploy -y -q -f "$scratch/bench/cluster.toml"
"$orca" deploy -y -q --detach -f "$scratch/bench/service.toml"
deadline=$((SECONDS + 30))
until [[ $(docker ps --no-trunc --format '{{.Command}}') == *"sleep $duration"* ]]; do
    if [ "$SECONDS" -ge "$deadline" ]; then
        echo "the container did not start:" >&2
        "$orca" why bench/origin >&2
        exit 1
    fi
    sleep 0.2
done
echo "waiting for the origin"
wait "$server"
