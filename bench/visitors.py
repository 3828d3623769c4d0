#!/usr/bin/env python3
"""Measures how `orca server` and nginx serve visitors who load a page over HTTP/2 and TLS, and then stay connected.

Each visitor requests all files of the page concurrently and never retries. It is served if every file arrives complete.
Visitors come from distinct loopback addresses, and then from 10, as behind a CDN. Every measurement starts a new proxy
with one worker on its own core; the visitors and the origin share another. The exit code is 1 if Orca fails a visitor.
Requires two cores, nginx, openssl, and the prerequisites of bench/server.sh: root, Docker and `cargo xtask images`.
"""

import argparse
import asyncio
import contextlib
import http.client
import ipaddress
import math
import os
import random
import resource
import shutil
import ssl
import struct
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

ORIGIN_PORT = 18500
HTTP_PORT = 18501
HTTPS_PORT = 18502
FIRST_ADDRESS = ipaddress.IPv4Address("127.1.0.1")
CDN_ADDRESSES = 10
CONTENT = b"x" * 1024
VISIT_SECONDS_MAX = 30
START_SECONDS_MAX = 90
# File descriptors besides those of the visitors.
SPARE_FILES = 256

# Frame types and flags of RFC 9113.
DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FRAME_HEAD = struct.Struct(">3sBBI")
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# In HPACK: GET https://localhost/file.
REQUEST = b"\x82\x87\x04\x05/file\x01\x09localhost"

ORIGIN_CONFIG = f"""
    server {{
        listen 127.0.0.1:{ORIGIN_PORT} backlog=4096;
        return 200 {CONTENT.decode()};
    }}
"""
PROXY_CONFIG = f"""
    upstream origin {{ server 127.0.0.1:{ORIGIN_PORT}; keepalive 1024; keepalive_requests 1000000; }}
    server {{
        listen 127.0.0.1:{HTTPS_PORT} ssl http2 backlog=4096;
        ssl_certificate certificate.pem;
        ssl_certificate_key key.pem;
        ssl_protocols TLSv1.3;
        proxy_http_version 1.1;
        proxy_set_header Connection "";
        proxy_set_header Host $host;
        proxy_set_header X-Forwarded-For $remote_addr;
        proxy_set_header X-Forwarded-Proto $scheme;
        proxy_set_header X-Forwarded-Host $host;
        proxy_set_header X-Request-Id $request_id;
        location / {{ proxy_pass http://origin; }}
    }}
"""
COLUMNS = ["proxy", "addresses", "served", "connected", "seconds", "p50 ms", "p99 ms", "CPU s", "added MiB"]


class Visitor(asyncio.Protocol):
    """The client side of one HTTP/2 connection."""

    transport: asyncio.Transport

    def __init__(self, files: int) -> None:
        self.unread = b""
        self.bodies = {2 * number + 1: b"" for number in range(files)}
        self.is_connected = False
        # The reason for a failure, or None once the page is complete.
        self.result: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.is_connected = True

        window = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", len(self.bodies) * len(CONTENT)))
        requests = b"".join(frame(HEADERS, END_STREAM | END_HEADERS, stream, REQUEST) for stream in self.bodies)
        transport.write(PREFACE + frame(SETTINGS, 0, 0) + window + requests)

    def connection_lost(self, error: Exception | None) -> None:
        self.is_connected = False
        self.finish("connection closed")

    def data_received(self, data: bytes) -> None:
        data = self.unread + data
        start = 0
        while start + FRAME_HEAD.size <= len(data):
            length, kind, flags, stream = FRAME_HEAD.unpack_from(data, start)
            end = start + FRAME_HEAD.size + int.from_bytes(length, "big")
            if end > len(data):
                break

            self.handle_frame(kind, flags, stream, data[start + FRAME_HEAD.size:end])
            start = end

        self.unread = data[start:]

    def handle_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == DATA:
            self.bodies[stream] += payload
        elif kind == SETTINGS and not flags & ACK:
            self.transport.write(frame(SETTINGS, ACK, 0))
        elif kind == RST_STREAM:
            self.finish("stream reset")
        elif kind == GOAWAY:
            self.is_connected = False

        if kind in (DATA, HEADERS) and flags & END_STREAM:
            if self.bodies.pop(stream) != CONTENT:
                self.finish("wrong response")
            elif not self.bodies:
                self.finish(None)

    def finish(self, failure: str | None) -> None:
        if not self.result.done():
            self.result.set_result(failure)


@dataclass
class Audience:
    """The visitors of one measurement."""

    files: int
    tls: ssl.SSLContext
    visitors: list[Visitor] = field(default_factory=list)
    load_seconds: list[float] = field(default_factory=list)
    failures: Counter[str] = field(default_factory=Counter)

    async def visit_from_each(self, addresses: Iterator[str]) -> None:
        for address in addresses:
            started = time.monotonic()
            try:
                failure = await asyncio.wait_for(self.visit(address), VISIT_SECONDS_MAX)
            except (OSError, asyncio.TimeoutError) as error:
                failure = type(error).__name__

            if failure is None:
                self.load_seconds.append(time.monotonic() - started)
            else:
                self.failures[failure] += 1

    async def visit(self, address: str) -> str | None:
        _, visitor = await asyncio.get_running_loop().create_connection(
            lambda: Visitor(self.files), "127.0.0.1", HTTPS_PORT,
            ssl=self.tls, server_hostname="localhost", local_addr=(address, 0),
        )
        self.visitors.append(visitor)
        return await visitor.result

    def load_milliseconds(self, quantile: float) -> float:
        if not self.load_seconds:
            return math.nan
        return 1000 * sorted(self.load_seconds)[math.ceil(quantile * len(self.load_seconds)) - 1]


def main() -> int:
    options = parse_options()
    proxy_core = prepare_process(options.visitors)
    print_row(*COLUMNS)

    has_failed = False
    for addresses in [options.visitors, CDN_ADDRESSES] * options.rounds:
        for name in random.sample(["orca", "nginx"], 2):
            with running_proxy(name, options.orca, proxy_core) as pid:
                failures = asyncio.run(measure(name, pid, addresses, options))

            if failures:
                print(f"visitors that {name} failed: {dict(failures)}", flush=True)
                has_failed |= name == "orca"

    return int(has_failed)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("orca", type=Path, help="the path of an optimized orca binary")
    parser.add_argument("--visitors", type=int, default=5000, help="default: 5000")
    parser.add_argument("--files", type=int, default=40, help="files of 1 KiB in a page, up to 128; default: 40")
    parser.add_argument("--concurrency", type=int, default=20, help="visitors that load concurrently; default: 20")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")

    options = parser.parse_args()
    if min(options.visitors, options.files, options.concurrency, options.rounds) < 1 or options.files > 128:
        parser.error("every count must be positive, and --files can be at most 128")
    for program in [options.orca.resolve(), "nginx", "openssl", "docker", "taskset"]:
        if shutil.which(program) is None:
            parser.error(f"{program} is missing or not executable")
    return options


def prepare_process(visitors: int) -> int:
    """Raises the limit on open files, and pins this process to one core. Returns another core, for the proxy."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max < visitors + SPARE_FILES:
        sys.exit(f"the hard limit on open files is {files_max}; raise it, or use fewer --visitors")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        sys.exit("two cores are needed: one for the proxy, and one for the visitors and the origin")
    os.sched_setaffinity(0, cores[:1])
    return cores[1]


@contextlib.contextmanager
def running_proxy(name: str, orca: Path, core: int) -> Iterator[int]:
    """Starts a proxy and the origin, and yields the process ID of the proxy or its parent."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        log = directory / "log"
        if name == "orca":
            script = str(Path(__file__).resolve().with_name("server.sh"))
            addresses = [f"127.0.0.1:{HTTP_PORT}", f"127.0.0.1:{ORIGIN_PORT}", "1", f"127.0.0.1:{HTTPS_PORT}"]
            command = ["env", f"ORCA={orca.resolve()}", script, *addresses]
        else:
            create_certificate(directory)
            command = nginx_command(directory, "proxy", PROXY_CONFIG)

        pid = stack.enter_context(running(["taskset", "-c", str(core), *command], log))
        if name == "orca":
            wait_until(lambda: "waiting for the origin" in log.read_text(), log)

        stack.enter_context(running(nginx_command(directory, "origin", ORIGIN_CONFIG), log))
        wait_until(is_serving, log)
        yield pid


def create_certificate(directory: Path) -> None:
    """Uses P-256, as Orca's own certificates do."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "key.pem"]
    command = ["openssl", "req", "-x509", *key, "-subj", "/CN=localhost", "-out", "certificate.pem"]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)


def nginx_command(directory: Path, name: str, servers: str) -> list[str]:
    path = directory / f"{name}.conf"
    path.write_text(f"""
        daemon off;
        pid {directory}/{name}.pid;
        error_log stderr;
        events {{ worker_connections 16384; }}
        http {{ access_log off; keepalive_requests 1000000; {servers} }}
    """)
    return ["nginx", "-c", str(path)]


@contextlib.contextmanager
def running(command: list[str], log: Path) -> Iterator[int]:
    with log.open("a") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


def wait_until(condition: Callable[[], bool], log: Path) -> None:
    deadline = time.monotonic() + START_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"the proxy did not start within {START_SECONDS_MAX} s:\n{log.read_text()}")
        time.sleep(0.2)


def is_serving() -> bool:
    connection = http.client.HTTPSConnection("localhost", HTTPS_PORT, timeout=5, context=tls_context("http/1.1"))
    with contextlib.closing(connection):
        try:
            connection.request("GET", "/file")
            return connection.getresponse().read() == CONTENT
        except OSError:
            return False


def tls_context(protocol: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([protocol])
    return context


async def measure(name: str, pid: int, addresses: int, options: argparse.Namespace) -> Counter[str]:
    """Prints one row, and returns the number of failed visitors by reason."""
    audience = Audience(options.files, tls_context("h2"))
    sources = (str(FIRST_ADDRESS + number % addresses) for number in range(options.visitors))
    cpu_before, memory_before = usage(pid)
    started = time.monotonic()

    await asyncio.gather(*(audience.visit_from_each(sources) for _ in range(options.concurrency)))

    seconds = time.monotonic() - started
    cpu, memory = usage(pid)
    connected = sum(visitor.is_connected for visitor in audience.visitors)
    print_row(
        name, addresses, len(audience.load_seconds), connected, seconds,
        audience.load_milliseconds(0.5), audience.load_milliseconds(0.99), cpu - cpu_before, memory - memory_before,
    )

    for visitor in audience.visitors:
        if not visitor.transport.is_closing():
            visitor.transport.abort()
    return audience.failures


def usage(pid: int) -> tuple[float, float]:
    """The CPU seconds and resident MiB of the children of a process: `orca server`, or the worker of nginx."""
    ticks = 0
    pages = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        # Unrelated processes may exit meanwhile.
        with contextlib.suppress(OSError):
            # The fields of proc(5) after the name, from `state` on.
            fields = path.read_bytes().rpartition(b")")[2].split()
            if int(fields[1]) == pid:
                ticks += int(fields[11]) + int(fields[12])
                pages += int(fields[21])

    return ticks / os.sysconf("SC_CLK_TCK"), pages * resource.getpagesize() / 2**20


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME_HEAD.pack(len(payload).to_bytes(3, "big"), kind, flags, stream) + payload


def print_row(*cells: object) -> None:
    print("".join(f"{cell:>11.2f}" if isinstance(cell, float) else f"{cell!s:>11}" for cell in cells), flush=True)


if __name__ == "__main__":
    sys.exit(main())
