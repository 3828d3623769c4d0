"""Sends requests to the floating address until a file exists, without retries, and judges the result.

Usage: client.py IPV4 IPV6 STOP_FILE (lossless | SECONDS)

`lossless` allows no failed HTTP request. SECONDS limits the time between two successes of each kind of traffic.
"""

import http.client
import socket
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

PAUSE = 0.02
EXPOSED_PORT = 7000


@dataclass
class Stream:
    """One client, which sends its requests in sequence."""

    name: str
    send: Callable[[], None]
    successes: int = 0
    errors: list[str] = field(default_factory=list)
    longest_gap: float = 0

    def run(self, stop_file: Path) -> None:
        last_success = time.monotonic()
        while not stop_file.exists():
            try:
                self.send()
                self.successes += 1
                self.longest_gap = max(self.longest_gap, time.monotonic() - last_success)
                last_success = time.monotonic()
            except (OSError, http.client.HTTPException) as error:
                self.errors.append(repr(error))
            time.sleep(PAUSE)

        self.longest_gap = max(self.longest_gap, time.monotonic() - last_success)


def post(connection: http.client.HTTPConnection, path: str, keeps_alive: bool) -> None:
    try:
        connection.request("POST", path, b"x", {"Host": "web.test"})
        response = connection.getresponse()
        response.read()
        if response.status != 200:
            raise OSError(f"status {response.status}")
    except (OSError, http.client.HTTPException):
        connection.close()
        raise

    if not keeps_alive:
        connection.close()


def http_stream(name: str, host: str, port: int, timeout: float, path: str = "/", keeps_alive: bool = False) -> Stream:
    connection = http.client.HTTPConnection(host, port, timeout=timeout)
    return Stream(name, lambda: post(connection, path, keeps_alive))


def exchange_datagram(host: str) -> None:
    # A connected socket accepts only a response whose source is the floating address.
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(1)
        client.connect((host, EXPOSED_PORT))
        client.send(b"x")
        client.recv(1024)


def main() -> int:
    ipv4, ipv6, stop_file, limit = sys.argv[1:]
    is_lossless = limit == "lossless"
    timeout = 20 if is_lossless else 2

    proxied = [
        http_stream("IPv4", ipv4, 80, timeout),
        http_stream("IPv6", ipv6, 80, timeout),
        http_stream("keep-alive", ipv4, 80, timeout, keeps_alive=True),
        http_stream("slow", ipv4, 80, timeout, path="/slow?700"),
    ]
    exposed = [http_stream("TCP port", ipv4, EXPOSED_PORT, 2), Stream("UDP port", lambda: exchange_datagram(ipv4))]
    streams = proxied + exposed

    threads = [threading.Thread(target=stream.run, args=(Path(stop_file),)) for stream in streams]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    for stream in streams:
        counts = f"{stream.successes} succeeded, {len(stream.errors)} failed"
        print(f"  {stream.name}: {counts}, longest gap {stream.longest_gap:.1f} s", *sorted(set(stream.errors)))

    if any(stream.successes == 0 for stream in streams):
        return 1
    if is_lossless:
        return int(any(stream.errors for stream in proxied))
    return int(any(stream.longest_gap > float(limit) for stream in streams))


if __name__ == "__main__":
    sys.exit(main())
