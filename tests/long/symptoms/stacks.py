"""Builds `[[service]]` tables for common programs, and traffic for them."""

import json
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scenario import Response, Site, count, require

SHARED = Path(__file__).resolve().parent / "programs" / "shared"
DATABASE_URL = "postgres://postgres:harbor-41@db/postgres"
USES_DATABASE = f'depends_on = ["db"]\nenv = {{ DATABASE_URL = "{DATABASE_URL}" }}'
USES_REDIS = 'depends_on = ["cache"]\nenv = { REDIS_URL = "redis://cache:6379" }'


def service(
    name: str, image: str, port: int | None, command: list[str], settings: str, files: Mapping[str, str] = {}
) -> str:
    """`files` maps a path in the container to its source. Only the service `web` has a domain."""
    lines = ["[[service]]", f'name = "{name}"', f'image = "{image}"']
    if port:
        lines.append(f"port = {port}")
    lines.append(settings)
    if command:
        lines.append(f"command = {json.dumps(command)}")
    if name == "web":
        lines.append('domain = "DOMAIN"')
    for path, source in files.items():
        lines += ["[[service.file]]", f'path = "{path}"', f'source = "{source}"']
    return "\n".join(lines) + "\n"


def gunicorn(module: str, factory: str, settings: str = "", options: str = "--threads=8", name: str = "web") -> str:
    command = ["python3", "-m", "gunicorn", "--bind=0.0.0.0:8000", *options.split(), f"{module}:{factory}()"]
    files = {f"/srv/{module}.py": f"{module}.py", "/srv/miniweb.py": str(SHARED / "miniweb.py")}
    return service(name, "orca-test/gunicorn:1", 8000, command, settings, files)


def node(application: str, settings: str = "", name: str = "web") -> str:
    files = {"/srv/apps.mjs": "apps.mjs", "/srv/miniweb.mjs": str(SHARED / "miniweb.mjs")}
    return service(name, "orca-test/node:1", 3000, ["node", "apps.mjs", application], settings, files)


def nginx(config: str, files: Mapping[str, str] = {}, settings: str = "") -> str:
    """`config` holds the directives of the `server` block."""
    files = {"/etc/nginx.conf": str(SHARED / "nginx.conf"), "/etc/site.conf": config, **files}
    command = ["nginx", "-e", "stderr", "-c", "/etc/nginx.conf"]
    return service("web", "orca-test/nginx-php:1", 80, command, settings, files)


def php(script: str, path: str = "/srv/index.php", files: Mapping[str, str] = {}) -> str:
    """nginx as `web`, in front of php-fpm as `php`."""
    files = {"/etc/fpm.conf": str(SHARED / "fpm.conf"), path: script, **files}
    command = ["php-fpm8.2", "-F", "-O", "-n", "-y", "/etc/fpm.conf"]
    backend = service("php", "orca-test/nginx-php:1", 9000, command, "", files)
    return nginx(str(SHARED / "fastcgi.conf"), settings='depends_on = ["php"]') + backend


def postgres(password: str = "harbor-41") -> str:
    settings = f'env = {{ POSTGRES_PASSWORD = "{password}" }}'
    volume = '[[service.volume]]\nname = "data"\npath = "/var/lib/postgresql/data"\n'
    return service("db", "orca-test/postgres:15", 5432, [], settings) + volume


def redis(options: str, settings: str = "") -> str:
    return service("cache", "orca-example/redis:7", 6379, options.split(), settings)


def browse(
    site: Site,
    requests: list[str],
    interval: float = 0.5,
    timeout: float = 15,
    body: bytes = b"a=1",
    headers: Mapping[str, str] | None = None,
) -> list[Response]:
    """Like `Site.visit`, but a request can also be `POST /path`."""
    with ThreadPoolExecutor(64) as pool:
        pending = []
        for request in requests:
            method, _, path = request.rpartition(" ")
            pending.append(pool.submit(site.request, path, method or "GET", body if method else None, headers, timeout))
            time.sleep(interval)
        return [future.result() for future in pending]


def require_statuses(responses: list[Response], minimum_counts: Mapping[int, int]) -> None:
    for status, minimum in minimum_counts.items():
        require(count(responses, status) >= minimum, f"fewer than {minimum} responses have the status {status}")


def require_slow(responses: list[Response], seconds: float, minimum: int) -> None:
    slow = sum(response.seconds >= seconds for response in responses)
    require(slow >= minimum, f"only {slow} responses took {seconds} s")


def visits(
    requests: list[str], minimum_counts: Mapping[int, int], interval: float = 0.5, timeout: float = 15, size: int = 3
) -> Callable[[Site], None]:
    """Returns traffic that sends the requests, with `size` bytes in each POST, and checks the statuses."""

    def send(site: Site) -> None:
        require_statuses(browse(site, requests, interval, timeout, b"x" * size), minimum_counts)

    return send
