# shellcheck shell=bash
# The planned operations, which run once over the tunnel and once over the mesh.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "${BASH_SOURCE[0]}")/../standby.sh"

deploy_and_drain() {
    if begin 'a deploy raises max_connections'; then
        database_settings='command = ["postgres", "-c", "max_connections=150"]'
        deploy true
        expect_recovery
        [ "$(sql "$primary" 'SHOW max_connections')" = 150 ] || fail 'the primary has the old setting'
    fi

    survive 'drain the primary' failover 'orca drain "n$P" --detach -y' 'orca undrain "n$P"'
}

back_up_and_restore() {
    begin 'a backup and a restore' || return 0
    local before=$primary
    record_acknowledged
    setup orca backup create shop/db
    within 30 is_protected
    [ "$primary" = "$before" ] || fail 'the backup has changed the primary'

    setup orca backup restore shop/db -y
    compare_orders 1
    forget_orders
    expect_recovery
}

# The standby's server becomes the only voter, and the other machines return afterwards.
recover_quorum() {
    begin 'orca recover' || return 0
    local lost=$primary survivor=$standby
    setup bed kill 3
    setup bed kill "$lost"
    within 90 bed sh "$survivor" orca recover -y
    expect_no_writes 20
    setup bed start "$lost"
    setup bed start 3
    expect_recovery
}
