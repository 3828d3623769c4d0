#!/usr/bin/env python3
"""Throughput of the proxy's load balancing, as a share of an even spread.

    bench/spread.py NODE-ADDRESS [ROUNDS] [SECONDS]

Needs a cluster of three or more nodes as the current context of `orca`, and an image with `python3` (IMAGE, by default
python:3-alpine). Deploys the project `bench-spread` and removes it afterwards.

Each replica serves one request at a time, for SERVICE_MS (default 200). `balanced` has three replicas, and the proxy
chooses. `even-0` to `even-2` have one replica each, pinned to different nodes, and the clients call them in turn. All
requests enter at the same node. Rounds are interleaved.
"""

import collections
import http.client
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

PROJECT = "bench-spread"
SERVER = f"""
import socket, time
listener = socket.create_server(("", 8080), backlog=256)
while True:
    client, _ = listener.accept()
    try:
        if client.recv(9999):
            time.sleep({float(os.environ.get("SERVICE_MS", 200)) / 1000})
            client.sendall(b"HTTP/1.0 200 OK\\r\\n\\r\\n" + socket.gethostname().encode())
    except OSError:
        pass
    client.close()
"""


def orca(*arguments: str) -> bytes:
    return subprocess.run(["orca", *arguments], check=True, stdout=subprocess.PIPE).stdout


def service(name: str, more: str) -> str:
    image = json.dumps(os.environ.get("IMAGE", "python:3-alpine"))
    return (
        f'[[service]]\nname = "{name}"\nimage = {image}\nport = 8080\ndomain = "{name}.test"\n'
        f'entrypoint = {json.dumps(["python3", "-c", SERVER])}\ndeploy.stop_grace_secs = 1\n{more}\n'
    )


def measure(address: str, services: list[str], clients: int, seconds: float) -> tuple[float, float]:
    """Requests per second, and the busiest replica's share."""
    turns = itertools.cycle(services)
    end = time.monotonic() + seconds

    def client(_: int) -> list[bytes]:
        connection = http.client.HTTPConnection(address, timeout=30)
        served: list[bytes] = []
        while True:
            connection.request("GET", "/", headers={"Host": f"{next(turns)}.test"})
            response = connection.getresponse()
            replica = response.read()
            if response.status != 200:
                sys.exit(f"status {response.status}: {replica.decode()}")
            if time.monotonic() > end:
                return served
            served.append(replica)

    with ThreadPoolExecutor(clients) as pool:
        counts = collections.Counter(itertools.chain.from_iterable(pool.map(client, range(clients))))
    total = sum(counts.values())
    return total / seconds, max(counts.values()) / total


def main(address: str, rounds: str = "3", seconds: str = "10") -> None:
    nodes = [node["name"] for node in json.loads(orca("nodes", "--json"))["nodes"]][:3]
    if len(nodes) < 3:
        sys.exit("this needs a cluster of three nodes; `cargo xtask cluster up` starts one")
    pinned = [f"even-{index}" for index in range(3)]
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        file.write(f'project = "{PROJECT}"\n' + service("balanced", "replicas = 3"))
        file.writelines(service(name, f'placement.node = "{node}"') for name, node in zip(pinned, nodes))
        file.flush()
        orca("deploy", "-y", "-q", "-f", file.name)
    try:
        print("clients  balanced/s  even/s  ratio  busiest replica")
        for clients in map(int, os.environ.get("CLIENTS", "3 4 6 12").split()):
            balanced, reference = [], []
            for _ in range(int(rounds)):
                balanced.append(measure(address, ["balanced"], clients, float(seconds)))
                reference.append(measure(address, pinned, clients, float(seconds))[0])
            rate = statistics.median(each for each, _ in balanced)
            busiest = statistics.median(share for _, share in balanced)
            even = statistics.median(reference)
            print(f"{clients:7}  {rate:10.1f}  {even:6.1f}  {rate / even:5.2f}  {busiest:15.0%}", flush=True)
    finally:
        for name in ["balanced", *pinned]:
            orca("rm", "-y", "-q", f"{PROJECT}/{name}")


if __name__ == "__main__":
    if not 2 <= len(sys.argv) <= 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
