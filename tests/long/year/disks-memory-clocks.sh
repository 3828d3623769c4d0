#!/bin/bash
# Applies the slow faults of a year to the servers n1 and n2 and the agent n3, under requests and database writes. Each fault
# must be named by `orca status`, and be repaired with Orca's commands alone. No request fails, and no commit is lost.
#
# SEED determines the order of the faults, and ONLY is a regular expression that selects some of them.
# shellcheck disable=SC2016 # Some commands are expanded on a machine or in a container.
# shellcheck source=tests/long/availability/common.sh
. "$(dirname "$0")/../availability/common.sh"

FAULTS=(
    'fill_by_volume 3' 'fill_by_volume 1' 'fill_by_logs 3' 'fill_by_logs 1' 'fill_by_images 3' 'fill_by_images 1'
    'exhaust_memory 2' 'set_clock_wrong 1 +30d' 'set_clock_wrong 1 -30d' 'set_clock_wrong 3 +30d' 'set_clock_wrong 3 -30d'
)
DATABASE_IMAGE=orca-test/postgres:15
FILLER_IMAGES=4
network=10.77.${SLOT:?}
# Machines see this directory as /srv/shared.
shared=$BED_DIR/shared
clients=()
site_version=0

clean_up() {
    local code=$? client
    set +e
    for client in "${clients[@]}"; do kill -- "-$client" 2>/dev/null; done
    if [ $code != 0 ]; then
        timeout 10 orca status
        timeout 10 orca events --last 30
        for machine in 1 2 3; do timeout 10 bed logs $machine 2>&1 | tail -n 40 | sed "s/^/n$machine: /"; done
    fi
    bed down >/dev/null 2>&1
    rm -rf "$directory"
}
trap clean_up EXIT
trap 'exit 1' TERM INT

# The cluster

# Moves the data of Docker and Orca on machine $1 to a disk image of 3 GiB, which `bed down` removes.
use_small_disk() {
    local home=$BED_DIR/n$1 part
    setup bed kill "$1"
    setup mkfs.ext4 -q "$home/disk.img" 3G
    mkdir "$home/disk"
    mount -o loop "$home/disk.img" "$home/disk"
    for part in docker orca; do
        cp -a "$home/$part" "$home/disk/"
        mount --bind "$home/disk/$part" "$home/$part"
    done
    setup bed start "$1"
}

# Only Orca's process sees this clock.
set_clock() {
    echo "$2" >"$shared/clock.new"
    mv "$shared/clock.new" "$shared/clock$1"
}

use_own_clock() {
    set_clock "$1" +0
    setup bed sh "$1" sh -ec 'mkdir -p /etc/systemd/system/orca.service.d
        cat >/etc/systemd/system/orca.service.d/clock.conf; systemctl daemon-reload; systemctl restart orca' <<END
[Service]
Environment=LD_PRELOAD=/usr/\$LIB/faketime/libfaketimeMT.so.1 FAKETIME_TIMESTAMP_FILE=/srv/shared/clock$1
Environment=FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
END
}

are_all_alive() {
    orca nodes --json | jq -e '[.nodes[] | select(.condition == "alive")] | length == 3'
}

is_leader() {
    orca nodes --json | jq -e --arg name "n$1" '.nodes[] | select(.name == $name) | .leads'
}

is_follower() {
    are_all_alive && ! is_leader "$1"
}

# Either server can win the election after a reload.
make_first_server_lead() {
    for _ in $(seq 10); do
        within 60 are_all_alive
        is_leader 1 >/dev/null && return
        setup bed sh 2 systemctl reload orca
    done
    fail 'n1 has not become the leader'
}

# Deploys the project $1 from the standard input.
deploy() {
    mkdir -p "$directory/$1"
    cat >"$directory/$1/service.toml"
    setup timeout 150 orca deploy -y -f "$directory/$1" </dev/null
}

update_site() {
    site_version=$((site_version + 1))
    deploy site <<END
[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
domain = "web.test"
tls = "off"
replicas = 3
env = { RELEASE = "$site_version" }
resources = { memory = "64Mi" }
deploy = { min_healthy_secs = 1 }
END
}

# Deploys the service that causes a fault on machine $1, with the image $2. $3 has more keys.
deploy_offender() {
    deploy offender <<END
[[service]]
name = "app"
image = "$2"
placement = { node = "n$1" }
stop_signal = "SIGKILL"
deploy = { min_healthy_secs = 0 }
$3
END
}

sql() {
    PGCONNECT_TIMEOUT=5 PGPASSWORD=test timeout 30 psql -XAtq --host="$network.12" --username=postgres --command="$1"
}

start_client() {
    setsid "$@" </dev/null >/dev/null 2>&1 &
    clients+=($!)
}

start_cluster() {
    local machine
    setup bed up --servers 2 --agents 1 --systemd
    docker save "$DATABASE_IMAGE" | setup bed sh 2 docker load
    for machine in 1 3; do
        docker save orca-test/busybox:1 | setup bed sh $machine docker load
        use_small_disk $machine
        use_own_clock $machine
    done
    within 90 are_all_alive

    mkdir "$directory/shop"
    echo 'backup = { repository = "/srv/shared/backups", schedule = "* * * * *", images = false }' >"$directory/shop/cluster.toml"
    deploy shop <<END
[[service]]
name = "db"
image = "$DATABASE_IMAGE"
port = 5432
expose = ["5432:5432/tcp"]
env = { POSTGRES_PASSWORD = "test" }
volume = { name = "data", path = "/var/lib/postgresql/data" }
resources = { memory = "256Mi" }
placement = { node = "n2" }
END
    setup orca backup key --recovery-file "$directory/recovery"
    update_site
    within 60 sql 'CREATE TABLE orders (id bigint PRIMARY KEY)'
    database_start=$(sql 'SELECT pg_postmaster_start_time()')

    start_client sh "$(dirname "$0")/../availability/standby/writer.sh" "$network.12" "$directory/orders"
    for machine in 1 2 3; do
        start_client sh -c 'while sleep 0.2; do curl -s -m 20 -o /dev/null -w "%{http_code}\n" -H "Host: web.test" "$0"; done >"$1"' \
            "http://$network.1$machine/" "$directory/responses$machine"
    done
}

# The checks

# The exit code of `orca status` reports the cluster's health.
status_matches() {
    { timeout 20 orca status 2>&1 || true; } | tr -s ' \n' ' ' | grep -oE -- "$1"
}

status_lacks() {
    are_all_alive && ! status_matches "$1"
}

expect_finding() {
    local started=$SECONDS
    within 60 status_matches "$1"
    echo "    after $((SECONDS - started)) s: $(head -n 1 "$directory/within")"
}

check_clients() {
    local missing
    ! grep -vx 200 "$directory"/responses? || fail 'requests have failed'
    [ ! -s "$directory/orders.errors" ] || fail "commits have failed: $(head -n 3 "$directory/orders.errors")"
    [ "$(sql 'SELECT pg_postmaster_start_time()')" = "$database_start" ] || fail 'the database was restarted'

    grep -E '^[0-9]+\|' "$directory/orders" | cut -d '|' -f 1 | sort >"$directory/acknowledged"
    missing=$(sql 'SELECT id FROM orders' | sort | comm -23 "$directory/acknowledged" - | wc -l)
    [ "$missing" = 0 ] || fail "$missing acknowledged orders are missing"
    echo "    $(cat "$directory"/responses? | wc -l) requests, and $(wc -l <"$directory/acknowledged") orders that are all stored"
}

# The faults

free_mib() {
    df -m --output=avail "$BED_DIR/n$1/disk" | tail -n 1
}

is_full() {
    [ "$(free_mib "$1")" -eq 0 ]
}

# Lets the offender on machine $1 write to the directory $2, at first steadily and then until no block is left. $3 is how
# the finding must name it.
fill_disk() {
    setup orca exec offender/app -- sh -c '(
        while fallocate -l 24M "$0/part$((number += 1))"; do [ -e /hurry ] || sleep 1; done
        while sleep 0.2; do cat /dev/zero >>"$0/rest"; done
    ) </dev/null >/dev/null 2>&1 &' "$2" </dev/null
    expect_finding "node n$1 disk: [^;]*; [^;]*growing: $3"
    ! is_full "$1" || fail 'the disk was full before it was reported'

    setup orca exec offender/app -- touch /hurry </dev/null
    within 60 is_full "$1"
    [ "$1" = 3 ] || within 60 is_follower "$1"
    update_site
    expect 0 offender/ df "n$1"
}

fill_by_volume() {
    deploy_offender "$1" orca-test/busybox:1 $'command = ["sleep", "9999"]\nvolume = { name = "data", path = "/data", backup = false }'
    fill_disk "$1" /data 'volume offender/data'
    within 60 sh -c "orca volume ls | grep -E '^offender/data .* [0-9.]+ GB$'"
    setup timeout 60 orca rm -y --volumes offender/
}

# The service writes a log file of its own, and floods its standard output, which Docker and Orca store.
fill_by_logs() {
    deploy_offender "$1" orca-test/busybox:1 'command = ["sh", "-c", "mkdir -p /var/log; while sleep 0.1; do seq -f %0500g 100; done"]'
    fill_disk "$1" /var/log 'container layers of offender/app'
    setup timeout 60 orca stop offender/app
    setup timeout 60 orca rm -y offender/
}

# Pushes images of 500 MiB to a store that a registry on the loopback address of each machine serves.
publish_images() {
    local machine number
    mkdir "$shared/registry"
    printf 'version: 0.1\nstorage: {filesystem: {rootdirectory: /srv/shared/registry/store}}\nhttp: {addr: 127.0.0.1:5000}\n' \
        >"$shared/registry/config.yml"
    for machine in 1 2 3; do
        setup bed sh $machine systemd-run docker-registry serve /srv/shared/registry/config.yml
    done

    docker save orca-test/busybox:1 | setup bed sh 2 docker load
    for number in $(seq $FILLER_IMAGES); do
        setup bed sh 2 sh -ec 'printf "FROM orca-test/busybox:1\nRUN head -c 500m /dev/zero >/file$1\n" | docker build -q -t $0 -
            docker push $0; docker rmi $0' "127.0.0.1:5000/filler:$number" "$number"
    done
}

fill_by_images() {
    local number
    [ -d "$shared/registry" ] || publish_images
    for number in $(seq $FILLER_IMAGES); do
        deploy_offender "$1" "127.0.0.1:5000/filler:$number" 'command = ["sleep", "9999"]'
    done
    expect_finding "node n$1 disk: [^;]*; largest[^;]*: images"
    update_site

    if [ "$1" = 1 ]; then
        setup orca cleanup --recent -y
    else
        # Orca spares the images of the last minutes, which are old by this clock.
        set_clock "$1" +20m
        within 120 has_free_mib "$1" 1000
        set_clock "$1" +0
    fi
    setup bed sh "$1" docker image inspect "127.0.0.1:5000/filler:$((FILLER_IMAGES - 1))"
    setup timeout 60 orca rm -y offender/
    setup orca cleanup --recent -y
}

has_free_mib() {
    [ "$(free_mib "$1")" -gt "$2" ]
}

# Sets the memory of machine $1 to $2 bytes, with either version of control groups.
limit_memory() {
    local group=orca${SLOT}n$1
    if [ -d "/sys/fs/cgroup/memory/$group" ]; then
        echo "$2" >"/sys/fs/cgroup/memory/$group/memory.limit_in_bytes"
    else
        echo "$2" >"/sys/fs/cgroup/$group/memory.max"
    fi
}

exhaust_memory() {
    deploy_offender "$1" orca-test/app:1 $'port = 8080\ndomain = "offender.test"\ntls = "off"'
    limit_memory "$1" $((1 << 30))
    curl -s -m 60 -o /dev/null -H 'Host: offender.test' "http://$network.1$1/eat?2048" || true
    expect_finding 'app: .{0,80}the kernel killed it for using more than its node had left'
    setup timeout 60 orca rm -y offender/
    limit_memory "$1" $((16 << 30))
}

last_backup() {
    orca backup list --json | jq -r '.volumes[] | select(.volume == "shop/data") | .last | "\(.at / 1000 | floor) \(.id)"'
}

has_backup_since() {
    local at id
    read -r at id < <(last_backup)
    [ "$at" -ge "$1" ] && [ "$at" -le "$(date +%s)" ] && echo "$id"
}

set_clock_wrong() {
    local corrected_at
    set_clock "$1" "$2"
    expect_finding 'the clock of (n.|the leader) (is [0-9]+ s|differs)'
    sleep 15
    set_clock "$1" +0
    corrected_at=$(date +%s)

    within 60 status_lacks 'clock of|certificate of'
    echo "    recovered after $(($(date +%s) - corrected_at)) s"
    update_site
    # New connections must work too.
    setup bed sh "$1" systemctl reload orca
    within 60 are_all_alive
    within 150 has_backup_since "$corrected_at"
}

start_cluster
mapfile -t order < <(printf '%s\n' "${FAULTS[@]}" | grep -E "${ONLY:-.}" | shuf --random-source=<(yes "${SEED:-1}"))
[ ${#order[@]} -gt 0 ] || fail "no fault matches $ONLY"
for fault in "${order[@]}"; do
    step "$fault"
    make_first_server_lead
    $fault
    within 90 status_lacks 'node n. (disk|ledger|files)|offender'
    check_clients
done
