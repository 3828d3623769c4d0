"""Packets per second and core that Orca's XDP program relays and drops on n3, compared with nftables.

Orca attaches no XDP program to a veth device, so a tap device replaces n3's eth0. The tap driver runs XDP on each
written frame before it allocates a socket buffer. nftables has a tap device with the same addresses in a namespace
without other rules. Nothing reads the taps during a measurement: the full transmit queue discards relayed frames.
"""

import ctypes
import fcntl
import os
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import ContextManager

import frames
from host import Namespace, libc, require
from machines import PORT, SERVE, Cluster, service
from rounds import Schedule, interleave, report, summary

PROJECT = "xdp"
TAP = "nic"
RELAYED_PORT, LIMITED_PORT = 8800, 8801
PACKETS_PER_SECOND = 2
CLIENT, CLIENT_MAC = "10.84.0.2", "02:00:00:00:00:01"
ORCA, NFTABLES, EMPTY = "Orca, XDP", "nftables", "empty XDP program"
QUEUE_LENGTH = 256
SOURCE_PORTS = range(40_000, 40_256)
# A 60-byte frame, the smallest on Ethernet.
PAYLOAD = bytes(18)
# From linux/if_tun.h.
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
# From linux/bpf.h.
PROG_LOAD, LINK_CREATE, PROG_TYPE_XDP, ATTACH_XDP, XDP_DROP = 5, 28, 6, 37, 1
MOVE_CONSTANT, EXIT = 0xB7, 0x95
BPF_SYSCALL = {"x86_64": 321, "aarch64": 280}


class Tap:
    def __init__(self, cluster: Cluster, network: Namespace, mac: str) -> None:
        self.network = network
        with network.entered():
            self.descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            cluster.cleanup.callback(os.close, self.descriptor)
            fcntl.ioctl(self.descriptor, TUNSETIFF, struct.pack("16sH22x", TAP.encode(), IFF_TAP | IFF_NO_PI))
            self.index = socket.if_nametoindex(TAP)
        network.run("tc", "qdisc", "add", "dev", TAP, "root", "noqueue")
        network.ip(f"link set {TAP} address {mac} txqueuelen {QUEUE_LENGTH} up")

    def transmitted(self) -> list[str]:
        """Empties the transmit queue, and returns the destination address of each UDP frame in it."""
        destinations: list[str] = []
        while True:
            try:
                frame = os.read(self.descriptor, 2048)
            except BlockingIOError:
                return destinations
            if frame[12:14] == b"\x08\x00" and frame[23] == frames.UDP:
                destinations.append(socket.inet_ntoa(frame[30:34]))


def drop_everything(cluster: Cluster, tap: Tap) -> None:
    """Attaches an XDP program that only returns XDP_DROP. It shows the cost of the generator and the tap driver."""
    def bpf(command: int, attributes: bytes) -> int:
        descriptor = int(libc.syscall(BPF_SYSCALL[os.uname().machine], command, attributes, len(attributes)))
        require(descriptor >= 0, f"bpf command {command} failed: {os.strerror(ctypes.get_errno())}")
        cluster.cleanup.callback(os.close, descriptor)
        return descriptor

    code = ctypes.create_string_buffer(struct.pack("<B3xiB7x", MOVE_CONSTANT, XDP_DROP, EXIT))
    licence = ctypes.create_string_buffer(b"MIT")
    program = bpf(PROG_LOAD, struct.pack("<IIQQ", PROG_TYPE_XDP, 2, ctypes.addressof(code), ctypes.addressof(licence)))
    with tap.network.entered():
        bpf(LINK_CREATE, struct.pack("<III", program, tap.index, ATTACH_XDP))


def replace_interface(cluster: Cluster, mac: str, gateway: str) -> Tap:
    """Moves n3's address to a tap device. tc passes the cluster's own traffic between that device and eth0."""
    node, address = cluster.n3.network, cluster.n3.address
    tap = Tap(cluster, node, mac)
    for device, direction, other in ((TAP, "egress", "eth0"), ("eth0", "ingress", TAP)):
        node.run("tc", "qdisc", "replace", "dev", device, "clsact")
        rule = f"filter add dev {device} {direction} u32 match u32 0 0 action mirred {direction} redirect dev {other}"
        node.run("tc", *rule.split())
    node.ip("address flush dev eth0", f"address add {address}/24 dev {TAP}", f"route replace default via {gateway}")
    return tap


def run(cluster: Cluster, schedule: Schedule) -> None:
    address, replica_node = cluster.n3.address, cluster.n2.address
    mac, gateway = cluster.n3.network.mac("eth0"), address.rpartition(".")[0] + ".1"
    orca = replace_interface(cluster, mac, gateway)
    cluster.configure('xdp = "on"')
    limit = f"rate_limit = {{ packets_per_second = {PACKETS_PER_SECOND} }}"
    cluster.deploy(PROJECT, [
        service("relayed", "n2", SERVE, more=f'expose = ["{RELAYED_PORT}:{PORT}/udp"]'),
        service("limited", "n2", SERVE, more=f'expose = ["{LIMITED_PORT}:{PORT}/udp"]\n{limit}'),
    ])
    cluster.require_paths(cluster.n3, "ports", {f"{RELAYED_PORT}/udp": "xdp", f"{LIMITED_PORT}/udp": "xdp"})
    empty = Tap(cluster, Namespace.create("empty", cluster.cleanup), mac)
    drop_everything(cluster, empty)

    router = Namespace.create("nftables", cluster.cleanup)
    nftables = Tap(cluster, router, mac)
    router.ip(f"address add {address}/24 dev {TAP}", f"route add default via {gateway}")
    router.sysctl("ipv4/ip_forward", 1)
    for device in ("all", TAP):
        router.sysctl(f"ipv4/conf/{device}/send_redirects", 0)
    for network in (router, orca.network):
        network.ip(f"neighbour replace {replica_node} lladdr {cluster.n2.network.mac('eth0')} dev {TAP}")

    @contextmanager
    def ruleset(text: str) -> Iterator[None]:
        router.nft(text)
        try:
            yield
        finally:
            router.nft("flush ruleset")

    relay = partial(ruleset, f"""table ip bench {{
        chain to {{ type nat hook prerouting priority dstnat; udp dport {RELAYED_PORT} dnat to {replica_node}; }}
        chain from {{ type nat hook postrouting priority srcnat; snat to {address}; }}
    }}""")
    # The earliest hook of nftables. Packets within the limit are discarded later, because the port is closed.
    drop = partial(ruleset, f"""table netdev bench {{
        set clients {{ type ipv4_addr; flags dynamic; timeout 1m; }}
        chain limits {{
            type filter hook ingress device {TAP} priority 0;
            udp dport {LIMITED_PORT} add @clients {{ ip saddr limit rate over {PACKETS_PER_SECOND}/second }} drop
        }}
    }}""")

    def measure(tap: Tap, port: int, rules: Callable[[], ContextManager[None]] = nullcontext) -> float:
        def counters() -> tuple[int, int]:
            # Packets that Orca relays in tc leave through eth0.
            passed = tap.network.counter("Ip", "InReceives") + tap.network.packets_sent("eth0")
            return passed, tap.network.counter("Ip", "ForwDatagrams")

        datagrams = [frames.datagram(source_port, port, PAYLOAD) for source_port in SOURCE_PORTS]
        packets = [frames.frame(mac, CLIENT_MAC, CLIENT, address, frames.UDP, datagram) for datagram in datagrams]
        tap.transmitted()
        before = counters()
        with rules():
            count, seconds = frames.send(tap.descriptor, packets, schedule.seconds)
        passed, forwarded = (after - first for after, first in zip(counters(), before))
        sent = tap.transmitted()
        if port == RELAYED_PORT and tap is not empty:
            is_relayed = len(sent) > QUEUE_LENGTH / 2 and set(sent) == {replica_node}
            require(is_relayed, f"{len(sent)} packets were queued, for {set(sent)} instead of {replica_node}")
        else:
            require(len(sent) < QUEUE_LENGTH / 2, f"{len(sent)} packets were relayed instead of dropped")
        if port == RELAYED_PORT and tap is nftables:
            require(forwarded >= 0.99 * count, f"nftables forwarded {forwarded} of {count} packets")
        else:
            require(passed < 0.01 * count, f"{passed} of {count} packets passed the hook under test")
        return count / seconds

    for title, port, rules in (("Relayed", RELAYED_PORT, relay), ("Dropped", LIMITED_PORT, drop)):
        variants = {
            ORCA: partial(measure, orca, port),
            NFTABLES: partial(measure, nftables, port, rules),
            EMPTY: partial(measure, empty, port),
        }
        results = interleave(schedule, variants, NFTABLES)
        report(f"{title} packets/s per core", results, [NFTABLES])
        print("\nTime per packet over the empty program:", flush=True)
        for name in (ORCA, NFTABLES):
            costs = [1e9 / rate - 1e9 / floor for rate, floor in zip(results[name], results[EMPTY])]
            print(f"- {name}: {summary(costs, ',.0f')} ns", flush=True)
