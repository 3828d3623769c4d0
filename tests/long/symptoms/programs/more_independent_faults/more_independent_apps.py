"""The Python applications of this set. Each function is an application factory for gunicorn."""

import os
import sqlite3
import threading
import time
import uuid
import zoneinfo
from contextlib import closing

from miniweb import App, Request, connect, log, migrate


def magazine() -> App:
    import redis

    cache = redis.Redis.from_url(os.environ["REDIS_URL"])

    def page(request: Request) -> int:
        cache.set(f"page:{uuid.uuid4()}", b"x" * 100_000)
        return 200

    return App(page)


def traffic() -> App:
    import psycopg2

    migrate("CREATE TABLE IF NOT EXISTS speeds (value int)")
    connection = connect(autocommit=False)

    def store(request: Request) -> int | tuple[int, bytes]:
        try:
            connection.cursor().execute("INSERT INTO speeds VALUES (%s)", (request["QUERY_STRING"],))
        except psycopg2.Error as error:
            return 500, str(error).encode()
        connection.commit()
        return 201

    return App(store=store)


def catalog() -> App:
    migrate("CREATE TABLE IF NOT EXISTS catalogs (id int)")
    reader = connect(autocommit=False)

    def page(request: Request) -> int:
        with closing(connect()) as connection:
            connection.cursor().execute("SELECT * FROM catalogs")
        return 200

    def upgrade(request: Request) -> int:
        reader.cursor().execute("SELECT * FROM catalogs")
        threading.Thread(target=migrate, args=("ALTER TABLE catalogs ADD notes text",), daemon=True).start()
        return 202

    return App(catalogs=page, upgrade=upgrade)


def items() -> App:
    def page(request: Request) -> int:
        with closing(connect()) as connection:
            connection.cursor().execute("SELECT 1")
        return 200

    return App(items=page)


def transit() -> App:
    from psycopg2.pool import ThreadedConnectionPool

    migrate("SELECT 1")
    pool = ThreadedConnectionPool(1, 10, os.environ["DATABASE_URL"])

    def vehicles(request: Request) -> int:
        connection = pool.getconn()
        connection.cursor().execute("SELECT 1")
        if request["QUERY_STRING"] == "line=0":
            return 404
        pool.putconn(connection)
        return 200

    return App(vehicles=vehicles)


def works() -> App:
    migrate("SELECT 1")
    queries = 300 if os.environ["RELEASE"] == "1.9.0" else 4

    def listing(request: Request) -> int:
        with closing(connect()) as connection:
            for _ in range(queries):
                connection.cursor().execute("SELECT pg_sleep(0.008)")
        return 200

    return App(works=listing)


def finance() -> App:
    def page(request: Request) -> int:
        host = request["HTTP_HOST"]
        if host not in os.environ["ALLOWED_HOSTS"].split():
            log.error("Invalid HTTP_HOST header: %r. You may need to add %r to ALLOWED_HOSTS.", host, host)
            return 400
        return 200

    return App(page)


def bookmarks() -> App:
    """The database file is writable, but its directory is not, so SQLite cannot create a journal."""
    os.makedirs("/tmp/data")
    with closing(sqlite3.connect("/tmp/data/app.db")) as connection:
        connection.execute("CREATE TABLE bookmarks (url)")
    os.chmod("/tmp/data", 0o555)

    def save(request: Request) -> int:
        with closing(sqlite3.connect("/tmp/data/app.db")) as connection, connection:
            connection.execute("INSERT INTO bookmarks VALUES ('https://example.com')")
        return 201

    return App(bookmarks=save)


def desks() -> App:
    def bookings(request: Request) -> tuple[int, bytes]:
        return 200, str(zoneinfo.ZoneInfo("Europe/Paris")).encode()

    return App(bookings=bookings)


def archive() -> App:
    return App(download=lambda request: (200, b"x" * (6 << 20)), documents=lambda request: 201)


def newsletter() -> App:
    import psycopg2

    migrate("CREATE TABLE IF NOT EXISTS subscribers (email text PRIMARY KEY)")
    connection = connect()

    def subscribe(request: Request) -> int:
        try:
            connection.cursor().execute("INSERT INTO subscribers VALUES (%s)", (request["QUERY_STRING"],))
        except psycopg2.IntegrityError:
            log.info("Already subscribed")
        return 200

    return App(subscribe=subscribe)


def plain() -> App:
    return App()


def collector() -> App:
    def events(request: Request) -> int:
        log.info("Stored event from browser: TypeError: Cannot read properties of undefined (reading 'map')")
        return 202

    return App(events=events)


def statements() -> App:
    def render(request: Request) -> int:
        time.sleep(3)
        log.warning("Slow request: %s took 3.0 s", request["PATH_INFO"])
        return 200

    return App(pdf=render)


def artifacts() -> App:
    """A build cache: a client asks for an entry, and uploads it if it is missing."""
    import redis

    cache = redis.Redis.from_url(os.environ["REDIS_URL"])

    def entry(request: Request) -> int:
        if request["REQUEST_METHOD"] == "POST":
            cache.set(request["PATH_INFO"], request["body"])
            return 201
        return 200 if cache.exists(request["PATH_INFO"]) else 404

    return App(cache=entry)


def photos() -> App:
    threading.Thread(target=index_photos, daemon=True).start()
    return App()


def index_photos() -> None:
    for batch in range(600):
        deadline = time.thread_time() + 0.08
        while time.thread_time() < deadline:
            pass
        log.info("Indexed batch %d, skipped 1 file: unsupported format", batch)
        time.sleep(1)
