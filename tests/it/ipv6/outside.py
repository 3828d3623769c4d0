"""The IPv6 network outside a test machine. `serve` responds to HTTP requests with the client's address, and
`advertise DEVICE PREFIX` sends one router advertisement."""

import socket
import struct
import sys

LIFETIME = 1800

if sys.argv[1] == "serve":
    server = socket.create_server(("::", 9099), family=socket.AF_INET6)
    while True:
        connection, client = server.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + client[0].encode())
else:
    # RFC 4861, sections 4.2 and 4.6.2: a default router, and a /64 that is on the link and for autoconfiguration.
    header = struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, LIFETIME, 0, 0)
    network = socket.inet_pton(socket.AF_INET6, sys.argv[3])
    prefix = struct.pack("!BBBBIII", 3, 4, 64, 0xC0, LIFETIME, LIFETIME, 0) + network
    sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    sender.sendto(header + prefix, ("ff02::1", 0, 0, socket.if_nametoindex(sys.argv[2])))
