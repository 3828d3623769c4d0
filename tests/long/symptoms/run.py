#!/usr/bin/env python3
"""Deploys a set of scenarios on one test machine, sends their traffic, and checks the verdicts of `orca why`.

Exits with 0 if every verdict is right, 1 if one is wrong, and 2 if a scenario could not be set up.
"""

import argparse
import importlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenario import Scenario, SetupError, Site, require

# More scenarios at a time overload a machine with two cores, which is a fault of its own.
BATCH_SIZE = 8
# The time that an operator needs to type the command after the last request.
OPERATOR_DELAY_SECONDS = 5
SETUP_FAILED = "SET-UP FAILED"
WRONG_VERDICTS = ("FALSE HEALTHY", "WRONG CAUSE", "BLAMES THE NOISE", "FALSE ALARM")
# An error that Orca recognizes, and that matches no scenario's `expected`.
NOISE_MODULE = "geoip-lite"
NOISE = f"Error: cannot load the plugin: Cannot find module {NOISE_MODULE}"
# The time for which the noise is logged before the first request.
NOISE_LEAD_SECONDS = 30
# Most images have no shell, so the machine writes to the standard error of each container of a service `web`.
NOISE_SCRIPT = """
while sleep 3; do
    docker inspect --format '{{.State.Pid}} {{index .Config.Labels "orca.service"}}' $(docker ps --quiet) |
        while read -r pid service; do
            case $service in */web) echo "$1" >"/proc/$pid/fd/2" ;; esac
        done
done
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("set", help="the name of a set, such as reported_faults")
    parser.add_argument("--only", default="", metavar="NAME,...", help="run only these scenarios")
    parser.add_argument("--noise", action="store_true", help="run only the faults, and log a harmless error throughout")
    parser.add_argument("--xtask", required=True, help="the path of the xtask program")
    parser.add_argument("--output", type=Path, required=True, help="the directory for the output of Orca")
    arguments = parser.parse_args()

    scenarios: list[Scenario] = importlib.import_module(arguments.set).SCENARIOS
    if arguments.only:
        names = arguments.only.split(",")
        if unknown := set(names) - {scenario.name for scenario in scenarios}:
            parser.error(f"{arguments.set} has no scenario named {', '.join(sorted(unknown))}")
        scenarios = [scenario for scenario in scenarios if scenario.name in names]
    if arguments.noise:
        scenarios = [scenario for scenario in scenarios if scenario.expected]

    arguments.output.mkdir(parents=True, exist_ok=True)
    os.environ.update(ORCA_CONTEXT=f"{os.environ['BED_DIR']}/contexts.toml", NO_COLOR="1")
    bed = [arguments.xtask, "cluster"]
    sources = Path(__file__).resolve().parent / "programs" / arguments.set
    address = start_machine(bed)
    try:
        load_images(bed, scenarios)
        if arguments.noise:
            start_noise(bed)
        with tempfile.TemporaryDirectory() as directory:
            sites = [Site(scenario, address, sources, Path(directory, scenario.name)) for scenario in scenarios]
            grades = []
            for first in range(0, len(sites), BATCH_SIZE):
                grades += run_batch(sites[first:first + BATCH_SIZE], arguments.output, arguments.noise)
    finally:
        subprocess.run([*bed, "down"], check=True)

    print(dict(Counter(grades)))
    if SETUP_FAILED in grades:
        return 2
    return int(any(grade in WRONG_VERDICTS for grade in grades))


def start_machine(bed: list[str]) -> str:
    command = [*bed, "up", "--systemd", "--servers", "1", "--agents", "0"]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return str(re.findall(r"^servers +\S+ ([0-9.]+)", output, re.MULTILINE)[0])


def load_images(bed: list[str], scenarios: list[Scenario]) -> None:
    images = {image for scenario in scenarios for image in re.findall(r'image = "([^"]+)"', scenario.config)}
    with subprocess.Popen(["docker", "save", *sorted(images)], stdout=subprocess.PIPE) as save:
        subprocess.run([*bed, "sh", "1", "docker", "load"], stdin=save.stdout, stdout=subprocess.DEVNULL, check=True)


def start_noise(bed: list[str]) -> None:
    """The script runs until the machine is removed."""
    detach = 'setsid --fork sh -c "$1" noise "$2" </dev/null >/dev/null 2>&1'
    subprocess.run([*bed, "sh", "1", "sh", "-c", detach, "sh", NOISE_SCRIPT, NOISE], check=True)


def run_batch(sites: list[Site], output: Path, has_noise: bool) -> list[str]:
    """All deploys finish before any traffic starts, so that their load does not slow the responses."""
    start = time.monotonic()
    with ThreadPoolExecutor(len(sites)) as pool:
        errors = list(pool.map(deploy, sites))
        print(f"deployed {len(sites)} scenarios in {time.monotonic() - start:.0f} s", flush=True)
        if has_noise:
            time.sleep(NOISE_LEAD_SECONDS)
            errors = [error or check_noise(site) for site, error in zip(sites, errors)]
        return list(pool.map(run_site, sites, errors, [output] * len(sites)))


def deploy(site: Site) -> str:
    """Returns the error, if any."""
    try:
        site.deploy(site.scenario.config)
    except (SetupError, subprocess.TimeoutExpired) as error:
        return str(error)
    return ""


def check_noise(site: Site) -> str:
    """Returns an error if the noise has not reached the log."""
    return "" if NOISE in site.orca("logs", f"{site.scenario.name}/web") else "the log does not have the noise"


def run_site(site: Site, deploy_error: str, output: Path) -> str:
    scenario = site.scenario
    service = f"{scenario.name}/{scenario.service}"
    try:
        require(not deploy_error, deploy_error)
        site.scenario.traffic(site)
        time.sleep(OPERATOR_DELAY_SECONDS)
        text = site.orca("why", service)
        document = site.orca("why", service, "--json")
        (output / f"{scenario.name}.json").write_text(document)
        result = grade(scenario, document)
    except (SetupError, subprocess.TimeoutExpired) as error:
        result, text = SETUP_FAILED, str(error)

    statuses = dict(Counter(response.status for response in site.responses))
    slowest = max((response.seconds for response in site.responses), default=0)
    summary = f"{scenario.name}: {result}; clients saw {statuses}, slowest {slowest:.1f} s"
    (output / f"{scenario.name}.txt").write_text(f"{summary}\n{text}")
    save_logs(service, output / f"{scenario.name}.log")
    print(summary, flush=True)
    return result


def grade(scenario: Scenario, document: str) -> str:
    finding = json.loads(document)["diagnosis"]
    if not scenario.expected:
        return "FALSE ALARM" if finding else "right"
    if finding:
        if re.search(f"according to [^;]*{NOISE_MODULE}", finding["cause"]):
            return "BLAMES THE NOISE"
        text = " ".join([finding["cause"], *finding["evidence"], finding["fix"] or ""])
        if all(re.search(pattern, text, re.IGNORECASE) for pattern in scenario.expected):
            return "right"
    if scenario.known_miss:
        return "known miss"
    return "WRONG CAUSE" if finding else "FALSE HEALTHY"


def save_logs(service: str, path: Path) -> None:
    with path.open("w") as file:
        command = [os.environ["ORCA_TEST_BINARY"], "logs", service]
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, check=False, timeout=60)


if __name__ == "__main__":
    sys.exit(main())
