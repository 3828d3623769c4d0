# shellcheck shell=bash
# The helpers of the cases. A case needs `orca` and `bed`, which is `cargo xtask cluster`, in PATH, and SLOT and BED_DIR.
set -euo pipefail

export ORCA_CONTEXT=${BED_DIR:?}/contexts.toml NO_COLOR=1
directory=$(mktemp -d)
trap 'bed down >/dev/null 2>&1; rm -rf "$directory"' EXIT

fail() {
    echo "FAILED: $*"
    exit 1
}

step() {
    echo "--- $SECONDS s: $*"
}

# Runs a command, and shows its output only if it fails.
setup() {
    "$@" >"$directory/setup" 2>&1 || fail "$*: $(cat "$directory/setup")"
}

# Waits at most $1 seconds for the rest of the arguments to succeed.
within() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@" >"$directory/within" 2>&1; do
        [ $SECONDS -lt $deadline ] || fail "timed out: $*: $(cat "$directory/within")"
        sleep 1
    done
}

# Stops a machine from querying outside resolvers.
offline() {
    bed sh "$1" sh -c 'rm -f /etc/resolv.conf; echo nameserver 127.0.0.1 >/etc/resolv.conf'
}

# Runs `orca`, and expects the exit code $1 and the regular expression $2 in its output.
expect() {
    local expected=$1 pattern=$2 code=0
    shift 2
    orca "$@" </dev/null >"$directory/output" 2>&1 || code=$?
    cat "$directory/output"
    [ "$code" = "$expected" ] || fail "orca $* exited with $code instead of $expected"
    grep -qE -- "$pattern" "$directory/output" || fail "orca $* did not print: $pattern"
}
