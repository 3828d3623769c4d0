"""The Python applications of this set. Each function is an application factory for gunicorn."""

import hashlib
import os
import smtplib
import sqlite3
import tempfile
import threading
import time
import uuid
from contextlib import closing

from miniweb import App, Request, connect, log, migrate


def forms() -> App:
    import redis

    cache = redis.Redis.from_url(os.environ["REDIS_URL"])

    def page(request: Request) -> int:
        cache.setex(f"session:{uuid.uuid4()}", 3600, "guest")
        return 200

    return App(page)


def members() -> App:
    migrate(
        "CREATE TABLE IF NOT EXISTS users (id serial PRIMARY KEY, email text);"
        "INSERT INTO users SELECT n, 'imported' FROM generate_series(1, 500) n ON CONFLICT DO NOTHING"
    )
    connection = connect()

    def register(request: Request) -> int:
        connection.cursor().execute("INSERT INTO users (email) VALUES (%s)", (f"{uuid.uuid4()}@example.com",))
        return 201

    return App(register=register)


def wiki() -> App:
    migrate("CREATE TABLE IF NOT EXISTS pages (title text)")
    connection = connect()

    def pages(request: Request) -> int:
        cursor = connection.cursor()
        cursor.execute("SELECT title FROM pages")
        return 200

    return App(pages=pages)


def accounts() -> App:
    def signup(request: Request) -> int:
        with smtplib.SMTP(os.environ["SMTP_HOST"], int(os.environ["SMTP_PORT"])) as client:
            client.sendmail("site@example.com", "user@example.com", "Welcome")
        return 201

    return App(signup=signup)


def dashboard() -> App:
    def page(request: Request) -> int:
        # The page needs the same CPU time on fast and on slow processors.
        finished_at = time.thread_time() + 0.07
        while time.thread_time() < finished_at:
            hashlib.pbkdf2_hmac("sha256", b"page", b"salt", 1_000)
        return 200

    return App(page)


def tasks() -> App:
    importer = sqlite3.connect("/tmp/app.db", check_same_thread=False)
    importer.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS tasks (title)")

    def start_import(request: Request) -> int:
        importer.execute("INSERT INTO tasks VALUES ('imported')")
        threading.Timer(600, importer.commit).start()
        log.info("Import started")
        return 202

    def add(request: Request) -> int:
        with closing(sqlite3.connect("/tmp/app.db")) as connection, connection:
            connection.execute("INSERT INTO tasks VALUES ('new')")
        return 201

    return App(imports=start_import, tasks=add)


def admin() -> App:
    def login(request: Request) -> int:
        origin = request.get("HTTP_ORIGIN")
        if request["REQUEST_METHOD"] == "POST" and origin != os.environ["SITE_URL"]:
            log.warning("Forbidden (Origin checking failed - %s does not match any trusted origins.): /login/", origin)
            return 403
        return 200

    return App(login=login)


def media() -> App:
    def upload(request: Request) -> int:
        with tempfile.NamedTemporaryFile(dir="/scratch", delete=False) as file:
            file.write(request["body"])
        return 201

    return App(upload=upload)


def charts() -> App:
    def report(request: Request) -> tuple[int, bytes]:
        rows = [os.urandom(1024) * 1024 for _ in range(200)]
        return 200, str(len(rows)).encode()

    return App(report=report)


def portal() -> App:
    def login(request: Request) -> int:
        if request["QUERY_STRING"]:
            log.warning("Authentication failed for user %s: invalid password", request["QUERY_STRING"])
            return 401
        return 200

    return App(login=login)


def recipes() -> App:
    def recipe(request: Request) -> tuple[int, bytes]:
        return 200, str(100 // int(request["PATH_INFO"].split("/")[2])).encode()

    return App(servings=recipe)


def lookup() -> App:
    """Fills most of the memory limit with a table, as a cache or a JVM heap does."""
    table = b"x" * (160 << 20)
    log.info("Loaded %d MB into memory", len(table) >> 20)
    return App(lambda request: (200, table[:100]))


def invoices() -> App:
    def page(request: Request) -> tuple[int, bytes]:
        return 200, os.environ["CURRENCY"].encode()

    return App(page)
