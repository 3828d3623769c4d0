#!/usr/bin/env bash
# What it costs to reach a replica on the same node by its service's virtual address, where the kernel connects the two:
# microseconds for a connection and one byte there and back, beside the same to the replica's own address. That one is
# measured twice, which says how much equal things differ here. Needs root.
#
#   bench/direct.sh [COUNT]       20,000 connections of each kind
#
# Builds with the `release` profile, or with CARGO_PROFILE. Set PROGRAM to measure an existing build of the `direct` example.
set -euo pipefail
export LC_ALL=C

profile=${CARGO_PROFILE:-release}
count=${1:-20000}
repository=$(cd "$(dirname "$0")/.." && pwd)
caller=orca-bench-$$-caller
replica=orca-bench-$$-replica

cd "$repository"
program=${PROGRAM:-}
if [ -z "$program" ]; then
    cargo build --quiet --profile "$profile" -p orca-dataplane --example direct
    program=${CARGO_TARGET_DIR:-$repository/target}/$profile/examples/direct
fi

finish() {
    for namespace in $caller $replica; do ip netns del "$namespace" 2>/dev/null || true; done
}
trap finish EXIT

ip netns add "$caller"
ip netns add "$replica"
ip -n "$caller" link add name eth0 type veth peer name eth0 netns "$replica"
ip -n "$caller" addr add 10.9.0.2/24 dev eth0
ip -n "$replica" addr add 10.9.0.3/24 dev eth0
for namespace in $caller $replica; do
    ip -n "$namespace" link set lo up
    ip -n "$namespace" link set eth0 up
done
"$program" "/run/netns/$caller" "/run/netns/$replica" 10.9.0.3:8080 "$count"
