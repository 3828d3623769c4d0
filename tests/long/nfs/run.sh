#!/bin/bash
# Boots a virtual machine without a network device that runs guest.sh. Its only file system is an initramfs with the
# programs of this machine. `cargo xtask long nfs` provides the arguments.
#
# Usage: run.sh UNPACKED_KERNEL UNPACKED_NFS_SERVER ORCA
set -euo pipefail
kernel=$1 server=$2 orca=$3

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

add_program() {
    local program=$1 name=${2:-${1##*/}}
    strip --strip-debug -o "$root/bin/$name" "$program"

    # A static program has no libraries.
    for library in $(LD_LIBRARY_PATH=$server/lib/x86_64-linux-gnu:$server/usr/lib/x86_64-linux-gnu ldd "$program" 2>/dev/null | grep -o '/[^ ]*'); do
        install -D "$library" "$root${library#"$server"}"
    done
}

mkdir -p "$root/bin" "$root/lib"
for name in busybox containerd containerd-shim-runc-v2 docker docker-init dockerd runc; do
    add_program "$(PATH=$PATH:/usr/sbin command -v $name)"
done
add_program "$server/usr/sbin/exportfs"
add_program "$server/usr/sbin/rpc.mountd"
add_program "$orca" orca
cp -r "$kernel/lib/modules" "$root/lib"
install "$(dirname "$0")/guest.sh" "$root/init"
(cd "$root" && find . | cpio --quiet --create --format=newc >../initramfs)
rm -rf "$root"

timeout 1800 qemu-system-x86_64 -accel tcg -cpu max -m 3072 -nodefaults -display none -serial stdio -no-reboot \
    -kernel "$kernel"/boot/vmlinuz-* -initrd "$work/initramfs" \
    -append "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check cryptomgr.notests" </dev/null | tee "$work/console"
grep -q '^all steps passed' "$work/console"
