"""The latency of a client while another address floods the same exposed port with SYN packets.

The sender of the flood uses the same cores as the client and the container. To show its own effect on the latency, it
also sends the flood to another MAC address, which the node discards before any lookup.
"""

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
QUIET, FLOODED, IGNORED = "no flood", "flood", "flood to another MAC address"
OTHER_MAC = "02:00:00:00:00:01"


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
    client_mac = client.mac("node")
    syns = [frames.syn(source_port, EXPOSED_PORT) for source_port in range(2_000, 10_000)]
    packets = {
        name: [frames.frame(mac, client_mac, FLOOD_SOURCE, NODE, frames.TCP, syn) for syn in syns]
        for name, mac in ((FLOODED, node.mac("public")), (IGNORED, OTHER_MAC))
    }
    totals = {name: [0, 0] for name in (QUIET, FLOODED, IGNORED)}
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

    def flooded(name: str) -> float:
        before, seconds = received(), schedule.seconds + 2 * MARGIN_SECONDS
        with ThreadPoolExecutor(1) as executor:
            flood = executor.submit(send_flood, client, packets[name], seconds)
            time.sleep(MARGIN_SECONDS)
            p99 = requests(name)
        sent, passed = flood.result(), received() - before
        require(passed < sent / 2, f"{passed} packets reached a TCP stack during a flood of {sent}")
        if name == FLOODED:
            rates.append(sent / seconds)
        return p99

    variants = {name: partial(flooded, name) for name in packets}
    results = interleave(schedule, {**variants, QUIET: partial(requests, QUIET)}, QUIET)
    report("p99 of a connection with one request, µs", results, [QUIET, IGNORED])
    count, failures = totals[FLOODED]
    print(f"\n{count - failures} of {count} requests were served during {summary(rates, ',.0f')} SYN/s.", flush=True)
    failed = {name: failures for name, (_, failures) in totals.items() if failures}
    require(not failed, f"requests failed: {failed}")
