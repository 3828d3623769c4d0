"""Runs commands on the host and in network namespaces."""

import ctypes
import json
import os
import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from shutil import which

PACKAGES = {
    "iptables": "iptables",
    "nft": "nftables",
    "pgbench": "postgresql",
    "redis-benchmark": "redis-tools",
    "redis-server": "redis-server",
}
WAIT_SECONDS = 60
CLONE_NEWNET = 0x4000_0000

libc = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """A measurement cannot be made, or would not measure the path that it names."""


def require(condition: bool, message: str) -> None:
    if not condition:
        raise Failure(message)


def run(*command: str | Path, stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, text=True, capture_output=True)
    output = (result.stdout + result.stderr).strip()[-2000:]
    require(result.returncode == 0, f"`{' '.join(map(str, command))[:300]}` failed: {output}")
    return result.stdout


def wait_until(check: Callable[[], object]) -> None:
    """Repeats a check while it raises `Failure`, for a limited time."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            check()
            return
        except Failure:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.3)


def install_packages() -> None:
    if missing := [package for program, package in PACKAGES.items() if not which(program)]:
        require(which("apt-get") is not None, f"install these packages first: {' '.join(missing)}")
        run("apt-get", "install", "--yes", "--no-install-recommends", *missing)


def describe_host() -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return (
        f"{model[1] if model else os.uname().machine}, {os.cpu_count()} cores, Linux {os.uname().release}, "
        f"{time.strftime('%F')}; load {os.getloadavg()[0]:.2f} at the start"
    )


@contextmanager
def on_core(core: int) -> Iterator[None]:
    """Pins the calling thread, and the processes that it starts meanwhile."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@dataclass(frozen=True)
class Namespace:
    """A network namespace."""

    path: Path

    @staticmethod
    def create(purpose: str, cleanup: ExitStack) -> "Namespace":
        name = f"orca-bench-{os.getpid()}-{purpose}"
        run("ip", "netns", "add", name)
        cleanup.callback(run, "ip", "netns", "delete", name)
        namespace = Namespace(Path("/run/netns", name))
        namespace.ip("link set lo up")
        return namespace

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Moves the calling thread into the namespace."""
        def enter(descriptor: int) -> None:
            require(libc.setns(descriptor, CLONE_NEWNET) == 0, f"setns failed: {os.strerror(ctypes.get_errno())}")

        with open("/proc/thread-self/ns/net") as own, open(self.path) as other:
            enter(other.fileno())
            try:
                yield
            finally:
                enter(own.fileno())

    def run(self, *command: str | Path, stdin: str = "") -> str:
        return run("nsenter", f"--net={self.path}", *command, stdin=stdin)

    def ip(self, *commands: str) -> None:
        self.run("ip", "-batch", "-", stdin="\n".join(commands))

    def nft(self, rules: str) -> None:
        self.run("nft", "-f", "-", stdin=rules)

    def sysctl(self, name: str, value: str | int) -> None:
        with self.entered():
            Path("/proc/sys/net", name).write_text(str(value))

    def connect(self, device: str, other: "Namespace", other_device: str, mtu: int = 1500) -> None:
        """Creates a veth pair."""
        peer = f"peer name {other_device} mtu {mtu} netns {other.path}"
        self.ip(f"link add {device} mtu {mtu} up type veth {peer}")
        other.ip(f"link set {other_device} up")

    def mac(self, device: str) -> str:
        return str(json.loads(self.run("ip", "-json", "link", "show", device))[0]["address"])

    def statistics(self, name: str) -> list[list[str]]:
        with self.entered():
            return [line.split() for line in Path("/proc/thread-self/net", name).read_text().splitlines()]

    def counter(self, protocol: str, name: str) -> int:
        """A value from /proc/net/snmp."""
        names, values = (row for row in self.statistics("snmp") if row[0] == f"{protocol}:")
        return int(values[names.index(name)])

    def packets_sent(self, device: str) -> int:
        """0 if the device does not exist."""
        return sum(int(row[10]) for row in self.statistics("dev") if row[0] == f"{device}:")
