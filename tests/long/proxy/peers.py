"""Tests the proxy with Caddy, oauth2-proxy, HAProxy and gunicorn, on two test machines.

Usage: peers.py XTASK, with ORCA_TEST_BINARY and ORCA_CONTEXT set. `cargo xtask long proxy` provides them and the image.
"""

import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage, HTTPResponse
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlencode, urlsplit

IMAGE = "orca-test/proxy-peers:1"
NODES = [f"10.77.{os.environ.get('ORCA_BED_SLOT', '0')}.{10 + number}" for number in (1, 2)]
# Longer than any successful operation takes.
DEADLINE_SECS = 60
POLL_INTERVAL_SECS = 0.2

CLUSTER = """
[proxy]
proxy_protocol = ["127.0.0.1"]
trusted_proxies = ["127.0.0.1"]
"""
REPORTS_TLS, OMITS_TLS, SETS_HEADER = 9001, 9002, 9003
HAPROXY = f"""
defaults
  timeout connect 60s
  timeout client 60s
  timeout server 60s
listen reports_tls
  bind :{REPORTS_TLS} ssl crt /tmp/secure.pem
  server orca 127.0.0.1:80 send-proxy-v2-ssl
listen omits_tls
  bind :{OMITS_TLS} ssl crt /tmp/secure.pem
  server orca 127.0.0.1:80 send-proxy-v2
listen sets_header
  mode http
  bind :{SETS_HEADER} ssl crt /tmp/secure.pem
  http-request set-header X-Forwarded-Proto HTTPS
  http-request add-header X-Forwarded-Proto https
  server orca 127.0.0.1:80
"""


@dataclass
class Response:
    status: int
    headers: HTTPMessage
    text: str

    def json(self) -> Any:
        assert self.status == 200, self
        return json.loads(self.text)


class Browser:
    """Requests pages of wiki.test, and keeps its cookies."""

    def __init__(self) -> None:
        self.cookies: dict[str, str] = {}

    def get(self, path: str) -> Response:
        cookie = "; ".join(f"{name}={value}" for name, value in self.cookies.items() if value)
        response = request(NODES[1], "wiki.test", path, headers={"Cookie": cookie})
        for field in response.headers.get_all("Set-Cookie", []):
            name, _, value = field.split(";")[0].partition("=")
            self.cookies[name] = value
        return response


def cluster(*arguments: str, stdin: bytes = b"") -> None:
    subprocess.run([sys.argv[1], "cluster", *arguments], input=stdin, check=True)


def orca(*arguments: str, check: bool = True) -> str:
    command = [os.environ["ORCA_TEST_BINARY"], *arguments]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert result.returncode == 0 or not check, result.stdout + result.stderr
    return result.stdout + result.stderr


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_SECS
    while not condition():
        assert time.monotonic() < deadline, f"never happened: {description}"
        time.sleep(POLL_INTERVAL_SECS)


def request(
    node: str,
    host: str,
    path: str = "/",
    *,
    headers: dict[str, str] | None = None,
    chunks: Iterable[bytes] | None = None,
    tls: tuple[ssl.SSLContext, int] | None = None,
    timeout: float = DEADLINE_SECS,
) -> Response:
    with closing(HTTPConnection(node, timeout=timeout)) as connection:
        if tls:
            context, port = tls
            connection.sock = context.wrap_socket(socket.create_connection((node, port), timeout), server_hostname=host)
        connection.request("POST" if chunks else "GET", path, chunks, {"Host": host, **(headers or {})})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read().decode())


def create_certificate(work: Path) -> None:
    """Orca redirects to HTTPS only with a certificate from a CA."""
    create = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30".split()
    ca = "-subj /CN=ca -keyout ca.key -out ca.pem"
    leaf = (
        "-subj /CN=secure.test -keyout KEY -out CERT -CA ca.pem -CAkey ca.key "
        "-addext subjectAltName=DNS:secure.test -addext basicConstraints=CA:FALSE"
    )
    for options in (ca, leaf):
        subprocess.run(create + options.split(), cwd=work, check=True, capture_output=True)


def deploy(work: Path) -> None:
    cluster("sh", "1", "docker", "load", stdin=subprocess.check_output(["docker", "save", IMAGE]))
    create_certificate(work)
    for name in ("CERT", "KEY"):
        orca("secrets", "set", name, "--global", "--file", str(work / name))

    project = work / "project"
    project.mkdir()
    shutil.copy(Path(__file__).with_name("service.toml"), project)
    (project / "cluster.toml").write_text(CLUSTER)
    orca("deploy", "-y", "-f", str(project))


def caddy_receives_the_host_as_its_server_name(_: Path) -> None:
    # The probe has waited only for the certificate of the first domain.
    wait_until("Caddy has its second certificate", lambda: request(NODES[0], "b.test").status == 200)
    for node in NODES:
        for host in ["a.test", "b.test"] * 4:
            response = request(node, host)
            assert (response.status, response.text) == (200, host), (node, response)


def why_names_a_rejected_handshake(_: Path) -> None:
    for node in NODES * 6:
        response = request(node, "unknown.test")
        assert response.status == 502 and "no certificate for this host" in response.text, (node, response)
    assert request(NODES[0], "a.test").status == 200
    wait_until("`why` has the cause", lambda: "rejects the server name" in orca("why", "peers/caddy", check=False))


def a_session_of_oauth2_proxy_survives_refreshes(_: Path) -> None:
    browser = Browser()
    assert browser.get("/").status == 401
    state = parse_qs(urlsplit(browser.get("/oauth2/start").headers["Location"]).query)["state"][0]
    login = browser.get("/oauth2/callback?" + urlencode({"code": "1", "state": state}))
    assert login.status == 302, login

    def has_refreshed_three_times() -> bool:
        page = browser.get("/")
        assert page.json()["user"] == "ann@shop.test", page
        cookies: list[str] = page.headers.get_all("Set-Cookie", [])
        assert len(cookies) != 1, "the session has several cookies"
        assert page.headers["Cache-Control"] == f"{'private' if cookies else 'public'}, max-age=60", page

        counts = request(NODES[0], "provider.test").json()
        assert counts["replayed"] == 0, counts
        return bool(counts["refreshed"] >= 3)

    wait_until("three refreshes", has_refreshed_three_times)


def haproxy_reports_the_scheme(work: Path) -> None:
    pair = (work / "CERT").read_bytes() + (work / "KEY").read_bytes()
    cluster("sh", "1", "sh", "-c", "cat >/tmp/secure.pem", stdin=pair)
    cluster("sh", "1", "sh", "-c", "cat >/tmp/haproxy.cfg && haproxy -D -f /tmp/haproxy.cfg", stdin=HAPROXY.encode())
    context = ssl.create_default_context(cafile=work / "ca.pem")

    assert request(NODES[0], "secure.test", tls=(context, OMITS_TLS)).status == 308
    for port in (REPORTS_TLS, SETS_HEADER):
        assert request(NODES[0], "secure.test", tls=(context, port)).json()["scheme"] == "https", port


def start_upload(host: str) -> socket.socket:
    """Sends half of a body of ten bytes, after the proxy or the replica has requested it."""
    upload = socket.create_connection((NODES[1], 80), DEADLINE_SECS)
    upload.sendall(f"POST / HTTP/1.1\r\nHost: {host}\r\nContent-Length: 10\r\nExpect: 100-continue\r\n\r\n".encode())
    expected = b"HTTP/1.1 100 Continue\r\n\r\n"
    with upload.makefile("rb") as reader:
        assert reader.read(len(expected)) == expected
    upload.sendall(b"01234")
    return upload


def finish_upload(upload: socket.socket) -> None:
    with upload:
        upload.sendall(b"56789")
        response = HTTPResponse(upload)
        response.begin()
        assert json.loads(response.read())["bytes"] == 10


def an_unbuffered_upload_occupies_the_worker_of_gunicorn(_: Path) -> None:
    upload = start_upload("streamed.test")
    try:
        response = request(NODES[1], "streamed.test", timeout=3)
    except TimeoutError:
        finish_upload(upload)
    else:
        raise AssertionError(f"gunicorn has a free worker, so the test of buffering proves nothing: {response}")


def buffered_uploads_leave_the_worker_of_gunicorn_free(_: Path) -> None:
    uploads = [start_upload("buffered.test") for _number in range(4)]
    assert request(NODES[1], "buffered.test").status == 200
    for upload in uploads:
        finish_upload(upload)

    megabyte = bytes(1 << 20)
    assert request(NODES[1], "buffered.test", chunks=[megabyte] * 3).json()["bytes"] == 3 << 20
    length = {"Content-Length": str(12 << 20)}
    assert request(NODES[1], "buffered.test", headers=length, chunks=[megabyte] * 12).json()["bytes"] == 12 << 20


TESTS = [
    caddy_receives_the_host_as_its_server_name,
    why_names_a_rejected_handshake,
    a_session_of_oauth2_proxy_survives_refreshes,
    haproxy_reports_the_scheme,
    an_unbuffered_upload_occupies_the_worker_of_gunicorn,
    buffered_uploads_leave_the_worker_of_gunicorn_free,
]


def run_tests(work: Path) -> int:
    """Runs every test, and returns the number of failures."""
    failures = 0
    for test in TESTS:
        try:
            test(work)
        except (AssertionError, OSError, subprocess.CalledProcessError):
            failures += 1
            print(f"FAILED  {test.__name__}\n{traceback.format_exc()}", flush=True)
        else:
            print(f"ok      {test.__name__}", flush=True)
    return failures


def main() -> int:
    # Outside the `try`, because it fails if a developer's own cluster exists, which must not be removed.
    cluster("up", "--servers", "1", "--agents", "1")
    try:
        with tempfile.TemporaryDirectory() as work:
            deploy(Path(work))
            return min(run_tests(Path(work)), 1)
    finally:
        cluster("down")


if __name__ == "__main__":
    sys.exit(main())
