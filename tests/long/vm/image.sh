#!/bin/bash
# Builds the disk, the kernel and the initramfs of a Debian 13 guest with Docker's packages in their default
# configuration.
#
# Usage: image.sh DIRECTORY
set -euo pipefail
output=$1
partial=$output.partial
root=$partial/root
packages=(
    apparmor busybox-static ca-certificates curl dbus docker-buildx docker-cli docker.io iproute2 kmod nftables
    openssh-server procps systemd-resolved systemd-sysv udev
)
# These take a long time under emulation, and do not affect containers. Docker loads its own AppArmor profile.
masked_units=(
    apparmor.service getty.target ldconfig.service modprobe@.service systemd-hwdb-update.service
    systemd-journal-catalog-update.service systemd-sysusers.service timers.target
)

in_guest() {
    unshare --root="$root" --pid --fork --mount-proc "$@"
}

# The package is only unpacked, because its installation would build Debian's much larger initramfs.
add_kernel() {
    local package version
    package=$(in_guest apt-cache depends linux-image-cloud-amd64 | awk '/Depends: linux-image-/ { print $2 }')
    version=${package#linux-image-}

    dpkg-deb --fsys-tarfile "$root/$package"_*.deb | tar --extract --keep-directory-symlink --directory "$root"
    rm "$root/$package"_*.deb
    in_guest depmod "$version"
    cp "$root/boot/vmlinuz-$version" "$partial/kernel"
}

add_initramfs() {
    local files=$partial/initramfs-files
    mkdir -p "$files/dev" "$files/disk"
    cp "$root/usr/bin/busybox" "$files"
    xz --decompress --stdout "$root"/usr/lib/modules/*/kernel/drivers/block/virtio_blk.ko.xz >"$files/disk.ko"

    cat >"$files/init" <<'END'
#!/busybox sh
/busybox insmod /disk.ko
/busybox mount -t devtmpfs devtmpfs /dev
/busybox mount -t ext4 /dev/vda /disk
exec /busybox switch_root /disk /sbin/init
END
    chmod +x "$files/init"
    (cd "$files" && find . | cpio --quiet --create --format=newc >../initramfs)
    rm -r "$files"
}

# Each guest has a subnet of its own. Its IPv6 address and default route come from router advertisements.
configure_network() {
    for number in 1 2; do
        cat >"$root/etc/systemd/network/10-n$number.network" <<END
[Match]
MACAddress=52:54:00:00:00:0$number

[Network]
Address=10.77.$number.2/24
Gateway=10.77.$number.1
END
    done

    mkdir -p "$root/etc/systemd/resolved.conf.d"
    printf '[Resolve]\nFallbackDNS=\n' >"$root/etc/systemd/resolved.conf.d/test.conf"
    echo '127.0.0.1 localhost' >"$root/etc/hosts"
    in_guest systemctl --quiet enable systemd-networkd nftables
}

rm -rf "$partial"
mkdir -p "$partial"
# shellcheck disable=SC2016 # mmdebstrap's shell expands the hook.
mmdebstrap --quiet --variant=minbase --skip=cleanup/apt/lists --include="${packages[*]}" \
    --customize-hook='cd "$1" && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG && export APT_CONFIG &&
        apt-get -qq -o APT::Sandbox::User=root download $(apt-cache depends linux-image-cloud-amd64 | sed -n "s/ *Depends: //p")' \
    trixie "$root" http://deb.debian.org/debian

add_kernel
add_initramfs
configure_network
in_guest systemctl --quiet mask "${masked_units[@]}"

ssh-keygen -q -t ed25519 -N '' -f "$partial/key"
install -D -m 600 "$partial/key.pub" "$root/root/.ssh/authorized_keys"
rm -f "$root/etc/hostname"
: >"$root/etc/machine-id"

mkfs.ext4 -q -d "$root" "$partial/disk" 6G
rm -rf "$root"
mv "$partial" "$output"
