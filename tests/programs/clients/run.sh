#!/usr/bin/env bash
# Clients that are not ours, against a server that got its certificates from an ACME authority: curl, h2load, Chromium,
# Socket.IO, Python's websockets, grpcio and testssl.sh. A rolling update under their load ends it.
#
#   tests/programs/clients/run.sh [ORCA]     the program to test; without it, a release build is made
#
# As root on Debian it installs what it needs, and it needs a Docker engine. All traffic stays on the loopback interface.
set -euo pipefail
export LC_ALL=C

here=$(cd "$(dirname "$0")" && pwd)
repository=$(cd "$here/../../.." && pwd)
orca=${1:-}
http=18080 https=18443 control=18680 acme=18400 acme_control=18401 dns=18053 dns_control=18055
domain=example.test

packages=()
for tool in pebble:pebble pebble-challtestsrv:pebble h2load:nghttp2-client chromium:chromium certutil:libnss3-tools \
    testssl:testssl.sh node:nodejs npm:npm openssl:openssl curl:curl; do
    command -v "${tool%%:*}" >/dev/null || packages+=("${tool##*:}")
done
/usr/bin/python3 -c 'import grpc, websockets' 2>/dev/null || packages+=(python3-grpcio python3-websockets)
if [ ${#packages[@]} -gt 0 ]; then
    if [ "$(id -u)" != 0 ]; then
        echo "these packages are missing: apt-get install ${packages[*]}" >&2
        exit 1
    fi
    apt-get install --yes --no-install-recommends "${packages[@]}" >/dev/null || {
        apt-get update >/dev/null
        apt-get install --yes --no-install-recommends "${packages[@]}" >/dev/null
    }
fi
if [ -z "$orca" ]; then
    (cd "$repository" && cargo build --quiet --release -p orca)
    orca=${CARGO_TARGET_DIR:-$repository/target}/release/orca
fi
orca=$(realpath "$orca")

scratch=$(mktemp -d)
chmod 755 "$scratch"
started=()
finish() {
    [ -e "$scratch/contexts" ] && ask rm -y clients/ >/dev/null 2>&1
    for process in "${started[@]}"; do kill "$process" 2>/dev/null || true; done
    wait
    [ "${KEEP:-}" ] || rm -rf "$scratch"
}
trap finish EXIT
start() {
    local name=$1
    shift
    "$@" >"$scratch/$name.log" 2>&1 </dev/null &
    started+=("$!")
}
ask() { XDG_CONFIG_HOME=$scratch/contexts "$orca" "$@"; }

failures=0
# check NAME COMMAND...: its output is shown if it fails
check() {
    local name=$1 output
    shift
    if output=$("$@" 2>&1); then
        echo "ok      $name: $(tail -1 <<<"$output")"
    else
        echo "FAILED  $name:"
        sed 's/^/        /' <<<"$output"
        failures=$((failures + 1))
    fi
}
# until_true SECONDS COMMAND...
until_true() {
    local end=$((SECONDS + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$end" ] || return 1
        sleep 0.05
    done
}

# --- images: the interpreter as Debian packages it, the libraries it names, and our file

# with_libraries ROOT FILE...
with_libraries() {
    local root=$1 library
    shift
    for library in $(for file in "$@"; do ldd "$file" 2>/dev/null; done | awk '/=> \//{ print $3 } /^\t\/lib/{ print $1 }' | sort -u); do
        mkdir -p "$root$(dirname "$library")"
        cp -L "$library" "$root$library"
    done
}
image() { tar -C "$scratch/$1" -c . | docker import -c 'WORKDIR /srv' - "orca-clients/$1:1" >/dev/null; }

mkdir -p "$scratch"/{node,python}/{usr/bin,srv,tmp,etc} "$scratch/python/usr/lib/python3"
(
    cd "$scratch/node/srv"
    echo '{"private":true}' >package.json
    npm install --silent --no-audit --no-fund socket.io@4 socket.io-client@4
    cp "$here/server.js" "$here/socketio.js" .
)
cp "$(readlink -f "$(command -v node)")" "$scratch/node/usr/bin/node"
with_libraries "$scratch/node" "$scratch/node/usr/bin/node"
python=$(readlink -f /usr/bin/python3)
cp "$python" "$scratch/python/usr/bin/python3"
cp -r "/usr/lib/$(basename "$python")" "$scratch/python/usr/lib/"
cp -r /usr/lib/python3/dist-packages "$scratch/python/usr/lib/python3/"
cp "$here/grpc_calls.py" "$scratch/python/srv/"
mapfile -t extensions < <(find "$scratch/python" -name '*.so')
with_libraries "$scratch/python" "$python" "${extensions[@]}"
image node
image python

# --- the authority, and the names that it resolves

(
    cd "$scratch"
    key=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes)
    openssl req -x509 "${key[@]}" -days 2 -subj /CN=test -addext basicConstraints=critical,CA:TRUE -keyout ca.key -out ca.pem
    openssl req "${key[@]}" -subj /CN=pebble -keyout pebble.key -out pebble.csr
    printf 'subjectAltName=IP:127.0.0.1,DNS:localhost\nbasicConstraints=critical,CA:FALSE\nextendedKeyUsage=serverAuth\n' >ext
    openssl x509 -req -in pebble.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile ext -out pebble.pem
) 2>/dev/null
cat >"$scratch/pebble.json" <<JSON
{"pebble":{"listenAddress":"127.0.0.1:$acme","managementListenAddress":"127.0.0.1:$acme_control",
 "certificate":"$scratch/pebble.pem","privateKey":"$scratch/pebble.key",
 "httpPort":$http,"tlsPort":$https,"ocspResponderURL":"","externalAccountBindingRequired":false}}
JSON
start names pebble-challtestsrv -dns01 "127.0.0.1:$dns" -management "127.0.0.1:$dns_control" \
    -http01 '' -https01 '' -tlsalpn01 '' -defaultIPv4 127.0.0.1 -defaultIPv6 ''
start pebble env PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=20 pebble -config "$scratch/pebble.json" -dnsserver "127.0.0.1:$dns"
until_true 10 curl -fsk "https://127.0.0.1:$acme_control/roots/0"
curl -fsk "https://127.0.0.1:$acme_control/roots/0" >"$scratch/root.pem"

# --- the server, and what it serves

start orca env XDG_CONFIG_HOME="$scratch/contexts" ORCA_ACME_ROOT="$scratch/ca.pem" "$orca" server \
    --data-dir "$scratch/data" --http "127.0.0.1:$http" --https "127.0.0.1:$https" --listen "127.0.0.1:$control"
until_true 20 ask nodes || {
    cat "$scratch/orca.log" >&2
    exit 1
}
mkdir "$scratch/project"
cat >"$scratch/project/cluster.toml" <<TOML
[cluster]
acme_email = "ops@$domain"
acme_directory = "https://127.0.0.1:$acme/dir"
TOML
# deploy VERSION
deploy() {
    cat >"$scratch/project/service.toml" <<TOML
project = "clients"

[[service]]
name = "web"
image = "orca-clients/node:1"
command = ["/usr/bin/node", "server.js"]
port = 8080
replicas = 2
domain = "web.$domain"
sticky = "cookie"
readiness = { path = "/version" }
env = { VERSION = "$1" }

[[service]]
name = "calls"
image = "orca-clients/python:1"
command = ["/usr/bin/python3", "-u", "grpc_calls.py", "serve", "0.0.0.0:8080"]
port = 8080
replicas = 2
domain = "calls.$domain"
protocol = "h2c"
env = { VERSION = "$1", PYTHONDONTWRITEBYTECODE = "1" }
TOML
    ask deploy -y -f "$scratch/project"
}
begun=$(date +%s%N)
deploy 1 >"$scratch/deploy.log" 2>&1 &
deploying=$!
at=(--cacert "$scratch/root.pem" --resolve "web.$domain:$https:127.0.0.1" --resolve "web.$domain:$http:127.0.0.1")
web=https://web.$domain:$https
until_true 60 curl -fs "${at[@]}" "$web/version" || {
    ask certs >&2
    tail -50 "$scratch/deploy.log" "$scratch/orca.log" >&2
    exit 1
}
echo "from deploy to the first answer under the authority's certificate: $((($(date +%s%N) - begun) / 1000000)) ms"
wait "$deploying" || {
    cat "$scratch/deploy.log" >&2
    exit 1
}

# --- one after the other

curl_speaks() {
    [ "$(curl -fsS "${at[@]}" "$1" -o /dev/null -w '%{http_version} %{http_code}' "$web/1k")" = "$2 200" ] && echo "HTTP/$2"
}
redirects() { curl -sS "${at[@]}" -o /dev/null -w '%{http_code} %{redirect_url}' "http://web.$domain:$http/1k" | grep -x "308 $web/1k"; }
browser() {
    local profile=$scratch/profile said
    mkdir -p "$profile/.pki/nssdb"
    certutil -d "sql:$profile/.pki/nssdb" -N --empty-password
    certutil -d "sql:$profile/.pki/nssdb" -A -n test -t C,, -i "$scratch/root.pem"
    said=$(HOME=$profile timeout 60 chromium --headless --no-sandbox --disable-gpu --disable-dev-shm-usage --user-data-dir="$profile/data" \
        --host-resolver-rules="MAP *.$domain 127.0.0.1" --dump-dom "$web/" 2>"$scratch/chromium.log") || true
    grep -o 'from a browser by websocket' <<<"$said" || { echo "$said" | head -20; tail -5 "$scratch/chromium.log"; return 1; }
}
socketio() {
    # Node resolves names by itself; only this one is not in any DNS.
    cat >"$scratch/resolve.js" <<'JS'
const dns = require('dns');
const lookup = dns.lookup;
dns.lookup = (host, options, done) => {
  if (!host.endsWith('.test')) return lookup(host, options, done);
  if (typeof options === 'function') [done, options] = [options, {}];
  process.nextTick(() => (options.all ? done(null, [{ address: '127.0.0.1', family: 4 }]) : done(null, '127.0.0.1', 4)));
};
JS
    NODE_EXTRA_CA_CERTS=$scratch/root.pem node -r "$scratch/resolve.js" "$scratch/node/srv/socketio.js" "$web" 20
}
websockets() {
    /usr/bin/python3 - "$scratch/root.pem" "$https" "web.$domain" <<'PY'
import asyncio, json, ssl, sys
import websockets

async def main(root, port, host):
    context = ssl.create_default_context(cafile=root)
    uri = f"wss://{host}:{port}/socket.io/?EIO=4&transport=websocket"
    async with websockets.connect(uri, host="127.0.0.1", port=int(port), ssl=context, server_hostname=host) as socket:
        opened = json.loads((await socket.recv())[1:])
        print("session", opened["sid"])

asyncio.run(main(*sys.argv[1:]))
PY
}
many_requests() {
    h2load -c 8 -m 16 -n 20000 --connect-to="127.0.0.1:$https" "$web/1k" | tee "$scratch/h2load.log" | grep -E '^requests: .* 20000 succeeded, 0 failed, 0 errored'
}
grpc() {
    /usr/bin/python3 "$here/grpc_calls.py" check "127.0.0.1:$https" --ca "$scratch/root.pem" --host "calls.$domain" &&
        echo "unary, streaming both ways, deadline, cancel, metadata, stalled uploads"
}
tls_is_sound() {
    testssl --quiet --color 0 --severity MEDIUM --add-ca "$scratch/root.pem" --ip 127.0.0.1 --jsonfile "$scratch/testssl.json" \
        --protocols --server-defaults --server-preference --vulnerable "$web/" >"$scratch/testssl.log" 2>&1 || true
    # The names are of no public DNS. The authority has neither a CRL nor OCSP, and its certificates are good for years.
    /usr/bin/python3 - "$scratch/testssl.json" <<'PY'
import json, sys
known = {"cert_revocation", "cert_crlDistributionPoints", "cert_ocspURL", "DNS_CAArecord", "cert_validityPeriod"}
bad = [f for f in json.load(open(sys.argv[1])) if f["severity"] in ("MEDIUM", "HIGH", "CRITICAL") and f["id"].split(" ")[0] not in known]
for finding in bad:
    print(finding["severity"], finding["id"], finding["finding"])
print("nothing of medium or worse" if not bad else f"{len(bad)} findings")
sys.exit(bool(bad))
PY
}

check "curl, HTTP/1.1" curl_speaks --http1.1 1.1
check "curl, HTTP/2" curl_speaks --http2 2
check "http to https" redirects
check "h2load" many_requests
check "Chromium" browser
check "Socket.IO, default transports, 2 replicas" socketio
check "Python websockets" websockets
check "grpcio" grpc
check "testssl.sh" tls_is_sound

# --- an update of both services, while they are asked 300 times a second

update() {
    local loads=() seconds=30
    h2load -c 10 --rps=10 -D "$seconds" --connect-to="127.0.0.1:$https" "$web/1k" >"$scratch/load-h2.log" 2>&1 &
    loads+=($!)
    h2load --h1 -c 10 --rps=10 -D "$seconds" --connect-to="127.0.0.1:$https" "$web/1k" >"$scratch/load-h1.log" 2>&1 &
    loads+=($!)
    /usr/bin/python3 "$here/grpc_calls.py" load "127.0.0.1:$https" 100 "$seconds" --ca "$scratch/root.pem" --host "calls.$domain" \
        >"$scratch/load-grpc.log" 2>&1 &
    loads+=($!)
    sleep 2
    deploy 2 || return 1
    for load in "${loads[@]}"; do wait "$load" || { cat "$scratch"/load-*.log; return 1; }; done
    ask history clients/web --json >"$scratch/web.json"
    ask history clients/calls --json >"$scratch/calls.json"
    /usr/bin/python3 - "$scratch" <<'PY'
import json, re, sys

place = sys.argv[1]
sent, lost = 0, []
for name in ["load-h1", "load-h2"]:
    line = re.search(r"requests: .*", open(f"{place}/{name}.log").read())[0]
    count = dict((word, int(number)) for number, word in re.findall(r"(\d+) (\w+)", line))
    sent += count["done"]
    lost += [] if count["succeeded"] == count["done"] == count["started"] else [line]
calls = json.loads(open(f"{place}/load-grpc.log").read().splitlines()[-1])
sent += calls["calls"]
lost += [] if calls["ended"] == {"OK": calls["calls"]} else [str(calls["ended"])]
for name in ["web", "calls"]:
    during = json.loads(open(f"{place}/{name}.json").read().splitlines()[-1])["receipts"][-1]["during"]
    print(f"receipt of {name}: {during['requests']} requests, {during['errors']} errors, {during['cut']} cut")
    lost += [] if during["errors"] == during["cut"] == 0 else [f"the receipt of {name}"]
print(f"{sent} requests, " + ("none lost, and the receipts agree" if not lost else f"lost: {lost}"))
sys.exit(bool(lost))
PY
}
check "an update under load" update
[ "$failures" = 0 ] || exit 1
