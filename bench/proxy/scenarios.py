"""The workloads of the comparison, as options of `http_load load`, and their goals."""

from dataclasses import dataclass
from enum import Enum, auto

from host import require


class Kind(Enum):
    SATURATED = auto()
    FIXED_RATE = auto()
    IDLE = auto()


@dataclass(frozen=True)
class Scenario:
    title: str
    options: list[str]
    # The highest ratio of CPU time to the better peer, of p99 to HAProxy, or the most KiB, depending on the kind.
    goal: float | None = None
    kind: Kind = Kind.SATURATED

    def uses_tls(self) -> bool:
        return any(option.startswith("tls=") for option in self.options)


TLS = ["tls=full"]
HTTP2 = [*TLS, "protocol=http2", "streams=10"]
KIB_100 = 100 * 1024
# In `nodes.CLIENT_NETWORK`.
DISTINCT_ADDRESSES = "sources=10.85.0.1"
MANY_HEADERS = [f"header=X-Field-{number}: a value of some forty characters, or so" for number in range(20)]
BROWSER_HEADERS = [
    "user-agent: Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "accept: */*",
    "accept-language: en-US,en;q=0.5",
    "accept-encoding: gzip, deflate, br, zstd",
    "referer: https://localhost/",
    "sec-fetch-dest: script",
    "sec-fetch-mode: no-cors",
    "sec-fetch-site: same-origin",
]
PAGE = [*TLS, "protocol=http2", "streams=40", "clients=8", DISTINCT_ADDRESSES]
PAGE += [f"header={header}" for header in BROWSER_HEADERS]

# In the order in which they run. Memory comes first, because memory that a proxy has freed would hide its growth.
SCENARIOS = {
    "idle": Scenario("HTTP/1.1, after one request", ["clients=8", DISTINCT_ADDRESSES], 2.5, Kind.IDLE),
    "visitors": Scenario("HTTP/2, after 40 files", PAGE, None, Kind.IDLE),
    "h2-1k": Scenario("HTTP/2, 1 KiB", HTTP2, 0.8),
    "1k": Scenario("HTTP/1.1, 1 KiB, 64 connections", [], 0.8),
    "many": Scenario("HTTP/1.1, 1 KiB, 256 connections", ["clients=256"], 0.8),
    "churn": Scenario("One connection per request", ["reconnect=0"], 0.95),
    "https1k": Scenario("HTTPS, 1 KiB", TLS, 0.65),
    "https100k": Scenario("HTTPS, 100 KiB", [*TLS, f"response={KIB_100}"], 0.5),
    "browser": Scenario("Browser, per file", [*PAGE, "reconnect=16"], 0.6),
    "latency": Scenario("HTTP/1.1, 1 KiB, fixed rate", [], 1.0, Kind.FIXED_RATE),
    "empty": Scenario("Empty response", ["response=0"]),
    "headers": Scenario("1 KiB, 20 request headers", MANY_HEADERS),
    "100k": Scenario("100 KiB", [f"response={KIB_100}"]),
    "1m": Scenario("1 MiB", [f"response={1 << 20}"]),
    "post1k": Scenario("POST, 1 KiB", ["request=1024", "response=0"]),
    "post100k": Scenario("POST, 100 KiB", [f"request={KIB_100}", "response=0"]),
    "ws": Scenario("WebSocket, 64 B", ["protocol=websocket", "request=64"]),
    "ws16k": Scenario("WebSocket, 16 KiB", ["protocol=websocket", "request=16384"]),
    "full": Scenario("TLS handshake", [*TLS, "reconnect=0"]),
    "resumed": Scenario("TLS handshake, resumed", ["tls=resumed", "reconnect=0"]),
    "h2-100k": Scenario("HTTP/2, 100 KiB", [*HTTP2, f"response={KIB_100}"]),
}
GROUPS = {"goals": [name for name, scenario in SCENARIOS.items() if scenario.goal], "all": list(SCENARIOS)}


def select_scenarios(arguments: list[str]) -> dict[str, Scenario]:
    names = {name for argument in arguments for name in GROUPS.get(argument, [argument])}
    for name in names:
        require(name in SCENARIOS, f"unknown scenario {name}; choose from {', '.join([*GROUPS, *SCENARIOS])}")
    return {name: scenario for name, scenario in SCENARIOS.items() if name in names}
