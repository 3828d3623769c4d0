#!/bin/bash
# The address records at a Knot server follow three systemd machines through reloads, restarts, the loss of the leader, its
# return, a drain, an outage of the DNS server and the removal of a node. Needs knotd and kdig.
# shellcheck source=tests/long/availability/common.sh
source "$(dirname "$0")/../common.sh"

network=10.77.$SLOT
port=5353
key=$(head -c 32 /dev/urandom | base64)
knot=
PATH=$PATH:/usr/sbin

clean_up() {
    orca status || true
    orca events | grep "records of" || true
    [ -z "$knot" ] || kill "$knot" || true
    bed down >/dev/null 2>&1
    rm -rf "$directory"
}
trap clean_up EXIT

start_knot() {
    knotd --config "$directory/knot.conf" >>"$directory/knot.log" 2>&1 &
    knot=$!
}

lookup() {
    kdig "@$network.1" -p $port +short "$@" | sort | xargs
}

# Whether both names resolve to exactly these machines.
resolves_to() {
    local expected=() number
    for number in "$@"; do expected+=("$network.1$number"); done
    [ "$(lookup example.test A)" = "${expected[*]}" ] && [ "$(lookup shop.example.test A)" = "${expected[*]}" ]
}

status_has() {
    [[ $(orca status 2>&1) == *"$1"* ]]
}

status_lacks() {
    ! status_has "$1"
}

leader() {
    orca nodes --json | python3 -c 'import json, sys; print(*[n["name"][1:] for n in json.load(sys.stdin)["nodes"] if n["leads"]])'
}

all_alive() {
    [ "$(orca nodes --json 2>/dev/null | grep -o '"condition": *"alive"' | wc -l)" = 3 ]
}

setup bed up --servers 3 --agents 0 --systemd
for machine in 1 2 3; do offline $machine; done

cat >"$directory/zone" <<END
\$ORIGIN example.test.
\$TTL 3600
@ SOA ns admin 1 60 60 600 1
@ NS ns
@ A 192.0.2.99
@ TXT "kept"
ns A $network.1
END
cat >"$directory/knot.conf" <<END
server:
    rundir: "$directory"
    listen: $network.1@$port
log:
  - target: stderr
    any: info
database:
    storage: "$directory"
key:
  - id: orca
    algorithm: hmac-sha256
    secret: $key
acl:
  - id: updates
    key: orca
    action: update
zone:
  - domain: example.test
    file: "$directory/zone"
    acl: updates
END
start_knot

mkdir "$directory/cluster"
cat >"$directory/cluster/cluster.toml" <<END
[[acme.dns]]
zone = "example.test"
provider = "rfc2136"
server = "$network.1:$port"
key_name = "orca"
key = "\${secrets.TSIG_KEY}"

[public_dns]
names = ["example.test", "*.example.test"]
END
printf %s "$key" | orca secrets set TSIG_KEY --settings
orca deploy -y -f "$directory/cluster"
step "private addresses are reported"
within 20 status_has "no public address is known for n1, n2, n3"
[ "$(lookup example.test A)" = 192.0.2.99 ] || fail "a private address was published"

echo "allow_private = true" >>"$directory/cluster/cluster.toml"
orca deploy -y -f "$directory/cluster"
step "all nodes are published"
within 20 resolves_to 1 2 3
step "the status lists them"
within 20 status_has "example.test: $network.11 (n1), $network.12 (n2), $network.13 (n3)"

serial=$(lookup example.test SOA)
for action in reload restart; do
    for machine in 1 2 3; do
        bed sh $machine systemctl $action orca
        step "$action of n$machine"
        within 60 all_alive
    done
done
[ "$(lookup example.test SOA)" = "$serial" ] || fail "a reload or a restart changed the zone"

lost=$(leader)
read -r first second < <(seq 3 | grep -vx "$lost" | xargs)
bed kill "$lost"
step "the lost leader is removed"
within 45 resolves_to "$first" "$second"

bed start "$lost"
step "it is alive again"
within 60 all_alive
sleep 30
resolves_to "$first" "$second" || fail "it was added without a delay"
step "it is added"
within 60 resolves_to 1 2 3

kill "$knot"
wait "$knot" || true
knot=
orca drain -y "n$second"
step "the outage of the DNS server is reported"
within 30 status_has "cannot be updated"
[[ $(orca doctor 2>&1) == *"cannot be updated"* ]] || fail "the doctor does not report the outage"
start_knot
read -r -a remaining < <(seq 3 | grep -vx "$second" | xargs)
step "the drained node is removed"
within 70 resolves_to "${remaining[@]}"
step "the finding is cleared"
within 70 status_lacks "cannot be updated"

orca node rm -y "n$first"
step "the removed node is removed"
within 20 resolves_to "$lost"

orca drain -y "n$lost"
step "the last address is reported"
within 20 status_has "point to no node that can serve"
resolves_to "$lost" || fail "the last address was removed"

orca undrain "n$second"
step "the first node that serves replaces it"
within 20 resolves_to "$second"
[ "$(lookup example.test TXT)" = kept ] || fail "another record was changed"
