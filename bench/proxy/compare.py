#!/usr/bin/env python3
"""Compares the proxy of `orca server` with nginx, HAProxy, Caddy and Traefik, and prints Markdown tables.

All proxies forward to a container on its project's network. Requires root, Docker and two cores. bench/README.md
describes the method. The exit code is 1 if any request fails. All traffic stays in namespaces that the benchmark
creates.

environment:
  HTTP_LOAD    an existing build of `http_load`; the default is a new build with the `release` profile
  BENCH_PEERS  the directory for the downloaded peers; the default is target/bench-peers
"""

import argparse
import math
import os
import shutil
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

# Do not write __pycache__ into the repository.
sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "network"))

from generator import start_generator  # noqa: E402
from host import Failure, describe_host, require  # noqa: E402
from nodes import LOAD_CORE, Node, Proxy, Testbed, Variant  # noqa: E402
from peer_proxies import CONFIGURATIONS, Peer  # noqa: E402
from rounds import CONTROL, run_rounds  # noqa: E402
from scenarios import GROUPS, SCENARIOS, Kind, Scenario, select_scenarios  # noqa: E402
from tables import Tables  # noqa: E402

WARM_UP_SECONDS = 0.5
PROFILE_SECONDS = 3
# A p99 is then the fifth-highest latency of its round, or a later one.
PACED_REQUESTS_MIN = 400
# A proxy may close a connection that is idle for 75 s, and it can be idle for nearly two rounds.
ROUND_SECONDS_MAX = 35
# Below this, the resolution of /proc/stat exceeds a fifth of the time.
SECONDS_MIN = 0.05


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "variants", nargs="+", metavar="[NAME=]ORCA[,VARIABLE=VALUE|,--OPTION=VALUE|,ebpf=off]...",
        help="a binary and its settings. The first one also runs as the control, and shares its node with the peers",
    )
    parser.add_argument(
        "--scenarios", nargs="+", default=["goals"], metavar="NAME",
        help=f"{', '.join([*GROUPS, *SCENARIOS])} (default: goals)",
    )
    parser.add_argument(
        "--peers", nargs="*", default=list(CONFIGURATIONS), metavar="NAME[=PROGRAM]",
        help=f"any of {', '.join(CONFIGURATIONS)} (default: all)",
    )
    parser.add_argument("--rounds", type=int, default=50, help="default: 50")
    parser.add_argument("--seconds", type=float, default=0.1, help="of each proxy in a round (default: 0.1)")
    parser.add_argument("--rate", type=int, default=2000, help="requests per second for `latency` (default: 2000)")
    parser.add_argument("--perf", type=Path, metavar="DIRECTORY", help="also profile each proxy in each scenario")

    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.rate) < 1 or not SECONDS_MIN <= arguments.seconds < math.inf:
        parser.error(f"--rounds and --rate must be at least 1, and --seconds at least {SECONDS_MIN}")
    proxy_count = len(arguments.variants) + 1 + len(arguments.peers)
    if paced_seconds(arguments) * proxy_count > ROUND_SECONDS_MAX:
        parser.error(f"a round can take at most {ROUND_SECONDS_MAX} s; lower --seconds, or raise --rate")
    if arguments.perf and not shutil.which("perf"):
        parser.error("--perf requires perf; install it with: apt-get install linux-perf")
    return arguments


def paced_seconds(arguments: argparse.Namespace) -> float:
    return float(max(arguments.seconds, PACED_REQUESTS_MIN / arguments.rate))


def main() -> int:
    arguments = parse_arguments()
    scenarios = select_scenarios(arguments.scenarios)
    variants = Variant.parse_all(arguments.variants)
    peers = [Peer.parse(argument) for argument in arguments.peers]
    names = [variant.name for variant in variants] + [peer.name for peer in peers]
    require(len(set(names)) == len(names), "two proxies have the same name")
    require(not {variant.name for variant in variants} & set(CONFIGURATIONS), "a build cannot have the name of a peer")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    print("; ".join([describe_host(), *(peer.version() for peer in peers)]))
    print(f"{arguments.rounds} rounds of {arguments.seconds} s; the fixed rate is {arguments.rate}/s", flush=True)
    tables = Tables([variant.name for variant in variants if variant.name != CONTROL], names)
    start, status = time.monotonic(), 0
    with ExitStack() as cleanup:
        testbed = Testbed(cleanup)
        nodes = [Node(testbed, variant) for variant in variants]
        proxies = [node.proxy for node in nodes] + [peer.start(nodes[0]) for peer in peers]
        os.sched_setaffinity(0, {LOAD_CORE})
        print(f"set-up finished after {time.monotonic() - start:.0f} s", file=sys.stderr)

        for name, scenario in scenarios.items():
            try:
                if scenario.kind is Kind.IDLE:
                    measure_memory(testbed, proxies, scenario, tables)
                else:
                    measure_requests(testbed, proxies, name, arguments, tables)
                print(f"{name} finished after {time.monotonic() - start:.0f} s", file=sys.stderr)
            except Failure as failure:
                print(f"{name} FAILED: {failure}", file=sys.stderr)
                status = 1
        tables.print()
        for node in nodes:
            print(f"The path of {node.proxy.name}: {node.replica_path()}")
    return status


def measure_memory(testbed: Testbed, proxies: Sequence[Proxy], scenario: Scenario, tables: Tables) -> None:
    def measure(proxy: Proxy) -> float:
        with start_generator(testbed, proxy, scenario) as generator:
            return generator.idle_kib()

    tables.add_memory(scenario, run_rounds(1, {proxy.name: partial(measure, proxy) for proxy in proxies}))


def measure_requests(
    testbed: Testbed, proxies: Sequence[Proxy], name: str, arguments: argparse.Namespace, tables: Tables
) -> None:
    scenario = SCENARIOS[name]
    is_paced = scenario.kind is Kind.FIXED_RATE

    def command(seconds: float) -> str:
        return f"pace {seconds} {arguments.rate}" if is_paced else f"run {seconds}"

    with ExitStack() as cleanup:
        generators = {proxy.name: cleanup.enter_context(start_generator(testbed, proxy, scenario)) for proxy in proxies}
        run_rounds(1, {proxy: partial(each.send, command(WARM_UP_SECONDS)) for proxy, each in generators.items()})

        measured = command(paced_seconds(arguments) if is_paced else arguments.seconds)
        samplers = {proxy: partial(generator.sample, measured) for proxy, generator in generators.items()}
        tables.add_samples(scenario, run_rounds(arguments.rounds, samplers))

        if arguments.perf:
            arguments.perf.mkdir(parents=True, exist_ok=True)
            for proxy, generator in generators.items():
                if proxy != CONTROL:
                    generator.profile(command(PROFILE_SECONDS), arguments.perf.resolve() / f"{name}-{proxy}")


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"set-up FAILED: {error}")
