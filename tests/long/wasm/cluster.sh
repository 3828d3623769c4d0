#!/bin/bash
# Usage: cluster.sh COMPONENTS
# Runs the components of build.sh on two machines. The Python module on n1 writes to PostgreSQL on n2, and the Hono
# application runs on both. They are updated under load, and no request and no acknowledged note may be lost.
# shellcheck source=tests/long/availability/postgres.sh
. "$(dirname "$0")/../availability/postgres.sh"

components=$(realpath "$1")
project=$directory/shop
network=10.77.${SLOT:?}

# Prints the service $1 with the component of the same name, and the lines $2.
module_toml() {
    printf '%s\n' '[[service]]' "name = \"$1\"" "module = \"./$1.wasm\"" "domain = \"$1.test\"" "${2:-}"
}

# $1 is the version of the applications.
write_project() {
    echo "$1" >"$project/public/version"
    cat >"$project/service.toml" <<END
project = "shop"
$(service_toml db data)
env = { POSTGRES_PASSWORD = "test" }
placement = { node = "n2" }
$(module_toml notes 'replicas = 2')
placement = { node = "n1" }
env = { PASSWORD = "test" }
file = [{ path = "/static", source = "./public" }]
$(module_toml pages 'replicas = 2')
env = { VERSION = "$1" }
$(for name in streams javascript python; do module_toml $name 'placement = { node = "n2" }'; done)
END
}

# Requests the path $3 of the service $2 through the machine $1. More arguments are passed to curl.
request() {
    curl --silent --show-error --fail --max-time 30 --insecure --location \
        --resolve "$2.test:80:$network.1$1" --resolve "$2.test:443:$network.1$1" "${@:4}" "http://$2.test$3"
}

expect_response() {
    local response
    response=$(request "${@:2}") || fail "$3$4 failed on n$2: $(orca logs "shop/$3" --tail 30)"
    [[ $response == *"$1"* ]] || fail "$3$4 returned: $response"
}

# Until the file `stop` exists, sends requests to the service $1 through both machines. A path $2 that ends with `-` gets a
# number, and is recorded when it is acknowledged. More arguments are passed to curl.
send_load() {
    local count=0 path
    until [ -e "$directory/stop" ] || [ ! -e "$directory" ]; do
        count=$((count + 1))
        path=${2/%-/-$count}
        if request $((count % 2 + 1)) "$1" "$path" "${@:3}" >/dev/null 2>>"$directory/errors"; then
            echo "$path" >>"$directory/acknowledged"
        else
            echo "$1$path" >>"$directory/errors"
        fi
        # This limits the rate, and so the number of instances that work in the background.
        sleep 0.2
    done
}

# Prints the acknowledged notes that the database lacks, and succeeds if there are none.
has_all_notes() {
    query 'SELECT note FROM notes' | sort >"$directory/stored"
    ! grep -oP '^/(notes|later)/\K.*' "$directory/acknowledged" | sort | comm -23 - "$directory/stored" | grep .
}

shows_usage() {
    orca status "shop/$1" --json | python3 -c '
import json, sys
usage = [replica["usage"] for replica in json.load(sys.stdin)["services"][0]["replicas"]]
sys.exit(not any(entry["cpu"] > 0 and entry["memory"] > 0 for entry in usage))'
}

step "start two machines"
setup bed up --servers 1 --agents 1 --systemd
for machine in 1 2; do offline $machine; done
docker save "$image" | setup bed sh 2 docker load
mkdir -p "$project/public"
cp "$components"/*.wasm "$project"

step "deploy, with the progress of the compilation"
write_project 1
setup orca deploy -y --detach -f "$project"
# A node compiles one large module at a time, in any order.
within 120 sh -c '{ orca status shop/notes; orca status shop/pages; } | grep -E "compiling [0-9.]+ MB, [1-9][0-9]?%"'
setup orca deploy -y -f "$project"
query 'CREATE TABLE notes (note text)'

step "each component responds"
expect_response '<li>Product 20</li>' 1 pages /
expect_response 'Hello from JavaScript' 1 javascript /
expect_response 'Hello from Python' 1 python /
expect_response 'a streamed body' 1 streams / --data 'a streamed body'
expect_response 1 2 notes /static/version
expect_response stored 2 notes /notes/first --request POST
expect_query 'SELECT note FROM notes' first

step "update under load"
send_load pages / &
send_load pages /later/background- --request POST &
send_load notes /notes/direct- --request POST &
for name in notes pages; do within 60 shows_usage $name; done

# A custom section makes it another module, which the nodes compile again.
for name in notes pages; do printf '\0\2\1v' >>"$project/$name.wasm"; done
write_project 2
expect 0 'Done in' deploy -y -f "$project"
! grep -E 'Terminated|failed request' "$directory/output" || fail "the update lost work"
expect_response 2 1 notes /static/version

step "roll back, and restart the database"
setup orca rollback -y shop/pages
setup orca rollback -y shop/notes
expect_response 1 1 notes /static/version
touch "$directory/stop"
wait

[ ! -s "$directory/errors" ] || fail "requests failed: $(head -n 20 "$directory/errors")"
within 30 has_all_notes
echo "$(wc -l <"$directory/acknowledged") requests succeeded, and $(wc -l <"$directory/stored") notes are stored"

setup orca restart -y shop/db
expect_response stored 1 notes /notes/after-restart --request POST

step "reboot"
setup bed kill 1
setup bed start 1
within 120 request 1 notes /notes/after-reboot --request POST
expect_response 1 1 notes /static/version
step passed
