"""Builds Ethernet frames with IPv4, and sends them with `frame_load`."""

import resource
import struct
import subprocess
from ipaddress import IPv4Address

from host import on_core, require
from machines import DIRECTORY, FRAME_LOAD

TCP, UDP = 6, 17
UNLIMITED = 1_000_000_000


def checksum(data: bytes) -> bytes:
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return struct.pack("!H", total ^ 0xFFFF)


def frame(to_mac: str, from_mac: str, source: str, destination: str, protocol: int, segment: bytes) -> bytes:
    """Adds both checksums. `segment` has an even length, and zero as its checksum."""
    addresses = IPv4Address(source).packed + IPv4Address(destination).packed
    header = struct.pack("!BBHHHBB", 0x45, 0, 20 + len(segment), 0, 0x4000, 64, protocol)
    header += checksum(header + addresses) + addresses
    offset = 16 if protocol == TCP else 6
    segment_checksum = checksum(addresses + struct.pack("!HH", protocol, len(segment)) + segment)
    segment = segment[:offset] + segment_checksum + segment[offset + 2:]
    return bytes.fromhex(f"{to_mac}{from_mac}0800".replace(":", "")) + header + segment


def syn(source_port: int, port: int) -> bytes:
    return struct.pack("!HHIIBBHHH", source_port, port, 1, 0, 5 << 4, 0x02, 65535, 0, 0)


def datagram(source_port: int, port: int, payload: bytes) -> bytes:
    return struct.pack("!HHHH", source_port, port, 8 + len(payload), 0) + payload


def send(device: int, frames: list[bytes], seconds: float, rate_max: int = UNLIMITED) -> tuple[int, float]:
    """Repeats frames of equal length on a file descriptor, from core 0. Returns their number and the CPU-seconds.

    The kernel processes each frame during the sender's system call, so the sender's CPU time includes that work.
    """
    def cpu_seconds() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    file = DIRECTORY / "frames"
    file.write_bytes(b"".join(frames))
    command = [str(word) for word in (FRAME_LOAD, file, len(frames[0]), seconds, rate_max)]
    before = cpu_seconds()
    with on_core(0):
        result = subprocess.run(command, stdin=device, text=True, capture_output=True)
    require(result.returncode == 0, f"frame_load failed: {result.stderr}")
    return int(result.stdout), cpu_seconds() - before
