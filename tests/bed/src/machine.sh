# Boots a machine: its own root over the host's, its own mounts, processes and control groups, in a network namespace
# that exists. Becomes the machine's first process, with whose end all of the machine ends.
#
#   machine.sh DIRECTORY GROUP HOSTNAME INIT [FILE:PLACE]…
#
# DIRECTORY has its disks, GROUP is the name of its control groups, INIT is `systemd` or `idle` (which only reaps), and
# FILE of the host is seen at PLACE.
set -eu
directory=$1 group=$2 hostname=$3 init=$4
groups=/sys/fs/cgroup

# Puts this process into a control group of the machine's own.
enter() {
    mkdir -p "$1/$group"
    # Version 1 lets no process into a set without processors.
    for set in cpuset.cpus cpuset.mems; do
        if [ -f "$1/$set" ]; then cat "$1/$set" >"$1/$group/$set"; fi
    done
    echo $$ >"$1/$group/cgroup.procs"
}

if [ -z "${IN_MACHINE:-}" ]; then
    if [ -e $groups/cgroup.controllers ]; then
        enter $groups
    else
        for hierarchy in $groups/*/; do enter "${hierarchy%/}"; done
    fi
    IN_MACHINE=1 exec unshare --mount --pid --fork --uts --ipc --cgroup sh "$0" "$@"
fi
shift 4

root=$directory/root/merged
mount --make-rprivate /
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
# As systemd does on a machine that is no container.
mount -t bpf -o mode=700 bpf "$root/sys/fs/bpf" || true
if [ -e $groups/cgroup.controllers ]; then
    mount -t cgroup2 cgroup2 "$root$groups"
    # Only a group without processes of its own may divide what it has among those below it.
    mkdir "$root$groups/init"
    while read -r process; do echo "$process" >"$root$groups/init/cgroup.procs" || true; done <"$root$groups/cgroup.procs"
    sed 's/ / +/g; s/^/+/' "$root$groups/cgroup.controllers" >"$root$groups/cgroup.subtree_control"
else
    mount -t tmpfs -o mode=755 tmpfs "$root$groups"
    for controller in cpu cpuacct cpuset memory devices freezer blkio pids; do
        mkdir "$root$groups/$controller"
        mount -t cgroup -o $controller cgroup "$root$groups/$controller"
    done
    mkdir "$root$groups/systemd" "$root$groups/unified"
    mount -t cgroup -o none,name=systemd cgroup "$root$groups/systemd"
    mount -t cgroup2 cgroup2 "$root$groups/unified"
fi

mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero full random urandom tty fuse; do
    [ -e /dev/$device ] || continue
    touch "$root/dev/$device"
    mount --bind /dev/$device "$root/dev/$device"
done
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666,mode=620 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
for place in tmp dev/shm; do mount -t tmpfs -o mode=1777 tmpfs "$root/$place"; done

# A real disk for those who need one: Docker's layers cannot lie on an overlay, and what Orca acknowledges is synced.
for place in docker containerd orca; do
    mkdir -p "$root/var/lib/$place"
    mount --bind "$directory/$place" "$root/var/lib/$place"
done
# The same directory on all machines, like a network file system.
mkdir -p "$directory/../shared" "$root/srv/shared"
mount --bind "$directory/../shared" "$root/srv/shared"
for pair in "$@"; do
    touch "$root${pair#*:}"
    mount --bind "${pair%%:*}" "$root${pair#*:}"
done

hostname "$hostname"
cd "$root"
mkdir -p .old
pivot_root . .old
umount -l .old
environment="PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb LC_ALL=C.UTF-8"
if [ "$init" = systemd ]; then
    exec env -i container=orca-test $environment /lib/systemd/systemd --show-status=no systemd.unit=multi-user.target
fi
exec env -i $environment sh -c 'while :; do sleep 3600; done'
