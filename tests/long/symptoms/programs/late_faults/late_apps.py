"""The Python applications of this set. Each function is an application factory for gunicorn."""

import json
import os
import threading
import time
from urllib.error import HTTPError
from urllib.request import urlopen

from miniweb import App, Request, connect, log, migrate


def is_broken() -> bool:
    return os.path.exists("/tmp/broken")


def front() -> App:
    def orders(request: Request) -> int | tuple[int, bytes]:
        try:
            with urlopen("http://api:8000/orders", timeout=5) as response:
                return 200, str(json.load(response)["total"] + 1).encode()
        except HTTPError:
            log.error("cannot show the orders: the order system said no")
            return 500

    return App(orders=orders)


def api() -> App:
    def orders(request: Request) -> int | tuple[int, bytes]:
        if is_broken():
            log.error("ReadOnlyError: You can't write against a read only replica.")
            return 500
        return 200, json.dumps({"total": {"cents": 5} if "FORMAT" in os.environ else 5}).encode()

    return App(orders=orders)


def uploads() -> App:
    def export_spans() -> None:
        while True:
            log.error("telemetry: the export of %d spans has failed", 12)
            time.sleep(0.7)

    def upload(request: Request) -> int:
        if is_broken():
            log.error("upload failed: invalid form token")
            return 400
        return 200

    threading.Thread(target=export_spans, daemon=True).start()
    return App(upload=upload)


def signer() -> App:
    def orders(request: Request) -> tuple[int, bytes]:
        return 200, b"%d" % len(bytes.fromhex(os.environ.get("SIGNING_KEY", "")))

    return App(orders=orders)


def single_cursor() -> App:
    migrate("SELECT 2")
    cursor = connect().cursor()

    def orders(request: Request) -> int:
        cursor.execute("SELECT 1")
        return 200

    return App(orders=orders)
