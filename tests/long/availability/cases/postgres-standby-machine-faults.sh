#!/bin/bash
# Pausing and partitioning each machine, and killing and pausing only Orca, lose no commit.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

start_cluster
start_protected

survive 'partition the primary' failover 'bed cut $P' 'bed heal'
survive 'pause the primary' failover 'bed pause $P' 'bed resume $P'
survive 'partition the standby' alone 'bed cut $S' 'bed heal'
survive 'pause the standby' alone 'bed pause $S' 'bed resume $S'
survive 'kill Orca on the primary' any 'bed kill $P --only orca' :
survive 'kill Orca on the standby' any 'bed kill $S --only orca' :
survive 'Orca hangs on the standby' any 'bed pause $S --only orca' 'bed resume $S --only orca'
survive 'kill the witness' unchanged 'bed kill 3' 'bed start 3'
survive 'pause the witness' unchanged 'bed pause 3' 'bed resume 3'
survive 'partition the witness' unchanged 'bed cut 3' 'bed heal'
