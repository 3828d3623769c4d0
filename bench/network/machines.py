"""A cluster of one server and two agents on the test machines of `cargo xtask cluster`."""

import json
import os
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from host import Failure, Namespace, require, run, wait_until
from image import IMAGE, write_archive

REPOSITORY = Path(__file__).resolve().parents[2]
DIRECTORY = REPOSITORY / "target/cluster"
TCP_LOAD, FRAME_LOAD = DIRECTORY / "tcp_load", DIRECTORY / "frame_load"
TUNNEL_PORT = 6885
# The port of `tcp_load serve`.
PORT = 7000
SERVE = ["tcp_load", "serve", str(PORT)]


def service(name: str, node: str, command: list[str], port: int = PORT, more: str = "") -> str:
    """One table of a service file."""
    return (
        f'[[service]]\nname = "{name}"\nimage = "{IMAGE}"\npull_policy = "never"\nport = {port}\n'
        f'placement = {{ node = "{node}" }}\ncommand = {json.dumps(command)}\n{more}\n'
    )


@dataclass(frozen=True)
class Container:
    machine: "Machine"
    name: str
    network: Namespace

    def run(self, *command: str) -> str:
        return self.machine.run("docker", "exec", self.name, *command)


class Machine:
    def __init__(self, xtask: Path, slot: int, number: int) -> None:
        self.name = f"n{number}"
        self.address = f"10.77.{slot}.{10 + number}"
        self.network = Namespace(Path(f"/run/netns/orca{slot}{self.name}"))
        self.shell = [str(xtask), "cluster", "sh", str(number)]
        self.root = self.find_root()

    def find_root(self) -> Path:
        """The machine's root directory as seen from the host."""
        for pid in run("ip", "netns", "pids", self.network.path.name).split():
            try:
                if f"\nNSpid:\t{pid}\t1\n" in Path("/proc", pid, "status").read_text():
                    return Path("/proc", pid, "root")
            except OSError:
                continue
        raise Failure(f"{self.name} is not running")

    def run(self, *command: str) -> str:
        return run(*self.shell, *command)

    def containers(self, project: str) -> dict[str, Container]:
        """The running containers of a project by service name. Service names must not contain a hyphen."""
        names = self.run("docker", "ps", "--quiet", "--filter", f"name={project}-").split()
        require(bool(names), f"no container of {project} runs on {self.name}")
        found = {}
        for line in self.run("docker", "inspect", "--format", "{{.Name}} {{.State.Pid}}", *names).splitlines():
            name, pid = line.lstrip("/").split()
            network = Namespace(self.root / "proc" / pid / "ns/net")
            found[name.partition(f"{project}-")[2].split("-")[0]] = Container(self, name, network)
        return found


class Cluster:
    """n1 reaches n2 through the VXLAN tunnel. n3 drops the tunnel's packets, so it is reached through the mesh."""

    def __init__(self, binary: Path, cleanup: ExitStack) -> None:
        require(not DIRECTORY.exists(), "test machines already exist; remove them with `cargo xtask cluster down`")
        self.binary, self.cleanup = binary, cleanup
        xtask = self.find_xtask()
        # xtask derives the repository from CARGO_MANIFEST_DIR.
        os.environ.update(CARGO_MANIFEST_DIR=str(REPOSITORY / "xtask"), ORCA_TEST_BINARY=str(binary))
        os.environ.update(ORCA_CONTEXT=str(DIRECTORY / "contexts.toml"), NO_COLOR="1", LC_ALL="C")
        for name in ("ORCA_ADDRESS", "ORCA_TOKEN"):
            os.environ.pop(name, None)
        slot = int(os.environ.get("ORCA_BED_SLOT", "0"))
        require(not Path(f"/run/netns/orca{slot}sw").exists(), f"slot {slot} is in use; set ORCA_BED_SLOT to another")

        cleanup.callback(run, xtask, "cluster", "down")
        run(xtask, "cluster", "up", "--servers", "1", "--agents", "2")
        self.n1, self.n2, self.n3 = (Machine(xtask, slot, number) for number in (1, 2, 3))
        self.n3.network.nft(
            "table ip bench { chain input { type filter hook input priority 0; "
            f"udp dport {TUNNEL_PORT} drop; }}; }}"
        )
        self.configure("")

        for program in (TCP_LOAD, FRAME_LOAD):
            run("rustc", "--edition", "2024", "-O", "-o", program, REPOSITORY / f"bench/src/bin/{program.name}.rs")
        write_archive(DIRECTORY / "shared/image.tar", TCP_LOAD)
        for machine in (self.n1, self.n2, self.n3):
            machine.run("docker", "import", "--change", "ENV PATH=/bin", "/srv/shared/image.tar", IMAGE)

    @staticmethod
    def find_xtask() -> Path:
        if "XTASK" in os.environ:
            return Path(os.environ["XTASK"]).resolve()
        run("cargo", "build", "--quiet", "--manifest-path", REPOSITORY / "Cargo.toml", "--package", "xtask")
        return Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"), "debug/xtask").resolve()

    def orca(self, *arguments: str | Path) -> str:
        return run(self.binary, *arguments)

    def configure(self, settings: str) -> None:
        """Deploys these keys of `[network]`."""
        directory = DIRECTORY / "settings"
        directory.mkdir(exist_ok=True)
        (directory / "cluster.toml").write_text(f'[network]\ntunnel = "vxlan"\n{settings}\n')
        self.orca("deploy", "--yes", "--file", directory)

    def deploy(self, project: str, services: list[str]) -> None:
        file = DIRECTORY / f"{project}.toml"
        file.write_text(f'project = "{project}"\n' + "".join(services))
        self.orca("deploy", "--yes", "--file", file)

    def dataplane(self) -> dict[str, Any]:
        return {node["node"]: node for node in json.loads(self.orca("dataplane", "--json"))["nodes"]}

    def require_paths(self, machine: Machine, section: str, expected: dict[str, str]) -> None:
        """Waits until `orca dataplane` shows these kinds of path for the `peers` or `ports` of a node."""
        def check() -> None:
            paths = self.dataplane()[machine.name].get(section, {})
            for key, kind in expected.items():
                path = paths.get(key, {})
                require(path.get("kind") == kind, f"the path of {key} on {machine.name} is {path}, not {kind}")

        wait_until(check)
