"""Builds the benchmark's only container image from programs on the host, without a registry."""

import re
import tarfile
from io import BytesIO
from pathlib import Path
from shutil import which

from host import run

IMAGE = "orca-bench/network:1"
POSTGRES_USER = "999"


def write_archive(archive: Path, load_generator: Path) -> None:
    """Writes a root file system for `docker import`. All programs are in /bin."""
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin/postgres")).parent.parent
    tools = [Path(which(name) or name) for name in ("sh", "taskset", "redis-server", "redis-benchmark")]
    database = [postgres / "bin" / name for name in ("postgres", "initdb", "pgbench")]
    modules = [postgres / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")]
    libraries = shared_libraries(load_generator, *tools, *database, *modules)

    with tarfile.open(archive, "w", dereference=True) as tar:
        for program in (load_generator, *tools):
            tar.add(program, f"bin/{program.name}")
        for path in (*database, *modules, *libraries, Path("/usr/share/postgresql", postgres.name)):
            tar.add(path)
        # PostgreSQL finds its files relative to the target of the link.
        for program in database:
            tar.addfile(entry(f"bin/{program.name}", tarfile.SYMTYPE, link=str(program)))
        for directory in ("tmp", "usr/share/zoneinfo"):
            tar.addfile(entry(directory, tarfile.DIRTYPE))
        users = f"root:x:0:0::/:/bin/sh\npostgres:x:{POSTGRES_USER}:{POSTGRES_USER}::/tmp:/bin/sh\n".encode()
        tar.addfile(entry("etc/passwd", tarfile.REGTYPE, size=len(users)), BytesIO(users))


def shared_libraries(*programs: Path) -> set[Path]:
    return {Path(path) for path in re.findall(r"(/\S+) \(0x", run("ldd", *programs))}


def entry(name: str, kind: bytes, link: str = "", size: int = 0) -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.linkname, info.size = kind, link, size
    info.mode = 0o1777 if kind == tarfile.DIRTYPE else 0o644
    return info
