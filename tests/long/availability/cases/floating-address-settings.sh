#!/bin/bash
# Unsuitable floating addresses are explained, a program routes one from another network, and removing the setting removes it.
# shellcheck disable=SC2317 # The functions are called through `within` and `under_traffic`.
# shellcheck source=/dev/null
source "$(dirname "$0")/../floating/cluster.sh"

expect_finding() {
    within 30 status_has "$1"
    grep -m 1 -A 1 "$1" <<<"$(orca status)"
}
on_all() { for machine in 1 2 3; do setup bed sh "$machine" sh -ec "$1"; done; }
drain() { orca drain "n$1" && within 30 has_moved_from "$1" && within 30 lacks_address "$1"; }

# The provider: it routes an address to the node that the program has last requested on any server.
provide() {
    local machine address node gateway
    until [ -e "$WORK/exiting" ]; do
        for machine in 1 2 3; do
            bed sh "$machine" sh -c 'cat /run/assignment' 2>/dev/null | while read -r _ address node; do
                case $address in *:*) gateway=fd77::1${node#n} ;; *) gateway=$NETWORK.1${node#n} ;; esac
                ip -n "$SWITCH" route replace "$address" via "$gateway"
                bed sh "$machine" rm /run/assignment </dev/null
            done || true
        done
        sleep 0.2
    done
}

start_cluster

grep 'is the address of node n2' <<<"$(configure '[floating_address]' "addresses = ['$NETWORK.12']" 2>&1)" ||
    fail "a node's address is accepted"
setup configure '[floating_address]' "addresses = ['198.51.100.10']"
expect_finding 'no interface is in a network that contains 198.51.100.10'
setup configure '[floating_address]' "addresses = ['$NETWORK.2']"
expect_finding "$NETWORK.2 is in use by the host with MAC address"
setup configure '[floating_address]' "addresses = ['fd77::2']"
expect_finding 'fd77::2 is in use by the host with MAC address'

enable_address
within 30 is_settled
target=$(holder)
status_has "floating address $IPV4 .* on n$target" || record_failure "the status does not show the holder"
bed sh "$target" ip route get "$NETWORK.101" | grep "src $NETWORK.1$target " >/dev/null || fail "the address is a source"
bed sh "$target" ip route get fd77::101 | grep "src fd77::1$target " >/dev/null || fail "the IPv6 address is a source"
setup configure
within 5 lacks_address "$target"

export IPV4=198.51.100.10 IPV6=2001:db8::10
on_all 'ip -6 route add default via fd77::2
cat >/usr/local/bin/assign-address <<"END"
#!/bin/sh
[ ! -e /run/provider-fails ] || { echo "status 503 from the provider" >&2; exit 1; }
echo "$*" >/run/assignment.new && mv /run/assignment.new /run/assignment
while [ -e /run/assignment ]; do sleep 0.1; done
END
chmod +x /usr/local/bin/assign-address'
provide &

enable_address "program = '/usr/local/bin/assign-address'"
within 30 is_settled
target=$(holder)
under_traffic "drain the holder, with a program" lossless drain "$target"
setup orca undrain "n$target"
within 60 is_settled

on_all 'touch /run/provider-fails'
target=$(holder)
under_traffic "drain the holder while the program fails" lossless orca drain "n$target"
expect_finding 'status 503 from the provider'
responds >/dev/null || fail "the previous holder has stopped serving"
on_all 'rm /run/provider-fails'
within 60 lacks_address "$target"
setup orca undrain "n$target"
within 60 is_settled

target=$(holder)
under_traffic "kill the holder, with a program" 15 sh -c "bed kill $target && sleep 14"

finish
