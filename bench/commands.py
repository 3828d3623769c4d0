#!/usr/bin/env python3
"""Times commands that move data or start a process, each beside the plain tool, and prints a Markdown table.

Orca's commands reach the agent n2 through the server n1. The Docker client uses the socket of n2, restic reads a local
repository, and ssh and rsync connect directly to the SSH servers of the machines. Requires root,
Docker, restic, rsync, ssh, curl, and the images and the SSH server of `cargo xtask test --full`. All traffic stays
between three test machines and this host.

environment:
  XTASK          an existing build of `xtask`; the default is `cargo xtask`
  ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
"""

import argparse
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from source import BASE, DIRECTORY, MB, REPOSITORY, SLOT, Cluster, Failure, require, run, start_benchmark

SSHD = REPOSITORY / "target/sshd"
START_SSHD = """cp -a /srv/shared/usr/. /usr/
id sshd || useradd --system sshd
usermod -p '*' root
mkdir -p /run/sshd
cp /srv/shared/key.pub /etc/bench_keys
/usr/sbin/sshd -f /dev/null -h /srv/shared/key -o AuthorizedKeysFile=/etc/bench_keys -o StrictModes=no"""
SSH_OPTIONS = "-q -F /dev/null -l root -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
ORCA_FORWARD, SSH_FORWARD = 18971, 18972
SETTINGS = '[backup]\nrepository = "/srv/shared/backups"\n'
SERVICE = f"""project = "bench"
[[service]]
name = "data"
image = "{BASE}"
command = ["httpd", "-f", "-h", "/data"]
init = true
port = 80
volume = [{{ name = "files", path = "/data" }}]
"""
PRINT_LINES = "seq -f 'INFO request completed method=GET path=/api/orders status=200 number=%.0f' {count}; echo {end}"

Command = list[str | Path]
Measurement = Callable[[], float]


@dataclass(frozen=True)
class Size:
    """One large file, small files of 4 kB, and lines of output."""

    megabytes: int
    file_count: int
    line_count: int


SIZES = (Size(1, 10, 1_000), Size(500, 20_000, 100_000))


def seconds(*command: str | Path) -> float:
    start = time.monotonic()
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=600, check=False)
    elapsed = time.monotonic() - start
    require(result.returncode == 0, f"`{' '.join(map(str, command))}` failed: {result.stderr.decode()[-2000:]}")
    return elapsed


def start(cleanup: ExitStack, command: Command, address: tuple[str, int]) -> None:
    """Starts a server, and waits until it listens."""
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    cleanup.callback(process.wait)
    cleanup.callback(process.terminate)
    deadline = time.monotonic() + 20
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(address) == 0:
                return
        require(process.poll() is None and time.monotonic() < deadline, f"{command[0]} does not listen on {address}")
        time.sleep(0.05)


def address(node: int) -> str:
    return f"10.77.{SLOT}.{10 + node}"


def start_ssh_servers(cluster: Cluster) -> Command:
    """Returns the command that connects to them from the host."""
    key = DIRECTORY / "shared/key"
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key)
    shutil.copytree(SSHD / "usr", DIRECTORY / "shared/usr", symlinks=True)
    for node in (2, 3):
        cluster.shell(node, START_SSHD)
    return ["ssh", "-i", key, *SSH_OPTIONS.split()]


class Comparison:
    """The service bench/data on n2, and the plain tools."""

    def __init__(self, cluster: Cluster) -> None:
        self.orca, self.root = cluster.binary, cluster.process(2) / "root"
        self.docker: Command = ["docker", "--host", f"unix://{self.root}/run/docker.sock"]
        self.scratch = DIRECTORY / "scratch"
        self.source = DIRECTORY / "source"
        self.restic: Command = ["restic", "--quiet", "--no-cache", "--repo", DIRECTORY / "restic"]
        os.environ["RESTIC_PASSWORD"] = "for-comparison"
        run(*self.restic, "init")

        for name, text in (("cluster.toml", SETTINGS), ("service.toml", SERVICE)):
            (DIRECTORY / name).write_text(text)
            run(self.orca, "deploy", "--yes", "--file", DIRECTORY / name)
        if "n2" not in run(self.orca, "ps", "bench/data"):
            run(self.orca, "volume", "move", "--yes", "bench/data", "--to", "n2")
        self.ssh = start_ssh_servers(cluster)

    def container(self) -> str:
        return run(*self.docker, "ps", "--quiet", "--filter", f"ancestor={BASE}").strip()

    def fill(self, size: Size) -> None:
        shutil.rmtree(self.source, ignore_errors=True)
        self.source.mkdir()
        (self.source / "large").write_bytes(os.urandom(size.megabytes * MB))
        for number in range(size.file_count):
            directory = self.source / str(number // 1000)
            directory.mkdir(exist_ok=True)
            (directory / str(number)).write_text(os.urandom(2000).hex())

    def empty_scratch(self) -> Path:
        shutil.rmtree(self.scratch, ignore_errors=True)
        self.scratch.mkdir()
        os.sync()
        return self.scratch

    def upload(self, *command: str | Path) -> float:
        run(*self.docker, "exec", self.container(), "sh", "-c", "rm -rf /data/*")
        os.sync()
        return seconds(*command)

    def download(self, *command: str | Path) -> float:
        elapsed = seconds(*command, self.empty_scratch())
        run("diff", "--recursive", "--brief", self.source, self.scratch)
        return elapsed

    def follow(self, command: Command, count: int) -> float:
        """The time from the first line that the container prints until the follower has the last one."""
        container, marker = self.container(), str(time.time_ns())
        printer: Command = [*self.docker, "exec", container, "sh", "-c"]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as follower:
            assert follower.stdout is not None
            run(*printer, f"echo start{marker} >/proc/1/fd/1")
            require(any(f"start{marker}".encode() in line for line in follower.stdout), "the follower has exited")

            script = PRINT_LINES.format(count=count, end=f"end{marker}")
            started, received, end = time.monotonic(), 0, f"end{marker}".encode()
            with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE) as lines:
                writer: Command = [*self.docker, "exec", "-i", container, "sh", "-c", "cat >/proc/1/fd/1"]
                with subprocess.Popen(writer, stdin=lines.stdout):
                    for line in follower.stdout:
                        if end in line:
                            break
                        received += 1
                    elapsed = time.monotonic() - started
            follower.terminate()
        # Docker repeats lines when it rotates its log file.
        is_complete = received == count or (command[0] == "docker" and received > count)
        require(is_complete, f"{command[0]} printed {received} of {count} lines")
        return elapsed

    def move(self) -> float:
        elapsed = seconds(self.orca, "volume", "move", "--yes", "bench/data", "--to", "n3")
        run(self.orca, "volume", "move", "--yes", "bench/data", "--to", "n2")
        return elapsed

    def rsync(self) -> float:
        template = '{{range .Mounts}}{{if eq .Destination "/data"}}{{.Source}}{{end}}{{end}}'
        volume = run(*self.docker, "inspect", "--format", template, self.container()).strip()
        require("/volumes/" in volume, f"the container has no volume at /data: {volume}")
        run(*self.ssh, address(3), "rm -rf /var/lib/docker/rsync && sync")
        options = f"--archive --rsh 'ssh -i /srv/shared/key {SSH_OPTIONS}'"
        return seconds(*self.ssh, address(2), f"rsync {options} {volume}/ {address(3)}:/var/lib/docker/rsync && sync")

    def rows(self, size: Size) -> Iterator[tuple[str, Measurement, Measurement]]:
        """Each row needs the state that the previous ones have left."""
        self.fill(size)
        orca, docker, container, source = self.orca, self.docker, self.container(), f"{self.source}/."
        yield (
            "`exec`, `docker exec`",
            lambda: seconds(orca, "exec", "bench/data", "--", "true"),
            lambda: seconds(*docker, "exec", container, "true"),
        )
        yield (
            "`logs --follow`, `docker logs`",
            lambda: self.follow([orca, "logs", "bench/data", "--follow", "--tail", "1"], size.line_count),
            lambda: self.follow([*docker, "logs", container, "--follow", "--tail", "1"], size.line_count),
        )
        yield (
            "`cp` to a replica, `docker cp`",
            lambda: self.upload(orca, "cp", source, "bench/data:/data"),
            lambda: self.upload(*docker, "cp", source, f"{container}:/data"),
        )
        yield (
            "`cp` from a replica, `docker cp`",
            lambda: self.download(orca, "cp", "bench/data:/data/."),
            lambda: self.download(*docker, "cp", f"{container}:/data/."),
        )

        with ExitStack() as forwards:
            replica = run(*docker, "exec", container, "hostname", "-i").split()[0]
            tunnel: Command = [*self.ssh, "-N", "-L", f"{SSH_FORWARD}:{replica}:80", address(2)]
            start(forwards, tunnel, ("127.0.0.1", SSH_FORWARD))
            start(forwards, [orca, "proxy", "--quiet", "bench/data", f"{ORCA_FORWARD}:80"], ("127.0.0.1", ORCA_FORWARD))
            curl = ["curl", "--silent", "--show-error", "--fail", "--output", "/dev/null"]
            yield (
                "`proxy`, `ssh -L`",
                lambda: seconds(*curl, f"http://127.0.0.1:{ORCA_FORWARD}/large"),
                lambda: seconds(*curl, f"http://127.0.0.1:{SSH_FORWARD}/large"),
            )

        run(orca, "backup", "create", "bench/data")
        run(*self.restic, "backup", self.source)
        yield (
            "`backup restore`, restic",
            lambda: seconds(orca, "backup", "restore", "--yes", "bench/data"),
            lambda: seconds(*self.restic, "restore", "latest", "--target", self.empty_scratch()) + seconds("sync"),
        )
        yield "`volume move`, rsync", self.move, self.rsync


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("orca", metavar="ORCA", type=Path, help="the binary to measure")
    parser.add_argument("--rounds", type=int, default=3, help="(default: 3)")
    arguments = parser.parse_args()

    require(SSHD.exists(), f"{SSHD} is missing; `cargo xtask test --full` unpacks it")
    start_benchmark(arguments.orca)
    with ExitStack() as cleanup:
        comparison = Comparison(Cluster(arguments.orca.resolve(), cleanup))
        for size in SIZES:
            print(f"\n{size}\n\n| Command and peer | Orca | Peer | Ratio |\n|---|---|---|---|")
            for name, orca, peer in comparison.rows(size):
                rounds = [(orca(), peer()) for _ in range(arguments.rounds)]
                ours, theirs = (median(times) for times in zip(*rounds, strict=True))
                print(f"| {name} | {ours:.3f} s | {theirs:.3f} s | {ours / theirs:.2f} |", flush=True)


if __name__ == "__main__":
    try:
        main()
    except Failure as error:
        sys.exit(f"FAILED: {error}")
