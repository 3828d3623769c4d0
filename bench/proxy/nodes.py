"""Single-node clusters, each with an `orca server` and one replica on a test machine of its own.

A machine has its own Docker engine, firewall rules and eBPF programs. Orca therefore runs with its default settings,
one build cannot affect another, and the host's network stays unchanged.
"""

import json
import os
import re
import resource
import subprocess
import tarfile
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from shutil import which
from signal import SIGKILL

from host import Failure, Namespace, on_core, require, run, wait_until
from image import shared_libraries
from machines import REPOSITORY
from rounds import CONTROL

LOAD_CORE, PROXY_CORE = 0, 1
REPLICA_PORT = 8080
NO_EBPF = "ebpf=off"
# The clients own all addresses of this network.
CLIENT_NETWORK = "10.85.0.0/16"
CGROUPS = Path("/sys/fs/cgroup")
SYSTEM_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SERVICE = f"""
project = "bench"

[[service]]
name = "replica"
image = "orca-bench/replica:1"
pull_policy = "never"
command = ["/http_load", "serve", "{REPLICA_PORT}"]
port = {REPLICA_PORT}
routes = ["/*"]
"""
# Joins the control groups in $0, and runs the arguments.
JOIN_SCRIPT = 'set -e; for group in $0; do echo $$ >"$group/cgroup.procs"; done; exec "$@"'


@dataclass(frozen=True)
class Variant:
    """A build of Orca, its environment and its options."""

    name: str
    binary: Path
    environment: Sequence[str]
    options: Sequence[str]
    uses_ebpf: bool

    @staticmethod
    def parse_all(arguments: Sequence[str]) -> list["Variant"]:
        """Parses `[NAME=]PATH[,VARIABLE=VALUE|,--OPTION=VALUE|,ebpf=off]...`.

        It adds the first variant again as the control.
        """
        variants: list[Variant] = []
        for argument in arguments:
            first, *settings = argument.split(",")
            name, _, path = first.rpartition("=")
            require(os.path.isfile(path) and os.access(path, os.X_OK), f"{path} is not an executable file")
            require(re.fullmatch(r"[\w.-]*", name) is not None, f"the name {name} can have only letters and digits")
            require(all("=" in entry for entry in settings), f"{argument} needs NAME=VALUE after each comma")
            options = [entry for entry in settings if entry.startswith("--")]
            environment = [entry for entry in settings if entry not in (*options, NO_EBPF)]
            uses_ebpf = NO_EBPF not in settings
            variants.append(Variant(name or "orca", Path(path).resolve(), environment, options, uses_ebpf))

        require(len({each.name for each in variants}) == len(variants), "give each build its own name: NAME=PATH")
        return [*variants, replace(variants[0], name=CONTROL)]


@dataclass(frozen=True)
class Proxy:
    name: str
    pid: int
    address: str
    http_port: int
    https_port: int


class Testbed:
    """The clients' network namespace, and the files that the nodes share."""

    def __init__(self, cleanup: ExitStack) -> None:
        require(os.geteuid() == 0, "the benchmark requires root")
        require({LOAD_CORE, PROXY_CORE} <= os.sched_getaffinity(0), "the benchmark requires the cores 0 and 1")
        for program in ("dockerd", "docker", "curl", "openssl"):
            require(which(program) is not None, f"{program} is missing; install it first")
        files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

        self.cleanup, self.node_count = cleanup, 0
        self.http_load = find_http_load()
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="orca-bench-")))
        self.client = Namespace.create("client", cleanup)
        self.client.ip(f"route add local {CLIENT_NETWORK} dev lo")
        self.client.sysctl("ipv4/ip_local_port_range", "10000 65000")
        self.client.sysctl("ipv4/tcp_tw_reuse", 1)

        # The machines see this directory as /srv/shared.
        self.shared = self.directory / "shared"
        self.shared.mkdir()
        with tarfile.open(self.shared / "image.tar", "w", dereference=True) as archive:
            archive.add(self.http_load, "http_load")
            for library in shared_libraries(self.http_load):
                archive.add(library)

    def wait_for(self, proxy: Proxy, log: Path) -> None:
        """Waits until a request reaches the replica."""
        port = proxy.https_port
        curl = ["curl", "-fsSk", "-m5", "--noproxy", "*", "--resolve", f"localhost:{port}:{proxy.address}"]
        try:
            wait_until(lambda: self.client.run(*curl, f"https://localhost:{port}/1024"))
        except Failure as failure:
            raise Failure(f"{proxy.name} does not serve: {failure}\n{log.read_text()[-2000:]}") from failure


class Node:
    def __init__(self, testbed: Testbed, variant: Variant, service_keys: str = "") -> None:
        testbed.node_count += 1
        number = testbed.node_count
        self.testbed, self.address = testbed, f"10.84.{number}.1"
        self.directory = testbed.directory / f"n{number}"
        self.network = Namespace.create(f"n{number}", testbed.cleanup)
        self.group = self.network.path.name

        gateway = f"10.84.{number}.2"
        self.network.connect("eth0", testbed.client, f"n{number}")
        self.network.ip(f"address add {self.address}/24 dev eth0", f"route add default via {gateway}")
        testbed.client.ip(f"address add {gateway}/24 dev n{number}")

        with on_core(LOAD_CORE):
            self.init = self.boot(variant.binary)
            self.start_docker()
        self.proxy = self.start_orca(variant, service_keys)
        self.replica_address, self.replica_network = self.find_replica()
        # Closed connections of earlier rounds would otherwise fill the connection tracking table.
        self.network.sysctl("netfilter/nf_conntrack_tcp_timeout_time_wait", 1)

    def boot(self, binary: Path) -> int:
        """Boots the machine as tests/bed does, and returns the ID of its first process."""
        cleanup, root = self.testbed.cleanup, self.directory / "root"
        for disk in ("root", "docker", "containerd", "orca"):
            (self.directory / disk).mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", "mode=755", "orca-bench", root)
        cleanup.callback(run, "umount", "--recursive", "--lazy", root)
        for layer in ("up", "work", "merged"):
            (root / layer).mkdir()
        layers = f"lowerdir=/,upperdir={root}/up,workdir={root}/work"
        run("mount", "-t", "overlay", "-o", layers, "orca-bench", root / "merged")
        (root / "merged/docker.json").write_text('{"live-restore": true}')

        cleanup.callback(wait_until, self.remove_cgroups)
        script = REPOSITORY / "tests/bed/src/machine.sh"
        command = ["sh", str(script), str(self.directory), self.group, "bench", "idle", f"{binary}:/usr/local/bin/orca"]
        unshare = self.spawn("boot", ["nsenter", f"--net={self.network.path}", *command])

        def check() -> None:
            # Until the script has finished, a command would see the host's files.
            arguments = Path(f"/proc/{first_child(unshare)}/cmdline").read_bytes()
            require(bool(arguments) and b"machine.sh" not in arguments, "the machine is still starting")

        try:
            wait_until(check)
        except Failure as failure:
            raise Failure(f"the machine does not boot: {self.log('boot').read_text()}") from failure

        # The kernel then kills every process of the machine.
        cleanup.callback(os.kill, first_child(unshare), SIGKILL)
        return first_child(unshare)

    def replica_path(self) -> str:
        """Whether the proxy uses the short path, as `orca dataplane` reports it."""
        report = json.loads(self.run("orca", "dataplane", "--json"))["nodes"][0]
        return ": ".join(report.get("services", {}).get("bench/replica", {"kind": "unknown"}).values())

    def start_docker(self) -> None:
        self.spawn("docker", self.inside("dockerd", "--config-file", "/docker.json"))
        wait_until(lambda: self.run("docker", "version"))
        self.run("docker", "import", "/srv/shared/image.tar", "orca-bench/replica:1")

    def start_orca(self, variant: Variant, service_keys: str) -> Proxy:
        """Orca starts one proxy worker for each core that it may use."""
        server = ["orca", "server", "--unseal-key", "/tmp/unseal.key", *variant.options]
        command = self.inside(*variant.environment, "taskset", "--cpu-list", str(PROXY_CORE), *server)
        nsenter = self.spawn("orca", command)

        (self.testbed.shared / "service.toml").write_text(SERVICE + service_keys)
        deploy = ["orca", "deploy", "--yes", "--detach", "--file", "/srv/shared/service.toml"]
        try:
            wait_until(lambda: self.run(*deploy))
        except Failure as failure:
            raise Failure(f"{variant.name}: {failure}\n{self.log('orca').read_text()[-2000:]}") from failure

        if not variant.uses_ebpf:
            self.run("orca", "dataplane", "off")

        proxy = Proxy(variant.name, first_child(nsenter), self.address, 80, 443)
        self.testbed.wait_for(proxy, self.log("orca"))
        return proxy

    def find_replica(self) -> tuple[str, Namespace]:
        """Also pins the replica to the clients' core."""
        [container] = json.loads(self.run("docker", "inspect", *self.run("docker", "ps", "--quiet").split()))
        [network] = container["NetworkSettings"]["Networks"].values()
        pid = str(container["State"]["Pid"])
        self.run("taskset", "--all-tasks", "--cpu-list", "--pid", str(LOAD_CORE), pid)
        return network["IPAddress"], Namespace(Path(f"/proc/{self.init}/root/proc/{pid}/ns/net"))

    def start_peer(self, name: str, command: Sequence[str]) -> int:
        """Runs a program of the host with the same network, control groups and core as Orca."""
        enter = ["nsenter", f"--net={self.network.path}", "taskset", "--cpu-list", str(PROXY_CORE)]
        return self.spawn(name, self.in_cgroups(*enter, "env", "-i", f"HOME={self.directory}", *command))

    def run(self, *command: str) -> str:
        return run(*self.inside(*command))

    def spawn(self, name: str, command: Sequence[str]) -> int:
        with self.log(name).open("w") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.directory, start_new_session=True
            )
        self.testbed.cleanup.callback(process.wait)
        self.testbed.cleanup.callback(kill_group, process.pid)
        return process.pid

    def log(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def inside(self, *command: str) -> list[str]:
        namespaces = ["--mount", "--pid", "--uts", "--ipc", "--net", "--cgroup"]
        environment = ["env", "-i", SYSTEM_PATH, "HOME=/tmp"]
        return self.in_cgroups("nsenter", f"--target={self.init}", *namespaces, *environment, *command)

    def in_cgroups(self, *command: str) -> list[str]:
        groups = [*CGROUPS.glob(f"{self.group}/init"), *CGROUPS.glob(f"*/{self.group}")]
        return ["sh", "-c", JOIN_SCRIPT, " ".join(map(str, groups)), *command]

    def remove_cgroups(self) -> None:
        """Fails until the machine's processes have exited."""
        for group in [CGROUPS / self.group, *CGROUPS.glob(f"*/{self.group}")]:
            if group.exists():
                run("find", group, "-type", "d", "-delete")


def find_http_load() -> Path:
    if "HTTP_LOAD" in os.environ:
        require(os.access(os.environ["HTTP_LOAD"], os.X_OK), "HTTP_LOAD is not the path of an executable file")
        return Path(os.environ["HTTP_LOAD"]).resolve()

    manifest = REPOSITORY / "bench/Cargo.toml"
    run("cargo", "build", "--quiet", "--release", "--manifest-path", manifest, "--bin", "http_load")
    return Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"), "release/http_load").resolve()


def first_child(pid: int) -> int:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    require(bool(children), f"process {pid} has no child")
    return int(children[0])


def kill_group(leader: int) -> None:
    # All of its processes may have exited.
    with suppress(ProcessLookupError):
        os.killpg(leader, SIGKILL)
