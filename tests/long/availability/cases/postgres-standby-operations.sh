#!/bin/bash
# Planned operations lose no commit over the tunnel.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby/operations.sh
. "$(dirname "$0")/../standby/operations.sh"

start_cluster
start_protected

deploy_and_drain
survive 'reboot the primary' failover 'reboot_machine $P' :
back_up_and_restore
recover_quorum
