"""A small WSGI framework. Like Flask, it logs an unhandled exception with its traceback and responds with 500."""

import logging
import os
import time
from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import Any

Request = dict[str, Any]
# Returns the status, or the status and the body.
Handler = Callable[[Request], int | tuple[int, bytes]]

logging.basicConfig(level=logging.INFO, format="[%(asctime)s] %(levelname)s in %(name)s: %(message)s")
log = logging.getLogger("app")


class App:
    """Routes by the first segment of the path. `/` and `/about` always succeed, unless `default` replaces them."""

    def __init__(self, default: Handler | None = None, **routes: Handler) -> None:
        self.default = default
        self.routes = routes

    def __call__(self, request: Request, start_response: Callable[..., object]) -> Iterable[bytes]:
        request["body"] = request["wsgi.input"].read()
        try:
            result = self.dispatch(request)
        except Exception:
            log.exception("Exception on %s [%s]", request["PATH_INFO"], request["REQUEST_METHOD"])
            result = 500

        status, body = result if isinstance(result, tuple) else (result, HTTPStatus(result).phrase.encode())
        headers = [("Content-Type", "text/html"), ("Content-Length", str(len(body)))]
        start_response(f"{status} {HTTPStatus(status).phrase}", headers)
        return [body]

    def dispatch(self, request: Request) -> int | tuple[int, bytes]:
        segment = request["PATH_INFO"].split("/")[1]
        if handler := self.routes.get(segment, self.default):
            return handler(request)
        return 200 if segment in ("", "about") else 404


def connect(autocommit: bool = True) -> Any:
    import psycopg2

    connection = psycopg2.connect(os.environ["DATABASE_URL"])
    connection.autocommit = autocommit
    return connection


def migrate(statements: str) -> None:
    """Waits for PostgreSQL, which accepts connections shortly before it accepts queries."""
    import psycopg2

    for _ in range(60):
        try:
            connection = connect()
        except psycopg2.OperationalError:
            time.sleep(0.5)
            continue
        connection.cursor().execute(statements)
        connection.close()
        return
    raise TimeoutError("the database is not ready")
