"""A Debian 13 guest under qemu's software emulation."""

import glob
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO

# An emulated processor is too slow for Orca's normal timeouts, so the clocks of the guests run at this rate.
CLOCK_RATE = float(os.environ.get("ORCA_TEST_CLOCK_RATE", "0.25"))
WAIT_TIMEOUT_SECS = 300 / CLOCK_RATE
POLL_INTERVAL_SECS = 2
START_TIME = time.monotonic()
KERNEL_OPTIONS = (
    "console=ttyS0 quiet net.ifnames=0 mitigations=off cryptomgr.notests no_timer_check tsc=reliable nowatchdog"
)


def log(message: str) -> None:
    print(f"{time.monotonic() - START_TIME:6.0f} s  {message}", flush=True)


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT_SECS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}")
        time.sleep(POLL_INTERVAL_SECS)


def environment_with_guest_time(rate: float) -> dict[str, str]:
    """Gives a program the current time of the guests. From then on, its clock runs at this rate."""
    seconds_behind = int((time.monotonic() - START_TIME) * (1 - CLOCK_RATE))
    return os.environ | {
        "LD_PRELOAD": glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")[0],
        "FAKETIME": f"-{seconds_behind} x{rate}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1" if rate == 1 else "0",
    }


class Guest:
    def __init__(self, number: int, image: Path, work: Path) -> None:
        self.number = number
        self.name = f"n{number}"
        self.address = f"10.77.{number}.2"
        self.image = image
        self.work = work
        self.disk = work / f"{self.name}.disk"
        self.qemu: subprocess.Popen[bytes] | None = None

        subprocess.run(["cp", "--sparse=always", image / "disk", self.disk], check=True)

    def power_on(self) -> None:
        command = ["qemu-system-x86_64", "-accel", "tcg,tb-size=512", "-cpu", "Nehalem", "-m", "2048"]
        command += ["-nodefaults", "-display", "none", "-serial", f"file:{self.work / self.name}.console"]
        command += ["-kernel", str(self.image / "kernel"), "-initrd", str(self.image / "initramfs")]
        command += ["-append", f"{KERNEL_OPTIONS} systemd.hostname={self.name}"]
        command += ["-drive", f"file={self.disk},format=raw,if=virtio", "-device", "virtio-rng-pci"]
        command += ["-netdev", f"tap,id=net,ifname={self.name},script=no,downscript=no"]
        command += ["-device", f"virtio-net-pci,netdev=net,romfile=,mac=52:54:00:00:00:0{self.number}"]
        self.qemu = subprocess.Popen(command, env=environment_with_guest_time(CLOCK_RATE), stdin=subprocess.DEVNULL)

    def cut_power(self) -> None:
        """The guest loses its page cache."""
        if self.qemu:
            self.qemu.kill()
            self.qemu.wait()
            self.qemu = None
        subprocess.run(self.ssh_command("-O", "exit"), capture_output=True)

    def wait_for_docker(self) -> None:
        wait_until(f"Docker runs on {self.name}", lambda: self.succeeds("systemctl is-active docker"))

    def reboot(self) -> None:
        read_id = "cat /proc/sys/kernel/random/boot_id"
        old_id = self.run(read_id)

        self.succeeds("systemctl reboot")
        wait_until(f"{self.name} has rebooted", lambda: self.succeeds(f"[ $({read_id}) != {old_id} ]"))

    def run(self, script: str, stdin: IO[bytes] | None = None) -> str:
        result = self.try_run(script, stdin)
        if result.returncode != 0:
            raise AssertionError(f"`{script}` failed on {self.name}:\n{result.stdout}{result.stderr}")
        return result.stdout.strip()

    def succeeds(self, script: str) -> bool:
        return self.try_run(script).returncode == 0

    def try_run(self, script: str, stdin: IO[bytes] | None = None) -> subprocess.CompletedProcess[str]:
        command = self.ssh_command() + [f"set -e; {script}"]
        return subprocess.run(
            command, stdin=stdin or subprocess.DEVNULL, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECS
        )

    def ssh_command(self, *options: str) -> list[str]:
        # A new connection takes several seconds under emulation.
        socket = self.work / f"{self.name}.ssh"
        shared = ["-o", "ControlMaster=auto", "-o", "ControlPersist=yes", "-o", f"ControlPath={socket}"]
        return ["ssh", "-F", str(self.work / "ssh_config"), *shared, *options, self.address]


def write_ssh_config(image: Path, work: Path) -> None:
    (work / "ssh_config").write_text(
        f"""
        User root
        IdentityFile {image / "key"}
        StrictHostKeyChecking no
        UserKnownHostsFile /dev/null
        LogLevel error
        KexAlgorithms curve25519-sha256
        ConnectTimeout 60
        ServerAliveInterval 20
        """
    )
