#!/bin/bash
# deb.sh RELEASE_DIRECTORY: the package serves an application, and no change of the package fails a request or loses data.
# shellcheck source=/dev/null
source "$(dirname "$0")/common.sh"

PACKAGE=orca-orchestrator
APT=(env DEBIAN_FRONTEND=noninteractive apt-get --yes --no-install-recommends)

# Writes a release for `orca update`. A suffix changes the checksum of its binary, so that the node does not skip it.
prepare_update() {
    local update=$SHARED/update version platform archive
    read -r version platform _ archive < <(tail -n 1 "$1/releases.txt")
    mkdir "$update"
    tar -C "$update" -xzf "$1/$archive"
    printf updated >>"$update/${archive%.tar.gz}/orca"
    tar -C "$update" -I 'gzip -1' -cf "$update/$archive" "${archive%.tar.gz}"

    printf 'orca-releases 1\n%s %s %s %s\n' "$version" "$platform" "$(sha256sum <"$update/$archive" | cut -c -64)" \
        "$archive" >"$update/releases.txt"
    setup minisign -G -W -p "$update/release.pub" -s "$update/release.key"
    setup minisign -S -s "$update/release.key" -m "$update/releases.txt"
    tail -n 1 "$update/release.pub" | setup on_machine sh -c 'cat >/etc/orca/release.pub'
}

step "check the package"
files=("$1/$PACKAGE"_*.deb)
setup minisign -V -p "$1/orca.pub" -m "${files[0]}"
lintian --allow-root --fail-on error --tag-display-limit 2 "${files[0]}"

start_machine
cp "${files[0]}" "${SHARED:?}/orca.deb"

step "install the package"
setup on_machine "${APT[@]}" install /srv/shared/orca.deb
expect_on_machine 3 inactive systemctl is-active orca
start_node orca
expect_node_binary /usr/bin/orca
deploy_application

step "\`orca update\` replaces the packaged binary"
prepare_update "$1"
under_traffic setup on_machine orca update -y --from /srv/shared/update --key /srv/shared/update/release.pub \
    --snapshot /root/snapshot
expect_node_binary /usr/bin/orca
expect_on_machine 0 'updated$' tail -c 7 /usr/bin/orca
within 60 on_machine test ! -e /etc/systemd/system/orca-update.service

step "an upgrade of the package reloads the node"
previous=$(main_process)
under_traffic setup on_machine dpkg --install /srv/shared/orca.deb
[ "$(main_process)" != "$previous" ] || fail "the previous process still serves"
expect_node_binary /usr/bin/orca
! on_machine dpkg --verify "$PACKAGE" | grep /usr/bin/orca || fail "the binary is not that of the package"

step "the package of a node cannot be removed"
under_traffic expect_on_machine 100 "run 'orca uninstall'" "${APT[@]}" purge "$PACKAGE"
expect_node_binary /usr/bin/orca

step "purging the package keeps the node's data"
setup on_machine orca uninstall
setup on_machine "${APT[@]}" purge "$PACKAGE"
setup on_machine test ! -e /usr/bin/orca
setup on_machine "${APT[@]}" install /srv/shared/orca.deb
start_node orca
within 120 is_serving
step passed
