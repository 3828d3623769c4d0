"""The test's own network namespace, which routes between the guests and stands in for the internet."""

import http.server
import socket
import subprocess
import threading

import advertisement

# Servers outside the cluster. No route leads from them to a container, so a response proves masquerading.
OUTSIDE_ADDRESSES = ["192.0.2.1", "[2001:db8:ffff::1]"]
OUTSIDE_PORT = 8080
ADVERTISEMENT_INTERVAL_SECS = 5
# In the guests' time. A host that ignores further advertisements loses its route within the test.
ROUTER_LIFETIME_SECS = 30
# The guest can connect to other hosts, with other source ports, and accepts no connection from them.
HOME_ROUTER_RULES = """
table ip home_router {{
    chain forward {{
        type filter hook forward priority filter;
        oifname {interface} ct state new drop
    }}
    chain postrouting {{
        type nat hook postrouting priority srcnat;
        iifname {interface} snat to 198.51.100.1 random
    }}
}}
"""


class OutsideServer(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6


class OutsideHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = b"outside\n"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments: object) -> None:
        pass


def start(guest_numbers: list[int]) -> None:
    if [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en"))]:
        raise RuntimeError("the test needs a network namespace of its own; run `cargo xtask long vm`")

    run("sysctl --quiet net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
    run("ip link set lo up")
    for address in OUTSIDE_ADDRESSES:
        run(f"ip address add {address.strip('[]')} dev lo")

    for number in guest_numbers:
        run(f"ip tuntap add n{number} mode tap")
        run(f"ip address add 10.77.{number}.1/24 dev n{number}")
        run(f"ip address add 2001:db8:{number}::1/64 dev n{number}")
        run(f"ip link set n{number} up")
        threading.Thread(target=advertise, args=[number], daemon=True).start()

    server = OutsideServer(("::", OUTSIDE_PORT), OutsideHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def act_as_home_router(interface: str) -> None:
    subprocess.run(["nft", "-f", "-"], input=HOME_ROUTER_RULES.format(interface=interface), text=True, check=True)


def advertise(number: int) -> None:
    while not threading.Event().wait(ADVERTISEMENT_INTERVAL_SECS):
        try:
            advertisement.send(f"n{number}", f"2001:db8:{number}::", ROUTER_LIFETIME_SECS)
        except OSError:
            # The link is down while the guest is off.
            continue


def run(command: str) -> None:
    subprocess.run(command.split(), check=True)
