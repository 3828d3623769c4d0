#!/usr/bin/env python3
"""Measures HTTP/2 uploads and `git push` through `orca server` and Caddy, over a relay that adds latency.

Every round measures all proxies in a random order, first alone and then beside idle HTTP/2 connections. Each upload
uses a new connection. The exit code is 1 if a push through Orca fails. Requires git. The other requirements and the
environment variables are those of compare.py.
"""

import argparse
import contextlib
import http.server
import os
import queue
import random
import shutil
import signal
import socket
import ssl
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

# Do not write __pycache__ into the repository.
sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "network"))

from host import Failure, require  # noqa: E402
from nodes import Node, Proxy, Testbed, Variant  # noqa: E402
from peer_proxies import CADDY, Peer  # noqa: E402
from rounds import summary  # noqa: E402

UPLOAD_BYTES = 10 << 20
PUSH_BYTES = 3_000_000
ORIGIN_PORT = 8081
PORT_ROUTES = f'port_routes = [{{ path = "/origin/*", port = {ORIGIN_PORT} }}]\n'
REMOTE = "origin/remote.git"
# The client preface and an empty SETTINGS frame.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
# A proxy may close an idle connection after about a minute.
IDLE_SECONDS_MAX = 45


class Origin(http.server.BaseHTTPRequestHandler):
    """Serves the repositories below the working directory, and responds to other requests with their body's size."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self.do_POST()

    def do_POST(self) -> None:
        body = self.read_body()
        fields, content = self.run_git(body) if ".git/" in self.path else ({}, str(len(body)).encode())
        self.send_response(int(fields.pop("Status", "200").split()[0]))
        for name, value in {**fields, "Content-Length": str(len(content))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    def read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", "0")))
        chunks = []
        while size := int(self.rfile.readline(), 16):
            chunks.append(self.rfile.read(size))
            self.rfile.readline()
        self.rfile.readline()
        return b"".join(chunks)

    def run_git(self, body: bytes) -> tuple[dict[str, str], bytes]:
        path, _, query = self.path.partition("?")
        environment = {
            **os.environ,
            "GIT_PROJECT_ROOT": os.getcwd(),
            "GIT_HTTP_EXPORT_ALL": "1",
            "REMOTE_USER": "bench",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "CONTENT_LENGTH": str(len(body)),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
        }
        output = subprocess.run(["git", "http-backend"], input=body, env=environment, stdout=subprocess.PIPE).stdout
        head, _, content = output.partition(b"\r\n\r\n")
        fields = (line.partition(": ") for line in head.decode().splitlines())
        return {name: value for name, _, value in fields}, content

    def log_message(self, format: str, *args: object) -> None:
        pass


def run(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def spawn(function: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True).start()


def copy_delayed(source: socket.socket, sink: socket.socket, delay: float) -> None:
    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    chunks: queue.Queue[tuple[float, bytes]] = queue.Queue()

    def read() -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                chunks.put((time.monotonic() + delay, data))
        chunks.put((time.monotonic() + delay, b""))

    spawn(read)
    # Either side may reset its connection.
    with contextlib.suppress(OSError):
        while True:
            due, data = chunks.get()
            time.sleep(max(0.0, due - time.monotonic()))
            if not data:
                sink.shutdown(socket.SHUT_WR)
                return
            sink.sendall(data)


def start_origin(node: Node) -> None:
    """Listens in the network of the replica's container, which has neither Python nor git."""
    with node.replica_network.entered():
        server = node.testbed.cleanup.enter_context(http.server.ThreadingHTTPServer(("", ORIGIN_PORT), Origin))
    spawn(server.serve_forever)
    node.testbed.cleanup.callback(server.shutdown)


def start_relay(target: Proxy, delay: float) -> int:
    """Returns a loopback port that is relayed to the proxy, with the delay in each direction."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            client, proxy = listener.accept()[0], socket.create_connection((target.address, target.https_port))
            spawn(copy_delayed, client, proxy, delay)
            spawn(copy_delayed, proxy, client, delay)

    spawn(accept)
    return int(listener.getsockname()[1])


@contextlib.contextmanager
def idle_connections(proxy: Proxy, count: int) -> Iterator[None]:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            plain = socket.create_connection((proxy.address, proxy.https_port), timeout=10)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = stack.enter_context(context.wrap_socket(plain, server_hostname="localhost"))
            connection.sendall(PREFACE)
            if not connection.recv(99):
                sys.exit("the proxy closed an idle connection")
        yield


def upload_rate(port: int, seconds: int) -> float:
    """Repeats the upload for the given time, and returns the median rate in MB/s."""
    rates: list[float] = []
    deadline = time.monotonic() + seconds
    while not rates or time.monotonic() < deadline:
        options = ["-fsSk", "-m60", "--http2", "--data-binary", "@body", "-w", " %{http_version} %{speed_upload}"]
        length, version, rate = run("curl", *options, f"https://localhost:{port}/origin/upload").split()
        if (length, version) != (str(UPLOAD_BYTES), "2"):
            sys.exit(f"the origin received {length} bytes, and the client used HTTP/{version}")
        rates.append(float(rate) / 1e6)
    return statistics.median(rates)


def push(address: str, port: int) -> bool:
    """Pushes the commit to an empty repository, and returns whether it arrived."""
    shutil.rmtree(REMOTE, ignore_errors=True)
    run("git", "init", "-q", "--bare", "-b", "main", REMOTE)
    git = ["git", "-C", "local", "-c", "http.version=HTTP/2", "-c", "http.sslVerify=false"]
    git += ["-c", f"http.curloptResolve=localhost:{port}:{address}"]
    if subprocess.run(["timeout", "60", *git, "push", "-q", f"https://localhost:{port}/{REMOTE}", "main"]).returncode:
        return False
    return run("git", "-C", REMOTE, "rev-parse", "main") == run(*git, "rev-parse", "main")


def create_inputs() -> None:
    Path("body").write_bytes(os.urandom(UPLOAD_BYTES))
    run("git", "init", "-q", "-b", "main", "local")
    Path("local/data").write_bytes(os.urandom(PUSH_BYTES))
    run("git", "-C", "local", "add", "data")
    run("git", "-C", "local", "-c", "user.name=bench", "-c", "user.email=bench@localhost", "commit", "-qm", "Add data")


def measure(proxies: dict[str, Proxy], options: argparse.Namespace) -> bool:
    relays = {name: start_relay(proxy, options.round_trip / 2000) for name, proxy in proxies.items()}
    rates: dict[tuple[str, int], list[float]] = {}
    for number in range(options.rounds):
        for name in random.sample(list(proxies), len(proxies)):
            for idle in (0, options.idle):
                with idle_connections(proxies[name], idle):
                    rate = upload_rate(relays[name], options.seconds)
                rates.setdefault((name, idle), []).append(rate)
                print(f"round {number + 1}: {name}, {idle} idle connections: {rate:.2f} MB/s", file=sys.stderr)
    print(f"{options.round_trip} ms round trip; median and range of {options.rounds} rounds of {options.seconds} s")
    print(f"{run('git', '--version')}, curl {run('curl', '--version').split()[1]}\n")
    print(f"| Proxy | MB/s | Beside {options.idle} idle | Ratio to Caddy | Failed pushes | Failed without latency |")
    print("|---|---|---|---|---|---|")
    is_correct = True
    for name, proxy in proxies.items():
        beside = rates[name, options.idle]
        ratios = [rate / caddy for rate, caddy in zip(beside, rates[CADDY, options.idle])]
        targets = [("127.0.0.1", relays[name]), (proxy.address, proxy.https_port)]
        failed = [sum(not push(*target) for _ in range(options.pushes)) for target in targets]
        is_correct = is_correct and (name == CADDY or not any(failed))
        cells = [summary(values, ".2f") for values in (rates[name, 0], beside, ratios)]
        print("|", " | ".join([name, *cells, *(f"{count} of {options.pushes}" for count in failed)]), "|")
    return is_correct


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("variants", nargs="+", metavar="[NAME=]ORCA[,VARIABLE=VALUE]...")
    parser.add_argument("--caddy", metavar="PROGRAM", default="", help="default: download the newest release")
    for option, default in (("rounds", 5), ("seconds", 10), ("idle", 1000), ("pushes", 20), ("round-trip", 50)):
        parser.add_argument(f"--{option}", type=int, default=default, help=f"default: {default}")
    options = parser.parse_args()
    if options.rounds < 1 or options.idle < 1 or options.seconds > IDLE_SECONDS_MAX:
        parser.error(f"--rounds and --idle must be positive, and --seconds at most {IDLE_SECONDS_MAX}")
    require(shutil.which("git") is not None, "git is missing; install it with: apt-get install git")
    variants = Variant.parse_all(options.variants)
    require(all(variant.name != CADDY for variant in variants), "a build cannot have the name of a peer")
    caddy = Peer.parse(f"{CADDY}={options.caddy}")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print(caddy.version(), flush=True)
    with contextlib.ExitStack() as cleanup:
        testbed = Testbed(cleanup)
        nodes = [Node(testbed, variant, PORT_ROUTES) for variant in variants]
        cleanup.callback(os.chdir, os.getcwd())
        os.chdir(testbed.directory)
        os.environ.update(HOME=str(testbed.directory), XDG_CONFIG_HOME=str(testbed.directory), no_proxy="*")
        create_inputs()
        for node in nodes:
            start_origin(node)

        proxies = [*(node.proxy for node in nodes), caddy.start(nodes[0], ORIGIN_PORT)]
        with testbed.client.entered():
            is_correct = measure({proxy.name: proxy for proxy in proxies}, options)
    return 0 if is_correct else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"set-up FAILED: {error}")
