# shellcheck shell=bash
# One systemd machine without Orca, and an application for it. `cargo xtask long package` runs the scripts that use this.
# shellcheck source=/dev/null
source "$(dirname "${BASH_SOURCE[0]}")/../availability/common.sh"

# The machine sees this directory as /srv/shared.
SHARED=${BED_DIR:?}/shared

on_machine() { bed sh 1 "$@"; }
main_process() { on_machine systemctl show --property=MainPID --value orca; }

start_machine() {
    step "start a machine without Orca"
    setup bed up --servers 1 --agents 0 --systemd --bare
    # A Docker image has a policy-rc.d that forbids all actions on services, and a server has none.
    setup on_machine sh -ec 'umount /usr/local/bin/orca; rm -f /usr/local/bin/orca /usr/sbin/policy-rc.d; ! command -v orca'
}

# expect_on_machine CODE PATTERN COMMAND...: expects this exit code, and this regular expression in the output.
expect_on_machine() {
    local expected=$1 pattern=$2 code=0 output
    shift 2
    output=$(on_machine "$@" </dev/null 2>&1) || code=$?
    [ "$code" = "$expected" ] || fail "$* exited with $code instead of $expected: $output"
    grep -qE -- "$pattern" <<<"$output" || fail "$* did not print '$pattern': $output"
}

expect_node_binary() {
    expect_on_machine 0 "^$1\$" readlink "/proc/$(main_process)/exe"
}

# Makes the machine a node with this binary.
start_node() {
    setup on_machine "$1" install-service
    setup on_machine systemctl start orca
}

deploy_application() {
    step "deploy a container and a Wasm service"
    mkdir "$SHARED/application"
    cp "$(dirname "${BASH_SOURCE[0]}")/../../../examples/hello/hello.wasm" "$SHARED/application"
    cat >"$SHARED/application/service.toml" <<'END'
project = "shop"

[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
domain = "web.test"
tls = "off"

[[service]]
name = "hello"
module = "./hello.wasm"
domain = "hello.test"
tls = "off"
env = { GREETING = "${secrets.GREETING}" }
END
    within 60 on_machine sh -c 'echo "Stored greeting" | orca secrets set GREETING --project shop'
    setup on_machine orca deploy -y -f /srv/shared/application
    setup is_serving
}

is_serving() {
    on_machine curl -fsS -m 10 -H 'Host: web.test' http://127.0.0.1/healthz &&
        on_machine curl -fsS -m 10 -H 'Host: hello.test' http://127.0.0.1/ | grep 'Stored greeting'
}

# Runs a command while a client sends requests to both services without retries, and fails if one of them fails.
under_traffic() {
    local client
    rm -f "$SHARED/stop" "$SHARED/responses"
    # shellcheck disable=SC2016 # The machine's shell expands the variable.
    on_machine sh -c 'until [ -e /srv/shared/stop ]; do for host in web.test hello.test; do
        curl -s -m 30 -o /dev/null -w "%{http_code}\n" -H "Host: $host" http://127.0.0.1/healthz
    done; done >/srv/shared/responses' &
    client=$!

    within 30 test -s "$SHARED/responses"
    "$@"
    touch "$SHARED/stop"
    wait "$client" || true
    ! grep -qvx 200 "$SHARED/responses" || fail "requests failed: $(sort "$SHARED/responses" | uniq -c)"
    echo "$(wc -l <"$SHARED/responses") requests succeeded, and none failed"
}
