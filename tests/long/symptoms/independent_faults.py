"""20 faults from public reports, and 12 healthy services.

The causes, and what counts as naming them, were written before the first run and without reading the rules.
"""

import time

from scenario import ABANDONED, Scenario, Site, count, require
from stacks import (
    DATABASE_URL,
    USES_DATABASE,
    USES_REDIS,
    browse,
    gunicorn,
    nginx,
    node,
    php,
    postgres,
    redis,
    require_slow,
    require_statuses,
    visits,
)

APPS = "independent_apps"
OLD_ASSETS = ["/assets/site.7FK5.css", "/assets/site.5EKX.js"]
NEW_ASSETS = ["/assets/site.B2QM.css", "/assets/site.9TRD.js"]
SCANNED_PATHS = ["/wp-login.php", "/.env", "/.git/config", "/phpmyadmin/", "/xmlrpc.php", "/backup.zip"]


def scans_config(release: str) -> str:
    settings = f'depends_on = ["db"]\nenv = {{ DATABASE_URL = "{DATABASE_URL}", RELEASE = "{release}" }}'
    return node("scans", settings) + postgres()


def static_config(index: str) -> str:
    return nginx("static.conf", {"/srv/index.html": index, **{f"/srv{path}": "bundle.txt" for path in OLD_ASSETS}})


def invoices_config(variable: str) -> str:
    return gunicorn(APPS, "invoices", f'env = {{ {variable} = "EUR" }}')


def upgrade_without_migration(site: Site) -> None:
    require_statuses(browse(site, ["/", "/scans"] * 10), {200: 20})
    site.deploy(scans_config("2.1.0"))
    require_statuses(browse(site, ["/", "/scans"] * 25), {500: 20})


def follow_redirects_over_https(site: Site) -> None:
    """Three browsers each give up after 20 redirects."""
    for path in ["/", "/graphs", "/"]:
        for _ in range(20):
            location = site.request(path, https=True).headers.get("location")
            require(location == f"https://{site.domain}{path}", "the redirect is not a loop")
        time.sleep(10)


def overload_workers(site: Site) -> None:
    require_slow(browse(site, ["/", "/tickets", "/calendar", "/todos"] * 35, 0.22, 30), 5, 30)


def sign_up(site: Site) -> None:
    responses = browse(site, ["/", "/about", "/", "POST /signup", "/about", "/"] * 6, 2, 60)
    require_statuses(responses, {200: 20, 502: 4})


def use_one_session(site: Site) -> None:
    cookie = site.request("/login", "POST", b"user=ann").headers.get("set-cookie", "")
    responses = browse(site, ["/api/tokens", "/api/users", "/api/packages"] * 25, headers={"Cookie": cookie})
    require_statuses(responses, {200: 5, 401: 25})


def deploy_without_assets(site: Site) -> None:
    require_statuses(browse(site, ["/", *OLD_ASSETS] * 10, 0.3), {200: 30})
    site.deploy(static_config("index2.html"))
    headers = {"Referer": f"http://{site.domain}/"}
    require_statuses(browse(site, ["/", *NEW_ASSETS] * 25, 0.4, headers=headers), {200: 25, 404: 45})


def load_dashboards(site: Site) -> None:
    require_slow(browse(site, ["/", "/widgets", "/services"] * 7, 2.4, 30), 1, 10)


def write_during_import(site: Site) -> None:
    require_statuses(browse(site, ["/", "POST /tasks"] * 5 + ["POST /imports"]), {201: 5, 202: 1})
    require_statuses(browse(site, ["/", "/about", "POST /tasks"] * 18, 0.7), {500: 15})


def log_in_from_browser(site: Site) -> None:
    headers = {"Origin": f"https://{site.domain}"}
    require_statuses(browse(site, ["/", "/login/", "POST /login/"] * 14, 1, headers=headers), {403: 14})


def restart_database(site: Site) -> None:
    require_statuses(browse(site, ["/", "/pages"] * 8), {200: 16})
    site.orca("restart", f"{site.scenario.name}/db")
    require_statuses(browse(site, ["/", "/pages", "/pages/2"] * 22), {500: 40})


def type_ahead(site: Site) -> None:
    for word in range(12):
        site.request(f"/suggest?q={word}", timeout=0.1)
        browse(site, ["/", f"/suggest?q={word}a", f"/suggest?q={word}ab", f"/suggest?q={word}abc", "/about"])
    require(count(site.responses, ABANDONED) == 12, "the superseded requests were not abandoned")
    require_statuses(site.responses, {200: 60})


def correct_bad_deploy(site: Site) -> None:
    require_statuses(browse(site, ["/"] * 10), {200: 10})
    site.deploy(invoices_config("CURENCY"))
    require_statuses(browse(site, ["/"] * 12), {500: 6})
    site.deploy(invoices_config("CURRENCY"))
    require_statuses(browse(site, ["/"] * 140), {200: 140})


FAULTS = [
    Scenario(
        "alder",
        gunicorn(APPS, "forms", USES_REDIS) + redis("--save 1 1", 'user = "1000:1000"'),
        visits(["/", "/forms/7"] * 35, {500: 50}),
        "Redis cannot write its snapshot, so it refuses writes. Named by MISCONF, or by the failed save.",
        ("MISCONF|RDB|saving error",),
        "https://github.com/OpnForm/OpnForm/issues/185",
    ),
    Scenario(
        "basalt",
        gunicorn(APPS, "members", USES_DATABASE) + postgres(),
        visits(["/", "/about", "/", "/about", "POST /register"] * 12, {500: 12}, 0.7),
        "An import left the ID sequence behind, so each registration fails. Named by the duplicate key.",
        ("duplicate key|users_pkey|already exists",),
        "https://github.com/coleifer/peewee/issues/1954",
    ),
    Scenario(
        "cobalt",
        scans_config("2.0.6"),
        upgrade_without_migration,
        "The new release reads a column, but its migration did not run. Named by the missing column.",
        ("started_by|migration",),
        "https://github.com/yogeshojha/rengine/issues/1337",
    ),
    Scenario(
        "dune",
        php("monitor.php"),
        follow_redirects_over_https,
        "The application ignores X-Forwarded-Proto and redirects HTTPS to HTTPS. Named by the redirect loop.",
        ("loop|X-Forwarded-Proto|redirect.*(itself|same)",),
        "https://github.com/Cacti/cacti/issues/6844",
    ),
    Scenario(
        "ember",
        php("network.php"),
        visits(["/", "/login", "POST /login"] * 12, {502: 12}, 1),
        "The cookies of a login exceed fastcgi_buffer_size. Named by the header that is too big.",
        ("too big header|buffer_size",),
        "https://github.com/librenms/docker/issues/245",
    ),
    Scenario(
        "fjord",
        php("projects.php"),
        overload_workers,
        "Requests queue for the five php-fpm workers. Named by pm.max_children, or by too few workers in `php`.",
        ("max_children|workers",),
        "https://github.com/Leantime/leantime/issues/2355",
    ),
    Scenario(
        "garnet",
        gunicorn(APPS, "accounts", 'env = { SMTP_HOST = "mail", SMTP_PORT = "3000" }', "--workers=4")
        + node("mail", name="mail"),
        sign_up,
        "A sign-up waits for an SMTP greeting until gunicorn kills the worker. Named by the mail server, or by "
        "WORKER TIMEOUT together with /signup.",
        ("WORKER TIMEOUT|smtp|mail", "signup|smtp|mail"),
        "https://github.com/opencve/opencve/issues/134",
    ),
    Scenario(
        "heron",
        node("registry", "replicas = 3"),
        use_one_session,
        "Each replica signs cookies with its own random key. Named by sessions that only one replica accepts.",
        ("401", "sticky|session|secret"),
        "https://github.com/kellnr/kellnr/issues/928",
    ),
    Scenario(
        "indigo",
        static_config("index1.html"),
        deploy_without_assets,
        "The new page refers to bundles that were not deployed. Named by the missing files in /assets.",
        ("/assets", "404|No such file"),
        "https://github.com/frappe/frappe_docker/issues/1309",
    ),
    Scenario(
        "juniper",
        node("boards", 'user = "1000:1000"\ntmpfs = ["/srv/uploads:mode=755"]'),
        visits(["/", "/about", "/", "POST /attachments"] * 10, {500: 10}, 1, size=20_000),
        "The upload directory belongs to root, but the process does not run as root. Named by EACCES.",
        ("EACCES|permission denied",),
        "https://github.com/plankanban/planka/issues/488",
    ),
    Scenario(
        "kelp",
        gunicorn(APPS, "dashboard", "resources = { cpu = 0.05 }"),
        load_dashboards,
        "The CPU limit is too low for rendering a page. Named by the CPU limit or throttling.",
        ("throttl|CPU limit|resources.cpu",),
        "https://github.com/devantler-tech/platform/pull/1727",
    ),
    Scenario(
        "lagoon",
        node("storefront", 'env = { API_URL = "http://127.0.0.1:3001" }') + node("api", name="api"),
        visits(["/", "/products/4"] * 6, {500: 12}, 3),
        "A quiet site calls its API at 127.0.0.1 instead of the service's name. Named by that refused address.",
        (r"127\.0\.0\.1|localhost",),
        "https://github.com/vercel/next.js/issues/3255",
    ),
    Scenario(
        "marble",
        php("timesheets.php"),
        visits(["/", "/timesheets", "/timesheets", "/reports", "/", "/export"] * 8, {500: 8}, 0.8),
        "The export exceeds PHP's memory_limit. Named by that limit, not by the container's.",
        ("Allowed memory size|memory_limit",),
        "https://github.com/tobybatch/kimai2/issues/281",
    ),
    Scenario(
        "nectar",
        gunicorn(APPS, "tasks"),
        write_during_import,
        "A background import holds SQLite's write lock. Named by the locked database.",
        ("locked",),
        "https://github.com/dstackai/dstack/issues/825",
    ),
    Scenario(
        "onyx",
        node("quizzes", USES_DATABASE) + postgres(),
        visits(["/quizzes", "/quizzes/3", "/"] * 18, {200: 20, ABANDONED: 20}, 0.7, 10),
        "The handler never releases its pooled connection, so later queries hang and nothing is logged. Named by "
        "hanging requests together with the pool or the connections to `db`.",
        (r"pool|connections to|\bdb\b",),
        "https://github.com/quizfreely/quizfreely/issues/21",
    ),
    Scenario(
        "pebble",
        gunicorn(APPS, "admin", 'env = { SITE_URL = "http://localhost:8000" }'),
        log_in_from_browser,
        "The public address is not a trusted origin, so each login gets 403. Named by the origin or CSRF check.",
        ("origin|CSRF",),
        "https://github.com/openkilt/openrepo/issues/2",
    ),
    Scenario(
        "quartz",
        gunicorn(APPS, "wiki", USES_DATABASE) + postgres(),
        restart_database,
        "The application keeps its closed connection after the database restarts. Named by the closed connection.",
        ("connection already closed|closed the connection|reconnect",),
        "https://github.com/webpy/webpy/issues/164",
    ),
    Scenario(
        "raven",
        node("checkout", 'env = { GEO_URL = "http://geo:3000", GEO_ID = "shop" }') + node("geo", name="geo"),
        visits(["/", "/cities"] * 35, {500: 20}),
        "A provider revoked the API key. Named by the invalid key.",
        ("API key",),
        "https://github.com/dr5hn/countries-states-cities-database/issues/1583",
    ),
    Scenario(
        "sierra",
        gunicorn(APPS, "media", 'tmpfs = ["/scratch:size=2m"]'),
        visits(["/", "POST /upload"] * 30, {201: 5, 500: 15}, 0.6, size=200_000),
        "Temporary files of uploads are never deleted and fill their file system. Named by the lack of space.",
        ("No space left|is full",),
        "https://github.com/zynthian/zynthian-issue-tracking/issues/970",
    ),
    Scenario(
        "tundra",
        gunicorn(APPS, "charts", 'resources = { memory = "96Mi" }', "--workers=2"),
        visits(["/", "/about", "/", "/about", "/report"] * 8, {502: 6}, 1),
        "The kernel kills a worker at the memory limit, and the master replaces it. Named by the memory limit or OOM.",
        ("memory|OOM",),
        "https://github.com/oss-aspen/8Knot/issues/169",
    ),
]

HEALTHY = [
    Scenario(
        "umber",
        static_config("index1.html"),
        visits([path for scanned in SCANNED_PATHS for path in ("/", scanned, OLD_ASSETS[0])] * 5, {200: 60, 404: 30}),
        "A scanner causes a third of the requests, and nginx logs an error for each.",
    ),
    Scenario(
        "violet",
        gunicorn(APPS, "portal"),
        visits(["/", "/login", "POST /login?ann", "POST /login", "/about", "POST /login"] * 12, {200: 60, 401: 12}),
        "A third of the logins have a wrong password, and each is logged.",
    ),
    Scenario(
        "willow",
        node("ledger"),
        visits(["/", "/errors", "/failed-payments"] * 25, {200: 75}),
        "Information goes to standard error, with words such as error, failed and timeout.",
    ),
    Scenario(
        "xenon",
        php("legacy.php"),
        visits(["/", "/news"] * 35, {200: 70}),
        "Each page causes PHP warnings, which nginx logs as errors.",
    ),
    Scenario(
        "yarrow",
        node("inbox"),
        visits(["/", "/poll", "/about"] * 14, {200: 28, 204: 14}, 0.8, 40),
        "Long polls take 20 seconds by design.",
    ),
    Scenario(
        "zephyr",
        node("notes", f'env = {{ DATABASE_URL = "{DATABASE_URL}" }}') + postgres(),
        visits(["/", "/notes"] * 30, {200: 60}),
        "Connection errors are logged at the start, until the database is ready.",
    ),
    Scenario(
        "acorn",
        node("links"),
        visits([f"/{number % 9}" for number in range(70)], {302: 70}),
        "A link shortener redirects every request.",
    ),
    Scenario(
        "bramble",
        node("blog"),
        visits(["/", "/about"] * 35, {200: 70}),
        "An optional trace exporter logs a refused connection every three seconds.",
    ),
    Scenario("clover", node("search"), type_ahead, "A search box cancels the requests that a keystroke supersedes."),
    Scenario(
        "dahlia",
        gunicorn(APPS, "recipes"),
        visits(["/", "/servings/4"] * 50 + ["/servings/0"] + ["/", "/servings/2"] * 25, {200: 150, 500: 1}, 0.3),
        "One request in 151 fails with a traceback.",
    ),
    Scenario(
        "elm",
        gunicorn(APPS, "lookup", 'resources = { memory = "224Mi" }'),
        visits(["/", "/cities/5"] * 30, {200: 60}),
        "Memory use is constant at more than four fifths of the limit.",
    ),
    Scenario(
        "fern",
        invoices_config("CURRENCY"),
        correct_bad_deploy,
        "A bad revision failed requests, and was corrected more than a minute ago.",
    ),
]

SCENARIOS = FAULTS + HEALTHY
