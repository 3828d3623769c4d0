#!/bin/bash
# A recovery to the second before a DROP TABLE has every earlier row, also those that only a lost primary had spooled.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

start_cluster
database_settings='backup = { archive_wal = true }'
start_protected
within 120 has_periods 1
within 120 is_idle

begin 'a failover while the repository is unreachable' || exit 0
lost=$primary survivor=$standby
mv "$BED_DIR/shared/backups" "$BED_DIR/shared/backups.away"
setup sql "$lost" 'SELECT pg_switch_wal()'
expect_writes 1 2
setup bed kill "$lost"
within 90 has_primary "$survivor"
expect_writes "$survivor"
mv "$BED_DIR/shared/backups.away" "$BED_DIR/shared/backups"

step 'the second before a DROP TABLE'
record_acknowledged
before=$(next_second)
setup sql "$survivor" 'DROP TABLE orders'
forget_orders
expect 0 'recovered to' backup restore shop/db --at "$before" -y
compare_orders "$survivor"

step 'the recovered database gets a standby again'
setup bed start "$lost"
expect_recovery
survive 'kill the primary after the recovery' failover 'bed kill $P' 'bed start $P'
