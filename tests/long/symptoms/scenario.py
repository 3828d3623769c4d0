"""The format of a scenario, and the client that its traffic function uses. README.md describes both."""

import http.client
import os
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

# The status of a request that the client abandoned, and of one whose connection failed or whose body was incomplete.
ABANDONED = 0
BROKEN = -1
MAX_REQUESTS = 600


class SetupError(Exception):
    """The scenario did not behave as it was designed to, so Orca's verdict on it means nothing."""


@dataclass(frozen=True)
class Response:
    status: int
    seconds: float
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Scenario:
    # The project's name. Its domain is NAME.test. It must not reveal the cause.
    name: str
    # A service.toml without `project`. DOMAIN stands for the domain, and `source` paths are relative to the set.
    config: str
    # Sends the traffic, and calls `require` to verify what the clients see.
    traffic: Callable[["Site"], None]
    # The true cause of a fault, or the noise of a healthy service.
    description: str
    # Regular expressions that the first finding must all match, ignoring case. Empty for a healthy service.
    expected: tuple[str, ...] = ()
    # The address of the public report on which a fault is modelled.
    report: str = ""
    # The service that `orca why` is asked about.
    service: str = "web"
    # Why Orca does not name this cause yet. The miss is then reported, and does not fail the run.
    known_miss: str = ""


class Site:
    """One deployed scenario, as its operator and its clients see it."""

    def __init__(self, scenario: Scenario, address: str, sources: Path, directory: Path) -> None:
        self.scenario = scenario
        self.address = address
        self.domain = f"{scenario.name}.test"
        self.directory = directory
        self.responses: list[Response] = []
        self.budget = threading.Semaphore(MAX_REQUESTS)
        shutil.copytree(sources, directory)

    def deploy(self, config: str) -> None:
        text = f'project = "{self.scenario.name}"\n' + config.replace("DOMAIN", self.domain)
        (self.directory / "service.toml").write_text(text)
        self.orca("deploy", "--yes")

    def orca(self, *arguments: str, stdin: str = "") -> str:
        command = [os.environ["ORCA_TEST_BINARY"], *arguments]
        result = subprocess.run(command, cwd=self.directory, input=stdin, capture_output=True, text=True, timeout=180)
        require(result.returncode == 0, f"orca {' '.join(arguments)} failed: {result.stdout}{result.stderr}")
        return result.stdout

    def request(
        self,
        path: str = "/",
        method: str = "GET",
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 15,
        https: bool = False,
        leave_after_bytes: int | None = None,
    ) -> Response:
        """Sends one request through the proxy on a new connection. Redirects are not followed."""
        require(self.budget.acquire(blocking=False), f"a scenario may send at most {MAX_REQUESTS} requests")
        connection = http.client.HTTPConnection(self.address, timeout=timeout)
        start = time.monotonic()
        try:
            if https:
                connection.sock = self.connect_with_tls(timeout)
            connection.request(method, path, body, {"Host": self.domain, **(headers or {})})
            reply = connection.getresponse()
            content = reply.read(leave_after_bytes)
            fields = {name.lower(): value for name, value in reply.getheaders()}
            response = Response(reply.status, time.monotonic() - start, content, fields)
        except TimeoutError:
            response = Response(ABANDONED, time.monotonic() - start)
        except (OSError, http.client.HTTPException):
            response = Response(BROKEN, time.monotonic() - start)
        finally:
            connection.close()
        self.responses.append(response)
        return response

    def connect_with_tls(self, timeout: float) -> ssl.SSLSocket:
        """The test machine has no CA, so its certificate is not verified."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context.wrap_socket(socket.create_connection((self.address, 443), timeout), server_hostname=self.domain)

    def visit(self, paths: list[str], interval: float = 0.5, timeout: float = 15) -> list[Response]:
        """Starts a GET of the next path after each interval, like independent visitors, and waits for all."""
        with ThreadPoolExecutor(32) as pool:
            pending = []
            for path in paths:
                pending.append(pool.submit(self.request, path, timeout=timeout))
                time.sleep(interval)
            return [future.result() for future in pending]


def require(condition: bool, message: str) -> None:
    if not condition:
        raise SetupError(message)


def count(responses: list[Response], *statuses: int) -> int:
    return sum(response.status in statuses for response in responses)
