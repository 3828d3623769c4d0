#!/usr/bin/env python3
"""Compares a push to a repository of 20 projects and 60 services with `orca deploy`, and prints a Markdown table.

Each project builds one image, which its three services share. A push is timed from the start of `git push`, including
the delivery, until `orca webhooks watch` exits. Requires root, Docker, `git`, and the images of `cargo xtask images`.
All traffic stays between three test machines and this host. The exit code is 1 if the run fails or misses a goal.

environment:
  XTASK          an existing build of `xtask`; the default is `cargo xtask`
  ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
"""

import argparse
import hmac
import http.client
import json
import os
import ssl
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from statistics import median

from source import BASE, DIRECTORY, SLOT, Cluster, Failure, require, run, start_benchmark

HOST, SERVER = f"10.77.{SLOT}.1", f"10.77.{SLOT}.11"
ORIGIN, WORK = DIRECTORY / "git/infra.git", DIRECTORY / "git/work"
CHANGED_RATIO_MAX, UNCHANGED_RATIO_MAX = 1.2, 0.1
# Orca starts at most ten pushes of a webhook in a minute.
ROUND_SECONDS_MIN = 13

DOCKERFILE = f"""FROM {BASE}
COPY version /srv/index.html
CMD ["httpd", "-f", "-h", "/srv"]
"""
SERVICE = """[[service]]
name = "{name}"
build = "app"
port = 80
init = true
domain = "{name}.{project}.test"
tls = "off"
"""


class GitHost(BaseHTTPRequestHandler):
    """Serves the repositories with `git http-backend`."""

    def do_POST(self) -> None:
        path, _, query = self.path.partition("?")
        environment = {
            "PATH": os.environ["PATH"],
            "GIT_PROJECT_ROOT": str(ORIGIN.parent),
            "GIT_HTTP_EXPORT_ALL": "1",
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
        }
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        output = subprocess.run(["git", "http-backend"], input=body, env=environment, capture_output=True).stdout
        status = b"404 Not Found" if output.startswith(b"Status: ") else b"200 OK"
        self.wfile.write(b"HTTP/1.0 " + status + b"\r\n" + output)

    do_GET = do_POST


def git(*arguments: str | Path) -> str:
    identity = ("-c", "user.name=bench", "-c", "user.email=bench@example.com")
    return call("git", "-C", WORK, *identity, *arguments).strip()


def call(*command: str | Path) -> str:
    """Unlike `run`, this returns as soon as the command has exited."""
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=900)
    require(result.returncode == 0, f"`{command}` exited with {result.returncode}:\n{result.stderr[-4000:]}")
    return result.stdout


def create_repository(project_count: int) -> None:
    for number in range(project_count):
        project = WORK / f"services/p{number}"
        (project / "app").mkdir(parents=True)
        (project / "app/Dockerfile").write_text(DOCKERFILE)
        (project / "app/version").write_text(f"{project.name}\n")
        services = (SERVICE.format(name=name, project=project.name) for name in ("web", "api", "admin"))
        (project / "service.toml").write_text("\n".join(services))
    git("init", "--quiet")
    git("init", "--quiet", "--bare", ORIGIN)


def add_webhook(orca: Path, cleanup: ExitStack) -> dict[str, str]:
    server = cleanup.enter_context(ThreadingHTTPServer((HOST, 0), GitHost))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    cleanup.callback(server.shutdown)

    settings = DIRECTORY / "cluster.toml"
    settings.write_text(f'[gitops]\nallow_hosts = ["{HOST}"]\n')
    run(orca, "deploy", "--yes", "--file", settings)
    url = f"http://{HOST}:{server.server_port}/infra.git"
    webhook: dict[str, str] = json.loads(run(orca, "webhooks", "add", url, "--infra", "--json"))
    return webhook


def push(orca: Path, webhook: dict[str, str], expected_changes: int) -> float:
    git("add", ".")
    git("commit", "--quiet", "--message", "Change a file")
    commit = git("rev-parse", "HEAD")
    body = json.dumps({"ref": "refs/heads/main", "after": commit}).encode()
    signature = hmac.new(webhook["secret"].encode(), body, "sha256").hexdigest()
    # The cluster's own authority has issued the certificate.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

    start = time.monotonic()
    git("push", "--quiet", ORIGIN, "HEAD:refs/heads/main")
    connection = http.client.HTTPSConnection(SERVER, 6880, timeout=10, context=context)
    headers = {"X-Signature-256": f"sha256={signature}", "Content-Type": "application/json"}
    connection.request("POST", f"/api/v1/webhooks/{webhook['id']}/deliveries", body, headers)
    require(connection.getresponse().status == 202, "the delivery was not accepted")
    results = call(orca, "webhooks", "watch", "--commit", commit)
    elapsed = time.monotonic() - start

    connection.close()
    require(results.count(": deployed ") == expected_changes, f"unexpected results:\n{results}")
    return elapsed


def measure(orca: Path, webhook: dict[str, str], rounds: int) -> bool:
    project = WORK / "services/p0"
    changed, unchanged = [], []
    print("| Round | `orca deploy` | Push that changes the project | Push that changes nothing |\n|---|---|---|---|")
    for number in range(1, rounds + 1):
        (project / "app/version").write_text(f"deployed {number}\n")
        start = time.monotonic()
        call(orca, "deploy", "--file", project)
        deployed = time.monotonic() - start

        (project / "app/version").write_text(f"pushed {number}\n")
        with_change = push(orca, webhook, 1)
        (WORK / "README.md").write_text(f"{number}\n")
        without_change = push(orca, webhook, 0)

        changed.append(with_change / deployed)
        unchanged.append(without_change / deployed)
        print(f"| {number} | {deployed:.2f} s | {with_change:.2f} s | {without_change:.2f} s |", flush=True)
        time.sleep(max(0, start + ROUND_SECONDS_MIN - time.monotonic()))

    print(f"\nMedian ratios to `orca deploy`: {median(changed):.2f} (goal: {CHANGED_RATIO_MAX})", end=" ")
    print(f"and {median(unchanged):.3f} (goal: under {UNCHANGED_RATIO_MAX}).")
    return median(changed) <= CHANGED_RATIO_MAX and median(unchanged) < UNCHANGED_RATIO_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("orca", metavar="ORCA", type=Path, help="the binary to measure")
    parser.add_argument("--projects", type=int, default=20, help="each has three services (default: 20)")
    parser.add_argument("--rounds", type=int, default=5, help="(default: 5)")
    arguments = parser.parse_args()
    if min(arguments.projects, arguments.rounds) < 1:
        parser.error("--projects and --rounds must be at least 1")

    start_benchmark(arguments.orca)
    with ExitStack() as cleanup:
        orca = Cluster(arguments.orca.resolve(), cleanup).binary
        create_repository(arguments.projects)
        webhook = add_webhook(orca, cleanup)
        print(f"The first push deployed all projects in {push(orca, webhook, arguments.projects):.0f} s.\n")
        meets_goals = measure(orca, webhook, arguments.rounds)
    return 0 if meets_goals else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"FAILED: {error}")
