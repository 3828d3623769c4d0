#!/bin/bash
# A copy that may lack a commit is promoted only by force, and a replaced primary acknowledges nothing after a reboot.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

# Leaves only the standby, which lacks the last orders.
lose_both_in_turn() {
    P=$primary S=$standby
    setup bed kill "$S"
    within 90 has_mode alone
    expect_writes "$P"
    setup bed kill "$P"
    setup bed start "$S"
    within 90 has_voters 2
    expect_no_writes 20
    within 30 has_primary "$P"
}

start_cluster
start_protected

if begin 'the standby is lost, and returns after the primary is lost'; then
    lose_both_in_turn
    orca why shop/db || true
    setup bed start "$P"
    expect_recovery
fi

if begin 'the old primary reboots while it is isolated'; then
    P=$primary S=$standby
    setup bed cut "$P"
    within 90 has_primary "$S"
    expect_writes "$S"
    setup bed kill "$P"
    setup bed start "$P"
    since=$EPOCHREALTIME
    sleep 20
    for writer in "name$P" "port$P"; do
        ! has_written_since "$writer" "$since" || fail "the old primary has acknowledged a commit of $writer"
    done
    setup bed heal
    expect_recovery
fi

survive 'kill all machines' any 'bed kill 1; bed kill 2; bed kill 3' 'bed start 1; bed start 2; bed start 3'

if begin 'an admin forces the promotion'; then
    record_acknowledged
    lose_both_in_turn
    setup orca standby promote shop/db --force -y
    expect_writes "$S"
    compare_orders "$S"
    forget_orders
    setup bed start "$P"
    expect_recovery
    [ "$primary" = "$S" ] || fail 'the old primary has returned to its role'
fi
