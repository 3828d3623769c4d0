"""A web application for gunicorn. As a program, it runs the task that its argument names."""

import os
import socket
import sys
from collections.abc import Callable, Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg2
import redis

CODE = "code-1"
TIMEOUT_SECS = 3


def application(request: dict[str, Any], respond: Callable[[str, list[tuple[str, str]]], object]) -> Iterable[bytes]:
    try:
        text = route(request["PATH_INFO"], request["QUERY_STRING"])
        status = "200 OK"
    except (OSError, psycopg2.Error, redis.RedisError) as error:
        print(repr(error), file=sys.stderr)
        text = "failed"
        status = "500 Internal Server Error"

    respond(status, [("Content-Length", str(len(text.encode())))])
    return [text.encode()]


def route(path: str, query: str) -> str:
    match path:
        case "/variable":
            return os.environ.get(query, "not set")
        case "/read":
            return Path(query).read_text().strip()
        case "/write":
            Path(query).write_text("written by the application")
            return "written"
        case "/connect":
            host, port = query.split(":")
            socket.create_connection((host, int(port)), TIMEOUT_SECS).close()
            return "connected"
        case "/insert":
            return sql("INSERT INTO notes VALUES (%s) ON CONFLICT DO NOTHING RETURNING text", query)
        case "/rows":
            return sql("SELECT text FROM notes ORDER BY text")
        case "/set":
            return str(queue().set("value", query))
        case "/get":
            return str(queue().get("value"))
        case "/job":
            job = os.urandom(8).hex()
            queue().rpush("jobs", job)
            return str((queue().blpop(job, TIMEOUT_SECS) or ["", "no worker"])[1])
        case _:
            return CODE


def sql(statement: str, *values: str) -> str:
    with closing(psycopg2.connect(os.environ["DATABASE_URL"], connect_timeout=TIMEOUT_SECS)) as connection:
        with connection, connection.cursor() as cursor:
            cursor.execute(statement, values)
            return ",".join(row[0] for row in cursor.fetchall()) if cursor.description else ""


def queue() -> Any:
    return redis.Redis.from_url(os.environ.get("REDIS_URL", "redis://redis"), decode_responses=True)


def run_task(name: str) -> None:
    match name:
        case "migrate":
            sql("CREATE TABLE IF NOT EXISTS notes (text text PRIMARY KEY)")
        case "seed":
            run_task("migrate")
            sql("INSERT INTO notes SELECT 'seed-' || count(*) FROM notes")
        case "work":
            while True:
                queue().rpush(queue().blpop("jobs")[1], f"worker has {CODE}")
        case _:
            sys.exit(f"unknown task {name}")


if __name__ == "__main__":
    run_task(sys.argv[1])
