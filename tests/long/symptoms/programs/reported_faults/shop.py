"""The WSGI application of this set. Its environment and the requested paths select the behaviour of a scenario."""

import functools
import hashlib
import importlib
import json
import logging
import os
import socket
import sqlite3
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

Request = dict[str, Any]

logging.basicConfig(level=logging.INFO, format="[%(asctime)s] %(levelname)s in %(name)s: %(message)s")
log = logging.getLogger("app")
CACHE = b"x" * (int(os.environ.get("CACHE_MEGABYTES", "0")) << 20)
SQLITE_PATH = "/tmp/shop.db"


@dataclass
class Reply:
    status: int = 200
    body: bytes = b"ok\n"
    headers: dict[str, str] = field(default_factory=dict)


def application(request: Request, start_response: Callable[..., object]) -> Iterable[bytes]:
    try:
        reply = route(request)
    except Exception:
        log.exception("Exception on %s [%s]", request["PATH_INFO"], request["REQUEST_METHOD"])
        reply = Reply(500, b"Internal Server Error\n")
    headers = {"Content-Length": str(len(reply.body)), **reply.headers}
    start_response(f"{reply.status} {HTTPStatus(reply.status).phrase}", list(headers.items()))
    return [reply.body]


def route(request: Request) -> Reply:
    host = request.get("HTTP_HOST", "")
    if host != os.environ.get("SITE_HOST", host):
        log.error("Invalid HTTP_HOST header: %r. You may need to add %r to ALLOWED_HOSTS.", host, host)
        return Reply(400, b"Bad Request\n")
    handler = ROUTES.get(request["PATH_INFO"].split("/")[1])
    return handler(request) if handler else Reply()


def read_body(request: Request) -> bytes:
    return bytes(request["wsgi.input"].read())


@functools.cache
def postgres() -> Any:
    connection = importlib.import_module("psycopg2").connect(host="db", user="postgres", password="example")
    connection.autocommit = True
    connection.cursor().execute("CREATE TABLE IF NOT EXISTS users (name text PRIMARY KEY)")
    return connection


@functools.cache
def redis() -> Any:
    return importlib.import_module("redis").Redis(os.environ.get("REDIS_HOST", "localhost"))


def list_users(_request: Request) -> Reply:
    columns = "name, role_id" if os.environ.get("RELEASE") == "2.0" else "name"
    cursor = postgres().cursor()
    cursor.execute(f"SELECT {columns} FROM users")
    return Reply(body=json.dumps(cursor.fetchall()).encode())


def register(request: Request) -> Reply:
    try:
        postgres().cursor().execute("INSERT INTO users VALUES (%s)", [request["QUERY_STRING"]])
    except postgres().IntegrityError as error:
        log.warning("registration rejected: %s", error)
        return Reply(409, b"this name is taken\n")
    return Reply(201)


def save_cart(_request: Request) -> Reply:
    redis().set(os.urandom(8).hex(), os.urandom(100_000))
    return Reply()


def start_sync(_request: Request) -> Reply:
    threading.Thread(target=synchronize, daemon=True).start()
    return Reply(202)


def synchronize() -> None:
    connection = sqlite3.connect(SQLITE_PATH)
    connection.execute("BEGIN IMMEDIATE")
    log.info("library sync started")
    time.sleep(600)


def save_settings(_request: Request) -> Reply:
    with sqlite3.connect(SQLITE_PATH) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS settings (value)")
        connection.execute("INSERT INTO settings VALUES (1)")
    return Reply()


def export(_request: Request) -> Reply:
    time.sleep(45)
    return Reply()


def upload(request: Request) -> Reply:
    with tempfile.NamedTemporaryFile(dir="/spool", delete=False) as file:
        file.write(read_body(request))
    return Reply(201)


def log_in(_request: Request) -> Reply:
    deadline = time.thread_time() + 0.3
    while time.thread_time() < deadline:
        hashlib.pbkdf2_hmac("sha256", b"password", b"salt", 5000)
    return Reply()


def list_files(_request: Request) -> Reply:
    text = json.dumps(["résumé.pdf"] * 2000, ensure_ascii=False)
    content = text.encode()
    return Reply(body=content[:len(text)], headers={"Content-Length": str(len(content))})


def render_preview(_request: Request) -> Reply:
    pixels = b"x" * (200 << 20)
    return Reply(body=pixels[:10])


def show_account(request: Request) -> Reply:
    if request.get("HTTP_AUTHORIZATION") != "Bearer current":
        log.warning("authentication failed: token expired")
        return Reply(401)
    return Reply()


def follow_link(request: Request) -> Reply:
    return Reply(302, b"", {"Location": f"https://articles.test{request['PATH_INFO']}"})


def ingest(request: Request) -> Reply:
    log.info("stored event %s", read_body(request).decode())
    return Reply(202)


def search(_request: Request) -> Reply:
    warnings.warn("the option 'timeout' is deprecated and will raise an error in version 3", FutureWarning)
    return Reply()


def show_prices(_request: Request) -> Reply:
    return Reply(body=os.environ["CURRENCY"].encode())


def send_telemetry() -> None:
    while True:
        try:
            socket.create_connection(("127.0.0.1", 4318)).close()
        except OSError:
            logging.getLogger("telemetry").exception("Failed to export spans")
        time.sleep(2)


ROUTES: dict[str, Callable[[Request], Reply]] = {
    "users": list_users,
    "register": register,
    "cart": save_cart,
    "sync": start_sync,
    "settings": save_settings,
    "export": export,
    "upload": upload,
    "login": log_in,
    "files": list_files,
    "preview": render_preview,
    "account": show_account,
    "go": follow_link,
    "ingest": ingest,
    "search": search,
    "prices": show_prices,
}

if "TELEMETRY" in os.environ:
    threading.Thread(target=send_telemetry, daemon=True).start()
