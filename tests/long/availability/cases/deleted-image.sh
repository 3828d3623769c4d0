#!/bin/bash
# A node is drained after the registry has deleted the images of its services. The other node gets them from it, also for a
# service whose volume moves, and keeps them through a cleanup. The checks for updates fetch no manifest.
# shellcheck source=tests/long/availability/common.sh
. "$(dirname "$0")/../common.sh"

registry=$BED_DIR/shared/registry

# Each machine has a registry on its loopback address, and both use one store.
start_registry() {
    setup bed sh "$1" sh -c "setsid docker-registry serve /srv/shared/registry/config.yml </dev/null >/root/registry.log 2>&1 &"
    within 30 bed sh "$1" curl -sf http://127.0.0.1:5000/v2/
}

publish() {
    local image=127.0.0.1:5000/$1:1
    setup bed sh 2 sh -ec "printf 'FROM orca-test/busybox:1\nLABEL name=$1\n' | docker build -q -t $image -; docker push $image; docker rmi $image"
    printf '[[service]]\nname = "%s"\nimage = "%s"\ncommand = ["httpd", "-f", "-p", "80"]\nport = 80\n' "$1" "$image"
}

manifest_downloads() {
    bed sh 1 cat /root/registry.log | grep -c '"GET /v2/[^ ]*/manifests/' || true
}

setup bed up --servers 1 --agents 1
mkdir "$registry" "$directory/shop"
printf 'version: 0.1\nstorage: {filesystem: {rootdirectory: /srv/shared/registry/store}}\nhttp: {addr: 127.0.0.1:5000}\n' \
    >"$registry/config.yml"
start_registry 1
start_registry 2
docker save orca-test/busybox:1 | setup bed sh 2 docker load

cd "$directory/shop"
{
    publish web
    publish files
    echo 'volume = { name = "data", path = "/data" }'
} >service.toml
setup orca drain -y n1
setup orca deploy -y
setup orca undrain n1
setup orca exec files -- sh -c 'echo kept >/data/file'

step 'a check sends HEAD'
expect 0 '2 up to date' outdated
[ "$(manifest_downloads)" = 0 ] || fail 'a check has fetched a manifest'

step 'the drain copies the deleted images'
rm -r "$registry/store"
expect 0 '' drain -y n2 --move-volumes
[ "$(bed sh 1 docker ps --quiet --filter label=orca.replica | wc -l)" = 2 ] || fail 'the services do not run on n1'
expect 0 kept exec files -- cat /data/file

step 'a cleanup keeps the copies'
setup orca stop shop/
setup orca cleanup --recent -y
setup bed sh 2 sh -c 'docker images --quiet | xargs docker rmi --force || true'
expect 0 '' start shop/
