"""Sends one IPv6 router advertisement. Usage: advertisement.py DEVICE PREFIX"""

import socket
import struct
import sys

PREFIX_LIFETIME_SECS = 86400


def send(device: str, prefix: str, router_lifetime_secs: int = 1800) -> None:
    # RFC 4861, sections 4.2 and 4.6.2: a default router, and a /64 that is on the link and for autoconfiguration.
    header = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, router_lifetime_secs, 0, 0)
    network = socket.inet_pton(socket.AF_INET6, prefix)
    option = struct.pack("!BBBBIII16s", 3, 4, 64, 0xC0, PREFIX_LIFETIME_SECS, PREFIX_LIFETIME_SECS, 0, network)

    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        sender.sendto(header + option, ("ff02::1", 0, 0, socket.if_nametoindex(device)))


if __name__ == "__main__":
    send(sys.argv[1], sys.argv[2])
