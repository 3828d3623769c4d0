"""Drives one `http_load` process, and measures the cost of its requests."""

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from host import Failure, on_core, require, run
from nodes import LOAD_CORE, Proxy, Testbed
from scenarios import Scenario

# For the proxy to finish the work that follows the last response, such as closing connections.
SETTLE_SECONDS = 0.003
# For it to release the buffers of idle connections.
IDLE_SETTLE_SECONDS = 1
# The growth between these counts excludes one-time allocations, and memory that was free before.
IDLE_BASE, IDLE_TOTAL = 1000, 5000
ESTABLISHED = "01"


@dataclass(frozen=True)
class Sample:
    """One proxy's part of a round. All times are in microseconds, and CPU times are per request."""

    proxy_cpu: float
    host_cpu: float
    latencies: list[int]


@dataclass(frozen=True)
class Generator:
    testbed: Testbed
    proxy: Proxy
    port: int
    process: "subprocess.Popen[str]"

    def send(self, command: str) -> dict[str, Any]:
        assert self.process.stdin and self.process.stdout and self.process.stderr
        # The cause is in the error output.
        with suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), f"{command}\n".encode())
        if not (line := self.process.stdout.readline()):
            raise Failure(f"a request failed: {self.process.stderr.read().strip()}")
        return dict(json.loads(line))

    def sample(self, command: str) -> Sample:
        proxy_before, host_before = process_cpu_seconds(self.proxy.pid), host_cpu_seconds()
        result = self.send(command)
        time.sleep(SETTLE_SECONDS)
        proxy, host = process_cpu_seconds(self.proxy.pid) - proxy_before, host_cpu_seconds() - host_before

        scale = 1e6 / result["count"]
        return Sample(proxy * scale, host * scale, result.get("microseconds", []))

    def idle_kib(self) -> float:
        """The memory of the proxy's process for each idle connection."""
        sizes = []
        for count in (IDLE_BASE, IDLE_TOTAL - IDLE_BASE):
            self.send(f"hold {count}")
            time.sleep(IDLE_SETTLE_SECONDS)
            sizes.append(allocated_kib(self.proxy.pid))

        sockets = self.testbed.client.statistics("tcp")
        connected = sum(row[2].endswith(f":{self.port:04X}") and row[3] == ESTABLISHED for row in sockets)
        require(connected == IDLE_TOTAL, f"only {connected} of {IDLE_TOTAL} idle connections are still open")
        return (sizes[1] - sizes[0]) / (IDLE_TOTAL - IDLE_BASE)

    def profile(self, command: str, prefix: Path) -> None:
        """Writes PREFIX.data and PREFIX.txt. The binary is cached beside them, because its machine is temporary."""
        perf = ["perf", "--buildid-dir", str(prefix.parent / "binaries")]
        data = f"{prefix}.data"
        # perf records until `cat` exits, and the echo of a line shows that it has started.
        record = [*perf, "record", "--quiet", "-g", "--freq=2000", f"--pid={self.proxy.pid}", "-o", data, "--", "cat"]
        with on_core(LOAD_CORE):
            recorder = subprocess.Popen(record, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        with recorder:
            assert recorder.stdin and recorder.stdout
            recorder.stdin.write(b"\n")
            require(recorder.stdout.read(1) == b"\n", "`perf record` did not start")
            self.send(command)
            recorder.communicate()

        report = [*perf, "report", "-i", data, "--stdio", "--no-children", "-g", "none", "--percent-limit=0.2"]
        text = run(*report, "--sort=dso") + run(*report, "--sort=dso,symbol")
        Path(f"{prefix}.txt").write_text(re.sub(r" *\n+", "\n", text))


@contextmanager
def start_generator(testbed: Testbed, proxy: Proxy, scenario: Scenario) -> Iterator[Generator]:
    port = proxy.https_port if scenario.uses_tls() else proxy.http_port
    command = [str(testbed.http_load), "load", f"{proxy.address}:{port}", *scenario.options]
    with on_core(LOAD_CORE), testbed.client.entered():
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
    with process:
        try:
            yield Generator(testbed, proxy, port, process)
        finally:
            process.kill()


def process_cpu_seconds(pid: int) -> float:
    """Reads the clock that clock_getcpuclockid(3) returns. It counts nanoseconds, and includes every thread."""
    try:
        return time.clock_gettime(~pid << 3 | 2)
    except OSError as error:
        raise Failure("the proxy has exited") from error


def host_cpu_seconds() -> float:
    """Subtracts the idle time, which a tickless kernel measures. It only samples the other columns of /proc/stat."""
    total, *cores = (line.split() for line in Path("/proc/stat").read_text().splitlines() if line.startswith("cpu"))
    idle_seconds = (int(total[4]) + int(total[5])) / os.sysconf("SC_CLK_TCK")
    return time.monotonic() * len(cores) - idle_seconds


def allocated_kib(pid: int) -> int:
    """Resident memory without mapped files, which Orca unmaps some seconds after it starts."""
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(map(int, re.findall(r"^Pss_(?:Anon|Shmem): *(\d+)", text, re.MULTILINE)))
