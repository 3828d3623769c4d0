#!/bin/bash
# Ordinary administration keeps a database protected, and its state outside the WAL follows the primary or is reported.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../postgres.sh"

# Runs a shell command in the primary.
run() {
    orca exec shop/db -- sh -ec "export PGUSER=postgres PGPASSWORD=$password; $1" </dev/null
}

query() {
    run "psql -XAtq -d template1 -c \"$1\""
}

status_has() {
    { orca status "$@" || true; } | tee "$directory/status" | grep -E -- "$pattern" || { cat "$directory/status"; false; }
}

expect_status() {
    local pattern=$1
    within 60 status_has "${@:2}"
}

expect_protection() {
    expect_status '"state": *"protected"' --json
}

setup bed up --servers 1 --agents 1
for machine in 1 2; do docker save "$image" | setup bed sh $machine docker load; done
mkdir "$directory/shop"
cd "$directory/shop"
cat >service.toml <<END
project = "shop"
$(service_toml db data)
standby = true
env = { POSTGRES_PASSWORD = "\${secrets.PASSWORD}" }
deploy = { min_healthy_secs = 0 }
END
password=first
printf %s $password | setup orca secrets set PASSWORD --project shop
setup orca deploy -y
expect_protection

step 'a dump drops and creates every role and database'
query 'CREATE DATABASE app'
run 'pg_dumpall --clean >/tmp/dump; psql -Xq -o /dev/null -f /tmp/dump 2>&1' | tee "$directory/loaded"
! grep 'being accessed' "$directory/loaded" || fail 'a session of Orca has blocked the dump'
query 'DROP DATABASE postgres'
query 'CREATE DATABASE other'

step 'a restart keeps slots and unlogged tables, and a switchover warns about them'
run 'psql -Xq -d app -c "CREATE UNLOGGED TABLE cache AS SELECT 1"'
query "SELECT pg_create_physical_replication_slot('cdc', true)"
expect_status 'unlogged tables in database app, and drops the replication slot cdc' shop/db
expect 0 '^Done' restart shop/db
expect_protection
[ "$(run 'psql -XAtq -d app -c "TABLE cache"')" = 1 ] || fail 'the unlogged table is empty'
expect_query 'SELECT slot_name FROM pg_replication_slots' cdc
expect 0 'empties the unlogged tables in database app' standby switchover shop/db
expect_protection

step 'a restart immediately after ALTER SYSTEM and an edit of pg_hba.conf'
# shellcheck disable=SC2016 # expanded in the container
run 'sed -i s/trust/scram-sha-256/ "$PGDATA/pg_hba.conf"'
query "ALTER SYSTEM SET shared_buffers = '48MB'"
expect 0 '^Done' restart shop/db
expect_query 'SHOW shared_buffers' 48MB
expect_query "SELECT count(*) FROM pg_hba_file_rules WHERE auth_method = 'trust'" 0
expect_query 'SELECT count(*) FROM pg_replication_slots' 0

step 'a new password, which Orca needs for every new session'
query "ALTER ROLE postgres PASSWORD 'second'"
password=second
printf %s $password | setup orca secrets set PASSWORD --project shop --restart
expect_protection

step 'a new secret before the new password: the restart keeps the standby, and waits'
printf third | orca secrets set PASSWORD --project shop --restart &
restart=$!
expect_status 'rejects the password that a new container would get'
expect_protection
query "ALTER ROLE postgres PASSWORD 'third'"
password=third
wait $restart || fail 'the restart has not continued after ALTER ROLE'
# shellcheck disable=SC2016 # expanded in the container
within 60 run 'test "$POSTGRES_PASSWORD" = third'
expect_protection

step 'a setting with which no server starts'
query "ALTER SYSTEM SET shared_preload_libraries = 'missing'"
expect_status 'shared_preload_libraries is not in effect'
expect 7 "cannot start with the primary's configuration" restart shop/db
expect_protection
