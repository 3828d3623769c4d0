#!/bin/bash
# A client that uses only the floating address succeeds again within 15 s after the loss of any machine.
# shellcheck disable=SC2317 # The functions are called through `under_traffic`.
# shellcheck source=/dev/null
source "$(dirname "$0")/../floating/cluster.sh"

kill_machine() { bed kill "$1" && sleep 14; }
hang() { bed pause "$1" --only orca && within 20 lacks_address "$1" && sleep 4 && bed resume "$1" --only orca; }
cut() { bed cut "$@" && sleep 16 && lacks_address "$1"; }

# Drains the other nodes until this one is the holder.
move_to() {
    local machine
    for machine in 1 2 3; do [ "$machine" = "$1" ] || setup orca drain "n$machine"; done
    within 30 has_address "$1"
    for machine in 1 2 3; do [ "$machine" = "$1" ] || setup orca undrain "n$machine"; done
    setup orca rebalance -y
    within 60 is_settled
}

start_cluster
enable_address
within 30 is_settled

target=$(leader)
[ "$(holder)" = "$target" ] || move_to "$target"
under_traffic "kill the holder n$target, which leads" 15 kill_machine "$target"
boot "$target"
lacks_address "$target" || fail "the address has returned to n$target"

target=$(holder)
[ "$target" != "$(leader)" ] || { target=$((target % 3 + 1)); move_to "$target"; }
under_traffic "kill the holder n$target, which follows" 15 kill_machine "$target"
boot "$target"

target=$(leader)
[ "$target" != "$(holder)" ] || target=$((target % 3 + 1))
under_traffic "kill n$target, which is not the holder; n$(leader) leads" 15 kill_machine "$target"
boot "$target"

target=$(holder)
under_traffic "Orca hangs on the holder n$target" 15 hang "$target"
within 60 is_settled
lacks_address "$target" || fail "the resumed node has taken the address"

# A holder that can serve every route by itself is allowed to keep the address, so one route has no replica on it.
target=$(holder)
cat >>"$WORK/service.toml" <<END

[[service]]
name = "remote"
image = "orca-test/app:1"
port = 8080
domain = "remote.test"
tls = "off"
placement = { node = "n$((target % 3 + 1))" }
END
setup orca deploy -y -f "$WORK/service.toml"
under_traffic "cut the holder n$target off from the other nodes" 15 cut "$target"
setup bed heal

finish
