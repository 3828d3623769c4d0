"""The web application of the acceptance test: gunicorn, a connection pool and PostgreSQL.

`python3 -m orders` applies the migrations up to $SCHEMA. The WSGI application stores the order of
`POST /orders/ID` and responds with 200 only after the commit.
"""

import os
import sys
import time
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import psycopg2
from psycopg2.pool import ThreadedConnectionPool

MIGRATIONS = [
    "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY)",
    "ALTER TABLE orders ADD COLUMN IF NOT EXISTS note text",
]
INSERTS = [
    "INSERT INTO orders (id) VALUES (%s) ON CONFLICT DO NOTHING",
    "INSERT INTO orders (id, note) VALUES (%s, 'schema 2') ON CONFLICT DO NOTHING",
]
SCHEMA = int(os.environ["SCHEMA"])
DATABASE_URL = os.environ["DATABASE_URL"]
# One connection for each gunicorn thread. All of them stay open while idle.
POOL_SIZE = 4
# Shorter than the proxy's response timeout, so that the client sees the database error.
RECONNECT_SECS = 45
RECONNECT_PAUSE_SECS = 0.1


@cache
def pool() -> ThreadedConnectionPool:
    return ThreadedConnectionPool(POOL_SIZE, 2 * POOL_SIZE, DATABASE_URL, connect_timeout=10)


def insert(order: int) -> None:
    connections = pool()
    connection = connections.getconn()
    try:
        with connection, connection.cursor() as cursor:
            cursor.execute(INSERTS[SCHEMA - 1], (order,))
    finally:
        connections.putconn(connection, close=bool(connection.closed))


def store(order: int) -> None:
    """Inserts the order, and reconnects if the connection is lost. The insert is idempotent."""
    deadline = time.monotonic() + RECONNECT_SECS
    while True:
        try:
            return insert(order)
        except (psycopg2.OperationalError, psycopg2.InterfaceError) as error:
            if time.monotonic() > deadline:
                raise
            print(f"reconnecting: {error}", file=sys.stderr, flush=True)
            time.sleep(RECONNECT_PAUSE_SECS)


def application(
    request: dict[str, Any], respond: Callable[[str, list[tuple[str, str]]], object]
) -> Iterable[bytes]:
    status, body = "200 OK", f"{SCHEMA} {os.uname().nodename}\n".encode()
    path: str = request["PATH_INFO"]
    order = path.removeprefix("/orders/")
    if path == "/healthz":
        pool()
    elif path == "/client":
        client = request.get("HTTP_X_FORWARDED_FOR", "")
        print(f"client {client}", flush=True)
        body = f"{client}\n".encode()
    elif request["REQUEST_METHOD"] == "POST" and order.isdecimal():
        store(int(order))
    else:
        status, body = "404 Not Found", b"not found\n"
    respond(status, [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
    return [body]


def migrate() -> None:
    with psycopg2.connect(DATABASE_URL) as connection, connection.cursor() as cursor:
        for migration in MIGRATIONS[:SCHEMA]:
            cursor.execute(migration)


if __name__ == "__main__":
    migrate()
