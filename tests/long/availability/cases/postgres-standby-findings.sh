#!/bin/bash
# A standby without space, without progress or without a third voter is a finding, and the advised command repairs it.
# shellcheck disable=SC2317 # `within` calls the functions.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

VOLUMES=/var/lib/docker/volumes

# The volumes get a file system that holds one copy of the database, but not two. No machine reboots in this case.
prepare_machines() {
    for machine in 1 2; do
        setup bed sh $machine sh -ec "systemctl stop docker; mount -t tmpfs -o size=500m tmpfs $VOLUMES; systemctl start docker"
    done
}

# Whether `orca why` prints this text. Without a quorum, it fails although it prints the diagnosis.
explains() {
    grep -F -- "$1" <<<"$(timeout 30 orca why shop/db 2>&1 | tr -s ' \n' ' ')"
}

has_no_failover() {
    has_mode protected && grep -q '"failover_possible": *false' <<<"$(orca status --json)"
}

start_cluster
start_protected

if begin 'a retained copy leaves no space for the new standby'; then
    P=$primary S=$standby
    setup sql "$P" "CREATE TABLE ballast AS SELECT repeat('x', 1000) FROM generate_series(1, 110000)"
    wait_until_protected
    bed pause "$P"
    within 90 has_primary "$S"
    bed resume "$P"

    within 90 explains "orca volume rm shop/data --retained --node n$P"
    within 30 read_roles
    [ -z "$standby" ] || fail 'a standby was created without space'
    setup orca volume rm shop/data --retained --node "n$P" -y
    expect_recovery
fi

if begin 'the standby stops receiving WAL'; then
    signal_process "$standby" STOP walreceiver
    within 120 explains 'orca restart shop/db'
    setup orca restart shop/db
    expect_recovery
fi

if begin 'two voters'; then
    bed kill 3
    within 60 explains 'the voter n3 is down'
    setup orca node rm n3 --force -y
    within 60 explains 'orca node add --witness'
    within 30 has_no_failover
    orca deploy -y -f "$directory/shop" >"$directory/deployed" 2>&1 || fail 'the deploy has failed'
    grep 'third voter' "$directory/deployed" || fail 'the deploy does not warn'
    [[ $(orca doctor 2>&1) != *'services keep running'* ]] || fail 'the doctor ignores the standby'

    # The context has the address of n1, so that machine must survive.
    [ "$primary" = 1 ] || setup orca standby switchover shop/db
    wait_until_protected
    bed kill 2
    within 90 explains 'all commits wait while the standby on n2 is down'
fi
