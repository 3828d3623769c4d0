"""visitor.py ACTION NODE SOURCE EXPECTED: checks how a node treats a client. EXPECTED is served, dropped or refused.

`get` sends one request. `fail` opens a connection, fails three times on another one, and then checks the first
connection and a new one.
"""

import sys
import time
from http.client import HTTPConnection

FAILING_PATHS = ["/status?401", "/%73tatus?401", "/a/../status?401"]


def connect(node: str, source: str) -> HTTPConnection:
    return HTTPConnection(node, 80, timeout=1, source_address=(source, 0))


def request(connection: HTTPConnection, path: str = "/") -> str:
    try:
        connection.request("GET", path, headers={"Host": "web.test"})
        response = connection.getresponse()
        response.read()
    except TimeoutError:
        return "dropped"
    except ConnectionError:
        return "refused"
    return "served" if response.status == 200 else str(response.status)


def expect(subject: str, result: str, *expected: str) -> None:
    if result not in expected:
        sys.exit(f"{subject}: {result} instead of {' or '.join(expected)}")


def main() -> None:
    action, node, source, expected = sys.argv[1:]
    if action == "fail":
        earlier, failing = connect(node, source), connect(node, source)
        expect("the first request", request(earlier), "served")
        for path in FAILING_PATHS:
            expect(path, request(failing, path), "401")

        # The time within which a ban must hold, and one tick of the proxy, at which it closes connections.
        time.sleep(0.3)
        expect("the open connection", request(earlier), expected, "served" if expected == "served" else "refused")
    expect("a new connection", request(connect(node, source)), expected)


if __name__ == "__main__":
    main()
