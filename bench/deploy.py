#!/usr/bin/env python3
"""Compares the deploy times of an `orca` binary with Docker Swarm and plain `docker run`, and prints a Markdown table.

Requires root, Docker and the images of `cargo xtask images`. bench/README.md describes the method. Swarm runs on
test machines, so the engine of this host is not changed. The exit code is 1 if a row misses its goal.

environment:
  XTASK          an existing build of `xtask`; the default is `cargo xtask`
  ORCA_BED_SLOT  the slot of the test machines, as for `cargo xtask cluster`
"""

import argparse
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from source import DIRECTORY, REPOSITORY, SLOT, Failure, find_xtask, require, run, start_benchmark

IMAGE = "orca-test/app:1"
REPLICAS, SERVICES = 3, 30
OBSERVATION_SECONDS = 5
SWARM_SHARE_MAX, LIMIT_FACTOR_MAX = 0.5, 1.2


@dataclass(frozen=True)
class Contender:
    """The shell commands of one tool for one row. Only `measured` is timed. `$ROUND` differs in each round.

    The commands run on all of the machines concurrently.
    """

    name: str
    machines: range
    measured: str
    observation_seconds: int
    before_first_round: str = ""
    after_each_round: str = ""


class Machines:
    """The first half runs Orca. The second half runs Swarm, and the containers of `docker run`."""

    def __init__(self, binary: Path, nodes: int, cleanup: ExitStack) -> None:
        require(not DIRECTORY.exists(), "test machines already exist; remove them with `cargo xtask cluster down`")
        require(not Path(f"/run/netns/orca{SLOT}sw").exists(), f"slot {SLOT} is in use; set ORCA_BED_SLOT to another")
        self.xtask = find_xtask()
        # xtask derives the repository from CARGO_MANIFEST_DIR.
        os.environ.update(CARGO_MANIFEST_DIR=str(REPOSITORY / "xtask"), ORCA_TEST_BINARY=str(binary))
        cleanup.callback(run, self.xtask, "cluster", "down")
        run(self.xtask, "cluster", "up", "--servers", str(2 * nodes), "--agents", "0", "--bare")
        self.orca, self.swarm = range(1, nodes + 1), range(nodes + 1, 2 * nodes + 1)
        self.start_orca()
        self.start_swarm()

        # Swarm pulls an image for every task, unless it is given by its ID.
        self.image_id = self.shell(self.swarm[0], f"docker image inspect --format '{{{{.Id}}}}' {IMAGE}").strip()

    def start_orca(self) -> None:
        server, *agents = self.orca
        self.shell(server, f"setsid --fork orca server --listen {address(server)}:6880 >/srv/shared/orca.log 2>&1")
        self.wait_for_nodes(1)
        for agent in agents:
            # The output is the command that joins the cluster.
            command = self.shell(server, "orca --quiet token create --join --agent").strip()
            self.shell(agent, f"setsid --fork {command} >/srv/shared/orca-{agent}.log 2>&1")
        self.wait_for_nodes(len(self.orca))

    def wait_for_nodes(self, count: int) -> None:
        is_ready = f"[ $(orca nodes --json | grep -ow alive | wc -l) = {count} ]"
        self.shell(self.orca[0], f"timeout 30 sh -c 'until {is_ready}; do sleep 0.2; done'")

    def start_swarm(self) -> None:
        manager = self.swarm[0]
        command = f"init --advertise-addr {address(manager)}"
        for machine in self.swarm:
            # Swarm refuses an engine with `live-restore`, which the engine turns off when it reloads its settings.
            self.shell(machine, f"""
                sed -i '/live-restore/s/true/false/' /etc/docker/daemon.json
                kill -HUP "$(cat /run/docker.pid)"
                timeout 30 sh -c 'until docker swarm {command}; do sleep 0.2; done'
                docker network create plain""")
            token = self.shell(manager, "docker swarm join-token --quiet worker").strip()
            command = f"join --token {token} {address(manager)}"

    def shell(self, machine: int, script: str) -> str:
        return run(self.xtask, "cluster", "sh", str(machine), "bash", "-ec", f"MACHINE={machine}\n{script}")

    def run_round(self, contender: Contender, number: int, script: str) -> list[str]:
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda machine: self.shell(machine, f"ROUND={number}\n{script}"), contender.machines))

    def measure(self, contender: Contender, number: int) -> tuple[float, float]:
        """Returns the wall-clock times of the start and the end, which exclude the time to enter the machines."""
        script = f"START=$EPOCHREALTIME\n{{ {contender.measured}\n}} >&2\necho $START $EPOCHREALTIME"
        times = [float(time) for output in self.run_round(contender, number, script) for time in output.split()]
        return min(times), max(times)

    def print_timeline(self, contender: Contender, start: float, end: float) -> None:
        events = f"docker events --since {start} --until {end} --format '{{{{json .}}}}'"
        print(f"{contender.name}:", file=sys.stderr)
        for event in map(json.loads, self.shell(contender.machines[0], events).splitlines()):
            seconds, name = event["timeNano"] / 1e9 - start, event["Actor"]["Attributes"].get("name", "")
            print(f"{seconds:7.3f} {event['Type']} {event['Action']} {name}", file=sys.stderr)
        print(f"{end - start:7.3f} the command exits", file=sys.stderr)


def address(machine: int) -> str:
    return f"10.77.{SLOT}.{10 + machine}"


def orca_deploy(project: str, names: list[str], replicas: int) -> str:
    tables = "".join(
        f'[[service]]\nname = "{name}"\nimage = "{IMAGE}"\npull_policy = "never"\nport = 8080\nreplicas = {replicas}\n'
        f'domain = "{name}.test"\nenv.ROUND = "$ROUND"\n'
        for name in names
    )
    return f'cat >service.toml <<END\nproject = "{project}"\n{tables}END\norca deploy --yes --file service.toml'


def docker_run(count: int) -> str:
    """Starts the containers concurrently."""
    options = "--detach --init --network plain --label round=$ROUND"
    return f"seq {count} | xargs --max-procs=0 --replace docker run {options} {IMAGE}"


def update_row(machines: Machines) -> list[Contender]:
    deploy = orca_deploy("update", ["web"], REPLICAS)
    create_service = f"""docker network create --driver overlay update
        docker service create --quiet --name web --replicas {REPLICAS} --init --network update --endpoint-mode dnsrr \\
            --update-order start-first --no-resolve-image {machines.image_id}"""
    update_service = "docker service update --quiet --no-resolve-image --env-add ROUND=$ROUND web"
    # Like Orca and Swarm by default, this replaces one container at a time, and starts the new one first.
    replace_containers = f"""for old in $(docker ps --quiet --filter label=round=$((ROUND - 1))); do
            {docker_run(1)}
            docker stop $old && docker rm $old &
        done
        wait"""

    return [
        Contender("Orca", machines.orca[:1], deploy, OBSERVATION_SECONDS, before_first_round=deploy),
        Contender("Swarm", machines.swarm, update_service, OBSERVATION_SECONDS, before_first_round=create_service),
        Contender("`docker run`", machines.swarm, replace_containers, 0, before_first_round=docker_run(REPLICAS)),
    ]


def start_row(machines: Machines) -> list[Contender]:
    names = [f"s{index}" for index in range(SERVICES)]
    service = {"image": machines.image_id, "init": True, "deploy": {"endpoint_mode": "dnsrr"}}
    stack = json.dumps({"version": "3.8", "services": dict.fromkeys(names, service)})
    share, is_worker = SERVICES // len(machines.swarm), f"[ $MACHINE != {machines.swarm[0]} ]"
    # `docker stack deploy` neither waits for the containers nor observes them. Swarm spreads them evenly.
    deploy_stack = f"""{is_worker} ||
            echo '{stack}' | docker stack deploy --resolve-image never --compose-file - start$ROUND
        head --lines={share} <(docker events --since $START --filter type=container --filter event=start)"""
    remove_stack = f"""{is_worker} || docker stack rm start$ROUND
        while docker ps --all | grep -q start$ROUND; do sleep 0.5; done"""
    remove_containers = "docker rm --force $(docker ps --quiet --filter network=plain)"
    deploy = orca_deploy("start", names, 1)

    return [
        Contender("Orca", machines.orca[:1], deploy, OBSERVATION_SECONDS, after_each_round="orca down --yes start"),
        Contender("Swarm", machines.swarm, deploy_stack, 0, after_each_round=remove_stack),
        Contender("`docker run`", machines.swarm, docker_run(share), 0, after_each_round=remove_containers),
    ]


ROWS = {"update": (f"Update {REPLICAS} replicas", update_row), "start": (f"Start {SERVICES} services", start_row)}


def measure_row(machines: Machines, contenders: list[Contender], arguments: argparse.Namespace) -> list[float]:
    """Returns the median time of each contender, without its observation."""
    for contender in contenders:
        machines.run_round(contender, 0, contender.before_first_round)

    times: dict[Contender, list[float]] = {contender: [] for contender in contenders}
    for number in range(1, arguments.rounds + 1):
        for contender in contenders:
            start, end = machines.measure(contender, number)
            times[contender].append(end - start - contender.observation_seconds)
            if arguments.timeline:
                machines.print_timeline(contender, start, end)
            machines.run_round(contender, number, contender.after_each_round)

    return [median(seconds) for seconds in times.values()]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("orca", metavar="ORCA", type=Path, help="the binary to measure")
    parser.add_argument("--only", choices=ROWS, help="measure one row")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="of each tool (default: 1)")
    parser.add_argument("--rounds", type=int, default=2, help="(default: 2)")
    parser.add_argument("--timeline", action="store_true", help="print Docker's events on each tool's first node")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    if arguments.nodes > 1 and arguments.only != "start":
        parser.error("updates are measured on one node; add --only start")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    start_benchmark(arguments.orca)

    status = 0
    with ExitStack() as cleanup:
        machines = Machines(arguments.orca.resolve(), arguments.nodes, cleanup)
        print(machines.shell(machines.orca[0], "docker info --format 'Docker {{.ServerVersion}} with {{.Driver}}'"))
        print("| | Orca | Swarm | `docker run` | Orca / Swarm | Orca / `docker run` | Goal |")
        print("|---|---|---|---|---|---|---|")
        for row in [arguments.only] if arguments.only else ROWS:
            title, contenders = ROWS[row]
            orca, swarm, limit = measure_row(machines, contenders(machines), arguments)
            meets_goal = orca <= swarm * SWARM_SHARE_MAX or orca <= limit * LIMIT_FACTOR_MAX
            print(
                f"| {title} | {orca:.2f} s | {swarm:.2f} s | {limit:.2f} s | {orca / swarm:.2f} | {orca / limit:.2f} "
                f"| {'met' if meets_goal else 'missed'} |",
                flush=True,
            )
            if not meets_goal:
                status = 1
    return status


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"FAILED: {error}")
