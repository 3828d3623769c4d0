#!/bin/bash
# A deleted standby volume and a full disk lose no commit.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "$0")/../standby.sh"

VOLUMES=/var/lib/docker/volumes

# The volumes get a small file system of their own. No machine reboots in this case.
prepare_machines() {
    for machine in 1 2; do
        setup bed sh $machine sh -ec "systemctl stop docker; mount -t tmpfs -o size=2g tmpfs $VOLUMES; systemctl start docker"
    done
}

delete_volume() {
    local container volume
    container=$(database_container "$1")
    volume=$(bed sh "$1" docker inspect --format "{{range .Mounts}}{{if eq .Destination \"$data_path\"}}{{.Name}}{{end}}{{end}}" "$container")
    bed sh "$1" sh -ec "systemctl stop orca; docker rm --force $container; docker volume rm $volume; systemctl start orca"
}

# Uses up the WAL segments that PostgreSQL has already allocated, too.
fill_disk() {
    bed sh "$1" sh -c "cat /dev/zero >$VOLUMES/filler" || true
    for _ in $(seq 10); do
        sql "$primary" "SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()" || break
    done
}

start_cluster
start_protected

survive 'delete the volume of the standby' any 'delete_volume $S' :
survive 'fill the disk of the standby' alone 'fill_disk $S' 'bed sh $S rm $VOLUMES/filler'
survive 'fill the disk of the primary' any 'fill_disk $P' 'bed sh $P rm $VOLUMES/filler'
