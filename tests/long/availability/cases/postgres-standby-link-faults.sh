#!/bin/bash
# Cutting each link in each direction, and losing the quorum, lose no commit.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

start_cluster
start_protected

survive 'cut primary and standby' any 'bed cut $P --from $S' 'bed heal'
survive 'cut primary to standby' any 'bed cut $P --from $S --one-way' 'bed heal'
survive 'cut standby to primary' any 'bed cut $S --from $P --one-way' 'bed heal'
survive 'cut primary to witness' any 'bed cut $P --from 3 --one-way' 'bed heal'
survive 'cut witness to primary' any 'bed cut 3 --from $P --one-way' 'bed heal'
survive 'cut standby to witness' any 'bed cut $S --from 3 --one-way' 'bed heal'
survive 'cut witness to standby' any 'bed cut 3 --from $S --one-way' 'bed heal'

if begin 'an intact pair works without a quorum'; then
    for machine in 3 "$standby"; do setup bed pause "$machine" --only orca; done
    hold_fault
    # After 30 s, systemd restarts Orca, which would end a wait.
    has_written_since "port$primary" "$((EPOCHSECONDS - 3))" || fail 'commits wait'
    expect_writes "$primary"
    for machine in 3 "$standby"; do setup bed resume "$machine" --only orca; done
    expect_recovery
fi
