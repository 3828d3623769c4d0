"""The latency of a client while another address floods the same exposed port with SYN packets."""

import json
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import frames
from exposed_ports import NODE, client_namespace, require_kernel_path
from host import Namespace, require
from machines import PORT, SERVE, TCP_LOAD, Cluster, service
from rounds import Schedule, interleave, report, summary

PROJECT = "flood"
EXPOSED_PORT = 8900
FLOOD_SOURCE = "10.81.0.3"
# Connections per second and client address.
LIMIT, CLIENT_RATE, FLOOD_RATE = 1_000, 800, 100_000
# The flood starts before the client, so that its initial allowance is used up, and ends after it.
MARGIN_SECONDS = 0.2
QUIET, FLOODED = "no flood", "flood"


def send_flood(client: Namespace, packets: list[bytes], seconds: float) -> int:
    with client.entered(), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
        sender.bind(("node", 0))
        return frames.send(sender.fileno(), packets, seconds, FLOOD_RATE)[0]


def run(cluster: Cluster, schedule: Schedule) -> None:
    client, node = client_namespace(cluster), cluster.n1.network
    # The client's kernel resets the connections that the limit admits.
    client.ip(f"address add {FLOOD_SOURCE}/24 dev node")
    settings = f'expose = ["{EXPOSED_PORT}:{PORT}/tcp"]\nrate_limit = {{ connections_per_second = {LIMIT} }}'
    cluster.deploy(PROJECT, [service("target", "n1", SERVE, more=settings)])
    require_kernel_path(cluster, [EXPOSED_PORT])
    container = cluster.n1.containers(PROJECT)["target"].network
    macs = node.mac("public"), client.mac("node")
    syns = [frames.syn(source_port, EXPOSED_PORT) for source_port in range(2_000, 10_000)]
    packets = [frames.frame(*macs, FLOOD_SOURCE, NODE, frames.TCP, syn) for syn in syns]
    totals = {QUIET: [0, 0], FLOODED: [0, 0]}
    rates: list[float] = []

    def requests(name: str) -> float:
        target = f"{NODE}:{EXPOSED_PORT}"
        output = client.run(TCP_LOAD, "paced", target, str(schedule.seconds), str(CLIENT_RATE))
        result = json.loads(output)
        totals[name][0] += result["count"]
        totals[name][1] += result["failures"]
        return float(result["p99_seconds"] * 1e6)

    def received() -> int:
        return node.counter("Tcp", "InSegs") + container.counter("Tcp", "InSegs")

    def flooded() -> float:
        before, seconds = received(), schedule.seconds + 2 * MARGIN_SECONDS
        with ThreadPoolExecutor(1) as executor:
            flood = executor.submit(send_flood, client, packets, seconds)
            time.sleep(MARGIN_SECONDS)
            p99 = requests(FLOODED)
        sent, passed = flood.result(), received() - before
        require(passed < sent / 2, f"{passed} packets reached a TCP stack during a flood of {sent}")
        rates.append(sent / seconds)
        return p99

    results = interleave(schedule, {FLOODED: flooded, QUIET: partial(requests, QUIET)}, QUIET)
    report("p99 of a connection with one request, µs", results, [QUIET])
    count, failures = totals[FLOODED]
    print(f"\n{count - failures} of {count} requests were served during {summary(rates, ',.0f')} SYN/s.", flush=True)
    require(failures + totals[QUIET][1] == 0, f"{failures} requests failed with the flood, {totals[QUIET][1]} without")
