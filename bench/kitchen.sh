#!/usr/bin/env bash
# A restaurant's application moves to a new version while orders come in and the kitchen listens (Socket.IO with its default
# transports): PostgreSQL, an API whose uploads are on a volume, and a migration. Every acknowledged order must be in the
# database, none refused, and no listener may miss an order that came while it was there.
#
#   bench/kitchen.sh [SECONDS]      20 seconds of orders, with the deploy in their middle
#
# Runs target/release/orca (`cargo build --release`), or the binary in ORCA.
set -euo pipefail

seconds=${1:-20}
repository=$(cd "$(dirname "$0")/.." && pwd)
orca=${ORCA:-$repository/target/release/orca}
for tool in node:nodejs npm:npm psql:postgresql docker:docker.io; do
    if ! command -v "${tool%%:*}" >/dev/null && ! apt-get install -qq -y "${tool##*:}" >/dev/null; then
        echo "${tool%%:*} is missing; install it with: apt-get install ${tool##*:}" >&2
        exit 1
    fi
done
postgres=$(ls -d /usr/lib/postgresql/*/ | tail -1)

scratch=$(mktemp -d)
server=
export HOME=$scratch ORCA_CONTEXT=$scratch/contexts.toml
finish() {
    if [ -n "${client:-}" ]; then kill "$client" 2>/dev/null || true; fi
    "$orca" down "kitchen-$$" --volumes -y >/dev/null 2>&1 || true
    docker rmi orca-bench/kitchen:1 orca-bench/postgres:1 >/dev/null 2>&1 || true
    if [ -n "$server" ]; then kill "$server" 2>/dev/null || true; wait "$server" 2>/dev/null || true; fi
    rm -rf "$scratch"
}
trap finish EXIT

# An image of these files of this machine, with the libraries that they need.
image() {
    local name=$1 root=$scratch/root
    shift
    rm -rf "$root"
    mkdir -p "$root"/{tmp,etc,bin}
    chmod 1777 "$root/tmp"
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n' >"$root/etc/passwd"
    cp --parents -rL "$@" "$root"
    cp -L /bin/dash "$root/bin/sh"
    find "$root" -type f \( -perm -100 -o -name '*.so*' \) -exec ldd {} \; 2>/dev/null |
        grep -oE '/[^ ]+\.so[^ ]*' | sort -u | xargs -r cp -n --parents -L -t "$root" 2>/dev/null || true
    tar -C "$root" -c . | docker import - "$name" >/dev/null
}
mkdir -p "$scratch/app"
cp "$repository"/bench/kitchen/* "$scratch/app"
(cd "$scratch/app" && npm install --silent --no-audit --no-fund >&2)
image orca-bench/kitchen:1 "$(readlink -f "$(command -v node)")" "$scratch/app"
image orca-bench/postgres:1 "${postgres%/}" /usr/share/postgresql /usr/share/zoneinfo
node=$(readlink -f "$(command -v node)")

mkdir "$scratch/kitchen"
write() {
    cat >"$scratch/kitchen/service.toml" <<TOML
project = "kitchen-$$"
[[service]]
name = "db"
image = "orca-bench/postgres:1"
user = "postgres"
port = 5432
entrypoint = ["sh", "-c"]
command = ["test -s /tmp/data/PG_VERSION || ${postgres}bin/initdb -D /tmp/data -A trust >/dev/null && printf 'host all all all trust\n' >>/tmp/data/pg_hba.conf && exec ${postgres}bin/postgres -D /tmp/data -k /tmp -c listen_addresses='*'"]
readiness = { exec = ["${postgres}bin/pg_isready", "-h", "/tmp"] }
shm_size = "128Mi"
deploy = { stop_grace_secs = 5 }

[[service]]
name = "api"
image = "orca-bench/kitchen:1"
entrypoint = ["$node"]
command = ["$scratch/app/server.js"]
port = 3000
routes = ["/*"]
health = "/health"
depends_on = ["db"]
volume = { name = "uploads", path = "/uploads" }
env = { VERSION = "$1", DATABASE_URL = "postgres://postgres@db/postgres" }
release = { command = ["-e", "console.log('migrated to $1')"] }
TOML
}

address=127.0.0.1:18080
client=
"$orca" server --data-dir "$scratch/data" --listen 127.0.0.1:16880 --http $address >"$scratch/server.log" 2>&1 &
server=$!
until grep -q "proxy is listening" "$scratch/server.log"; do
    kill -0 $server || { cat "$scratch/server.log" >&2; exit 1; }
    read -rt 0.1 <> <(:) || true
done
write 1
"$orca" deploy -y -f "$scratch/kitchen" >&2
node "$scratch/app/client.js" $address "$seconds" &
client=$!
read -rt $((seconds / 2)) <> <(:) || true
write 2
"$orca" deploy -y -f "$scratch/kitchen" >&2
wait "$client"
client=
