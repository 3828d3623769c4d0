#!/usr/bin/env bash
# How the cost of a command grows with the cluster: the server's CPU time for an unchanged plan by the number of domains, and
# for `orca secrets list` by the number of services, and the snapshot files that a backup and a listing read after a year.
#
#   bench/growth.sh ORCA
#
# Needs root, Docker, the image orca-test/app:1, and Debian's restic, inotify-tools and python3-cryptography.
set -euo pipefail

orca=$(realpath "${1:?usage: bench/growth.sh ORCA}")
module=$(cd "$(dirname "$0")/.." && pwd)/examples/hello/hello.wasm
scratch=$(mktemp -d)
project=growth-$$
server=
export HOME=$scratch ORCA_CONTEXT=$scratch/contexts.toml
cd "$scratch"

stop_server() {
    [ -n "$server" ] || return 0
    "$orca" down "$project" --volumes -y >/dev/null 2>&1 || true
    kill "$server"
    wait "$server" || true
    rm -rf data unseal.key contexts.toml services
    server=
}
trap 'stop_server; rm -rf "$scratch"' EXIT

quietly() { "$@" >out 2>&1 || { cat out >&2; exit 1; }; }

start_server() {
    stop_server
    "$orca" server --data-dir "$scratch/data" --unseal-key "$scratch/unseal.key" --listen 127.0.0.1:16880 \
        --http 127.0.0.1:18080 >log 2>&1 &
    server=$!
    until "$orca" nodes >/dev/null 2>&1; do
        kill -0 "$server" || { cat log >&2; exit 1; }
        sleep 0.2
    done
}

cpu_ns() {
    awk '{ sum += $1 } END { printf "%.0f\n", sum }' /proc/"$server"/task/*/schedstat
}

# Prints the median of the server's CPU time in five runs of `orca`, in milliseconds.
measure() {
    local before
    for _ in 1 2 3 4 5; do
        before=$(cpu_ns)
        quietly "$orca" "$@"
        echo $((($(cpu_ns) - before) / 1000))
    done | sort -n | awk 'NR == 3 { printf "%.1f", $1 / 1000 }'
}

# Deploys $1 projects of 20 Wasm services, each with a secret and $2 domains.
deploy_services() {
    local number service
    start_server
    for number in $(seq "$1"); do
        mkdir -p "services/p$number"
        seq -f 'KEY%g=value' 20 >secrets.env
        quietly "$orca" secrets import --project "p$number" secrets.env
        for service in $(seq 20); do
            cat <<END
[[service]]
name = "s$service"
module = "$module"
tls = "off"
domains = [$(seq -f "\"d%g.s$service.p$number.test\"" -s , "$2")]
env = { KEY = "\${secrets.KEY$service}" }
deploy = { min_healthy_secs = 0 }
END
        done >"services/p$number/service.toml"
    done
    quietly "$orca" deploy -y -f .
    # The server stores receipts of the rollouts for some seconds.
    sleep 20
}

print_ratio() {
    awk -v name="$1" -v small="$2" -v large="$3" 'BEGIN { printf "%s: %s ms and %s ms, %.1f times\n", name, small, large, large / small }'
}

# Copies each snapshot to the 364 nights before it. A snapshot file is JSON, encrypted with AES-CTR and Poly1305-AES.
add_year() {
    RESTIC_PASSWORD=$("$orca" --quiet backup key) RESTIC_REPOSITORY=repository /usr/bin/python3 - <<'END'
import base64, datetime, hashlib, json, os, subprocess
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

def restic(*arguments):
    return json.loads(subprocess.check_output(["restic", "--no-cache", "--quiet", *arguments]))

master = restic("cat", "masterkey")
key, mac_k, mac_r = map(base64.b64decode, [master["encrypt"], master["mac"]["k"], master["mac"]["r"]])
for name in os.listdir("repository/snapshots"):
    snapshot = restic("cat", "snapshot", name)
    for days in range(1, 365):
        time = datetime.datetime.now(datetime.timezone.utc) - datetime.timedelta(days=days)
        nonce = os.urandom(16)
        plain = json.dumps({**snapshot, "time": time.strftime("%Y-%m-%dT03:00:00Z")}).encode()
        encrypted = Cipher(algorithms.AES(key), modes.CTR(nonce)).encryptor().update(plain)
        mac_key = mac_r + Cipher(algorithms.AES(mac_k), modes.ECB()).encryptor().update(nonce)
        content = nonce + encrypted + Poly1305.generate_tag(mac_key, encrypted)
        with open(f"repository/snapshots/{hashlib.sha256(content).hexdigest()}", "wb") as file:
            file.write(content)
END
}

# Runs `orca`, and prints how many snapshot files were read and how long it took.
count_reads() {
    local watcher started
    inotifywait --monitor --event close_nowrite --format %f repository/snapshots >reads 2>watching &
    watcher=$!
    until grep -qs established watching; do sleep 0.1; done
    started=$EPOCHREALTIME
    quietly "$orca" "$@"
    awk -v started="$started" -v now="$EPOCHREALTIME" -v name="$*" 'BEGIN { printf "%s: %.1f s, ", name, now - started }'
    sleep 1
    kill $watcher
    echo "$(grep -c . reads || true) of $(find repository/snapshots -type f | wc -l) snapshot files read"
    rm watching
}

deploy_services 10 2
few_secrets=$(measure secrets list)
deploy_services 50 2
print_ratio 'secrets list, 200 and 1,000 services' "$few_secrets" "$(measure secrets list)"
few_domains=$(measure plan -f .)
deploy_services 50 27
print_ratio 'unchanged plan, 2,000 and 27,000 domains' "$few_domains" "$(measure plan -f .)"

start_server
mkdir "$project"
printf '[backup]\nrepository = "%s/repository"\nschedule = false\nimages = false\n' "$scratch" >"$project/cluster.toml"
for number in $(seq 21); do
    printf '[[service]]\nname = "s%s"\nimage = "orca-test/app:1"\nvolume = { name = "v%s", path = "/data" }\n' "$number" "$number"
done >"$project/service.toml"
quietly "$orca" deploy -y -f "$project"
quietly "$orca" backup create
add_year
count_reads backup list
count_reads backup create
count_reads backup list
