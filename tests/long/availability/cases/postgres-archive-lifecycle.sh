#!/bin/bash
# An archive continues across a move and a rename, a preview has none, and the setting can be removed and added again.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

has_archives() {
    [ "$(bed sh 1 sh -c "ls -d $repository/orca/wal/*/* | wc -l")" = "$1" ]
}

has_no_spool() {
    [ -z "$(bed sh "$1" find /var/lib/orca -name archive.sh)" ]
}

deploy_with() {
    sed -i "$1" "$directory/shop/service.toml"
    setup orca deploy -y -f "$directory/shop"
}

start_database ''
insert_orders 1 10

step 'a preview archives nothing'
setup orca env create pr-1 --from shop --with-data -y
[ "$(orca exec shop-pr-1/db -- psql -XAtq -U postgres -c 'SHOW archive_mode' </dev/null)" = off ] || fail 'the preview archives'
setup orca env rm pr-1 --from shop -y

step 'a move and a rename continue the archive'
base=$(orca backup list --json | python3 -c 'import json, sys; print(json.load(sys.stdin)["volumes"][0]["snapshots"][-1]["id"])')
setup orca volume move shop/data --to n1 -y
within 60 insert_orders 11 20
setup orca volume rename shop/data store
deploy_with 's/name = "data"/name = "store"/'
insert_orders 21 30
has_archives 1 || fail 'the move has started another archive'
expect 0 'recovered to' backup restore shop/db --snapshot "$base" --at latest -y
expect_orders 30
within 120 has_no_spool 2

step 'a restore starts another archive'
within 120 has_periods 2
has_archives 2 || fail 'the restored database writes to the old archive'

step 'the setting is removed, and added again'
deploy_with 's/archive_wal = true/archive_wal = false/'
expect_query 'SHOW archive_mode' off
insert_orders 31 40
query 'SELECT pg_switch_wal()'
query 'CHECKPOINT'
within 120 has_no_spool 1
deploy_with 's/archive_wal = false/archive_wal = true/'
within 120 has_periods 3
insert_orders 41 50
expect 0 'recovered to' backup restore shop/db --at latest -y
expect_orders 50
orca backup list
orca status
