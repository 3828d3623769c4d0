"""Traffic from a container on n1 to containers on other nodes.

The baselines use additional veth devices in the containers that Orca started, so all paths connect the same processes.
"""

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial

from host import Failure, Namespace, require, wait_until
from image import POSTGRES_USER
from machines import PORT, SERVE, Cluster, Container, Machine, service
from rounds import Schedule, interleave, report

PROJECT = "between"
VXLAN, MESH = "Orca, VXLAN", "Orca, QUIC fallback"
ROUTED, BRIDGED, SEPARATE = "direct routing", "bridged VXLAN", "bridged VXLAN in a namespace"
TUNNEL = "orca-tunnel"
OVERLAY_MTU = 1450
# The last octet of each container in the baseline networks.
HOSTS = {"client": 2, "echo": 3, "postgres": 4, "redis": 5}
POSTGRES = (
    "initdb --no-sync --auth trust /tmp/data && echo host all all all trust >>/tmp/data/pg_hba.conf"
    " && exec postgres -D /tmp/data -h 0.0.0.0 -k /tmp -c fsync=off -c autovacuum=off"
)
PGBENCH = ["pgbench", "--username=postgres", "postgres"]
REDIS = ["redis-server", "--protected-mode", "no", "--save", ""]


@dataclass(frozen=True)
class Route:
    """One way to reach the servers."""

    # The host name or address of a service.
    host: Callable[[str], str]
    # A packet counter that grows by at least one per request on this route.
    counter: Callable[[], int]


@dataclass(frozen=True)
class Topology:
    client: Container
    routes: dict[str, Route]

    def measure(self, name: str, load: Callable[[Route], tuple[float, float]]) -> float:
        """Runs a load, which returns its number of requests and its result. Only one route may carry the requests."""
        before = {other: route.counter() for other, route in self.routes.items()}
        requests, result = load(self.routes[name])
        for other, route in self.routes.items():
            packets = route.counter() - before[other]
            is_expected = packets >= 0.9 * requests if other == name else packets < 0.5 * requests
            require(is_expected, f"{requests:.0f} requests for `{name}` sent {packets} packets through `{other}`")
        return result

    def compare(
        self, schedule: Schedule, names: list[str], load: Callable[[Route], tuple[float, float]], control: str
    ) -> dict[str, list[float]]:
        return interleave(schedule, {name: partial(self.measure, name, load) for name in names}, control)


def docker_bridge(machine: Machine, name: str, subnet: str, gateway: str, mtu: int) -> None:
    """Creates a bridge with Docker's firewall rules, without masquerading, that accepts routed traffic."""
    options = [f"bridge.name={name}", "bridge.enable_ip_masquerade=false", f"driver.mtu={mtu}"]
    options.append("bridge.gateway_mode_ipv4=nat-unprotected")
    flags = [f"--opt=com.docker.network.{option}" for option in options]
    machine.run("docker", "network", "create", f"--subnet={subnet}", f"--gateway={gateway}", *flags, name)
    # Docker before version 28 ignores the gateway mode.
    machine.run("iptables", "--insert", "DOCKER-USER", "--out-interface", name, "--jump", "ACCEPT")


def add_baselines(cluster: Cluster, machine: Machine, peer: Machine, side: int) -> None:
    node = machine.network
    vxlan = f"mtu {OVERLAY_MTU} type vxlan dstport 4789 local {machine.address} remote {peer.address}"

    docker_bridge(machine, "routed", f"10.78.{side}.0/24", f"10.78.{side}.1", 1500)
    node.ip(f"route add 10.78.{3 - side}.0/24 via {peer.address}")

    docker_bridge(machine, "bridged", "10.79.0.0/16", f"10.79.{side}.1", OVERLAY_MTU)
    node.ip(f"link add vxlan1 {vxlan} id 1", "link set vxlan1 master bridged up")

    # The layout of Docker Swarm: bridged packets pass none of the host's firewall rules.
    overlay = Namespace.create(f"overlay{side}", cluster.cleanup)
    node.ip(f"link add vxlan2 {vxlan} id 2", f"link set vxlan2 netns {overlay.path}")
    overlay.ip("link add separate up type bridge", "link set vxlan2 master separate up")

    for name, container in machine.containers(PROJECT).items():
        for owner, bridge, address, mtu in (
            (node, "routed", f"10.78.{side}.{HOSTS[name]}/24", 1500),
            (node, "bridged", f"10.79.{side}.{HOSTS[name]}/16", OVERLAY_MTU),
            (overlay, "separate", f"10.80.{side}.{HOSTS[name]}/16", OVERLAY_MTU),
        ):
            owner.connect(f"{bridge}{HOSTS[name]}", container.network, bridge, mtu)
            owner.ip(f"link set {bridge}{HOSTS[name]} master {bridge}")
            container.network.ip(f"address add {address} dev {bridge}")
        container.network.ip(f"route add 10.78.0.0/16 via 10.78.{side}.1")


@cache
def topology(cluster: Cluster) -> Topology:
    n1, n2, n3 = cluster.n1, cluster.n2, cluster.n3
    # On one core, a round trip would need no wake-up of another, unlike a round trip between two machines.
    echo = ["taskset", "--cpu-list", "1", *SERVE]
    cluster.deploy(PROJECT, [
        service("client", "n1", SERVE),
        service("echo", "n2", echo),
        service("echomesh", "n3", echo),
        service("postgres", "n2", ["sh", "-c", POSTGRES], 5432, f'user = "{POSTGRES_USER}"\ntmpfs = ["/tmp"]'),
        service("redis", "n2", REDIS, 6379),
    ])
    add_baselines(cluster, n1, n2, 1)
    add_baselines(cluster, n2, n1, 2)
    client = n1.containers(PROJECT)["client"]

    def baseline(network: str, device: str) -> Route:
        return Route(lambda name: f"{network}.2.{HOSTS[name]}", partial(client.network.packets_sent, device))

    return Topology(client, {
        ROUTED: baseline("10.78", "routed"),
        BRIDGED: baseline("10.79", "bridged"),
        SEPARATE: baseline("10.80", "separate"),
        VXLAN: Route(lambda name: name, partial(n1.network.packets_sent, TUNNEL)),
        MESH: Route(lambda name: f"{name}mesh", partial(n3.network.counter, "Udp", "InDatagrams")),
    })


def require_paths(cluster: Cluster) -> None:
    cluster.require_paths(cluster.n1, "peers", {"n2": "vxlan", "n3": "mesh"})
    cluster.require_paths(cluster.n2, "peers", {"n1": "vxlan"})


def without_forwarder(
    cluster: Cluster, load: Callable[[Route], tuple[float, float]], route: Route
) -> tuple[float, float]:
    """Checks that Orca's forwarder, which can also use the tunnel, does not carry the requests."""
    before = cluster.n1.network.counter("Tcp", "InSegs")
    requests, result = load(route)
    segments = cluster.n1.network.counter("Tcp", "InSegs") - before
    is_mesh = route is topology(cluster).routes[MESH]
    require(is_mesh or segments < 0.5 * requests, f"Orca's process received {segments} segments of {requests} requests")
    return requests, result


def round_trips(cluster: Cluster, schedule: Schedule) -> None:
    network = topology(cluster)
    require_paths(cluster)

    def load(route: Route) -> tuple[float, float]:
        command = ["tcp_load", "round-trips", f"{route.host('echo')}:{PORT}", str(schedule.seconds)]
        result = json.loads(network.client.run("taskset", "--cpu-list", "0", *command))
        return result["count"], result["cpu_seconds"] / result["count"] * 1e6

    results = network.compare(schedule, [VXLAN, MESH, ROUTED], partial(without_forwarder, cluster, load), ROUTED)
    report("CPU time per round trip, µs", results, [ROUTED], ".1f")


def number(pattern: str, text: str) -> float:
    if match := re.search(pattern, text, re.MULTILINE):
        return float(match[1])
    raise Failure(f"unexpected output: {text}")


def databases(cluster: Cluster, schedule: Schedule) -> None:
    network = topology(cluster)
    require_paths(cluster)
    client = network.client
    wait_until(lambda: client.run(*PGBENCH, "--initialize", "--host=postgres"))

    def pgbench(route: Route) -> tuple[float, float]:
        options = ["--select-only", "--protocol=prepared", "--no-vacuum", "--client=8", f"--time={schedule.seconds}"]
        output = client.run(*PGBENCH, *options, f"--host={route.host('postgres')}")
        return number(r"actually processed: (\d+)", output), number(r"^tps = ([\d.]+)", output)

    def redis_benchmark(route: Route, requests: int) -> tuple[float, float]:
        options = ["-t", "get", "-c", "50", "-n", str(requests), "--csv"]
        output = client.run("redis-benchmark", *options, "-h", route.host("redis"))
        return requests, number(r'^"GET","([\d.]+)"', output)

    # redis-benchmark has no time limit, so a trial run determines the number of requests.
    client.run("redis-benchmark", "-t", "set", "-n", "1000", "-h", "redis")
    requests = int(redis_benchmark(network.routes[BRIDGED], 20_000)[1] * schedule.seconds)
    for title, load in (
        ("pgbench, transactions/s", pgbench),
        ("redis-benchmark, requests/s", lambda route: redis_benchmark(route, requests)),
    ):
        names = [VXLAN, BRIDGED, SEPARATE]
        results = network.compare(schedule, names, partial(without_forwarder, cluster, load), BRIDGED)
        report(title, results, [BRIDGED, SEPARATE])
