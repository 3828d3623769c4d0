#!/bin/busybox sh
# shellcheck shell=dash
# The init process of the machine that run.sh boots. It starts Docker, Orca and the kernel's NFS server, and deploys a
# Compose project whose volume is an export on the loopback address.
export PATH=/bin HOME=/root NO_COLOR=1 DOCKER_RAMDISK=1

fail() {
    echo "failed: $*"
    tail -n 20 /tmp/output /tmp/orca.log /tmp/docker.log
    poweroff -f
}

wait_until() {
    for _ in $(seq 300); do
        "$@" >/tmp/output 2>&1 && return
        sleep 1
    done
    fail "$*"
}

# Usage: write_project OPTIONS PATH REPLICAS
write_project() {
    cat >compose.yaml <<END
name: shop
services:
  web:
    image: writer:1
    pull_policy: never
    command: [sh, -c, 'touch /media/by-\$\$(hostname) && exec sleep 9999']
    scale: $3
    x-orca: {deploy: {ready_timeout_secs: 600}}
    volumes: ['media:/media']
volumes:
  media:
    driver_opts: {type: nfs4, o: 'addr=127.0.0.1,$1', device: ':$2'}
END
}

# Exit code 10 means that the connection has timed out, which happens on an emulated processor of a busy machine.
run_orca() {
    for _ in 1 2 3 4 5; do
        orca "$@" >/tmp/output 2>&1
        status=$?
        [ $status = 10 ] || break
    done
    return "$status"
}

deploy() {
    run_orca deploy -y
}

expect_failed_deploy() {
    deploy && fail "the deploy succeeded"
    grep -q "$1" /tmp/output || fail "the deploy does not report: $1"
}

count_files() {
    find /srv/media -mindepth 1 -maxdepth 1 | wc -l
}

prepare_machine() {
    busybox mkdir -p /proc /sys /dev /run /tmp /etc /root /sbin /srv /var/lib/nfs/v4recovery
    busybox mount -t proc proc /proc
    busybox --install -s /bin
    ln -s /bin/modprobe /sbin/modprobe
    ln -s /run /var/run
    mount -t sysfs sysfs /sys
    mount -t devtmpfs devtmpfs /dev
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount -t tmpfs tmpfs /srv
    echo 'root:x:0:0::/root:/bin/sh' >/etc/passwd
    echo '127.0.0.1 localhost' >/etc/hosts
    touch /etc/resolv.conf
    hostname n1
    ip link set lo up

    # The first deploy runs without the NFS client.
    mv /lib/modules/*/kernel/fs/nfs /tmp/nfs-client
    depmod
    modprobe -a veth bridge
}

start_docker() {
    dockerd --iptables=false --storage-driver vfs >/tmp/docker.log 2>&1 &
    wait_until docker version

    mkdir -p /tmp/image/bin /tmp/image/media
    cp /bin/busybox /tmp/image/bin
    touch /tmp/image/media/from-image
    for name in hostname sh sleep touch; do ln -s busybox /tmp/image/bin/$name; done
    tar -C /tmp/image -c . | docker import - writer:1 >/tmp/output 2>&1 || fail "docker import"
}

install_nfs_server() {
    modprobe nfsd
    mount -t nfsd nfsd /proc/fs/nfsd
    mkdir /srv/media
    touch /etc/exports /var/lib/nfs/etab
    exportfs -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/srv || fail exportfs
    rpc.mountd --no-nfs-version 3 || fail rpc.mountd
}

start_nfs_server() {
    echo 10 >/proc/fs/nfsd/nfsv4gracetime
    echo '-3 +4' >/proc/fs/nfsd/versions
    echo 'tcp 2049' >/proc/fs/nfsd/portlist
    echo 4 >/proc/fs/nfsd/threads || fail nfsd
}

prepare_machine
start_docker
orca server >/tmp/orca.log 2>&1 &
wait_until sh -c 'orca status | grep alive'
mkdir /root/shop
cd /root/shop || fail "cannot create the project"

echo "step: an unreachable server is explained"
write_project hard /media 2
expect_failed_deploy "cannot connect to port 2049"

echo "step: a missing kernel module is explained"
install_nfs_server
start_nfs_server
wait_until sh -c 'orca why shop/web 2>&1 | grep "has no NFS client"'

echo "step: two replicas start when the module is installed, and the image's files are not copied"
mv /tmp/nfs-client "$(echo /lib/modules/*)/kernel/fs/nfs"
depmod
wait_until sh -c 'orca status 2>&1 | grep "running *2/2"'
[ "$(count_files)" = 2 ] || fail "the export has: $(ls /srv/media)"

echo "step: changed options take effect"
write_project nfsvers=4.1,noac /media 2
deploy || fail deploy
run_orca exec shop/web -- busybox cat /proc/mounts
grep -q ' /media nfs4 .*vers=4.1.*noac' /tmp/output || fail "the options are unchanged"
[ "$(count_files)" = 4 ] || fail "the export has: $(ls /srv/media)"

echo "step: another service is deployed and restarted while a mounted server is down"
echo 0 >/proc/fs/nfsd/threads
echo 'services: {db: {image: writer:1, command: sleep 9999, volumes: [/data], x-orca: {deploy: {ready_timeout_secs: 600}}}}' >other.yaml
run_orca deploy -y -p other -f other.yaml --timeout 10m || fail deploy
run_orca restart other/db --timeout 10m || fail "orca restart"
start_nfs_server

echo "step: a missing directory is explained"
write_project nfsvers=4.1 /absent 2
expect_failed_deploy "does not export this path"

echo "step: a removal with volumes keeps the data"
run_orca rm -y --volumes shop/web || fail "orca rm"
[ "$(count_files)" = 4 ] || fail "the export has: $(ls /srv/media)"

echo "all steps passed"
poweroff -f
