"""Imports app.py for the build, and notes which variables its top-level code reads.

That code runs only once, during the build, so it never sees the variables of the service. build.sh appends the note to
the component, and Orca refuses a service that sets one of these variables.
"""

import importlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SECTION_NAME = b"orca:build-variables"
# Stands for code that lists or copies the whole environment.
ALL_VARIABLES = b"*"

names: set[bytes] = set()
environment_class: Any = type(os.environ)
get_item = environment_class.__getitem__
iterate = environment_class.__iter__


def note_and_get_item(environment: object, name: str | bytes) -> object:
    names.add(os.fsencode(name))
    return get_item(environment, name)


def note_and_iterate(environment: object) -> Iterator[object]:
    names.add(ALL_VARIABLES)
    return iter(iterate(environment))


def encode_size(size: int) -> bytes:
    """Encodes a size as five bytes of LEB128, which is how WebAssembly stores numbers."""
    return bytes(size >> shift & 0x7F | (0x80 if shift < 28 else 0) for shift in range(0, 35, 7))


environment_class.__getitem__ = note_and_get_item
environment_class.__iter__ = note_and_iterate
app = importlib.import_module("app")
environment_class.__getitem__ = get_item
environment_class.__iter__ = iterate

# A custom section has the ID 0.
content = encode_size(len(SECTION_NAME)) + SECTION_NAME + b"\n".join(sorted(names))
(Path(__file__).parent / ".venv" / "variables.section").write_bytes(b"\0" + encode_size(len(content)) + content)


def __getattr__(name: str) -> object:
    """Lets componentize-py find the exports of app.py in this module."""
    return getattr(app, name)
