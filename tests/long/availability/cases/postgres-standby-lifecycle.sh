#!/bin/bash
# A database stays protected and loses no commit through failed deploys, a stop, renames, a preview and the undoing of a restore.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

project=$directory/shop

# Edits the service file with the sed script $1, and expects the exit code $2 and the text $3 from its deploy.
deploy_edited() {
    cp "$project/service.toml" "$directory/service.toml"
    sed -i "$1" "$project/service.toml"
    expect "$2" "$3" deploy -y -f "$project" "${@:4}"
}

revert_file() {
    cp "$directory/service.toml" "$project/service.toml"
}

has_no_volumes() {
    [ -z "$(bed sh 1 docker volume ls --quiet --filter name=orca-shop)$(bed sh 2 docker volume ls --quiet --filter name=orca-shop)" ]
}

start_cluster
start_protected

if begin 'a revision that fails on the standby'; then
    container=$(database_container "$primary")
    deploy_edited '/^standby/a command = ["postgres", "-c", "no_such_setting=1"]' 7 no_such_setting
    revert_file
    expect_recovery
    [ "$(database_container "$primary")" = "$container" ] || fail 'the primary was replaced'
fi

if begin 'raise and lower max_connections'; then
    deploy_edited '/^standby/a command = ["postgres", "-c", "max_connections=150"]' 0 'switches over'
    revert_file
    expect 0 'switches over' deploy -y -f "$project"
    expect_recovery
fi

if begin 'drain the primary'; then
    drained=$primary
    # The drain would wait for the writer that is placed on this node.
    setup orca stop "shop/writer$drained" -y
    expect 0 'keeps the standby of shop/db' drain "n$drained" -y
    wait_until_protected
    setup orca undrain "n$drained"
    setup orca start "shop/writer$drained"
    expect_recovery
fi

if begin 'stop and start'; then
    setup orca stop shop/db -y
    setup orca start shop/db
    expect_recovery
    expect_query 'SHOW max_connections' 100
fi

if begin 'a preview and refused commands'; then
    expect 6 'orca standby switchover' volume move shop/data --to "n$standby" -y
    setup orca env create test --from shop --with-data -y
    [ "$(orca exec shop-test/db -- psql -XAtq -U postgres -c 'INSERT INTO orders VALUES (0) RETURNING id' </dev/null)" = 0 ] ||
        fail 'the preview accepts no commit'
    setup orca env rm test --from shop -y
    expect_query 'SELECT count(*), pg_is_in_recovery() FROM orders WHERE id = 0' '0|f'
fi

if begin 'restore a backup, and undo that'; then
    setup orca backup create shop/db
    expect_writes 1 2
    record_acknowledged
    expect 0 'to undo the restore' backup restore shop/db -y
    copy=$(grep -oE 'orca volume use copy-[0-9a-f]+' "$directory/output" | cut -d ' ' -f 4)
    wait_until_protected
    setup orca volume use "$copy" -y
    compare_orders 1
    forget_orders
    expect_recovery
fi

if begin 'rename the volume and the service'; then
    setup orca volume rename shop/data pgdata -y
    deploy_edited 's/name = "data"/name = "pgdata"/' 0 .
    expect_recovery
    deploy_edited 's/^name = "db"/name = "pg"\naliases = ["db"]/' 0 . --prune
    expect_writes 1 2
    check_orders 1
    revert_file
    setup orca deploy -y -f "$project" --prune
    expect_recovery
fi

step 'remove the database with its volumes'
setup orca rm shop/db --volumes -y
within 60 has_no_volumes
