#!/usr/bin/env python3
"""Measures the log store: the CPU time to store a container's output, and its search time next to zstdgrep's.

Needs zstd, and a Docker engine with the image `orca-test/app:1` (`cargo xtask images`). Run it as root: otherwise
Orca reads container logs through Docker's API.
"""

import argparse
import http.client
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

PROXY = "127.0.0.1:18960"
CONTROL = "127.0.0.1:18961"
SERVICE = "bench-logs/talker"
SERVICE_FILE = """project = "bench-logs"
[[service]]
name = "talker"
image = "orca-test/app:1"
port = 8080
domain = "talker.test"
"""
BLOCK_BYTES = 2 << 20
# The replica whose generated output is searched. The cluster never reaches this number.
PAST_REPLICA = "r999999"
NEEDLE = "payment failed"
SEARCH_ROUNDS = 5


class Server:
    def __init__(self, orca: Path, directory: Path) -> None:
        self.orca = orca
        self.directory = directory
        self.environment = {**os.environ, "HOME": str(directory), "NO_COLOR": "1"}
        self.output = directory / "data/agent/logs/output.bench-logs.talker"
        self.process = self.start()

    def start(self) -> "subprocess.Popen[bytes]":
        command = [str(self.orca), "server", "--data-dir", str(self.directory / "data")]
        command += ["--http", PROXY, "--listen", CONTROL, "--log-budget", "4Gi"]
        with open(self.directory / "server.log", "ab") as log:
            return subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def run(self, *arguments: str) -> "subprocess.CompletedProcess[str]":
        return subprocess.run([str(self.orca), *arguments], env=self.environment, capture_output=True, text=True)

    def cpu_seconds(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def wait_until(what: str, condition: Callable[[], bool], seconds: int = 300) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.5)


def print_lines(server: Server, seconds: int, rate: int) -> tuple[int, float]:
    """Has the container print lines of 100 bytes. Returns their number and the share of a core that Orca used."""
    connection = http.client.HTTPConnection(PROXY)
    started, cpu_before, count = time.monotonic(), server.cpu_seconds(), 0
    while (elapsed := time.monotonic() - started) < seconds:
        due = int(elapsed * rate) - count
        if due > 0:
            connection.request("GET", f"/say?{due},100", headers={"Host": "talker.test"})
            response = connection.getresponse()
            response.read()
            if response.status != 200:
                sys.exit(f"the container responded with {response.status}")
            count += due
        time.sleep(0.02)
    return count, (server.cpu_seconds() - cpu_before) / (time.monotonic() - started)


def measure_storing(server: Server, seconds: int, rate: int) -> None:
    _, idle = print_lines(server, min(seconds, 10), 0)
    count, busy = print_lines(server, seconds, rate)
    numbers = [int(line.split("line ")[1].split()[0]) for line in search(server, "line ").splitlines()]
    if numbers != list(range(1, count + 1)):
        sys.exit(f"{count} lines were printed, but {len(numbers)} are stored, or they are out of order")
    print(f"storing {count / seconds:,.0f} lines/s: {busy:.1%} of a core, including {idle:.1%} when idle")


def search(server: Server, text: str) -> str:
    result = server.run("logs", SERVICE, "--since", "1d", "--grep", text)
    if result.returncode != 0:
        sys.exit(result.stderr)
    return result.stdout


def generate_blocks(directory: Path, megabytes: int) -> int:
    """Writes plain blocks with the log of a web application. Returns the number of lines with the needle."""
    generator = random.Random(1)
    paths = ["/", "/cart", "/api/orders", "/api/products", "/login", "/static/app.js"]
    at = (int(time.time()) - 6 * 3600) * 1000
    block_count = megabytes * 1_000_000 // BLOCK_BYTES + 1
    for index in range(block_count):
        lines, size = [f"{at} err ERROR {NEEDLE} order={index}\n"], 0
        while size < BLOCK_BYTES:
            at += generator.getrandbits(1)
            line = (
                f"{at} out INFO request completed method=GET path={generator.choice(paths)} status=200 "
                f"duration={generator.getrandbits(9)}ms user={generator.getrandbits(16)} "
                f"trace={generator.getrandbits(64):016x}\n"
            )
            lines.append(line)
            size += len(line)
        (directory / f"{PAST_REPLICA}.{at * 1000}.log").write_text("".join(lines))
    return block_count


def median_seconds(run: Callable[[], str], expected: int) -> float:
    durations = []
    for _ in range(SEARCH_ROUNDS):
        started = time.monotonic()
        found = run().count(NEEDLE)
        durations.append(time.monotonic() - started)
        if found != expected:
            sys.exit(f"a search found {found} of {expected} lines")
    return statistics.median(durations)


def measure_searching(server: Server, megabytes: int) -> None:
    server.stop()
    shutil.rmtree(server.output, ignore_errors=True)
    server.output.mkdir()
    expected = generate_blocks(server.output, megabytes)
    server.process = server.start()
    wait_until("the compression", lambda: not any(server.output.glob(f"{PAST_REPLICA}.*.log")))
    wait_until("the server", lambda: server.run("logs", SERVICE, "-n", "1").returncode == 0)

    # zstdgrep starts two processes for each file, so it gets all blocks as one.
    joined = server.directory / "joined.zst"
    with open(joined, "wb") as file:
        for block in sorted(server.output.glob(f"{PAST_REPLICA}.*.zst")):
            file.write(block.read_bytes())

    orca = median_seconds(lambda: search(server, NEEDLE), expected)
    zstdgrep = median_seconds(lambda: subprocess.check_output(["zstdgrep", NEEDLE, str(joined)], text=True), expected)
    print(
        f"searching {megabytes:,} MB ({joined.stat().st_size / 1e6:,.0f} MB on disk): "
        f"orca logs {orca:.2f} s, zstdgrep {zstdgrep:.2f} s, ratio {orca / zstdgrep:.2f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("orca", type=Path, help="the path of a release build")
    parser.add_argument("--seconds", type=int, default=60, help="how long the container prints")
    parser.add_argument("--rate", type=int, default=10_000, help="lines per second")
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the searched log")
    arguments = parser.parse_args()
    if not shutil.which("zstdgrep"):
        sys.exit("zstdgrep is missing; install the package zstd")

    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        service_file = directory / "service.toml"
        service_file.write_text(SERVICE_FILE)
        server = Server(arguments.orca.resolve(), directory)
        try:
            wait_until("the server", (directory / "data/admin/token").exists, 60)
            wait_until("the deploy", lambda: server.run("deploy", "-y", "-f", str(service_file)).returncode == 0, 60)
            measure_storing(server, arguments.seconds, arguments.rate)
            measure_searching(server, arguments.megabytes)
        finally:
            server.run("rm", "-y", SERVICE)
            server.stop()


if __name__ == "__main__":
    main()
