"""The gunicorn application. It acknowledges a write only after PostgreSQL or Redis has stored it."""

import uuid
from collections.abc import Callable, Iterable
from typing import Any

from stores import queue, sql, version

CODE = "@CODE@"
WORKER_TIMEOUT_SECS = 20


def application(request: dict[str, Any], respond: Callable[[str, list[tuple[str, str]]], object]) -> Iterable[bytes]:
    try:
        text = route(request["REQUEST_METHOD"], request["PATH_INFO"])
        status = "404 Not Found" if text is None else "200 OK"
    except Exception as error:
        text = repr(error)
        status = "500 Internal Server Error"

    body = (text or "").encode()
    respond(status, [("Content-Length", str(len(body)))])
    return [body]


def route(method: str, path: str) -> str | None:
    match [method, *path.split("/")[1:]]:
        case ["POST", "orders", number]:
            sql("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", number)
            return "stored"
        case ["POST", "jobs", number]:
            queue("SADD", "accepted", number)
            queue("LPUSH", "jobs", number)
            return "queued"
        case ["GET", "orders" | "results" as table]:
            return " ".join(sql(f"SELECT id::text FROM {table}"))
        case ["GET", "jobs"]:
            return " ".join(queue("SMEMBERS", "accepted"))
        case ["GET", "version"]:
            return version(CODE)
        case ["GET", "version", "db"]:
            return str(sql("SELECT pg_read_file('/srv/version') || ' ' || host(inet_server_addr())")[0])
        case ["GET", "version", "queue"]:
            return " ".join([queue("CONFIG GET", "syslog-ident")["syslog-ident"], queue("INFO")["run_id"]])
        case ["GET", "version", "worker", *excluded]:
            return worker_version(excluded)
    return None


def worker_version(excluded: list[str]) -> str:
    """Puts a job at the head of the queue, and waits for the response of a worker that is not excluded."""
    job = "/".join([f"version-{uuid.uuid4()}", *excluded])
    queue("RPUSH", "jobs", job)

    response = queue("BLPOP", job, WORKER_TIMEOUT_SECS)
    if response is None:
        raise TimeoutError("no worker responded")
    return str(response[1])
