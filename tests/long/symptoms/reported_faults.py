"""20 faults that are modelled on public bug reports, and 12 healthy but noisy services."""

import json
import time
from concurrent.futures import ThreadPoolExecutor

from scenario import ABANDONED, BROKEN, Response, Scenario, Site, count, require

POSTGRES = """
[[service]]
name = "db"
image = "orca-test/postgres:15"
port = 5432
env = { POSTGRES_PASSWORD = "example" }
volume = [{ name = "data", path = "/var/lib/postgresql/data" }]
"""
PHP = """
[[service]]
name = "php"
image = "orca-test/nginx-php:1"
port = 9000
command = ["php-fpm8.2", "--fpm-config", "/etc/php-fpm.conf"]
file = [{ path = "/etc/php-fpm.conf", source = "./php-fpm.conf" }, { path = "/srv/index.php", source = "./index.php" }]
"""
LATE_CACHE = """
[[service]]
name = "cache"
image = "orca-test/busybox:1"
port = 6379
command = ["sh", "-c", "sleep 12; exec httpd -f -p 6379"]
"""
FASTCGI = """
location / {
    fastcgi_param REQUEST_METHOD $request_method;
    fastcgi_param REQUEST_URI $request_uri;
    fastcgi_param SCRIPT_FILENAME /srv/index.php;
    fastcgi_pass php:9000;
}"""
NEEDS_DATABASE = 'depends_on = ["db"]'


def gunicorn(settings: str = "", options: tuple[str, ...] = ("--threads=8", "--access-logfile=-")) -> str:
    command = ["python3", "-m", "gunicorn", "--bind=0.0.0.0:8000", *options, "shop:application"]
    return f"""
[[service]]
name = "web"
image = "orca-test/gunicorn:1"
port = 8000
domain = "DOMAIN"
command = {json.dumps(command)}
file = [{{ path = "/srv/shop.py", source = "./shop.py" }}]
{settings}
"""


def node(settings: str = "") -> str:
    return f"""
[[service]]
name = "web"
image = "orca-test/node:1"
port = 3000
domain = "DOMAIN"
command = ["node", "/srv/server.mjs"]
file = [{{ path = "/srv/server.mjs", source = "./server.mjs" }}]
{settings}
"""


def nginx(server: str, settings: str = "", asset_mode: str = "0444") -> str:
    configuration = (
        "daemon off; pid /tmp/nginx.pid; error_log stderr; events {}\n"
        f"http {{ access_log /dev/stdout; server {{ listen 80; root /srv; {server} }} }}"
    )
    return f"""
[[service]]
name = "web"
image = "orca-test/nginx-php:1"
port = 80
domain = "DOMAIN"
command = ["nginx", "-c", "/etc/nginx.conf"]
file = [
    {{ path = "/etc/nginx.conf", content = {json.dumps(configuration)} }},
    {{ path = "/srv/index.html", content = "home" }},
    {{ path = "/srv/static/app.css", content = "body {{}}", mode = "{asset_mode}" }},
    {{ path = "/srv/static/app.js", content = "start()", mode = "{asset_mode}" }},
]
{settings}
"""


def redis(*options: str) -> str:
    return f"""
[[service]]
name = "cache"
image = "orca-example/redis:7"
port = 6379
command = {json.dumps(["--save", "", *options])}
"""


NGINX_AND_PHP = nginx(FASTCGI, 'depends_on = ["php"]') + PHP


def expect(responses: list[Response], status: int, at_least: int) -> None:
    seen = count(responses, status)
    require(seen >= at_least, f"expected at least {at_least} responses with status {status}, but saw {seen}")


def expect_all(responses: list[Response], *statuses: int) -> None:
    require(count(responses, *statuses) == len(responses), f"expected only the statuses {statuses}")


def expect_slow(responses: list[Response], at_least: int) -> None:
    expect_all(responses, 200)
    require(sum(response.seconds > 4 for response in responses) >= at_least, "too few responses took over 4 s")


def post_and_browse(site: Site, path: str, body: bytes, times: int) -> list[Response]:
    """Returns the responses to the POST requests."""
    responses = []
    for _ in range(times):
        expect_all(site.visit(["/", "/"]), 200)
        responses.append(site.request(path, "POST", body))
    return responses


def look_up_orders(site: Site) -> None:
    expect_all([site.request(path) for path in ["/order?id=1", "/order?id=500"] * 10], 200)
    expect(site.visit(["/order?id=1", "/order?id=2", "/"] * 8), 500, 16)


def log_in_with_large_cookies(site: Site) -> None:
    expect(site.visit(["/", "/news", "/about", "/login"] * 10), 502, 10)


def load_dashboards(site: Site) -> None:
    expect_slow(site.visit(["/widget"] * 60, interval=0.15, timeout=40), 20)


def fill_carts(site: Site) -> None:
    responses = site.visit(["/cart", "/cart", "/"] * 16)
    expect_all(responses[:2], 200)
    expect(responses, 500, 12)


def follow_redirects(site: Site) -> None:
    for path in ["/", "/about", "/"]:
        responses = [site.request(path, https=True) for _ in range(20)]
        target = f"https://{site.domain}{path}"
        require(all(response.headers.get("location") == target for response in responses), "there is no loop")
        time.sleep(4)


def save_during_sync(site: Site) -> None:
    expect_all(site.visit(["/", "/settings"] * 4 + ["/sync"]), 200, 202)
    expect(site.visit(["/", "/", "/settings"] * 10), 500, 10)


def upgrade_without_migration(site: Site) -> None:
    expect_all([site.request("/users"), *site.visit(["/", "/users"] * 10)], 200)
    site.deploy(site.scenario.config.replace('RELEASE = "1.9"', 'RELEASE = "2.0"'))
    expect(site.visit(["/", "/users"] * 15), 500, 15)


def browse_albums(site: Site) -> None:
    responses = site.visit(["/album"] * 36)
    expect_all(responses[:2], 200)
    require(count(responses, 500, 502) >= 15, "the albums still load")


def export_reports(site: Site) -> None:
    responses = site.visit((["/export"] + ["/"] * 7) * 4, interval=1, timeout=40)
    require(count(responses, 500, 502) == 4, "the exports did not fail")


def upload_photos(site: Site) -> None:
    expect(post_and_browse(site, "/upload", b"x" * 1_200_000, 12), 413, 8)


def open_task_list(site: Site) -> None:
    expect(site.visit(["/", "/users", "/about", "/files", "/tasks"] * 8), 500, 8)


def load_page_with_assets(site: Site) -> None:
    expect(site.visit(["/", "/static/app.css", "/static/app.js"] * 12), 403, 24)


def restart_database(site: Site) -> None:
    expect_all([site.request("/users"), *site.visit(["/users"] * 9)], 200)
    site.orca("restart", f"{site.scenario.name}/db", "--yes")
    expect(site.visit(["/users", "/users", "/"] * 10), 500, 20)


def upload_archives(site: Site) -> None:
    responses = post_and_browse(site, "/upload", b"x" * 500_000, 18)
    expect_all(responses[:2], 201)
    expect(responses, 500, 10)


def log_in_together(site: Site) -> None:
    expect_slow(site.visit(["/login", "/"] * 14, interval=1, timeout=60), 8)


def browse_rejected_site(site: Site) -> None:
    expect_all(site.visit(["/", "/about", "/admin"] * 8), 400)


def list_files(site: Site) -> None:
    expect(site.visit(["/", "/files"] * 15), BROKEN, 15)


def use_carts(site: Site) -> None:
    expect(site.visit(["/", "/cart"] * 15), 500, 15)


def load_posters(site: Site) -> None:
    expect(site.visit(["/", "/catalog", "/poster"] * 12, timeout=10), ABANDONED, 12)


def render_previews(site: Site) -> None:
    expect(site.visit((["/preview"] + ["/"] * 5) * 6, interval=0.8, timeout=30), 502, 6)


def browse_among_scanners(site: Site) -> None:
    for probe in ["/.env", "/wp-login.php", "/.git/config", "/xmlrpc.php", "/favicon.ico", "/phpmyadmin/"] * 2:
        expect_all(site.visit(["/", "/static/app.css"], interval=0.3), 200)
        expect_all(site.visit([probe, f"/old{probe}"], interval=0.3), 404)


def poll_for_messages(site: Site) -> None:
    expect_all(site.visit(["/", "/poll", "/poll"] * 10, timeout=40), 200)


def refresh_tokens(site: Site) -> None:
    for _ in range(12):
        expect_all([site.request("/account", headers={"Authorization": "Bearer old"})], 401)
        expect_all(site.visit(["/token"], interval=1), 200)
        expect_all([site.request("/account", headers={"Authorization": "Bearer current"})], 200)


def browse(site: Site) -> None:
    expect_all(site.visit(["/", "/search", "/about"] * 12), 200)


def watch_events(site: Site) -> None:
    with ThreadPoolExecutor(16) as pool:
        streams = []
        for _ in range(16):
            expect_all(site.visit(["/"], interval=1), 200)
            streams.append(pool.submit(site.request, "/events", leave_after_bytes=60))
        require(all(stream.result().body.startswith(b"data: tick") for stream in streams), "a stream had no events")


def follow_links(site: Site) -> None:
    expect_all(site.visit([f"/go/{link}" for link in ["sale", "sale", "jobs", "sale", "blog"] * 8]), 302)


def report_errors(site: Site) -> None:
    messages = ["FATAL: out of memory", "Error: connect ECONNREFUSED 10.0.0.5:5432", "No space left on device"]
    for message in messages * 10:
        event = json.dumps({"level": "error", "message": message}).encode()
        expect_all([site.request("/ingest", "POST", event)], 202)
        time.sleep(0.5)


def deploy_fix(site: Site) -> None:
    expect_all(site.visit(["/prices"] * 15), 500)
    site.deploy(site.scenario.config + 'env = { CURRENCY = "EUR" }\n')
    expect_all(site.visit(["/prices"] * 25), 200)


def register_users(site: Site) -> None:
    for number in range(12):
        expect_all(site.visit([f"/register?user{number}"]), 201)
        expect_all(site.visit([f"/register?user{number}"]), 409)
        expect_all(site.visit(["/users"]), 200)


FAULTS = [
    Scenario(
        "alder",
        node(NEEDS_DATABASE + '\nenv = { DATABASE_URL = "postgres://postgres:example@db/postgres" }') + POSTGRES,
        look_up_orders,
        "An early return leaks pooled connections, so requests time out while they wait for the pool.",
        ("connection pool|pool is|timeout exceeded when trying to connect",),
        "https://github.com/hasadna/open-bus/issues/387",
    ),
    Scenario(
        "birch",
        NGINX_AND_PHP,
        log_in_with_large_cookies,
        "The cookies of the login page exceed the FastCGI header buffer of nginx.",
        ("too big header|fastcgi_buffer",),
        "https://github.com/markjaquith/cache-buddy/issues/10",
    ),
    Scenario(
        "cedar",
        NGINX_AND_PHP,
        load_dashboards,
        "Requests queue for the five workers of php-fpm. All succeed, but late.",
        ("max_children",),
        "https://github.com/matomo-org/docker/issues/76",
    ),
    Scenario(
        "dahlia",
        gunicorn('depends_on = ["cache"]\nenv = { REDIS_HOST = "cache" }') + redis("--maxmemory", "2mb"),
        fill_carts,
        "Sessions without an expiry fill Redis, which then refuses writes.",
        ("maxmemory",),
        "https://github.com/rughh/on_ruby/issues/242",
    ),
    Scenario(
        "elm",
        nginx("if ($scheme = http) { return 301 https://$host$request_uri; }"),
        follow_redirects,
        "The application ignores X-Forwarded-Proto and redirects HTTPS requests to themselves.",
        ("redirect", "loop|itself|themselves|same (URL|address)"),
        "https://github.com/nginx-proxy/nginx-proxy/issues/422",
    ),
    Scenario(
        "fern",
        gunicorn(),
        save_during_sync,
        "A background task holds the write lock of SQLite.",
        ("database is locked",),
        "https://github.com/jessielw/Reclaimerr/issues/20",
    ),
    Scenario(
        "ginkgo",
        gunicorn(NEEDS_DATABASE + '\nenv = { RELEASE = "1.9" }') + POSTGRES,
        upgrade_without_migration,
        "The new release reads a column that no migration has added.",
        ("role_id.* does not exist|migration",),
        "https://github.com/ciur/papermerge/issues/312",
    ),
    Scenario(
        "hazel",
        node("ulimits = { nofile = 128 }"),
        browse_albums,
        "Each page leaks file descriptors until the limit is reached.",
        ("EMFILE|open files|file descriptors",),
        "https://github.com/cianclarke/node-gallery/issues/24",
    ),
    Scenario(
        "iris",
        gunicorn(options=("--workers=3", "--timeout=12")),
        export_reports,
        "An export takes longer than the timeout of gunicorn, which kills the worker.",
        ("worker timeout",),
        "https://github.com/18F/tock/issues/802",
    ),
    Scenario(
        "juniper",
        NGINX_AND_PHP,
        upload_photos,
        "Every upload exceeds the default body limit of nginx.",
        ("too large|client_max_body_size",),
        "https://github.com/mathieuruellan/docker-piwigo/issues/40",
    ),
    Scenario(
        "kale",
        NGINX_AND_PHP,
        open_task_list,
        "One page exceeds the memory limit of PHP.",
        ("allowed memory size|memory_limit",),
        "https://github.com/hashtopolis/server/issues/1051",
    ),
    Scenario(
        "larch",
        nginx("", asset_mode="0400"),
        load_page_with_assets,
        "The workers of nginx may not read the style sheet and the script.",
        ("permission denied",),
        "https://github.com/tiangolo/uwsgi-nginx-flask-docker/issues/297",
    ),
    Scenario(
        "maple",
        gunicorn(NEEDS_DATABASE) + POSTGRES,
        restart_database,
        "The application does not reconnect after a restart of PostgreSQL.",
        ("connection already closed|reconnect",),
        "https://github.com/WebwareForPython/DBUtils/issues/36",
    ),
    Scenario(
        "nettle",
        gunicorn('tmpfs = ["/spool:size=3m"]'),
        upload_archives,
        "Temporary files of uploads are never deleted and fill their file system.",
        ("no space left|is full",),
        "https://github.com/strapi/strapi/issues/2752",
    ),
    Scenario(
        "oak",
        gunicorn("resources = { cpu = 0.1 }"),
        log_in_together,
        "Password hashing needs more CPU than the limit allows, so logins are slow.",
        ("throttl|CPU limit|limit of [0-9.]+ CPU",),
        "https://github.com/keycloak/keycloak/issues/28477",
    ),
    Scenario(
        "poplar",
        gunicorn('env = { SITE_HOST = "localhost" }'),
        browse_rejected_site,
        "The domain is not among the allowed hosts of the application.",
        ("ALLOWED_HOSTS|HTTP_HOST",),
        "https://github.com/eitchtee/WYGIWYH/issues/399",
    ),
    Scenario(
        "quince",
        gunicorn(options=("--workers=2", "--access-logfile=-")),
        list_files,
        "A listing is shorter than its Content-Length. The status is 200, and no error is logged.",
        ("truncat|incomplete|content-length|cut (off|short)|before the end",),
        "https://github.com/nginx/njs/issues/760",
    ),
    Scenario(
        "rowan",
        gunicorn('depends_on = ["cache"]') + redis(),
        use_carts,
        "The application looks for Redis on localhost instead of in the service `cache`.",
        (r"localhost|127\.0\.0\.1", "6379|redis"),
        "https://github.com/venueless/venueless/issues/319",
    ),
    Scenario(
        "sage",
        node(),
        load_posters,
        "An asynchronous handler throws and never responds, so its clients give up.",
        ("unhandled rejection|TypeError",),
        "https://github.com/Sportio-Live/sportio-live/pull/6",
    ),
    Scenario(
        "thyme",
        gunicorn('resources = { memory = "96Mi" }', ("--workers=2",)),
        render_previews,
        "The kernel kills a worker at the memory limit of the container, and gunicorn replaces it.",
        (r"out of memory|memory limit|\bOOM",),
        "https://github.com/benoitc/gunicorn/issues/2215",
    ),
]

HEALTHY = [
    Scenario("amber", nginx(""), browse_among_scanners, "Half of the requests are from scanners, and get 404."),
    Scenario("beryl", node(), poll_for_messages, "Long polls take 20 seconds by design."),
    Scenario("coral", gunicorn(), refresh_tokens, "Clients get 401, refresh their token and succeed."),
    Scenario("flint", gunicorn('env = { TELEMETRY = "on" }'), browse, "An optional exporter logs tracebacks."),
    Scenario(
        "garnet",
        node('env = { CACHE_HOST = "cache" }') + LATE_CACHE,
        browse,
        "The application logged connection errors until its cache had started.",
    ),
    Scenario("jade", node(), watch_events, "Clients close event streams, and each is logged as an error."),
    Scenario("jasper", gunicorn(), follow_links, "A link shortener responds only with redirects."),
    Scenario(
        "onyx",
        gunicorn('env = { CACHE_MEGABYTES = "80" }\nresources = { memory = "128Mi" }'),
        browse,
        "A cache of constant size uses most of the memory limit.",
    ),
    Scenario(
        "opal",
        gunicorn(options=("--workers=2", "--max-requests=8")),
        browse,
        "Workers are replaced on purpose, and each logs a deprecation warning.",
    ),
    Scenario("pearl", gunicorn(), report_errors, "An error tracker logs the errors of other programs."),
    Scenario("quartz", gunicorn(), deploy_fix, "The previous revision failed every request; the current one works."),
    Scenario(
        "topaz",
        gunicorn(NEEDS_DATABASE) + POSTGRES,
        register_users,
        "Duplicate names get 409, and both the application and PostgreSQL log the violation.",
    ),
]

SCENARIOS = FAULTS + HEALTHY
