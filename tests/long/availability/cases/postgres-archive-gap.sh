#!/bin/bash
# The spool outlasts Orca and a power failure, and uploads need no leader. A full spool leaves a gap, which a new base ends.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

has_finding() {
    orca status --json | grep -c "$1"
}

lacks_finding() {
    ! has_finding "$1"
}

has_newer_segment() {
    [ "$(bed sh 2 sh -c "ls -t $repository/orca/wal/*/*/* | head -n 1")" != "$1" ]
}

# Runs a command in the database's container without Orca.
in_container() {
    local container
    container=$(bed sh 2 docker ps --quiet --filter label=orca.service=shop/db)
    bed sh 2 docker exec "$container" "$@"
}

query_with_docker() {
    in_container psql -XAtq -U postgres -c "$1"
}

# Commits a transaction, and prints the name of its segment.
commit() {
    query 'SELECT pg_walfile_name(pg_current_wal_insert_lsn()) FROM txid_current()'
}

is_uploaded() {
    bed sh 1 sh -c "ls $repository/orca/wal/*/*" | grep -i "$1"
}

start_database ''

step 'a commit just after a start is in the repository within 90 s'
setup orca restart shop/db
segment=$(commit)
within 90 is_uploaded "$segment"
lacks_finding wal-archive || fail 'a current archive has a finding'

step 'a commit whose segment neither the server nor Orca can complete is a finding'
checkpointer=$(query "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
in_container kill -STOP "$checkpointer"
segment=$(commit)
in_container mv /usr/local/bin/psql /tmp
within 110 has_finding 'a commit has waited 90 s'
in_container mv /tmp/psql /usr/local/bin
within 30 is_uploaded "$segment"
within 30 lacks_finding wal-archive
in_container kill -CONT "$checkpointer"

step 'a commit is in the repository within 90 s, without a leader'
query 'SELECT pg_switch_wal()'
within 30 has_newer_segment ''
bed kill 1
previous=$(bed sh 2 sh -c "sleep 5; ls -t $repository/orca/wal/*/*/* | head -n 1")
query_with_docker 'INSERT INTO orders VALUES (1)'
within 90 has_newer_segment "$previous"
bed start 1

step 'segments wait while Orca is stopped, and outlast a power failure'
bed sh 2 systemctl stop orca
query_with_docker 'INSERT INTO orders VALUES (2)'
query_with_docker 'SELECT pg_switch_wal()'
within 30 bed sh 2 sh -c 'find /var/lib/orca -path "*/spool/*.0000*" | grep .'
bed kill 2
bed start 2
within 120 insert_orders 3 10
expect 0 'replaying' backup drill shop/db
! has_periods 2 || fail 'the archive has a gap'

step 'a full spool'
sed -i 's/archive_wal = true/&, wal_spool_max = "16Mi"/' "$directory/shop/service.toml"
setup orca deploy -y -f "$directory/shop"
bed sh 1 mv "$repository" "$repository.away"
# With data checksums, a vacuum after the next base would write the whole table to the WAL, and fill the spool again.
query 'CREATE TABLE filler WITH (autovacuum_enabled = false) AS
    SELECT gen_random_uuid(), gen_random_uuid() AS other FROM generate_series(1, 1000000)'
within 90 has_finding wal-archive-incomplete
expect 0 'has a gap' events
within 60 expect_query "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'" 0

step 'a new base ends the gap'
bed sh 1 mv "$repository.away" "$repository"
within 150 has_periods 2
within 30 lacks_finding wal-archive
orca backup list
insert_orders 11 20
expect 0 'recovered to' backup restore shop/db --at latest -y
expect_orders 20
