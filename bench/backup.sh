#!/usr/bin/env bash
# The CPU time and peak memory of `orca backup create`, beside Debian's restic, for a first backup, for a backup after 1 % has
# changed, and for many small files. Exits with 1 if Orca needs more CPU time than restic or more than 150 MB.
#
#   bench/backup.sh [MIB [FILES]]      1024 MiB, half of which compresses; 100000 files
#
# Runs target/release/orca (`cargo build --release`), or the binary in ORCA.
# Needs root, Docker and the image orca-test/app:1. The services run during their backups, so Orca makes point-in-time copies.
# Its CPU time is that of the client, the server and the server's workers; its memory is that of the largest worker.
set -euo pipefail

size=${1:-1024}
files=${2:-100000}
here=$(cd "$(dirname "$0")/.." && pwd)
orca=${ORCA:-$here/target/release/orca}
for tool in restic docker:docker.io python3; do
    if ! command -v "${tool%%:*}" >/dev/null && ! apt-get install -qq -y "${tool##*:}" >/dev/null; then
        echo "${tool%%:*} is missing; install it with: apt-get install ${tool##*:}" >&2
        exit 1
    fi
done

scratch=$(mktemp -d)
project=backup-$$
server=
export HOME=$scratch ORCA_CONTEXT=$scratch/contexts.toml
finish() {
    "$orca" down "$project" --volumes -y >/dev/null 2>&1 || true
    if [ -n "$server" ]; then kill "$server" 2>/dev/null || true; wait "$server" 2>/dev/null || true; fi
    rm -rf "$scratch"
}
trap finish EXIT

"$orca" server --data-dir "$scratch/data" --unseal-key "$scratch/unseal.key" --listen 127.0.0.1:16880 \
    --http 127.0.0.1:18080 >"$scratch/log" 2>&1 &
server=$!
until "$orca" status >/dev/null 2>&1; do
    kill -0 "$server" || { cat "$scratch/log" >&2; exit 1; }
    sleep 0.2
done
cat >"$scratch/cluster.toml" <<TOML
[backup]
repository = "$scratch/repository"
TOML
echo "project = \"$project\"" >"$scratch/service.toml"
for service in empty large small; do
    cat >>"$scratch/service.toml" <<TOML
[[service]]
name = "$service"
image = "orca-test/app:1"
port = 8080
volume = [{ name = "$service", path = "/data" }]
TOML
done
quietly() { "$@" >"$scratch/out" 2>&1 || { cat "$scratch/out" >&2; exit 1; }; }
directory() { docker volume inspect --format '{{.Mountpoint}}' "orca-$project.$1"; }
quietly "$orca" deploy -y -f "$scratch/cluster.toml"
quietly "$orca" deploy -y -f "$scratch/service.toml"

# measure PID COMMAND...: prints CPU seconds, peak MB and elapsed seconds. Unless PID is 0, that server does the work.
measure() {
    python3 - "$@" <<'PYTHON'
import glob, os, re, resource, subprocess, sys, time
server, command = int(sys.argv[1]), sys.argv[2:]

def read(path):
    try:
        with open(path) as file:
            return file.read()
    except OSError:
        return ""

def server_cpu():
    fields = read(f"/proc/{server}/stat").rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")

def workers():
    return [pid for path in glob.glob(f"/proc/{server}/task/*/children") for pid in read(path).split()]

before, started, peak = server_cpu(), time.monotonic(), 0
client = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=sys.stderr)
while client.poll() is None or workers():
    for pid in workers():
        # Until it executes, a worker has the server's memory.
        if read(f"/proc/{pid}/cmdline").endswith("back-up\0"):
            peak = max([peak, *map(int, re.findall(r"VmHWM:\s*(\d+)", read(f"/proc/{pid}/status")))])
    time.sleep(0.02)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
if server and not peak:
    sys.exit("no backup worker was observed")
cpu = usage.ru_utime + usage.ru_stime + server_cpu() - before
print(cpu, (peak or usage.ru_maxrss) * 1024 / 1e6, time.monotonic() - started)
sys.exit(client.returncode)
PYTHON
}
# Otherwise the first program might read the files from the disk, and the second from the page cache.
warm() { find "$(directory "$1")" -type f -exec cat {} + >/dev/null; }
missed=0
compare() {
    local ours theirs
    warm "$2"
    ours=$(measure "$server" "$orca" backup create "$2" 2>"$scratch/out") || { cat "$scratch/out" >&2; exit 1; }
    warm "$2"
    theirs=$(measure 0 restic -q --no-cache -r "$scratch/other" backup "$(directory "$2")")
    echo "$ours $theirs" | awk -v name="$1" '{
        printf "%-24s %6.2f %8.1f s %8.1f s %7.0f MB %7.0f MB %8.1f s %8.1f s\n", name, $1 / $4, $1, $4, $2, $5, $3, $6
        exit ($1 > $4 || $2 > 150)
    }' || missed=1
}

# Creating the repositories is not measured.
export RESTIC_PASSWORD=for-comparison
quietly restic --no-cache -r "$scratch/other" init
quietly "$orca" backup create empty
large=$(directory large)
head -c "$((size / 2))M" /dev/urandom >"$large/random"
head -c "$((size * 384))K" /dev/urandom | base64 -w 0 >"$large/text"
python3 - "$(directory small)" "$files" <<'PYTHON'
import os, sys
for number in range(int(sys.argv[2])):
    directory = f"{sys.argv[1]}/{number // 1000}"
    os.makedirs(directory, exist_ok=True)
    with open(f"{directory}/{number}", "w") as file:
        file.write(os.urandom(250 + number % 1500).hex())
PYTHON

printf '%-24s %6s %10s %10s %10s %10s %10s %10s\n' "" ratio "Orca CPU" restic "Orca peak" restic "Orca time" restic
compare "first backup, $size MiB" large
head -c "$((size * 10))K" /dev/urandom | dd of="$large/random" bs=1M conv=notrunc status=none
compare "1 % changed" large
compare "$files small files" small

RESTIC_PASSWORD=$("$orca" backup key 2>/dev/null)
quietly restic --no-cache -r "$scratch/repository" check --read-data
quietly restic --no-cache -r "$scratch/repository" restore latest --path "/$project/large" --target "$scratch/restored"
diff -r "$scratch/restored/$project/large" "$large"
echo "restic has checked Orca's repository and restored the large volume from it"
[ "$missed" = 0 ]
