#!/usr/bin/env python3
"""Compares Orca with 5,000 attached domains and Caddy with as many certificates, and prints a Markdown table.

Orca orders its certificates from pebble, on one server and two agents. Caddy loads certificates of the same kind from
files. Requires root, Docker, `pebble`, `openssl`, and the images of `cargo xtask images`. All traffic stays between
three test machines and this host. The exit code is 1 if the run fails or misses a goal.

environment:
  XTASK          an existing build of `xtask`; the default is `cargo xtask`
  ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
"""

import argparse
import http.client
import json
import os
import random
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from source import BASE, DIRECTORY, NODES, SLOT, Cluster, Failure, read, require, run, start_benchmark

HOST = f"10.77.{SLOT}.1"
WORK = DIRECTORY / "domains"
FEW, SAMPLES, HANDSHAKES, RESTARTS = 50, 11, 2000, 5
# Caddy runs in the network namespace of n3, so that its packets take the same path as those of Orca.
CADDY = (f"10.77.{SLOT}.13", 8443)
ACTIVE_SECONDS_MAX, BYTES_RATIO_MAX, RATIO_MAX = 2, 1.1, 0.5
TICKS = os.sysconf("SC_CLK_TCK")

SERVICE = f"""[[service]]
name = "web"
image = "{BASE}"
command = ["httpd", "-f"]
port = 80
init = true
domain = "app.bench.test"
"""


@dataclass
class Server:
    """A process that serves the certificates."""

    address: tuple[str, int]
    context: ssl.SSLContext
    process: Callable[[], Path]
    stop: Callable[[], object]
    start: Callable[[], object]

    def __post_init__(self) -> None:
        # The system's configuration may prefer a slower curve than browsers do.
        self.context.set_ecdh_curve("X25519")

    def serves(self, host: str) -> bool:
        """Whether a full handshake yields a trusted certificate."""
        try:
            with socket.create_connection(self.address, timeout=30) as connection:
                self.context.wrap_socket(connection, server_hostname=host).close()
        except OSError:
            return False
        return True

    def restart(self, count: int) -> float:
        """The seconds from the start of the process until it serves the last host."""
        self.stop()
        with ThreadPoolExecutor() as executor:
            executor.submit(self.start)
            wait_until("a restart", lambda: self.serves(name(count - 1)))
            served_at = time.clock_gettime(time.CLOCK_BOOTTIME)
        return served_at - self.statistic(22) / TICKS

    def use_all(self, count: int) -> None:
        require(all(map(self.serves, map(name, range(count)))), "a host is not served")

    def statistic(self, field: int) -> int:
        return int(read(self.process() / "stat").rpartition(")")[2].split()[field - 3])

    def memory(self) -> int:
        status = read(self.process() / "status")
        return int(status.partition("RssAnon:")[2].split()[0]) * 1024

    def handshake_seconds(self, count: int) -> float:
        before = self.statistic(14) + self.statistic(15)
        hosts = random.Random(1).choices(range(count), k=HANDSHAKES)
        require(all(map(self.serves, map(name, hosts))), "a handshake failed")
        return (self.statistic(14) + self.statistic(15) - before) / TICKS / HANDSHAKES


def name(number: int) -> str:
    return f"shop.customer-{number:05}.test"


def wait_until(subject: str, is_done: Callable[[], bool], seconds: float = 60, interval: float = 0.005) -> None:
    deadline = time.monotonic() + seconds
    while not is_done():
        require(time.monotonic() < deadline, f"timed out waiting for {subject}")
        time.sleep(interval)


def spawn(cleanup: ExitStack, *command: str | Path, **variables: str) -> subprocess.Popen[bytes]:
    log = cleanup.enter_context((WORK / f"{Path(command[0]).name}.log").open("a"))
    process = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def certify(stem: str, subject: str, *options: str, issuer: str | None = None, key: str = "ec") -> None:
    """Creates `STEM.crt` and `STEM.key`."""
    algorithm = ("ec", "-pkeyopt", "ec_paramgen_curve:P-256") if key == "ec" else (key,)
    signer = ("-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key") if issuer else ()
    files = ("-keyout", f"{stem}.key", "-out", f"{stem}.crt")
    command = ("openssl", "req", "-x509", "-nodes", "-newkey", *algorithm, "-subj", f"/CN={subject}", *signer, *files)
    subprocess.run((*command, *options), cwd=WORK, check=True, capture_output=True)


def certify_leaf(stem: str, alternative_name: str, issuer: str) -> None:
    extensions = ("-addext", f"subjectAltName={alternative_name}", "-addext", "basicConstraints=critical,CA:FALSE")
    certify(stem, stem, *extensions, issuer=issuer)


def start_ca(cluster: Cluster, cleanup: ExitStack) -> ssl.SSLContext:
    """Starts pebble and a name server that resolves every name to n1. Returns a client that trusts pebble."""
    certify_leaf("pebble", f"IP:{HOST}", "root")
    settings = {"listenAddress": f"{HOST}:14000", "managementListenAddress": f"{HOST}:15000"}
    files = {"certificate": str(WORK / "pebble.crt"), "privateKey": str(WORK / "pebble.key")}
    (WORK / "pebble.json").write_text(json.dumps({"pebble": settings | files | {"httpPort": 80, "tlsPort": 443}}))

    unused = ("-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=")
    addresses = (f"-dns01={HOST}:53", f"-management={HOST}:8055", f"-defaultIPv4=10.77.{SLOT}.11")
    spawn(cleanup, "pebble-challtestsrv", *unused, *addresses)
    options = ("-config", WORK / "pebble.json", "-dnsserver", f"{HOST}:53")
    spawn(cleanup, "pebble", *options, PEBBLE_VA_NOSLEEP="1", PEBBLE_WFE_NONCEREJECT="0")

    (DIRECTORY / "shared/root.crt").write_text((WORK / "root.crt").read_text())
    cluster.shell(1, f"""echo 'nameserver {HOST}' > /etc/resolv.conf
        mkdir -p /etc/systemd/system/orca.service.d && cd /etc/systemd/system/orca.service.d
        printf '[Service]\\nEnvironment=ORCA_ACME_ROOT=/srv/shared/root.crt\\n' > pebble.conf
        systemctl daemon-reload && systemctl restart orca""")

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, 15000)) == 0

    wait_until("pebble", is_listening, seconds=20)
    connection = http.client.HTTPSConnection(HOST, 15000, context=ssl.create_default_context(cafile=WORK / "root.crt"))
    connection.request("GET", "/roots/0")
    return ssl.create_default_context(cadata=connection.getresponse().read().decode())


def orca_node(cluster: Cluster, node: int, context: ssl.SSLContext) -> Server:
    return Server(
        (f"10.77.{SLOT}.{10 + node}", 443),
        context,
        lambda: cluster.process(node),
        lambda: cluster.shell(node, "systemctl stop orca"),
        lambda: cluster.shell(node, "systemctl start orca"),
    )


def attach(cluster: Cluster, numbers: range) -> None:
    def is_active() -> bool:
        domains = json.loads(run(cluster.binary, "domain", "ls", "--json"))["domains"]
        return all(domain["state"] == "active" for domain in domains)

    run(cluster.binary, "domain", "add", "bench/web", *map(name, numbers))
    wait_until("the certificates", is_active, seconds=60 + len(numbers), interval=1 + len(numbers) / 1000)


def add_more(cluster: Cluster, nodes: list[Server], first: int) -> tuple[float, float]:
    """Adds single domains. Returns the longest time until all nodes serve one, and the median of n3's bytes."""
    seconds, received = [], []
    for host in map(name, range(first, first + SAMPLES)):
        start = time.monotonic()
        run(cluster.binary, "domain", "add", "bench/web", host)
        wait_until(host, lambda: all(node.serves(host) for node in nodes), interval=0.02)
        seconds.append(time.monotonic() - start)

    for host in map(name, range(first + SAMPLES, first + 2 * SAMPLES)):
        counters = cluster.process(3) / "net/dev"
        before = int(read(counters).partition("eth0:")[2].split()[0])
        run(cluster.binary, "domain", "add", "bench/web", host)
        wait_until(host, lambda: nodes[1].serves(host), interval=0.02)
        received.append(int(read(counters).partition("eth0:")[2].split()[0]) - before)
    return max(seconds), median(received)


def start_caddy(caddy: Path, count: int, cleanup: ExitStack) -> Server:
    """Returns a stopped server with the first `count` hosts."""
    files = [{"certificate": str(WORK / f"{name(n)}.crt"), "key": str(WORK / f"{name(n)}.key")} for n in range(count)]
    server = {
        "listen": [f"{CADDY[0]}:{CADDY[1]}"],
        "tls_connection_policies": [{}],
        "automatic_https": {"disable": True},
        "routes": [{"handle": [{"handler": "static_response"}]}],
    }
    tls = {"certificates": {"load_files": files}, "disable_ocsp_stapling": True}
    apps = {"tls": tls, "http": {"servers": {"a": server}}}
    (WORK / "caddy.json").write_text(json.dumps({"admin": {"disabled": True}, "apps": apps}))
    processes: list[subprocess.Popen[bytes]] = []

    def start() -> None:
        directories = {"XDG_DATA_HOME": str(WORK), "XDG_CONFIG_HOME": str(WORK)}
        namespace = ("nsenter", f"--net=/run/netns/orca{SLOT}n3")
        processes.append(spawn(cleanup, *namespace, caddy, "run", "--config", WORK / "caddy.json", **directories))

    def stop() -> None:
        for process in processes:
            process.kill()
            process.wait()

    context = ssl.create_default_context(cafile=WORK / "root.crt")
    return Server(CADDY, context, lambda: Path("/proc", str(processes[-1].pid)), stop, start)


def create_caddy_certificate(number: int) -> None:
    """As from pebble, the key is on P-256, and the chain has one RSA intermediate."""
    certify_leaf(name(number), f"DNS:{name(number)}", "intermediate")
    with (WORK / f"{name(number)}.crt").open("a") as chain:
        chain.write((WORK / "intermediate.crt").read_text())


def measure_server(server: Server, count: int, memory_with_few: int) -> tuple[float, float, float]:
    """The KiB for each certificate, the microseconds of a handshake, and the seconds of a restart."""
    restart = median(server.restart(count) for _ in range(RESTARTS))
    server.use_all(count)
    handshake = server.handshake_seconds(count)
    return (server.memory() - memory_with_few) / (count - FEW) / 1024, handshake * 1e6, restart


def memory_with_few(server: Server) -> int:
    server.restart(FEW)
    server.use_all(FEW)
    server.handshake_seconds(FEW)
    return server.memory()


def measure(cluster: Cluster, caddy: Path, count: int, cleanup: ExitStack) -> bool:
    WORK.mkdir()
    certify("root", "root", key="rsa:2048")
    certify("intermediate", "intermediate", issuer="root", key="rsa:2048")
    context = start_ca(cluster, cleanup)
    nodes = [orca_node(cluster, node, context) for node in NODES]

    (WORK / "bench").mkdir()
    (WORK / "bench/service.toml").write_text(SERVICE)
    settings = f'[cluster]\nacme_email = "ops@bench.test"\nacme_directory = "https://{HOST}:14000/dir"\n'
    (WORK / "cluster.toml").write_text(settings)
    run(cluster.binary, "deploy", "--yes", "--file", WORK / "cluster.toml")
    run(cluster.binary, "deploy", "--yes", "--file", WORK / "bench")

    attach(cluster, range(FEW))
    baselines = [memory_with_few(node) for node in nodes[:2]]
    _, few_bytes = add_more(cluster, nodes, FEW)
    start = time.monotonic()
    attach(cluster, range(FEW + 2 * SAMPLES, count))
    print(f"Orca obtained {count} certificates in {time.monotonic() - start:.0f} s.", flush=True)
    seconds, many_bytes = add_more(cluster, nodes, count)
    server, agent = (measure_server(node, count, baseline) for node, baseline in zip(nodes, baselines))

    with ThreadPoolExecutor() as executor:
        list(executor.map(create_caddy_certificate, range(count)))
    small = start_caddy(caddy, FEW, cleanup)
    baseline = memory_with_few(small)
    small.stop()
    peer = measure_server(start_caddy(caddy, count, cleanup), count, baseline)

    print(f"Every node served a new domain within {seconds:.2f} s (goal: {ACTIVE_SECONDS_MAX} s).")
    print(f"An agent received {many_bytes} bytes for one, and {few_bytes} with {FEW} domains.\n")
    print("| Measurement | Caddy | Orca's server | Ratio | Orca's agent | Ratio |\n|---|---|---|---|---|---|")
    rows = ("KiB for each certificate", "CPU time of a handshake (µs)", "Seconds until served after a restart")
    for row, theirs, *ours in zip(rows, peer, server, agent):
        print(f"| {row} | {theirs:.2f} |" + "".join(f" {value:.2f} | {value / theirs:.2f} |" for value in ours))

    ratios = [value / theirs for ours in (server, agent) for value, theirs in zip(ours, peer)]
    return seconds <= ACTIVE_SECONDS_MAX and many_bytes <= few_bytes * BYTES_RATIO_MAX and max(ratios) <= RATIO_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("orca", metavar="ORCA", type=Path, help="the binary to measure")
    parser.add_argument("caddy", metavar="CADDY", type=Path, help="the binary of Caddy")
    parser.add_argument("--domains", type=int, default=5000, help="(default: 5000)")
    arguments = parser.parse_args()
    if arguments.domains <= FEW + 2 * SAMPLES:
        parser.error(f"--domains must exceed {FEW + 2 * SAMPLES}")

    start_benchmark(arguments.orca)
    with ExitStack() as cleanup:
        cluster = Cluster(arguments.orca.resolve(), cleanup)
        meets_goals = measure(cluster, arguments.caddy.resolve(), arguments.domains, cleanup)
    return 0 if meets_goals else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"FAILED: {error}")
