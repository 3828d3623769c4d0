#!/bin/bash
# Planned work on the holder of the floating address, and the loss of the quorum, fail no HTTP request.
# shellcheck disable=SC2317 # The functions are called through `under_traffic`.
# shellcheck source=/dev/null
source "$(dirname "$0")/../floating/cluster.sh"

drain() { orca drain "n$1" && within 30 has_moved_from "$1" && within 5 lacks_address "$1"; }
stop_orca() { bed sh "$1" systemctl stop orca && lacks_address "$1" && bed sh "$1" systemctl start orca; }
is_stopped() { ! bed sh "$1" pgrep -x orca; }
shut_down() { bed sh "$1" systemctl --no-block start poweroff.target && within 90 is_stopped "$1"; }

# The holder has a replica, so it needs no other node.
lose_quorum() {
    local machine
    for machine in 1 2 3; do [ "$machine" = "$1" ] || bed sh "$machine" systemctl stop orca; done
    sleep 15
    for machine in 1 2 3; do [ "$machine" = "$1" ] || bed sh "$machine" systemctl start orca; done
}

start_cluster
enable_address
within 30 is_settled

first=$(holder)
orca ps | grep " n$first .*ready" >/dev/null || record_failure "the first holder has no replica"
under_traffic "reload Orca on the holder" lossless bed sh "$first" systemctl reload orca
under_traffic "restart Orca on the holder" lossless bed sh "$first" systemctl restart orca
within 60 is_settled
under_traffic "lose the quorum" lossless lose_quorum "$first"
within 60 is_settled
[ "$(holder)" = "$first" ] || fail "the address has moved without a reason"

under_traffic "drain the holder" lossless drain "$first"
setup orca undrain "n$first"
within 60 is_settled
lacks_address "$first" || fail "the address has returned to n$first"

under_traffic "stop Orca on the holder" lossless stop_orca "$(holder)"
within 60 is_settled

target=$(holder)
under_traffic "shut the holder down" lossless shut_down "$target"
setup bed kill "$target"
boot "$target"
lacks_address "$target" || fail "n$target has taken the address from its checkpoint"

finish
