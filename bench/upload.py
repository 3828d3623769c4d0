#!/usr/bin/env python3
"""Measures HTTP/2 uploads and `git push` through Orca and Caddy, over a loopback relay that adds latency.

    bench/upload.py NAME=PROGRAM... [--rounds N] [--seconds N] [--idle N] [--pushes N] [--round-trip MS]

Each PROGRAM is a build of the `forward` example, or bench/server.sh. The first one runs twice, as an A/A control.
Every round measures all proxies in a random order, first alone and then beside idle HTTP/2 connections. Each upload
uses a new connection. The exit code is 1 if a push through Orca fails. Requires caddy, curl, git and openssl.
"""

import argparse
import contextlib
import http.server
import os
import queue
import random
import resource
import shutil
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

UPLOAD_BYTES = 10 << 20
PUSH_BYTES = 3_000_000
FIRST_PORT = 18400
ORIGIN_PORT = 18399
# The client preface and an empty SETTINGS frame.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
# A proxy may close an idle connection after about a minute.
IDLE_SECONDS_MAX = 45


class Origin(http.server.BaseHTTPRequestHandler):
    """Serves the repositories in the working directory, and responds to other requests with their body's length."""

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


def start_relay(port: int, delay: float) -> int:
    """Returns a port that leads to `port`, with the delay in each direction."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            client, proxy = listener.accept()[0], socket.create_connection(("127.0.0.1", port))
            spawn(copy_delayed, client, proxy, delay)
            spawn(copy_delayed, proxy, client, delay)

    spawn(accept)
    return int(listener.getsockname()[1])


def caddy_command(origin: str, port: int) -> list[str]:
    subprocess.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=localhost "
        "-addext subjectAltName=DNS:localhost -keyout key.pem -out cert.pem".split(),
        check=True,
        capture_output=True,
    )
    Path("Caddyfile").write_text(
        "{\nadmin off\nauto_https off\n}\n"
        f"https://localhost:{port} {{\nbind 127.0.0.1\ntls cert.pem key.pem\nreverse_proxy {origin}\n}}\n"
    )
    return ["caddy", "run", "--config", "Caddyfile"]


@contextlib.contextmanager
def running(name: str, command: list[str]) -> Iterator[None]:
    with open(f"{name}.log", "w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            yield
        finally:
            process.terminate()


def wait_for(name: str, is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not is_ready():
        if time.monotonic() > deadline:
            sys.exit(f"{name} did not start:\n{Path(f'{name}.log').read_text()}")
        time.sleep(0.2)


def is_serving(port: int) -> bool:
    return subprocess.run(["curl", "-fsk", "-m5", f"https://localhost:{port}/"], capture_output=True).returncode == 0


@contextlib.contextmanager
def idle_connections(port: int, count: int) -> Iterator[None]:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            plain = socket.create_connection(("127.0.0.1", port), timeout=10)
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
        length, version, rate = run("curl", *options, f"https://localhost:{port}/").split()
        if (length, version) != (str(UPLOAD_BYTES), "2"):
            sys.exit(f"the origin received {length} bytes, and the client used HTTP/{version}")
        rates.append(float(rate) / 1e6)
    return statistics.median(rates)


def push(port: int) -> bool:
    """Pushes the commit to an empty repository, and returns whether it arrived."""
    shutil.rmtree("remote.git", ignore_errors=True)
    run("git", "init", "-q", "--bare", "-b", "main", "remote.git")
    git = ["git", "-C", "local", "-c", "http.version=HTTP/2", "-c", "http.sslVerify=false"]
    if subprocess.run(["timeout", "60", *git, "push", "-q", f"https://localhost:{port}/remote.git", "main"]).returncode:
        return False
    return run("git", "-C", "remote.git", "rev-parse", "main") == run(*git, "rev-parse", "main")


def create_inputs() -> None:
    Path("body").write_bytes(os.urandom(UPLOAD_BYTES))
    run("git", "init", "-q", "-b", "main", "local")
    Path("local/data").write_bytes(os.urandom(PUSH_BYTES))
    run("git", "-C", "local", "add", "data")
    run("git", "-C", "local", "-c", "user.name=bench", "-c", "user.email=bench@localhost", "commit", "-qm", "Add data")


def summary(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def measure(ports: dict[str, int], options: argparse.Namespace) -> bool:
    relays = {name: start_relay(port, options.round_trip / 2000) for name, port in ports.items()}
    rates: dict[tuple[str, int], list[float]] = {}
    for number in range(options.rounds):
        for name in random.sample(list(ports), len(ports)):
            for idle in (0, options.idle):
                with idle_connections(ports[name], idle):
                    rate = upload_rate(relays[name], options.seconds)
                rates.setdefault((name, idle), []).append(rate)
                print(f"round {number + 1}: {name}, {idle} idle connections: {rate:.2f} MB/s", file=sys.stderr)
    print(f"{options.round_trip} ms round trip; median and range of {options.rounds} rounds of {options.seconds} s")
    print(f"{run('git', '--version')}, curl {run('curl', '--version').split()[1]}, Caddy {run('caddy', 'version')}\n")
    print(f"| Proxy | MB/s | Beside {options.idle} idle | Ratio to Caddy | Failed pushes | Failed without latency |")
    print("|---|---|---|---|---|---|")
    is_correct = True
    for name, port in ports.items():
        beside = rates[name, options.idle]
        ratios = [rate / caddy for rate, caddy in zip(beside, rates["caddy", options.idle])]
        failed = [sum(not push(target) for _ in range(options.pushes)) for target in (relays[name], port)]
        is_correct = is_correct and (name == "caddy" or not any(failed))
        cells = [summary(rates[name, 0]), summary(beside), summary(ratios)]
        print("|", " | ".join([name, *cells, *(f"{count} of {options.pushes}" for count in failed)]), "|")
    return is_correct


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="+", metavar="NAME=PROGRAM")
    for option, default in (("rounds", 5), ("seconds", 10), ("idle", 1000), ("pushes", 20), ("round-trip", 50)):
        parser.add_argument(f"--{option}", type=int, default=default, help=f"default: {default}")
    options = parser.parse_args()
    if options.rounds < 1 or options.idle < 1 or options.seconds > IDLE_SECONDS_MAX:
        parser.error(f"--rounds and --idle must be positive, and --seconds at most {IDLE_SECONDS_MAX}")
    programs = {}
    for argument in options.programs:
        name, _, program = argument.partition("=")
        if name in ("caddy", "control") or not os.access(program, os.X_OK):
            parser.error(f"{argument} must have a name other than caddy and control, and an executable file")
        programs[name] = os.path.abspath(program)
    programs["control"] = next(iter(programs.values()))
    for tool in ("caddy", "curl", "git", "openssl"):
        if not shutil.which(tool):
            sys.exit(f"{tool} is missing; install it with: apt-get install {tool}")
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    if "ORCA" in os.environ:
        os.environ["ORCA"] = os.path.abspath(os.environ["ORCA"])

    with contextlib.ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        stack.callback(os.chdir, os.getcwd())
        os.chdir(scratch)
        os.environ.update(HOME=scratch, XDG_CONFIG_HOME=scratch, XDG_DATA_HOME=scratch, no_proxy="*")
        create_inputs()
        origin = f"127.0.0.1:{ORIGIN_PORT}"
        ports = {name: FIRST_PORT + 2 * index for index, name in enumerate([*programs, "caddy"])}
        for name, program in programs.items():
            command = [program, f"127.0.0.1:{ports[name] + 1}", origin, "1", f"127.0.0.1:{ports[name]}"]
            stack.enter_context(running(name, command))
            if program.endswith("server.sh"):
                wait_for(name, lambda: "waiting for the origin" in Path(f"{name}.log").read_text())
        stack.enter_context(running("caddy", caddy_command(origin, ports["caddy"])))
        server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", ORIGIN_PORT), Origin))
        spawn(server.serve_forever)
        stack.callback(server.shutdown)
        for name, port in ports.items():
            wait_for(name, lambda: is_serving(port))
        is_correct = measure(ports, options)
    return 0 if is_correct else 1


if __name__ == "__main__":
    sys.exit(main())
