#!/bin/bash
# A database with its WAL in a second volume outlasts an unreachable repository. A corrupt or missing segment fails a drill,
# and a failed recovery leaves the live data as it is.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

is_stalled() {
    orca backup list | grep 'does not reach the backup repository'
}

is_archiving() {
    ! is_stalled
}

start_database '{ name = "wal", path = "/wal" }' 'POSTGRES_INITDB_WALDIR = "/wal/pg"'

step 'commits continue without the repository, and are archived when it returns'
bed sh 1 mv "$repository" "$repository.away"
insert_orders 1 100
during=$(next_second)
insert_orders 101 200
query 'SELECT pg_switch_wal()'
within 150 is_stalled
expect 1 'nothing was changed' backup restore shop/db --at "$during" -y
bed sh 1 mv "$repository.away" "$repository"
within 60 is_archiving

step 'a drill replays WAL'
expect 0 'replaying [0-9]+ WAL segment' backup drill shop/db

step 'a corrupt segment'
segment=$(newest_segment)
bed sh 1 sh -c "mv $segment /root/segment && head -c 100 /root/segment >$segment"
expect 1 'is corrupt' backup drill shop/db
expect 1 'nothing was changed' backup restore shop/db --at latest -y
expect_orders 200

step 'a missing segment'
bed sh 1 rm "$segment"
expect 1 'has a gap' backup drill shop/db
bed sh 1 mv /root/segment "$segment"

step 'one volume is not enough, but the service is'
expect 1 'restore the whole service' backup restore --volume shop/data --at "$during" -y
expect_orders 200
expect 0 'recovered to' backup restore shop/db --at "$during" -y
expect_orders 100
