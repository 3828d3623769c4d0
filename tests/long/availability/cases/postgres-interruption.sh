#!/bin/bash
# A database with a tablespace in a second volume is unchanged if Orca is killed during a replay, and is then recovered.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

# shellcheck disable=SC2016 # expanded on the machine
pause_replay='until docker pause "$(docker ps --quiet --filter label=orca.backup-check)" 2>/dev/null; do sleep 0.05; done'

has_no_leftovers() {
    [ -z "$(bed sh 2 docker ps --all --quiet --filter label=orca.backup-check)" ] &&
        [ "$(bed sh 2 docker volume ls --quiet | grep -c '\.restore')" = "$1" ]
}

start_database '{ name = "space", path = "/space" }' ''
setup orca exec shop/db -- sh -c 'mkdir /space/orders && chown postgres /space/orders' </dev/null
setup orca backup create shop/db
query "CREATE TABLESPACE space LOCATION '/space/orders'"
query 'ALTER TABLE orders SET TABLESPACE space'
insert_orders 1 100
target=$(next_second)
insert_orders 101 200

step 'Orca is killed during the replay'
orca backup restore shop/db --at "$target" -y </dev/null &
restore=$!
setup bed sh 2 timeout 120 sh -c "$pause_replay"
bed sh 2 systemctl kill --signal=KILL --kill-whom=main orca
! wait $restore || fail 'the interrupted restore succeeded'
within 60 query 'SELECT 1'
expect_orders 200

step 'the repeated restore leaves only the two replaced volumes'
expect 0 'recovered to' backup restore shop/db --at "$target" -y
expect_orders 100
within 30 has_no_leftovers 2
