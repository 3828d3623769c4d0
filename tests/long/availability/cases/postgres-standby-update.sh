#!/bin/bash
# `orca update` loses no commit, over the tunnel and over the mesh.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

# The installed binary is a mount point, which cannot be replaced by a rename.
prepare_machines() {
    setup minisign -G -W -p "$directory/release.pub" -s "$directory/release.key"
    for machine in 1 2 3; do
        setup bed sh $machine sh -ec 'cp /usr/local/bin/orca /opt; umount /usr/local/bin/orca; mv /opt/orca /usr/local/bin'
        tail -n 1 "$directory/release.pub" | setup bed sh $machine sh -c 'mkdir -p /etc/orca; cat >/etc/orca/release.pub'
    done
}

# Installs the binary under test with the suffix $1, which changes only its checksum.
update() {
    local release=$directory/$1 version platform name
    version=$(orca --version | cut -d ' ' -f 2)
    platform=$(uname -m)-linux
    name=orca-$version-$platform
    mkdir -p "$release/$name"
    strip -o "$release/$name/orca" "$(command -v orca)"
    printf %s "$1" >>"$release/$name/orca"
    tar -C "$release" -I 'gzip -1' -cf "$release/$name.tar.gz" "$name"

    printf 'orca-releases 1\n%s %s %s %s\n' "$version" "$platform" "$(sha256sum <"$release/$name.tar.gz" | cut -c -64)" \
        "$name.tar.gz" >"$release/releases.txt"
    minisign -S -s "$directory/release.key" -m "$release/releases.txt"
    orca update -y --from "$release" --snapshot "$release/snapshot"
}

start_cluster
start_protected

survive 'update over the tunnel' unchanged 'update tunnel' :
block_tunnel
# Open connections stay in the blocked tunnel.
setup orca restart shop/writer1 -y
setup orca restart shop/writer2 -y
for client in "${clients[@]}"; do pkill --pgroup "$client" psql || true; done
survive 'update over the mesh' any 'update mesh' :
