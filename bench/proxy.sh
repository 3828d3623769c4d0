#!/usr/bin/env bash
# What a proxy costs: CPU-seconds of the proxy for 100,000 requests, Orca's beside Debian's nginx and HAProxy.
#
# Each proxy has one worker, pinned to one core; origin and load generator share the other. All three set the same
# request fields (X-Forwarded-For, -Proto, -Host, X-Request-Id), drop what else a client may say about itself, keep
# connections to the origin, pass bodies on as they come, keep nothing on disk, and log no requests.
# Each round measures all proxies in a random order, and ratios are calculated within a round. `control` is a second process
# of the same Orca build: a ratio is significant only beyond the control's deviation from 1.
#
#   bench/proxy.sh [ROUNDS] [SECONDS]      5 rounds of 20 seconds for each proxy and scenario
#   SCENARIOS="1k 100k" bench/proxy.sh     only these: empty, 1k, fields, many, 100k, 1m, post1k, post100k, churn, ws,
#                                          ws16k; by TLS: https1k, https100k, full and resumed (handshakes), h2-1k,
#                                          h2-100k; idle is the memory of idle connections
#   SCENARIOS=goals bench/proxy.sh         the scenarios that have a goal
#   PROXIES="orca haproxy" bench/proxy.sh  only these
#   ORCA=PATH bench/proxy.sh               also `server`, the shipped `orca server` (see bench/server.sh), except for WebSockets
#   PERF=DIRECTORY bench/proxy.sh          after the rounds, record a profile of `orca` for each scenario with `perf`
#
# Builds with the `dist` profile, or with CARGO_PROFILE. Set FORWARD to measure an existing build of the `forward` example.
set -euo pipefail
export LC_ALL=C

profile=${CARGO_PROFILE:-dist}
rounds=${1:-5}
seconds=${2:-20}
scenarios=${SCENARIOS:-idle empty 1k fields many 100k 1m post1k post100k churn ws ws16k \
    https1k https100k full resumed h2-1k h2-100k}
[ "$scenarios" != goals ] || scenarios="idle h2-1k 1k many churn https1k https100k full"
proxies=${PROXIES:-orca control ${ORCA:+server} nginx haproxy}
[ -z "${ORCA:-}" ] || ORCA=$(realpath "$ORCA")
connections=${CONNECTIONS:-64}
many=256
idle_connections=2000
# Two for each idle connection; HAProxy wants two for each that it may have, and some besides.
ulimit -n 32768 2>/dev/null || true
repository=$(cd "$(dirname "$0")/.." && pwd)
proxy_core=1
other_core=0
origin=127.0.0.1:19000
echo_origin=127.0.0.1:19001

for tool in nginx:nginx-light haproxy:haproxy wrk:wrk h2load:nghttp2-client openssl:openssl taskset:util-linux; do
    if ! command -v "${tool%%:*}" >/dev/null && ! { [ "$(id -u)" = 0 ] && apt-get install -qq -y "${tool##*:}" >/dev/null; }; then
        echo "${tool%%:*} is missing; install it with: apt-get install ${tool##*:}" >&2
        exit 1
    fi
done
if [ "$(nproc)" -lt 2 ]; then
    echo "two cores are needed: one for the proxy and one for everything else" >&2
    exit 1
fi

cd "$repository"
if [ -z "${SKIP_BUILD:-}" ]; then
    [ -n "${FORWARD:-}" ] || cargo build --quiet --profile "$profile" -p orca-dataplane --example forward
    cargo build --quiet --profile "$profile" -p orca-bench --bin websocket --bin idle --bin handshakes
fi
built=${CARGO_TARGET_DIR:-$repository/target}/$profile

scratch=$(mktemp -d)
started=()
finish() {
    for process in "${started[@]}"; do kill "$process" 2>/dev/null || true; done
    wait
    rm -rf "$scratch"
}
trap finish EXIT
chmod 755 "$scratch"

# start CORE COMMAND...: leaves its process id in `last`
start() {
    local core=$1
    shift
    taskset -c "$core" "$@" >>"$scratch/output" 2>&1 &
    last=$!
    started+=("$last")
}

mkdir "$scratch/www"
head -c 1024 /dev/zero | tr '\0' x >"$scratch/www/1k"
head -c 102400 /dev/zero | tr '\0' x >"$scratch/www/100k"
head -c 1048576 /dev/zero | tr '\0' x >"$scratch/www/1m"
: >"$scratch/www/empty"
# What browsers send is about as many, and as long.
fields=()
for number in $(seq 20); do fields+=(-H "X-Field-$number: a value of some forty characters, or so"); done
for size in 1024:1k 102400:100k; do
    cat >"$scratch/post${size#*:}.lua" <<LUA
wrk.method = "POST"
wrk.body = string.rep("x", ${size%:*})
LUA
done

# An authority and a certificate of it for localhost, both P-256, as Orca makes its own.
(
    cd "$scratch"
    key=(-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes)
    openssl req -x509 "${key[@]}" -days 2 -subj /CN=bench -addext basicConstraints=critical,CA:TRUE -keyout root.key -out root.pem
    openssl req "${key[@]}" -subj /CN=localhost -keyout key.pem -out leaf.csr
    printf 'subjectAltName=DNS:localhost\nbasicConstraints=critical,CA:FALSE\n' >leaf.ext
    openssl x509 -req -in leaf.csr -CA root.pem -CAkey root.key -CAcreateserial -days 2 -extfile leaf.ext -out leaf.pem
    cat leaf.pem key.pem >both.pem
    chmod 644 key.pem both.pem
) 2>/dev/null

# nginx_conf PORT BODY: what is common to the origin and the proxy
nginx_conf() {
    cat <<CONF
worker_processes 1;
daemon off;
pid $scratch/$1.pid;
error_log $scratch/$1.log;
events { worker_connections 8192; }
http {
    access_log off;
    client_body_temp_path $scratch/$1-body;
    proxy_temp_path $scratch/$1-proxy;
    fastcgi_temp_path $scratch/$1-fastcgi;
    uwsgi_temp_path $scratch/$1-uwsgi;
    scgi_temp_path $scratch/$1-scgi;
    keepalive_requests 1000000000;
    tcp_nodelay on;
    $2
}
CONF
}

nginx_conf 19000 "
    sendfile on;
    open_file_cache max=16 inactive=1h;
    open_file_cache_valid 1h;
    server {
        listen $origin backlog=4096;
        root $scratch/www;
        default_type application/octet-stream;
        # The body is read and thrown away.
        location = /post { return 200 ok; }
    }
" >"$scratch/origin.conf"

# Orca drops all that begin so; nginx can only name some.
dropped="Forwarded X-Forwarded-Port X-Forwarded-Server X-Forwarded-Prefix X-Original-URL X-Original-Host X-Real-IP
    X-Client-IP X-Cluster-Client-IP True-Client-IP CF-Connecting-IP"
nginx_conf 18001 "
    map \$http_upgrade \$hop { default upgrade; '' ''; }
    upstream origin { server $origin; keepalive 512; keepalive_requests 1000000000; }
    upstream echo { server $echo_origin; }
    server {
        listen 127.0.0.1:18001 backlog=4096;
        listen 127.0.0.1:18011 ssl http2 backlog=4096;
        ssl_certificate $scratch/leaf.pem;
        ssl_certificate_key $scratch/key.pem;
        ssl_protocols TLSv1.2 TLSv1.3;
        ssl_session_tickets on;
        proxy_http_version 1.1;
        proxy_buffers 16 16k;
        proxy_max_temp_file_size 0;
        proxy_request_buffering off;
        proxy_set_header Host \$http_host;
        proxy_set_header Connection \$hop;
        proxy_set_header Upgrade \$http_upgrade;
        proxy_set_header X-Forwarded-For \$remote_addr;
        proxy_set_header X-Forwarded-Proto \$scheme;
        proxy_set_header X-Forwarded-Host \$http_host;
        proxy_set_header X-Request-Id \$request_id;
        $(for field in $dropped; do echo "proxy_set_header $field '';"; done)
        location / { proxy_pass http://origin; }
        location /ws { proxy_pass http://echo; }
    }
" >"$scratch/nginx.conf"

cat >"$scratch/haproxy.conf" <<CONF
global
    nbthread 1
    maxconn 8192
defaults
    mode http
    http-reuse always
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    timeout tunnel 60s
    unique-id-format %[rand,hex]%[rand,hex]
frontend all
    bind 127.0.0.1:18002 backlog 4096
    bind 127.0.0.1:18012 backlog 4096 ssl crt $scratch/both.pem alpn h2,http/1.1
    http-request del-header x-forwarded- -m beg
    http-request del-header x-original- -m beg
    $(for field in Forwarded X-Real-IP X-Client-IP X-Cluster-Client-IP True-Client-IP CF-Connecting-IP; do
        echo "    http-request del-header $field"
    done)
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-request set-header X-Request-Id %[unique-id]
    use_backend echo if { path /ws }
    default_backend origin
backend origin
    server origin $origin
backend echo
    server echo $echo_origin
CONF

if [[ " $scenarios " == *" ws"* ]]; then
    start $other_core "$built/websocket" serve $echo_origin
fi
declare -A address process
# Orca's example leads to one server, so WebSockets have a second of it.
declare -A ws_address tls_address
# start_orca PROXY BINARY
start_orca() {
    tls_address[$1]=127.0.0.1:$((18300 + ${#started[@]}))
    start $proxy_core "$2" "${address[$1]}" $origin 1 "${tls_address[$1]}"
    process[$1]=$last
    [[ " $scenarios " == *" ws"* && $1 != server ]] || return 0
    ws_address[$1]=127.0.0.1:$((18200 + ${#started[@]}))
    start $proxy_core "$2" "${ws_address[$1]}" $echo_origin
    process[$1-ws]=$last
}
address=([orca]=127.0.0.1:18000 [nginx]=127.0.0.1:18001 [haproxy]=127.0.0.1:18002 [control]=127.0.0.1:18003
    [server]=127.0.0.1:18004)
for proxy in $proxies; do
    case $proxy in
    orca | control) start_orca "$proxy" "${FORWARD:-$built/examples/forward}" ;;
    server)
        start_orca server "$repository/bench/server.sh"
        until grep -q 'waiting for the origin' "$scratch/output"; do
            kill -0 "$last" 2>/dev/null || { cat "$scratch/output" >&2; exit 1; }
            sleep 0.2
        done
        ;;
    nginx)
        start $proxy_core nginx -p "$scratch" -c "$scratch/nginx.conf"
        process[nginx]=$last tls_address[nginx]=127.0.0.1:18011
        ;;
    haproxy)
        start $proxy_core haproxy -db -f "$scratch/haproxy.conf"
        process[haproxy]=$last tls_address[haproxy]=127.0.0.1:18012
        ;;
    *)
        # Another build of ours: PROXIES="orca other" other=PATH/TO/forward, to compare two.
        address[$proxy]=127.0.0.1:$((18100 + ${#started[@]}))
        start_orca "$proxy" "${!proxy}"
        ;;
    esac
done
start $other_core nginx -p "$scratch" -c "$scratch/origin.conf"

for proxy in $proxies; do
    for _ in $(seq 600); do
        curl -fs -o /dev/null "http://${address[$proxy]}/1k" && continue 2
        sleep 0.1
    done
    echo "$proxy does not serve:" >&2
    cat "$scratch/output" >&2
    exit 1
done

# cpu PID: hundredths of a second that the process and its children have used, all threads
cpu() {
    local total=0 line
    for one in "$1" $(cat "/proc/$1/task/$1/children"); do
        line=$(<"/proc/$one/stat")
        # The name in parentheses may hold spaces; what follows it does not.
        set -- ${line##*) }
        total=$((total + ${12} + ${13}))
    done
    echo "$total"
}

# load SCENARIO PROXY: prints the number of requests that were answered
load() {
    local url=http://${address[$2]} secure=https://localhost:${tls_address[$2]#*:} output count=$connections
    [ "$1" = many ] && count=$many
    case $1 in
    empty | 1k | 100k | 1m) set -- "$url/$1" ;;
    fields) set -- "${fields[@]}" "$url/1k" ;;
    many) set -- "$url/1k" ;;
    post*) set -- -s "$scratch/$1.lua" "$url/post" ;;
    churn) set -- -H 'Connection: close' "$url/1k" ;;
    https*) set -- "$secure/${1#https}" ;;
    full | resumed)
        taskset -c $other_core "$built/handshakes" "${tls_address[$2]}" "$connections" "$seconds" "$1"
        return
        ;;
    h2-*)
        # Ten requests at once on each connection, as a browser may have.
        output=$(taskset -c $other_core h2load -t1 -c"$connections" -m10 -D"$seconds" "$secure/${1#h2-}")
        if ! grep -q ' 0 failed, 0 errored, 0 timeout' <<<"$output"; then
            echo "$output" >&2
            exit 1
        fi
        awk '/^requests:/ { print $8 }' <<<"$output"
        return
        ;;
    ws | ws16k)
        local at=${ws_address[$2]:-${address[$2]}} bytes=64
        [ "$1" = ws16k ] && bytes=16384
        taskset -c $other_core "$built/websocket" load "$at" "$connections" "$seconds" $bytes
        return
        ;;
    esac
    output=$(taskset -c $other_core wrk -t1 -c"$count" -d"${seconds}s" "$@")
    if grep -qE 'Non-2xx|Socket errors: connect [1-9]|timeout [1-9]' <<<"$output"; then
        echo "$output" >&2
        exit 1
    fi
    awk '/requests in/ { print $1 }' <<<"$output"
}

# resident PID: KiB of the process and its children
resident() {
    local one total=0
    for one in "$1" $(cat "/proc/$1/task/$1/children"); do
        total=$((total + $(awk '/^Pss:/ { print $2 }' "/proc/$one/smaps_rollup")))
    done
    echo "$total"
}

# idle PROXY: prints KiB for each of many connections that have had one response and wait
idle() {
    local before after
    # What the first connections leave behind is not theirs. They are few: memory that is free and was not given back would
    # serve the others unseen.
    "$built/idle" "${address[$1]}" 16 </dev/null >/dev/null
    before=$(resident "${process[$1]}")
    coproc holder { exec "$built/idle" "${address[$1]}" $idle_connections; }
    read -r _ <&"${holder[0]}"
    sleep 2
    after=$(resident "${process[$1]}")
    kill "$holder_PID"
    wait "$holder_PID" 2>/dev/null || true
    awk -v kib=$((after - before)) -v n=$idle_connections 'BEGIN { print kib / n }'
}

ticks=$(getconf CLK_TCK)
for round in $(seq "$rounds"); do
    for scenario in $scenarios; do
        for proxy in $(shuf -e $proxies); do
            [[ $scenario != ws* || $proxy != server ]] || continue
            if [ "$scenario" = idle ]; then
                [ "$round" = 1 ] || continue
                kib=$(idle "$proxy")
                echo "idle $proxy $kib 0" >>"$scratch/results"
                echo "round 1: idle   $proxy $kib KiB for each connection" >&2
                continue
            fi
            of=$proxy
            [[ $scenario == ws* && -v ws_address[$proxy] ]] && of=$proxy-ws
            before=$(cpu "${process[$of]}")
            answered=$(load "$scenario" "$proxy")
            after=$(cpu "${process[$of]}")
            if [ "$answered" -lt "$connections" ]; then
                echo "$proxy served only $answered requests in scenario $scenario; use rounds longer than $seconds s" >&2
                exit 1
            fi
            awk -v s="$scenario" -v p="$proxy" -v c=$((after - before)) -v t="$ticks" -v n="$answered" -v w="$seconds" \
                'BEGIN { print s, p, c / t / n * 100000, n / w }' | tee -a "$scratch/results" |
                awk -v r="$round" '{ printf "round %d: %-6s %-8s %6.2f s per 100,000, %7d requests/s\n", r, $1, $2, $3, $4 }' >&2
        done
    done
done

if [ -n "${PERF:-}" ]; then
    mkdir -p "$PERF"
    for scenario in $scenarios; do
        [ "$scenario" != idle ] || continue
        of=orca
        [[ $scenario != ws* ]] || of=orca-ws
        perf record -q -F 2000 -p "${process[$of]}" -o "$PERF/$scenario.data" -- sleep "$seconds" &
        recorder=$!
        load "$scenario" orca >/dev/null
        wait "$recorder"
        perf report -i "$PERF/$scenario.data" --stdio --sort dso,symbol --percent-limit 0.3 >"$PERF/$scenario.txt"
    done
fi

echo
echo "CPU-seconds of the proxy per 100,000 requests (WebSocket: messages there and back), median of $rounds rounds of ${seconds} s;"
echo "$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1), $(nproc) cores, Linux $(uname -r | cut -d- -f1), $(date +%F), load $(cut -d' ' -f1 /proc/loadavg) at the end;"
echo "$(nginx -v 2>&1 | sed 's/.*: //'), HAProxy $(haproxy -v | awk 'NR == 1 { print $3 }'), $connections connections"
echo
awk -v scenarios="$scenarios" -v proxies="$proxies" -v many=$many '
    { n = ++count[$1, $2]; value[$1, $2, n] = $3 }
    # Sorts v, so that its first and last elements are the range.
    function median(v, n,   i, j, t) {
        for (i = 2; i <= n; i++) for (j = i; j > 1 && v[j - 1] > v[j]; j--) { t = v[j]; v[j] = v[j - 1]; v[j - 1] = t }
        return n % 2 ? v[(n + 1) / 2] : (v[n / 2] + v[n / 2 + 1]) / 2
    }
    function cost(s, p,   i, v) {
        if (!count[s, p]) return "–"
        for (i = 1; i <= count[s, p]; i++) v[i] = value[s, p, i]
        return sprintf("%.2f", median(v, count[s, p]))
    }
    # The median and range of the ratio of p to q in each round.
    function ratio(s, p, q,   i, n, m, v) {
        for (i = 1; i <= count[s, p]; i++) if (value[s, q, i] > 0) v[++n] = value[s, p, i] / value[s, q, i]
        if (!n) return "–"
        m = median(v, n)
        return sprintf("%.2f (%.2f to %.2f)", m, v[1], v[n])
    }
    function best_peer(s) {
        if (!count[s, "nginx"] || !count[s, "haproxy"]) return count[s, "nginx"] ? "nginx" : "haproxy"
        return cost(s, "nginx") + 0 < cost(s, "haproxy") + 0 ? "nginx" : "haproxy"
    }
    END {
        names["empty"] = "0 B keep-alive"; names["1k"] = "1 KiB keep-alive"
        names["fields"] = "the same, 20 request fields"; names["many"] = "1 KiB, " many " connections"
        names["100k"] = "100 KiB keep-alive"; names["1m"] = "1 MiB keep-alive"
        names["post1k"] = "POST of 1 KiB"; names["post100k"] = "POST of 100 KiB"
        names["churn"] = "1 KiB, a connection each"
        names["https1k"] = "HTTPS, 1 KiB keep-alive"; names["https100k"] = "HTTPS, 100 KiB keep-alive"
        names["full"] = "TLS 1.3 handshake, P-256"; names["resumed"] = "the same, resumed"
        names["h2-1k"] = "HTTP/2, 1 KiB"; names["h2-100k"] = "HTTP/2, 100 KiB"
        names["ws"] = "WebSocket, 64 B"; names["ws16k"] = "WebSocket, 16 KiB"
        names["idle"] = "KiB of memory for an idle connection"
        goal["h2-1k"] = goal["many"] = goal["churn"] = "≤ 0.95"; goal["1k"] = "≤ 0.9"; goal["https1k"] = "≤ 0.7"
        goal["https100k"] = goal["full"] = "≤ 0.5"; goal["idle"] = "≤ 2.5 KiB"
        goal["fields"] = goal["ws"] = "≤ 1.0"; goal["100k"] = "≤ 0.8"; goal["resumed"] = "≤ 0.6"
        ns = split(scenarios, s, " "); np = split(proxies, p, " ")
        for (i = 1; i <= np; i++) if (p[i] != "nginx" && p[i] != "haproxy") ours[++no] = p[i]
        printf "| scenario |"; for (i = 1; i <= np; i++) printf " %s |", p[i]
        for (i = 1; i <= no; i++) printf " %s / %s |", ours[i], ours[i] == "control" ? "orca" : "better peer"
        print " goal |"
        printf "|---|"; for (i = 1; i <= np + no; i++) printf "---|"; print "---|"
        for (j = 1; j <= ns; j++) {
            printf "| %s |", names[s[j]]
            for (i = 1; i <= np; i++) printf " %s |", cost(s[j], p[i])
            for (i = 1; i <= no; i++) printf " %s |", ratio(s[j], ours[i], ours[i] == "control" ? "orca" : best_peer(s[j]))
            printf " %s |\n", goal[s[j]] ? goal[s[j]] : "–"
        }
    }' "$scratch/results"
