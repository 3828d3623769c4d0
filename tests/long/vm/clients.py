"""HTTP clients that run in the background. Each request has its own connection and is sent once."""

import http.client
import itertools
import threading

from guest import CLOCK_RATE, Guest, wait_until

REQUEST_TIMEOUT_SECS = 70 / CLOCK_RATE
INTERVAL_SECS = 0.25 / CLOCK_RATE
request_ids = itertools.count(1)


def request(entry: Guest, host: str, method: str, path: str) -> str | None:
    """Returns the reason of a failure, or None after status 200."""
    connection = http.client.HTTPConnection(entry.address, timeout=REQUEST_TIMEOUT_SECS)
    try:
        connection.request(method, path, headers={"Host": host})
        response = connection.getresponse()
        body = response.read()
        return None if response.status == 200 else f"status {response.status}: {body[:200]!r}"
    except (OSError, http.client.HTTPException) as error:
        return repr(error)
    finally:
        connection.close()


class Client:
    """Sends POST requests through one node. `path` may contain `{id}`, which is unique."""

    def __init__(self, entry: Guest, host: str, path: str) -> None:
        self.description = f"{host} through {entry.name}"
        self.acknowledged: list[int] = []
        self.failures: list[str] = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.send_requests, args=[entry, host, path], daemon=True)
        self.thread.start()

    def send_requests(self, entry: Guest, host: str, path: str) -> None:
        while not self.stopping.wait(INTERVAL_SECS):
            request_id = next(request_ids)
            if failure := request(entry, host, "POST", path.format(id=request_id)):
                self.failures.append(failure)
            else:
                self.acknowledged.append(request_id)

    def wait_for_responses(self, count: int = 5) -> None:
        expected = len(self.acknowledged) + count
        wait_until(f"{self.description} responds", lambda: len(self.acknowledged) >= expected)

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()
