#!/bin/bash
# Faults in the mode `joining` lose no commit.
# shellcheck source=tests/long/availability/standby/modes.sh
. "$(dirname "$0")/../standby/modes.sh"

start_cluster
start_protected
survive_faults_in_mode joining
