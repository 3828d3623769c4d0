#!/usr/bin/env python3
"""Compares the first response of a sleeping service with that after `docker run`, and prints a Markdown table.

The two alternate on the same agent. The request for the service arrives at the other agent, so it includes the way to
the leader and back. Requires root, Docker, and the images of `cargo xtask images`. All traffic stays between three test
machines and this host. The exit code is 1 if the run fails or misses the goal.

environment:
  XTASK          an existing build of `xtask`; the default is `cargo xtask`
  ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
"""

import argparse
import http.client
import json
import shlex
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles

from source import BASE, DIRECTORY, SLOT, Cluster, Failure, require, run, start_benchmark

RATIO_MAX = 1.5
NODE_SERVER = "require('http').createServer((request, response) => response.end()).listen(80)"
PROGRAMS = {
    "busybox": (BASE, ["httpd", "-f", "-h", "/etc"], "/hostname"),
    "node": ("orca-test/node:1", ["node", "-e", NODE_SERVER], "/"),
}
# It runs on the machine, and prints the microseconds until the first response.
PLAIN = """start=$(date +%s%6N)
docker run --detach --init --name plain --publish 8099:80 {image} {command} >/dev/null
until curl --silent --fail --output /dev/null http://127.0.0.1:8099{path}; do sleep 0.005; done
echo $(($(date +%s%6N) - start))
docker rm --force plain >/dev/null"""


def deploy(cluster: Cluster, name: str) -> None:
    image, command, _ = PROGRAMS[name]
    run("docker", "save", "--output", DIRECTORY / "shared/image.tar", image)
    cluster.shell(2, "docker load --input /srv/shared/image.tar")

    project = DIRECTORY / name
    project.mkdir()
    keys = f'port = 80\ninit = true\ndomain = "{name}.test"\ntls = "off"\nsleep_after = "1s"\nplacement.node = "n2"\n'
    service = f'[[service]]\nname = "web"\nimage = "{image}"\ncommand = {json.dumps(command)}\n{keys}'
    (project / "service.toml").write_text(service)
    run(cluster.binary, "deploy", "--yes", "--file", project)


def wait_until_asleep(cluster: Cluster, name: str) -> None:
    deadline = time.monotonic() + 60
    while True:
        status = json.loads(run(cluster.binary, "status", f"{name}/web", "--json"))["services"][0]
        if status.get("sleeping") and not status["replicas"]:
            return
        require(time.monotonic() < deadline, f"{name}/web does not fall asleep")
        time.sleep(0.3)


def wake(name: str) -> float:
    connection = http.client.HTTPConnection(f"10.77.{SLOT}.13", timeout=60)
    start = time.monotonic()
    connection.request("GET", PROGRAMS[name][2], headers={"Host": f"{name}.test"})
    status = connection.getresponse().status
    seconds = time.monotonic() - start
    connection.close()
    require(status == 200, f"{name}/web responded with {status}")
    return seconds


def measure(cluster: Cluster, name: str, rounds: int) -> float:
    """Prints one row, and returns its ratio."""
    image, command, path = PROGRAMS[name]
    deploy(cluster, name)
    plain, woken = [], []
    for _ in range(rounds):
        wait_until_asleep(cluster, name)
        plain.append(int(cluster.shell(2, PLAIN.format(image=image, command=shlex.join(command), path=path))) / 1e6)
        woken.append(wake(name))

    plain_p95, woken_p95 = (quantiles(times, n=20, method="inclusive")[-1] for times in (plain, woken))
    cells = (median(plain), plain_p95, median(woken), woken_p95)
    print(f"| {name} |" + "".join(f" {cell * 1000:.0f} ms |" for cell in cells) + f" {woken_p95 / plain_p95:.2f} |")
    return woken_p95 / plain_p95


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("orca", metavar="ORCA", type=Path, help="the binary to measure")
    parser.add_argument("--rounds", type=int, default=30, help="(default: 30)")
    arguments = parser.parse_args()
    if arguments.rounds < 2:
        parser.error("--rounds must be at least 2")

    start_benchmark(arguments.orca)
    with ExitStack() as cleanup:
        cluster = Cluster(arguments.orca.resolve(), cleanup)
        print("| Server | `docker run`, median | p95 | Orca, median | p95 | Ratio at p95 |\n|---|---|---|---|---|---|")
        ratios = [measure(cluster, name, arguments.rounds) for name in PROGRAMS]
    return 0 if max(ratios) <= RATIO_MAX else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"FAILED: {error}")
