"""Access to PostgreSQL and Redis for the API and the worker. Connections stay open, and all writes are idempotent."""

import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

import psycopg2
import redis

DB_HOST = os.environ["DB_HOST"]
QUEUE_HOST = os.environ["QUEUE_HOST"]
# Shorter than the proxy's response timeout, so that the client sees the cause.
RECONNECT_SECS = 45
RECONNECT_PAUSE_SECS = 0.2
CONNECT_SECS = 5
# Longer than any blocking Redis command.
READ_SECS = 30
CONNECTION_ERRORS = (psycopg2.OperationalError, psycopg2.InterfaceError, redis.ConnectionError, redis.TimeoutError)
# The lock serializes clients that connect concurrently.
SCHEMA = """
    SELECT pg_advisory_xact_lock(1);
    CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS results (id bigint PRIMARY KEY);
"""

thread_state = threading.local()
redis_client = redis.Redis(
    QUEUE_HOST, socket_connect_timeout=CONNECT_SECS, socket_timeout=READ_SECS, decode_responses=True
)


def version(code: str) -> str:
    return " ".join([code, os.environ["SETTING"], os.environ["TOKEN"], socket.gethostname()])


def sql(statement: str, *values: object) -> Any:
    """Commits the statement, and returns the first column of its rows."""
    return with_reconnect(DB_HOST, lambda: execute(statement, values))


def queue(*command: object) -> Any:
    return with_reconnect(QUEUE_HOST, lambda: redis_client.execute_command(*command))


def with_reconnect(host: str, operation: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + RECONNECT_SECS
    while True:
        try:
            return operation()
        except CONNECTION_ERRORS as error:
            if time.monotonic() > deadline:
                raise
            print(f"reconnecting to {host}: {error}", file=sys.stderr)

        # Raises an error if the service was removed or renamed.
        socket.gethostbyname(host)
        time.sleep(RECONNECT_PAUSE_SECS)


def execute(statement: str, values: tuple[object, ...]) -> list[Any]:
    if not hasattr(thread_state, "connection") or thread_state.connection.closed:
        thread_state.connection = connect()

    with thread_state.connection.cursor() as cursor:
        try:
            cursor.execute(statement, values)
        except psycopg2.DatabaseError as error:
            # libpq reports some lost connections without an error code.
            if thread_state.connection.closed:
                raise psycopg2.OperationalError(error) from error
            raise
        return [row[0] for row in cursor] if cursor.description else []


def connect() -> Any:
    connection = psycopg2.connect(host=DB_HOST, user="postgres", connect_timeout=CONNECT_SECS)
    connection.autocommit = True
    with connection.cursor() as cursor:
        cursor.execute(SCHEMA)
    return connection
