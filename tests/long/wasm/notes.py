"""A component that stores notes in PostgreSQL with an ordinary driver, and that uses files."""

import encodings.idna  # noqa: F401  The socket module imports it later, when no import is possible.
import json
import os
import sys
import tempfile
import types
from importlib import import_module
from pathlib import Path

from componentize_py_types import Ok
from wit_world import exports
from wit_world.imports.types import Fields, IncomingRequest, OutgoingBody, OutgoingResponse, ResponseOutparam

# Python for WASI has no TLS. The driver imports these classes, but uses them only for TLS connections.
ssl = sys.modules["ssl"] = types.ModuleType("ssl")
vars(ssl).update(SSLObject=object, SSLSocket=object)
pg8000 = import_module("pg8000.native")


def store(note: str) -> str:
    password = os.environ["PASSWORD"]
    with pg8000.Connection("postgres", host="db", password=password, ssl_context=False) as database:
        database.run("INSERT INTO notes VALUES (:note)", note=note)
    return "stored\n"


def copy_through_temporary_file(path: str) -> str:
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        file.write(Path(path).read_bytes())
        file.seek(0)
        return file.read().decode()


def route(path: str) -> str:
    if path.startswith("/notes/"):
        return store(path.removeprefix("/notes/"))
    if path.startswith("/static/"):
        return copy_through_temporary_file(path)
    return json.dumps({"products": [f"Product {number}" for number in range(1, 21)]})


class IncomingHandler(exports.IncomingHandler):  # type: ignore[misc]  # The base class is generated.
    def handle(self, request: IncomingRequest, response_out: ResponseOutparam) -> None:
        content = route(request.path_with_query() or "/").encode()
        response = OutgoingResponse(Fields())
        body = response.body()
        ResponseOutparam.set(response_out, Ok(response))
        with body.write() as stream:
            stream.blocking_write_and_flush(content)
        OutgoingBody.finish(body, None)
