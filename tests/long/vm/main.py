"""Maintains two Debian 13 guests under requests and writes. See README.md.

Usage: main.py IMAGE_DIRECTORY WORK_DIRECTORY ORCA ONLY, in new network and process namespaces.
ONLY selects steps by name.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import router
from clients import Client, request
from guest import WAIT_TIMEOUT_SECS, Guest, environment_with_guest_time, log, wait_until, write_ssh_config

IMAGES = {
    "n1": ["orca-test/app:1", "orca-test/orders:1", "orca-test/postgres:15"],
    "n2": ["orca-test/app:1", "orca-test/postgres:15"],
}
SERVICE_FILE = Path(__file__).with_name("service.toml")
HOST_SERVICES = ["docker", "systemd-networkd", "nftables"]


class Cluster:
    """A server with the application, and an agent with its database."""

    def __init__(self, image: Path, work: Path, orca: Path) -> None:
        self.work = work
        self.binary = orca
        self.server = Guest(1, image, work)
        self.agent = Guest(2, image, work)
        self.guests = [self.server, self.agent]
        self.acknowledged_orders: set[int] = set()

        write_ssh_config(image, work)

    def orca(self, *arguments: str) -> str:
        result = self.try_orca(*arguments)
        assert result.returncode == 0, f"`orca {' '.join(arguments)}` failed:\n{result.stdout}{result.stderr}"
        return result.stdout

    def try_orca(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.binary, "--yes", *arguments],
            env=environment_with_guest_time(rate=1) | {"ORCA_CONTEXT": str(self.work / "contexts.toml")},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_SECS,
        )

    def power_on(self) -> None:
        for guest in self.guests:
            guest.power_on()
        for guest in self.guests:
            guest.wait_for_docker()

    def cut_power(self) -> None:
        for guest in self.guests:
            guest.cut_power()

    def wait_for_wireguard(self) -> None:
        wait_until("both directions use WireGuard", lambda: self.wireguard_path_count() == 2)

    def wireguard_path_count(self) -> int:
        return sum(" -> " in line and "WireGuard" in line for line in self.try_orca("dataplane").stdout.splitlines())

    def is_protected(self) -> bool:
        return self.has_standby_status("protected", True)

    def has_standby_status(self, field: str, expected: object) -> bool:
        services = json.loads(self.try_orca("status", "--json").stdout or "{}").get("services", [])
        return any((service.get("standby") or {}).get(field) == expected for service in services)

    @contextmanager
    def traffic(self, entry: Guest, allowed_failures: tuple[str, ...] = ()) -> Iterator[None]:
        """Sends slow requests and orders before, during and after the block, and then checks them."""
        clients = {
            "web": Client(entry, "web.test", "/slow?500"),
            "orders": Client(entry, "orders.test", "/orders/{id}"),
        }
        for client in clients.values():
            client.wait_for_responses()

        yield

        for client in clients.values():
            client.wait_for_responses()
        for service, client in clients.items():
            client.stop()
            log(f"  {client.description}: {len(client.acknowledged)} succeeded, {len(client.failures)} failed")
            assert service in allowed_failures or not client.failures, f"{client.description}: {client.failures}"

        self.acknowledged_orders.update(clients["orders"].acknowledged)
        self.check_orders()

    def check_orders(self) -> None:
        rows = self.orca("exec", "shop/db", "--", "psql", "-U", "postgres", "-Atc", "SELECT id FROM orders")
        missing = self.acknowledged_orders - {int(row) for row in rows.split()}
        assert not missing, f"acknowledged orders are missing: {sorted(missing)}"
        log(f"  all {len(self.acknowledged_orders)} acknowledged orders are stored")

    def wait_for_outbound_connections(self) -> None:
        for address in router.OUTSIDE_ADDRESSES:
            reach = ["exec", "shop/probe", "--", "/orca-test-app", "reach", f"tcp:{address}:{router.OUTSIDE_PORT}"]
            wait_until(f"a container reaches {address}", lambda: self.try_orca(*reach).stdout.startswith("outside"))

    def print_state(self) -> None:
        for command in ["status", "ps", "doctor", "dataplane", "events --last 60"]:
            result = self.try_orca(*command.split())
            print(f"--- orca {command}\n{result.stdout}{result.stderr}")
        for guest in self.guests:
            journal = guest.try_run("journalctl --merge --no-pager --lines=3000").stdout
            (self.work / f"{guest.name}.journal").write_text(journal)
        print(f"the consoles and the journals of the guests are in {self.work}")


def install(cluster: Cluster) -> None:
    cluster.power_on()
    for guest in cluster.guests:
        with subprocess.Popen(["docker", "save", *IMAGES[guest.name]], stdout=subprocess.PIPE) as save:
            guest.run("docker load", save.stdout)

    add = ["node", "add", "--ssh-config", str(cluster.work / "ssh_config"), "--timeout", "20m"]
    cluster.orca(*add, "--new-cluster", cluster.server.address)
    cluster.orca(*add, "--agent", cluster.agent.address)

    for guest in cluster.guests:
        engine = guest.run("docker info --format '{{.CgroupVersion}} {{.CgroupDriver}} {{.LiveRestoreEnabled}}'")
        assert engine == "2 systemd true", f"cgroup version, cgroup driver and live-restore: {engine}"
    cluster.wait_for_wireguard()


def deploy(cluster: Cluster) -> None:
    cluster.orca("secrets", "generate", "DB_PASSWORD", "--project", "shop")
    cluster.orca("deploy", "--timeout", "20m", "--file", str(SERVICE_FILE))
    cluster.wait_for_outbound_connections()


def restart_host_services(cluster: Cluster) -> None:
    with cluster.traffic(cluster.server):
        containers = cluster.agent.run("docker inspect --format '{{.State.StartedAt}}' $(docker ps --quiet)")
        for service in HOST_SERVICES:
            cluster.agent.run(f"systemctl restart {service}")
            cluster.wait_for_outbound_connections()
            log(f"  restarted {service}")

        assert containers == cluster.agent.run("docker inspect --format '{{.State.StartedAt}}' $(docker ps --quiet)")


def reboot_agent(cluster: Cluster) -> None:
    with cluster.traffic(cluster.server, allowed_failures=("orders",)):
        cluster.agent.reboot()

    database_log = cluster.orca("logs", "shop/db")
    assert "database system was shut down at" in database_log, database_log
    assert "automatic recovery" not in database_log, database_log
    cluster.wait_for_wireguard()
    cluster.wait_for_outbound_connections()


def reboot_server(cluster: Cluster) -> None:
    with cluster.traffic(cluster.agent, allowed_failures=("orders",)):
        cluster.server.reboot()

    cluster.wait_for_wireguard()


def cut_power(cluster: Cluster) -> None:
    with cluster.traffic(cluster.server, allowed_failures=("orders", "web")):
        cluster.orca("secrets", "generate", "LAST_CHANGE", "--project", "shop")
        cluster.cut_power()
        cluster.power_on()

    assert "automatic recovery" in cluster.orca("logs", "shop/db")
    assert "LAST_CHANGE" in cluster.orca("secrets", "list", "--project", "shop")
    cluster.wait_for_wireguard()


def cut_power_with_standby(cluster: Cluster) -> None:
    """Only the standby returns at first, so every acknowledged order must have reached its disk."""
    with_standby = cluster.work / "service.toml"
    with_standby.write_text(SERVICE_FILE.read_text().replace('placement = { node = "n2" }', "standby = true", 1))
    cluster.orca("deploy", "--timeout", "20m", "--file", str(with_standby))
    wait_until("the database is protected", cluster.is_protected)
    assert cluster.has_standby_status("primary_node", cluster.agent.name)

    with cluster.traffic(cluster.server, allowed_failures=("orders", "web")):
        # The standby stops first, so that it has no time to write its page cache after the last commit.
        cluster.cut_power()
        cluster.server.power_on()
        wait_until("the standby is promoted", lambda: cluster.has_standby_status("primary_node", cluster.server.name))

    cluster.agent.power_on()
    wait_until("the database is protected again", cluster.is_protected)
    with cluster.traffic(cluster.server):
        cluster.orca("standby", "switchover", "shop/db", "--timeout", "20m")

    cluster.orca("deploy", "--timeout", "20m", "--file", str(SERVICE_FILE))
    cluster.check_orders()
    cluster.wait_for_wireguard()


def move_agent_behind_home_router(cluster: Cluster) -> None:
    router.act_as_home_router(cluster.agent.name)
    wait_until("the agent serves again", lambda: request(cluster.server, "probe.test", "GET", "/") is None)
    wait_until("the database is reachable", lambda: request(cluster.server, "orders.test", "POST", "/orders/0") is None)
    cluster.wait_for_wireguard()

    with cluster.traffic(cluster.server):
        cluster.orca("restart", "shop/web", "--timeout", "20m")


STEPS: list[Callable[[Cluster], None]] = [
    restart_host_services,
    reboot_agent,
    reboot_server,
    cut_power,
    cut_power_with_standby,
    move_agent_behind_home_router,
]


def main() -> None:
    image, work, orca = (Path(argument) for argument in sys.argv[1:4])
    selected = [step for step in STEPS if sys.argv[4] in step.__name__]
    if not selected:
        sys.exit(f"no step has `{sys.argv[4]}` in its name")

    cluster = Cluster(image, work, orca)
    router.start([guest.number for guest in cluster.guests])

    try:
        for step in [install, deploy, *selected]:
            log(step.__name__.replace("_", " "))
            step(cluster)
    except Exception:
        cluster.print_state()
        raise
    finally:
        cluster.cut_power()
        for guest in cluster.guests:
            guest.disk.unlink()
    log("all steps passed")


if __name__ == "__main__":
    main()
