#!/usr/bin/env bash
# Measures a cluster with three servers on the test machines: the CPU time and memory of idle nodes, the time of deploys,
# the time from cutting off the leader until a write is acknowledged, and from cutting off another node until its replicas
# are replaced. Prints Markdown tables. A failed part does not stop the others, and leaves the nodes' logs in
# target/cluster-logs. Requires root, Docker and python3.
#
#   bench/cluster.sh [all|idle|deploy|failover] [SECONDS] [ROUNDS]     30 idle seconds and 20 rounds by default
#
# NODES          the number of nodes, from 4 (the default) to 20
# SERVICES       the number of Wasm services with two replicas each; the default, 0, skips the measurements that need them
# ORCA           an existing build of `orca`; the default is a new build with the `release` profile
# XTASK          an existing build of `xtask`; the default is `cargo xtask`
# ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
set -euo pipefail
export LC_ALL=C NO_COLOR=1

part=${1:-all} seconds=${2:-30} rounds=${3:-20} nodes=${NODES:-4} services=${SERVICES:-0}
if ! [[ $part =~ ^(all|idle|deploy|failover)$ && $seconds =~ ^[1-9][0-9]*$ && $rounds =~ ^[1-9][0-9]*$ ]]; then
    echo "usage: bench/cluster.sh [all|idle|deploy|failover] [SECONDS] [ROUNDS], where both numbers are at least 1" >&2
    exit 2
fi
if ! [[ $nodes =~ ^([4-9]|1[0-9]|20)$ && $services =~ ^(0|[1-9][0-9]*)$ ]] || [ "$part $services" = "deploy 0" ]; then
    echo "NODES must be from 4 to 20, and SERVICES a number, which is at least 1 for the part \`deploy\`" >&2
    exit 2
fi
ORCA=${ORCA:+$(realpath -e "$ORCA")}
XTASK=${XTASK:+$(realpath -e "$XTASK")}
cd "$(dirname "$0")/.."
if [ -z "$ORCA" ]; then
    cargo build --quiet --release -p orca --bin orca
    ORCA=$(realpath -e "${CARGO_TARGET_DIR:-target}/release/orca")
fi
if [ -z "$XTASK" ]; then
    cargo build --quiet -p xtask
    XTASK=$(realpath -e "${CARGO_TARGET_DIR:-target}/debug/xtask")
fi
if [ -e target/cluster ]; then
    echo "test machines already exist; remove them with \`cargo xtask cluster down\`" >&2
    exit 2
fi
# xtask derives the repository from CARGO_MANIFEST_DIR.
export CARGO_MANIFEST_DIR=$PWD/xtask ORCA_TEST_BINARY=$ORCA ORCA_CONTEXT=$PWD/target/cluster/contexts.toml
unset ORCA_ADDRESS ORCA_TOKEN

clean_up() {
    if [ $? -ne 0 ]; then
        mkdir -p target/cluster-logs
        for log in target/cluster/n*/*.log; do
            [ ! -f "$log" ] || cp "$log" "target/cluster-logs/$(basename "${log%/*}")-${log##*/}"
        done
        echo "the logs of the nodes are in target/cluster-logs" >&2
    fi
    "$XTASK" cluster down
}
trap clean_up EXIT
"$XTASK" cluster up --servers 3 --agents $((nodes - 3)) >/dev/null
echo "$(sed -n 's/^model name[^:]*: //p' /proc/cpuinfo | head -1), $(nproc) cores, Linux $(uname -r | cut -d- -f1)," \
    "$(date +%F); load $(cut -d' ' -f1 /proc/loadavg) at the start; $nodes nodes, $services services"

python3 -u - "$ORCA" "$XTASK" "$part" "$seconds" "$rounds" "$services" <<'PYTHON'
import http.client, json, math, os, re, subprocess, sys, time, traceback
from collections import Counter
from collections.abc import Callable
from pathlib import Path

orca, xtask, part = sys.argv[1:4]
seconds, rounds, services = map(int, sys.argv[4:7])
# A node first trims its heap 15 s after its start.
SETTLE_SECONDS = 20
DEADLINE_SECONDS = 60
REPLICAS = 2
PROJECT_FILE = Path("target/cluster/bench.toml")


def output(*command, **options):
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, **options).stdout


def bed(*words):
    return output(xtask, "cluster", *words)


def number(node):
    return node["name"].removeprefix("n")


def stable_cluster():
    """Waits until all three servers name the same leader. Returns the leader, the followers and an agent."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while time.monotonic() < deadline:
        try:
            nodes = list_nodes()
            voters = sorted((node for node in nodes if node["votes"]), key=lambda node: not node["leads"])
            leaders = {node["name"] for voter in voters for node in list_nodes(voter) if node["leads"]}
            if len(voters) == 3 and leaders == {voters[0]["name"]}:
                return voters[0], voters[1:], next(node for node in nodes if not node["votes"])
        except subprocess.CalledProcessError:
            pass
        time.sleep(0.2)
    raise RuntimeError(f"the cluster had no leader and three voters within {DEADLINE_SECONDS} s")


def list_nodes(*servers):
    return json.loads(output(orca, "nodes", "--json", env=client(servers), stderr=subprocess.DEVNULL))["nodes"]


def client(servers):
    """The environment of a CLI that tries these servers in this order."""
    if not servers:
        return None
    return os.environ | {"ORCA_ADDRESS": ",".join(server["address"] for server in servers), "ORCA_TOKEN": token}


def process_of(node):
    """The host's process ID of the node's Orca process."""
    namespace = bed("sh", number(node), "readlink", "/proc/self/ns/net").strip()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (process / "comm").read_text() != "orca\n" or os.readlink(process / "ns/net") != namespace:
                continue
            # The process that compiles modules has the same name.
            if (process / "cmdline").read_text().split("\0")[1:2] in (["server"], ["join"]):
                return int(process.name)
        except OSError:
            continue
    raise RuntimeError(f"orca is not running on {node['name']}")


def cpu_seconds(pid):
    # The clock ID that clock_getcpuclockid(3) returns. /proc/PID/stat counts only in steps of 10 ms.
    return time.clock_gettime((~pid << 3) | 2)


def megabytes(pid, field):
    return int(re.search(rf"^{field}: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.M)[1]) * 1024 / 1e6


def idle():
    leader, followers, agent = stable_cluster()
    roles = [("leader", leader, "≤ 1 %, ≤ 50 MB"), ("follower", followers[0], "≤ 1 %, ≤ 50 MB"), ("agent", agent, "≤ 35 MB")]
    pids = {node["name"]: process_of(node) for node in list_nodes()}
    time.sleep(SETTLE_SECONDS)
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    time.sleep(seconds)
    cpu = {name: (cpu_seconds(pid) - before[name]) / seconds * 100 for name, pid in pids.items()}

    print(f"\n| idle for {seconds} s | CPU, of one core | resident | anonymous | file-backed | goal |\n|---|---|---|---|---|---|")
    for role, node, goal in roles:
        name = node["name"]
        resident, anonymous = megabytes(pids[name], "Rss"), megabytes(pids[name], "Anonymous")
        print(f"| {role} | {cpu[name]:.2f} % | {resident:.1f} MB | {anonymous:.1f} MB | {resident - anonymous:.1f} MB | {goal} |")
    anonymous = sum(megabytes(pid, "Anonymous") for pid in pids.values())
    print(f"| all {len(pids)} nodes | {sum(cpu.values()):.2f} % | – | {anonymous:.1f} MB | – | – |")

    if stable_cluster()[0]["name"] != leader["name"]:
        raise RuntimeError("the leader changed during the measurement; repeat it on an idle machine")


def failover():
    """The CLI still reaches the old leader. It tries that server first in even rounds, and last in odd rounds."""
    times, failures = [], 0
    for index in range(rounds):
        leader, followers, _ = stable_cluster()
        environment = client([*followers, leader] if index % 2 else [leader, *followers])
        # The cut takes effect during this command, so the result is an upper bound.
        start = time.monotonic()
        bed("cut", number(leader))
        while True:
            write = subprocess.run(
                [orca, "secrets", "set", "BENCH", "--global"],
                input=str(index), env=environment, text=True, capture_output=True,
            )
            elapsed = time.monotonic() - start
            if write.returncode == 0:
                break
            failures += 1
            if elapsed > DEADLINE_SECONDS:
                raise RuntimeError(f"no write was acknowledged within {DEADLINE_SECONDS} s:\n{write.stderr}")
        times.append(elapsed)
        bed("heal", number(leader))
    print(f"\n| leader cut off, {rounds} rounds | p50 | p95 | maximum | failed commands | goal |\n|---|---|---|---|---|---|")
    print(f"| until a write is acknowledged | {percentiles(times)} | {failures} | p95 ≤ 2 s |")


def percentiles(times: list[float]) -> str:
    """The cells for p50, p95 and the maximum."""
    return " | ".join(f"{sorted(times)[math.ceil(share * len(times)) - 1]:.2f} s" for share in (0.5, 0.95, 1))


def deploy(value: int) -> float:
    """Deploys all services, with this value in the environment of the first. Returns the elapsed time."""
    module = json.dumps(str(Path("examples/hello/hello.wasm").resolve()))
    lines = ['project = "bench"']
    for index in range(services):
        lines += ["[[service]]", f'name = "s{index}"', f"module = {module}", f"replicas = {REPLICAS}"]
        lines += [f'domain = "s{index}.bench.test"', 'routes = ["/*"]', f'env.VALUE = "{0 if index else value}"']
    PROJECT_FILE.write_text("\n".join(lines) + "\n")

    start = time.monotonic()
    result = subprocess.run([orca, "deploy", "--yes", "--file", PROJECT_FILE], text=True, capture_output=True)
    if result.returncode != 0:
        raise RuntimeError(f"the deploy failed:\n{result.stdout}{result.stderr}")
    return time.monotonic() - start


def assert_served(node: dict[str, object]) -> None:
    """Requests every service from the proxy of this node."""
    # An agent has no control address, so this is the address of the test machine.
    address = f"10.77.{int(os.environ.get('ORCA_BED_SLOT', 0))}.{10 + int(number(node))}"
    for index in range(services):
        connection = http.client.HTTPConnection(address, timeout=DEADLINE_SECONDS)
        connection.request("GET", "/", headers={"Host": f"s{index}.bench.test"})
        if (status := connection.getresponse().status) != 200:
            raise RuntimeError(f"s{index} responded with {status}")
        connection.close()


def changes() -> None:
    times = [deploy(value + 1) for value in range(rounds)]
    print(f"\n| deploy, {rounds} rounds | p50 | p95 | maximum |\n|---|---|---|---|")
    print(f"| one changed service among {services} | {percentiles(times)} |")


def node_failure() -> None:
    """Cuts off the node with the most replicas, other than the leader."""
    leader = stable_cluster()[0]

    def ready_replicas() -> Counter[str]:
        status = json.loads(output(orca, "status", "--json", env=client([leader])))
        replicas = (replica for service in status["services"] for replica in service["replicas"])
        return Counter(replica["node_name"] for replica in replicas if replica["phase"] == "ready" and not replica["leaving"])

    name, lost = next(entry for entry in ready_replicas().most_common() if entry[0] != leader["name"])
    start = time.monotonic()
    bed("cut", number({"name": name}))
    while sum(count for node, count in ready_replicas().items() if node != name) < services * REPLICAS:
        if time.monotonic() - start > DEADLINE_SECONDS:
            raise RuntimeError(f"the replicas of {name} were not replaced within {DEADLINE_SECONDS} s")
        time.sleep(0.2)
    elapsed = time.monotonic() - start
    print("\n| another node cut off, once | time | of which until it is declared dead |\n|---|---|---|")
    print(f"| until its {lost} replicas are ready on other nodes | {elapsed:.1f} s | 5.5 s by design |")
    assert_served(leader)


def run_part(measure: Callable[[], None]) -> bool:
    """Returns whether it succeeded. The next part starts without partitions in either case."""
    try:
        measure()
        return True
    except Exception:
        traceback.print_exc()
        return False
    finally:
        bed("heal")


token = output(orca, "--quiet", "token", "create", "bench", "--role", "admin").strip()
parts = []
if services:
    print(f"\nThe first deploy of {services} services with {REPLICAS} replicas each took {deploy(0):.1f} s.")
    parts.append(lambda: assert_served(stable_cluster()[2]))
if part in ("all", "idle"):
    parts.append(idle)
if part in ("all", "deploy") and services:
    parts.append(changes)
if part in ("all", "failover"):
    parts += [node_failure, failover] if services else [failover]
sys.exit(not all([run_part(measure) for measure in parts]))
PYTHON
