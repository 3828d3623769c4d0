"""Faults that begin after healthy traffic, amid harmless errors, or after a change.

These scenarios were written together with the rules that they test, so they guard those rules and measure nothing.
"""

import time

from scenario import Scenario, Site
from stacks import DATABASE_URL, USES_DATABASE, browse, gunicorn, php, postgres, redis, require_statuses, service

APPS = "late_apps"
USES_API = 'depends_on = ["api"]'
CREATE_FAULT_FILE = ("python3", "-c", "open('/tmp/broken', 'w')")
HEALTHY_REQUESTS = 40
FAILING_REQUESTS = 40
# The diagnosis ignores a restart within 15 s of the start of a worker.
WORKER_SECONDS = 20
# It suspects a worker after 30 s without output.
SILENT_SECONDS = 45


def with_api(factory: str, settings: str = "") -> str:
    return gunicorn(APPS, "front", USES_API) + gunicorn(APPS, factory, settings, name="api")


def browse_healthy(site: Site, requests: list[str] = ["/orders"]) -> None:
    require_statuses(browse(site, requests * HEALTHY_REQUESTS), {200: HEALTHY_REQUESTS})


def browse_failing(site: Site, requests: list[str] = ["/orders"], status: int = 500) -> None:
    require_statuses(browse(site, requests * FAILING_REQUESTS), {status: FAILING_REQUESTS // 2})


def fail_after_notices(site: Site) -> None:
    browse_healthy(site)
    browse_failing(site, ["/orders?coupon"])


def break_api(site: Site) -> None:
    browse_healthy(site)
    site.orca("exec", "api", "--", *CREATE_FAULT_FILE)
    browse_failing(site)


def deploy_api(site: Site) -> None:
    browse_healthy(site)
    site.deploy(with_api("api", 'env.FORMAT = "2"'))
    browse_failing(site)


def reject_uploads(site: Site, method: str) -> None:
    browse_healthy(site, ["/", f"{method} /upload"])
    site.orca("exec", "web", "--", *CREATE_FAULT_FILE)
    # A path is judged by the last minute, which must contain none of its successes.
    browse_failing(site, ["/", f"{method} /upload"] * 2, 400)


def change_secret(site: Site) -> None:
    site.orca("secrets", "set", "SIGNING_KEY", stdin="0123456789abcdef")
    site.deploy(gunicorn(APPS, "signer", 'env.SIGNING_KEY = "${secrets.SIGNING_KEY}"'))
    browse_healthy(site)
    site.orca("secrets", "set", "SIGNING_KEY", "--restart", stdin="not-hexadecimal")
    browse_failing(site)


def end_connection(site: Site) -> None:
    browse_healthy(site)
    query = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query = 'SELECT 1'"
    site.orca("exec", "db", "--", "psql", DATABASE_URL, "-c", query)
    browse_failing(site)


def worker(mode: str) -> str:
    command = ["python3", "/srv/worker.py", mode]
    files = {"/srv/worker.py": "queue_worker.py"}
    return service("worker", "orca-test/gunicorn:1", None, command, "", files) + redis("")


def restart_cache(site: Site) -> None:
    time.sleep(WORKER_SECONDS)
    site.orca("restart", "cache")
    time.sleep(SILENT_SECONDS)


SCENARIOS = [
    Scenario(
        "alder",
        php("orders.php"),
        fail_after_notices,
        "A TypeError follows deprecation notices, and nginx logs them all on one line.",
        ("TypeError",),
    ),
    Scenario(
        "beech",
        with_api("api"),
        break_api,
        "The API cannot write to its cache, and the front end reports that in its own words.",
        ("beech/api", "read.only"),
    ),
    Scenario(
        "cedar",
        with_api("api"),
        deploy_api,
        "A deploy of the API changes its format, and only the front end logs an error.",
        ("deploy of v2 of its dependency cedar/api", "orca rollback cedar/api"),
    ),
    Scenario(
        "elm",
        gunicorn(APPS, "uploads"),
        lambda site: reject_uploads(site, "GET"),
        "The page for uploads rejects every request, while telemetry keeps failing.",
        ("invalid form token", "^(?![^$]*(telemetry|allowed hosts))"),
    ),
    Scenario(
        "oak",
        gunicorn(APPS, "uploads"),
        lambda site: reject_uploads(site, "POST"),
        "One path rejects every upload, while telemetry keeps failing.",
        ("invalid form token",),
        known_miss="Status 400 for a write may be the client's fault, and no rule recognizes the logged reason.",
    ),
    Scenario(
        "fir",
        gunicorn(APPS, "signer"),
        change_secret,
        "A secret gets a value that the application cannot parse.",
        ("secret fir/SIGNING_KEY was changed", "orca secrets restore"),
    ),
    Scenario(
        "hazel",
        gunicorn(APPS, "single_cursor", USES_DATABASE) + postgres(),
        end_connection,
        "The application keeps using a cursor whose connection has ended.",
        ("orca restart hazel/web",),
    ),
    Scenario(
        "larch",
        worker("halt"),
        restart_cache,
        "A worker stays up, but does not reconnect after a restart of its queue.",
        ("orca restart larch/worker",),
        service="worker",
    ),
    Scenario(
        "maple",
        worker("reconnect"),
        restart_cache,
        "A worker logs a restart of its queue as an error, and reconnects without a message.",
        service="worker",
    ),
]
