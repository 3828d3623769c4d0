#!/bin/bash
# A database with a standby and archived WAL is upgraded from PostgreSQL 15 to 18 under writes. The upgrade is refused, fails,
# is cancelled, and loses its leader in each step. No acknowledged row is lost, and the database is protected afterwards.
# shellcheck disable=SC2317 # `within` calls the functions.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

new_image=orca-test/postgres-conda:18
project=$directory/shop
database_settings='backup = { archive_wal = true }'

serves_version() {
    [[ $(sql 1 'SHOW server_version_num') =~ ^($1) ]]
}

expect_version() {
    within 120 is_idle
    expect_recovery
    within 30 serves_version "$1"
    [ "$(sql 1 'SHOW work_mem')" = 7MB ] || fail 'a setting of ALTER SYSTEM is lost'
    for machine in 1 2; do
        [ -z "$(bed sh $machine docker ps --all --quiet --filter label=orca.temporary)" ] || fail 'a temporary container is left'
    done
}

# Upgrades, and runs the command in the other arguments as soon as the output has a line with the text $1.
upgrade_until() {
    local text=$1 line
    shift
    {
        orca deploy -y -f "$project" --upgrade-postgres </dev/null 2>&1 || true
    } | while IFS= read -r line; do
        [[ $line != *"$text"* ]] || "$@"
        echo "    $line"
    done | tee "$directory/upgrade"
    grep -qF "$text" "$directory/upgrade" || fail "the upgrade ended before: $text"
}

# Some steps take milliseconds, so the command that kills the leader is started in advance.
lose_leader_at() {
    local trigger leader
    leader=$(machine_with leads)
    # shellcheck disable=SC2016 # expanded on the machine
    exec {trigger}> >(bed sh "$leader" sh -c 'pid=$(systemctl show --value -p MainPID orca); read -r _ && kill -KILL "$pid"')
    upgrade_until "$1" eval "echo >&$trigger"
    exec {trigger}>&-
    within 90 has_voters 3
}

# Prints the field $1 of the newest upgrade.
last_upgrade() {
    orca operation ls --json | json_field "max(
        (item['created_at'], item['$1']) for item in value['operations'] if item['kind'] == 'postgres_upgrade')[1]"
}

cancel_upgrade() {
    orca operation cancel -y "$(last_upgrade id)"
}

current_copy() {
    orca volume ls --json | json_field 'next(volume["copy_id"] for volume in value["volumes"] if volume["name"] == "shop/data")'
}

# Selects the copy $1 from before the upgrade, and then the old image. This discards the later orders.
return_to_old_version() {
    orca volume use -y "$1" || true
    orca rollback -y shop/db
    forget_orders
}

start_cluster
load_image $new_image
start_protected
setup sql 1 "ALTER SYSTEM SET work_mem = '7MB'"
setup sql 1 'SELECT pg_reload_conf()'
setup sql 1 'CREATE TABLE ballast AS SELECT n, md5(n::text) FROM generate_series(1, 300000) AS n'
within 120 has_periods 1

step 'a deploy of the new image is refused before anything stops'
started=$(sql 1 'SELECT pg_postmaster_start_time()')
sed -i "0,\|$image|s||$new_image|" "$project/service.toml"
expect 6 'change the path of the volume to /var/lib/postgresql and' deploy -y -f "$project"
sed -i 's|/var/lib/postgresql/data|/var/lib/postgresql|' "$project/service.toml"
expect 6 'orca deploy --upgrade-postgres' deploy -y -f "$project"

step 'the test finds a setting that the new version lacks, and a missing extension'
setup sql 1 'ALTER SYSTEM SET vacuum_defer_cleanup_age = 1'
expect 1 vacuum_defer_cleanup_age deploy -y -f "$project" --upgrade-postgres
setup sql 1 'ALTER SYSTEM RESET vacuum_defer_cleanup_age'
setup sql 1 "INSERT INTO pg_extension SELECT 99999, 'absent', extowner, 2200, false, '1' FROM pg_extension"
expect 1 'extension "absent" is not available' deploy -y -f "$project" --upgrade-postgres
setup sql 1 'DELETE FROM pg_extension WHERE oid = 99999'
expect 0 'expected downtime' deploy -f "$project" --upgrade-postgres --dry-run
[ "$(sql 1 'SELECT pg_postmaster_start_time()')" = "$started" ] || fail 'the database was restarted'

if begin 'cancel the conversion'; then
    upgrade_until 'converting the data' cancel_upgrade
    expect_version 15
fi

for text in 'testing the upgrade' 'stopping shop/db' 'converting the data'; do
    begin "kill the leader: $text" || continue
    lose_leader_at "$text"
    expect_version 15
done

# Either version may serve after an interrupted switch.
for text in 'switching to the new data' 'starting shop/db' 'waiting for the new version' 'backing up the new data'; do
    begin "kill the leader: $text" || continue
    old_copy=$(current_copy)
    lose_leader_at "$text"
    if [ "$text" = 'switching to the new data' ]; then expect_version '15|18'; else expect_version 18; fi
    if serves_version 18; then
        [ "$(last_upgrade status)" = succeeded ] || fail 'the new leader did not finish the upgrade'
        return_to_old_version "$old_copy"
        expect_version 15
    fi
done

begin 'upgrade' || exit 0
expect 0 '^Done' deploy -y -f "$project" --upgrade-postgres
expect_version 18
expect 6 'has data of PostgreSQL 18' rollback -y shop/db
expect 0 '' plan --exit-code -f "$project"
! grep -q 'without its data' "$directory/output" || fail 'the plan warns about the new data directory'

step 'the new base and its WAL restore the orders'
record_acknowledged
expect 0 'recovered to' backup restore -y shop/db --at latest
compare_orders 1
