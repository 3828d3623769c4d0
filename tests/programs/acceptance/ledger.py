"""The application of the data test: a ledger in PostgreSQL if $DATABASE_URL is set, otherwise in SQLite below /data.

`POST /entries/ID` adds an entry and updates the total in one transaction, and responds with 200 only after the commit.
`GET /entries` lists the ids, and responds with 500 if the database is inconsistent.
"""

import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

import psycopg2

DATABASE_URL = os.environ.get("DATABASE_URL")
SCHEMA = [
    "CREATE TABLE IF NOT EXISTS entries (id bigint PRIMARY KEY, filler text)",
    "CREATE TABLE IF NOT EXISTS total (key int PRIMARY KEY, sum bigint)",
    "INSERT INTO total VALUES (1, 0) ON CONFLICT DO NOTHING",
]
# Makes the table and the log grow by a page every few entries.
FILLER = "x" * 1000


def connect() -> Any:
    if DATABASE_URL:
        return psycopg2.connect(DATABASE_URL, connect_timeout=5)
    return sqlite3.connect("/data/ledger.db", timeout=30)


def prepare(cursor: Any) -> None:
    if not DATABASE_URL:
        cursor.execute("PRAGMA journal_mode = WAL")
    for statement in SCHEMA:
        cursor.execute(statement)


def add(cursor: Any, entry: int) -> None:
    cursor.execute(f"INSERT INTO entries VALUES ({entry}, '{FILLER}')")
    cursor.execute(f"UPDATE total SET sum = sum + {entry}")


def column(cursor: Any, query: str) -> list[Any]:
    cursor.execute(query)
    return [row[0] for row in cursor.fetchall()]


def entries(cursor: Any) -> list[int]:
    """Reads the table and compares it with its index and the total, all in one snapshot."""
    cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ" if DATABASE_URL else "BEGIN")
    ids: list[int] = sorted(column(cursor, "SELECT id FROM entries WHERE filler IS NOT NULL"))
    if DATABASE_URL:
        cursor.execute("SET enable_seqscan = off")
    elif (report := column(cursor, "PRAGMA integrity_check")) != ["ok"]:
        raise ValueError(f"the integrity check failed: {report}")
    if column(cursor, "SELECT id FROM entries WHERE id >= 0 ORDER BY id") != ids:
        raise ValueError("the index and the table differ")
    if column(cursor, "SELECT sum FROM total") != [sum(ids)]:
        raise ValueError("the total is not the sum of the entries")
    return ids


def application(
    request: dict[str, Any], respond: Callable[[str, list[tuple[str, str]]], object]
) -> Iterable[bytes]:
    path: str = request["PATH_INFO"]
    body = b""
    if path != "/healthz":
        with closing(connect()) as connection, connection:
            cursor = connection.cursor()
            if path == "/schema":
                prepare(cursor)
            elif request["REQUEST_METHOD"] == "POST":
                add(cursor, int(path.removeprefix("/entries/")))
            else:
                body = " ".join(map(str, entries(cursor))).encode()
    respond("200 OK", [("Content-Type", "text/plain"), ("Content-Length", str(len(body)))])
    return [body]
