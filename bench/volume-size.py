#!/usr/bin/env python3
"""Measures whether a node delays the file operations in a volume while it measures the volume's million files.

The volume is a host directory on a temporary ext4 image. Each round times the same operations before, during and after
`orca df`: the read of a random small file, and a write with fsync. Needs root, Docker, and the image `orca-test/app:1`.
"""

import argparse
import json
import os
import random
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

PROJECT = "bench-volume-size"
FILES_PER_DIRECTORY = 1000
# The service's own files. The others are empty, because a measurement reads only inodes.
SERVICE_FILES = 1000
CONTENT = bytes(4096)
IDLE_SECONDS = 5
PAUSE_SECONDS = 0.002


@dataclass
class Latencies:
    reads: list[float] = field(default_factory=list)
    writes: list[float] = field(default_factory=list)

    def record(self, volume: Path, is_finished: Callable[[], bool]) -> None:
        with open(volume / "journal", "wb", buffering=0) as journal:
            while not is_finished():
                path = volume / "own" / str(random.randrange(SERVICE_FILES))
                started = time.perf_counter()
                path.read_bytes()
                read = time.perf_counter()
                journal.write(CONTENT)
                os.fsync(journal.fileno())
                self.writes.append(time.perf_counter() - read)
                self.reads.append(read - started)
                time.sleep(PAUSE_SECONDS)

    def record_idle(self, volume: Path) -> None:
        end = time.monotonic() + IDLE_SECONDS
        self.record(volume, lambda: time.monotonic() > end)


class Server:
    def __init__(self, orca: Path, directory: Path) -> None:
        self.orca = str(orca)
        self.environment = {**os.environ, "HOME": str(directory), "ORCA_CONTEXT": str(directory / "contexts.toml")}
        command = [self.orca, "server", "--data-dir", str(directory / "data")]
        command += ["--unseal-key", str(directory / "unseal.key")]
        command += ["--http", "127.0.0.1:18970", "--listen", "127.0.0.1:18971"]
        with open(directory / "server.log", "ab") as log:
            self.process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        while self.start("nodes").wait() != 0:
            assert self.process.poll() is None, (directory / "server.log").read_text()
            time.sleep(0.2)

    def start(self, *arguments: str) -> "subprocess.Popen[str]":
        return subprocess.Popen(
            [self.orca, *arguments], env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def run(self, *arguments: str) -> str:
        command = self.start(*arguments)
        output, _ = command.communicate()
        assert command.returncode == 0, output
        return output

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def stop(self) -> None:
        self.start("down", PROJECT, "-y").communicate()
        self.process.terminate()
        self.process.wait()


def create_files(disk: Path, count: int) -> None:
    for number in range(count // FILES_PER_DIRECTORY):
        directory = disk / "files" / str(number)
        directory.mkdir(parents=True)
        for name in range(FILES_PER_DIRECTORY):
            os.mknod(f"{directory}/{name}")
    (disk / "volume/own").mkdir(parents=True)
    for name in range(SERVICE_FILES):
        (disk / "volume/own" / str(name)).write_bytes(CONTENT)


def run_round(orca: Path, scratch: Path, files: int, idle: Latencies, measuring: Latencies) -> None:
    """Each round has a new server, because a node measures a large directory rarely."""
    disk = scratch / "disk"
    volume = disk / "volume"
    home = Path(tempfile.mkdtemp(dir=scratch))
    project = home / PROJECT
    project.mkdir()
    (project / "cluster.toml").write_text(f'[policy]\nallow_host = ["{volume}"]\n')
    (project / "service.toml").write_text(
        f'[[service]]\nname = "app"\nimage = "orca-test/app:1"\nvolume = {{ host = "{volume}", path = "/data" }}\n'
    )

    server = Server(orca, home)
    try:
        server.run("deploy", "-y", "-f", str(project))
        server.run("df")
        idle.record_idle(volume)

        (disk / "files").rename(volume / "files")
        started, cpu_before = time.monotonic(), server.cpu_seconds()
        counted = 0
        # `orca df` returns the previous sizes if the measurement takes too long.
        while counted < files:
            df = server.start("df", PROJECT + "/", "--json")
            measuring.record(volume, lambda: df.poll() is not None)
            [node] = json.loads(df.communicate()[0])["nodes"]
            counted = sum(item["files"] for item in node["items"] if item["kind"] == "volume")
        elapsed, cpu = time.monotonic() - started, server.cpu_seconds() - cpu_before
        print(f"{counted} files in {elapsed:.1f} s, with {cpu:.1f} s of CPU time")

        (volume / "files").rename(disk / "files")
        idle.record_idle(volume)
    finally:
        server.stop()


def describe(seconds: list[float]) -> str:
    percentiles = statistics.quantiles(seconds, n=100)
    return f"median {percentiles[49] * 1e6:.0f} µs, p99 {percentiles[98] * 1e6:.0f} µs of {len(seconds)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("orca", type=lambda path: Path(path).resolve())
    parser.add_argument("--files", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()

    idle, measuring = Latencies(), Latencies()
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name)
        image, disk = scratch / "disk.img", scratch / "disk"
        disk.mkdir()
        subprocess.run(["mkfs.ext4", "-q", "-N", str(options.files * 2), image, "4G"], check=True)
        subprocess.run(["mount", "-o", "loop", image, disk], check=True)
        try:
            create_files(disk, options.files)
            subprocess.run(["sync", "--file-system", disk], check=True)
            for _ in range(options.rounds):
                run_round(options.orca, scratch, options.files, idle, measuring)
        finally:
            subprocess.run(["umount", disk], check=True)

    for label, latencies in [("without a measurement", idle), ("during a measurement", measuring)]:
        print(f"{label}: read {describe(latencies.reads)}; write {describe(latencies.writes)}")


if __name__ == "__main__":
    main()
