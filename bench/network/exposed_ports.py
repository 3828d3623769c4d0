"""Connections from a client to the exposed ports of containers on n1, compared with DNAT and with plain routing.

DNAT runs in a namespace of its own, without Docker's rules or Orca's programs. It reaches the same containers through
a bridge and a second veth device in each. Plain routing is the upper bound for a path through the host's IP stack: its
namespace has no netfilter hook and no bridge, and clients connect to the address of a third veth device.
"""

import json
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import cache, partial
from typing import ContextManager

from host import Namespace, require, wait_until
from machines import PORT, SERVE, TCP_LOAD, Cluster, Container, service
from rounds import Schedule, interleave, report

PROJECT = "ports"
FIRST_PORT = 9000
ORCA, ROUTING, NFTABLES, IPTABLES = "Orca", "plain routing", "nftables DNAT", "iptables DNAT"
# The addresses of n1, the two routers and the client on their links.
NODE, CLIENT = "10.81.0.1", "10.81.0.2"
ROUTER, ROUTER_CLIENT = "10.82.0.1", "10.82.0.2"
PLAIN_ROUTER, PLAIN_CLIENT = "10.84.0.1", "10.84.0.2"
BRIDGE_NETWORK, ROUTED_NETWORK = "10.83.0", "10.85.0"
# For up to 15 s after a port is exposed, the programs look for a socket of the host for each segment.
SETTLE_SECONDS = 16


@cache
def client_namespace(cluster: Cluster) -> Namespace:
    """A client on a direct link to n1. Orca serves exposed ports on devices that have a default route."""
    client, node = Namespace.create("client", cluster.cleanup), cluster.n1.network
    node.connect("public", client, "node")
    node.ip(f"address add {NODE}/24 dev public", f"route add default via {CLIENT} metric 1000")
    client.ip(f"address add {CLIENT}/24 dev node")
    client.sysctl("ipv4/ip_local_port_range", "10000 65000")
    return client


def require_kernel_path(cluster: Cluster, ports: Iterable[int]) -> None:
    def check() -> None:
        hooks = cluster.dataplane()["n1"].get("hooks", [])
        require(any(hook["device"] == "public" for hook in hooks), f"n1 has no hook on the client's link: {hooks}")

    cluster.require_paths(cluster.n1, "ports", {f"{port}/tcp": "kernel" for port in ports})
    wait_until(check)
    time.sleep(SETTLE_SECONDS)


def limit_tracking(network: Namespace) -> None:
    """Closed connections of earlier rounds would otherwise fill the connection tracking table of the kernel."""
    network.sysctl("netfilter/nf_conntrack_tcp_timeout_time_wait", 1)


class PlainRouter:
    def __init__(self, cluster: Cluster, client: Namespace) -> None:
        self.network = Namespace.create("plain", cluster.cleanup)
        self.targets: list[str] = []
        self.network.connect("public", client, "plain")
        self.network.ip(f"address add {PLAIN_ROUTER}/24 dev public")
        client.ip(f"address add {PLAIN_CLIENT}/24 dev plain", f"route add {ROUTED_NETWORK}.0/24 via {PLAIN_ROUTER}")
        self.network.sysctl("ipv4/ip_forward", 1)

    def add(self, port: int, container: Container) -> None:
        address, gateway = f"{ROUTED_NETWORK}.{port - FIRST_PORT + 2}", f"{ROUTED_NETWORK}.1"
        self.targets.append(f"{address}:{PORT}")
        self.network.connect(f"veth{port}", container.network, "plain")
        self.network.ip(f"address add {gateway} peer {address} dev veth{port}")
        container.network.ip(f"address add {address} peer {gateway} dev plain")
        container.network.ip(f"route add {PLAIN_CLIENT} via {gateway}")


class Router:
    """Only one of the two rule sets exists at a time."""

    def __init__(self, cluster: Cluster, client: Namespace) -> None:
        self.network = Namespace.create("router", cluster.cleanup)
        self.targets: dict[int, str] = {}
        self.network.connect("public", client, "router")
        self.network.ip(f"address add {ROUTER}/24 dev public")
        self.network.ip("link add containers up type bridge", f"address add {BRIDGE_NETWORK}.1/24 dev containers")
        client.ip(f"address add {ROUTER_CLIENT}/24 dev router")
        self.network.sysctl("ipv4/ip_forward", 1)

    def add(self, port: int, container: Container) -> None:
        self.targets[port] = address = f"{BRIDGE_NETWORK}.{port - FIRST_PORT + 2}"
        self.network.connect(f"veth{port}", container.network, "dnat")
        self.network.ip(f"link set veth{port} master containers")
        container.network.ip(f"address add {address}/24 dev dnat", f"route add {ROUTER_CLIENT} via {BRIDGE_NETWORK}.1")
        # Docker's DNS rules enable connection tracking in each container.
        limit_tracking(container.network)

    @contextmanager
    def nftables(self) -> Iterator[None]:
        targets = ", ".join(f"{port} : {address} . {PORT}" for port, address in self.targets.items())
        chain = f"type nat hook prerouting priority dstnat; dnat ip addr . port to tcp dport map {{ {targets} }};"
        self.network.nft(f"table ip bench {{ chain ports {{ {chain} }}; }}")
        limit_tracking(self.network)
        try:
            yield
        finally:
            self.network.nft("flush ruleset")

    @contextmanager
    def iptables(self) -> Iterator[None]:
        rule = "-A PREROUTING -p tcp --dport {} -j DNAT --to-destination {}:{}\n"
        rules = "".join(rule.format(port, address, PORT) for port, address in self.targets.items())
        self.network.run("iptables-restore", stdin=f"*nat\n{rules}COMMIT\n")
        limit_tracking(self.network)
        try:
            yield
        finally:
            self.network.run("iptables", "--table", "nat", "--flush")
            self.network.nft("flush ruleset")


def run(cluster: Cluster, schedule: Schedule) -> None:
    client = client_namespace(cluster)
    router, plain_router = Router(cluster, client), PlainRouter(cluster, client)

    def measure(targets: Sequence[str], rules: Callable[[], ContextManager[None]], mode: str) -> float:
        before = cluster.n1.network.counter("Tcp", "InSegs"), client.packets_sent("node")
        with rules():
            result = json.loads(client.run(TCP_LOAD, mode, targets[0], str(schedule.seconds), *targets[1:]))
        segments = cluster.n1.network.counter("Tcp", "InSegs") - before[0]
        sent = client.packets_sent("node") - before[1]
        is_orca = targets[0].startswith(f"{NODE}:")
        require(not is_orca or segments < sent / 2, f"Orca's process received {segments} of {sent} packets")
        return float(result["count"] / result["seconds"])

    def compare(title: str, scale: float, mode: str) -> None:
        exposed, translated = ([f"{address}:{port}" for port in router.targets] for address in (NODE, ROUTER))
        variants = {
            ORCA: partial(measure, exposed, nullcontext, mode),
            ROUTING: partial(measure, plain_router.targets, nullcontext, mode),
            NFTABLES: partial(measure, translated, router.nftables, mode),
            IPTABLES: partial(measure, translated, router.iptables, mode),
        }
        results = interleave(schedule, variants, ROUTING)
        scaled = {name: [value * scale for value in values] for name, values in results.items()}
        report(title, scaled, [ROUTING, NFTABLES, IPTABLES])

    for count in schedule.service_counts:
        ports = range(FIRST_PORT, FIRST_PORT + count)
        expose = 'expose = ["{}:{}/tcp"]'
        cluster.deploy(PROJECT, [service(f"s{port}", "n1", SERVE, more=expose.format(port, PORT)) for port in ports])
        require_kernel_path(cluster, ports)
        containers = cluster.n1.containers(PROJECT)
        for port in ports[len(router.targets):]:
            router.add(port, containers[f"s{port}"])
            plain_router.add(port, containers[f"s{port}"])
        compare(f"Connections/s, services: {count}", 1, "connections")
        if count == 1:
            compare("Bulk transfer, MB/s", 1e-6, "bulk")
