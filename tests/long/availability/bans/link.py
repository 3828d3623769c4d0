"""link.py NAMESPACE NAMESPACE: connects two network namespaces by tap devices named `public`, until it is stopped.

Orca attaches no XDP program to a veth device. The tap driver runs XDP on each frame that is written to it.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import struct
import sys

CLONE_NEWNET = 0x4000_0000
# From linux/if_tun.h.
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000


def create_tap(namespace: str) -> int:
    with open(f"/run/netns/{namespace}") as file:
        if ctypes.CDLL(None).setns(file.fileno(), CLONE_NEWNET) != 0:
            sys.exit(f"cannot enter {namespace}")
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", b"public", IFF_TAP | IFF_NO_PI))
    return tap


def main() -> None:
    first, second = map(create_tap, sys.argv[1:])
    while True:
        for tap in select.select([first, second], [], [])[0]:
            # A device that is still down accepts no frames.
            with contextlib.suppress(OSError):
                os.write(second if tap == first else first, os.read(tap, 65536))


if __name__ == "__main__":
    main()
