#!/bin/bash
# With two application replicas, a client that uses only the floating address writes again within 15 s after any machine is killed.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

GAP_SECS_MAX=15
switch=orca${SLOT}sw
address=$network.100
failures=0

is_settled() {
    is_protected && orca ps shop/orders | grep ' n1 .*ready' && orca ps shop/orders | grep ' n2 .*ready' &&
        ! orca status | grep 'cannot hold' && has_written_since floating "$((EPOCHSECONDS - 2))"
}

kill_machine() {
    local gap
    echo "    n$1 is killed; n$(machine_with leads) leads, and n$(machine_with floating_addresses) holds the address"
    setup bed kill "$1"
    # The loss of a standby or a leader can interrupt the writes later than the kill.
    hold_fault
    within 90 has_written_since floating "$EPOCHREALTIME"
    gap=$(longest_gap floating)
    echo "    longest gap of the client: $gap s"
    if awk "BEGIN { exit !($gap > $GAP_SECS_MAX) }"; then
        echo "FAILED: the limit is $GAP_SECS_MAX s"
        failures=$((failures + 1))
    fi

    setup bed start "$1"
    expect_recovery
    within 120 is_settled
}

# Moves the primary `on-holder`, which is the machine with the floating address, or `elsewhere`.
arrange_primary() {
    local holder
    holder=$(machine_with floating_addresses)
    if { [ "$1" = on-holder ] && [ "$primary" != "$holder" ]; } || { [ "$1" = elsewhere ] && [ "$primary" = "$holder" ]; }; then
        setup orca standby switchover shop/db -y
        within 120 is_settled
    fi
    fault_time=$EPOCHREALTIME
}

cluster_settings="floating_address = { addresses = [\"$address\"] }"
start_cluster
load_image orca-test/orders:1
setup ip -n "$switch" address add "$network.2/24" dev br0
more_services='[[service]]
name = "orders"
image = "orca-test/orders:1"
port = 8000
replicas = 2
domain = "orders.test"
tls = "off"
depends_on = ["db"]
env = { SCHEMA = "1", DATABASE_URL = "postgres://postgres:test@db/postgres" }'
start_protected
start_client ip netns exec "$switch" bash "$library/floating_client.sh" "$address" "$writes/floating"
within 120 is_settled

if begin 'kill the machine with the address and the primary'; then
    arrange_primary on-holder
    kill_machine "$primary"
fi
if begin 'kill the machine with the address and the standby'; then
    arrange_primary elsewhere
    kill_machine "$standby"
fi
if begin 'kill the machine with the primary, but without the address'; then
    arrange_primary elsewhere
    kill_machine "$primary"
fi
if begin 'kill the witness'; then
    kill_machine 3
fi

exit $((failures > 0))
