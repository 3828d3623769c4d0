#!/bin/bash
# An existing database gets a standby, loses no acknowledged commit with either server, and drops the standby again.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

start_cluster
step 'a database without a standby'
deploy false
start_writers
expect_writes 1 2

step 'add the standby'
deploy true
expect_recovery

survive 'switch over' failover 'orca standby switchover shop/db -y' :
survive 'kill the primary' failover 'bed kill $P' 'bed start $P'
expect 0 retained volume ls
survive 'kill the standby' alone 'bed kill $S' 'bed start $S'
survive 'Orca hangs on the primary' failover 'bed pause $P --only orca' 'bed resume $P --only orca'

if begin 'remove the standby'; then
    deploy false
    expect_writes 1 2
    check_orders 1
    within 60 eval '[ "$(sql 1 "SELECT count(*) FROM pg_stat_replication")" = 0 ]'
fi
