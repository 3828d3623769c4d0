#!/bin/bash
# Faults in the mode `alone` lose no commit.
# shellcheck source=tests/long/availability/standby/modes.sh
. "$(dirname "$0")/../standby/modes.sh"

# Each change of the mode starts a new epoch.
expect_no_rejoin() {
    local epoch
    expect_writes "$primary"
    epoch=$(sql "$primary" 'SHOW orca.epoch')
    hold_fault
    [ "$(sql "$primary" 'SHOW orca.epoch')" = "$epoch" ] || fail 'commits have waited for the stopped standby again'
}

start_cluster
start_protected
survive 'the receiver stays stopped' alone 'enter_alone; expect_no_rejoin' resume_databases
survive_faults_in_mode alone
