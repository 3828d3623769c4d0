#!/bin/bash
# Faults and planned operations lose no commit when the nodes reach each other only through the mesh.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby/operations.sh
. "$(dirname "$0")/../standby/operations.sh"

start_cluster
block_tunnel
start_protected

survive 'Orca hangs on the primary' failover 'bed pause $P --only orca' 'bed resume $P --only orca'
deploy_and_drain
back_up_and_restore
recover_quorum
