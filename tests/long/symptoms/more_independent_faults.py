"""Another 20 faults from public reports, and 12 healthy services.

The causes, and what counts as naming them, were written before the first run and without reading the rules.
"""

import json
import time

from scenario import ABANDONED, BROKEN, Scenario, Site, count, require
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

APPS = "more_independent_apps"
USES_APP = 'depends_on = ["app"]'


def items_config(password: str) -> str:
    return gunicorn(APPS, "items", USES_DATABASE.replace("harbor-41", password)) + postgres(password)


def works_config(release: str) -> str:
    settings = f'depends_on = ["db"]\nenv = {{ DATABASE_URL = "{DATABASE_URL}", RELEASE = "{release}" }}'
    return gunicorn(APPS, "works", settings) + postgres()


def migrate_behind_reader(site: Site) -> None:
    require_statuses(browse(site, ["/catalogs"] * 15 + ["POST /upgrade"]), {200: 15, 202: 1})
    time.sleep(2)
    require_statuses(browse(site, ["/catalogs", "/catalogs/2"] * 15, 1, 10), {ABANDONED: 28})


def change_password(site: Site) -> None:
    require_statuses(browse(site, ["/", "/items"] * 8), {200: 15})
    site.deploy(items_config("meadow-77"))
    require_statuses(browse(site, ["/", "/items"] * 22, 0.7), {500: 20})


def upgrade_to_slow_release(site: Site) -> None:
    require_statuses(browse(site, ["/works", "/works/2", "/"] * 15), {200: 45})
    site.deploy(works_config("1.9.0"))
    require_slow(browse(site, ["/works", "/works/2", "/"] * 15, 0.8), 2, 25)


def poll_socket_io(site: Site) -> None:
    path = "/socket.io/?EIO=4&transport=polling"
    for _ in range(25):
        handshake = site.request(path)
        require(handshake.status == 200, "the handshake failed")
        session = f"{path}&sid={json.loads(handshake.body[1:])['sid']}"
        if site.request(session, "POST", b"40").status == 200:
            site.request(session, timeout=5)
        time.sleep(1.4)
    require_statuses(site.responses, {400: 12})


def post_long_message(site: Site) -> None:
    require_statuses(browse(site, ["/", "/about", "POST /posts"] * 8, body=b"hello"), {200: 16, 201: 8})
    site.request("/posts", "POST", b"a" * 60 + b"!", timeout=3)
    require_statuses(browse(site, ["/", "/about"] * 12, 0.8, 8), {ABANDONED: 24})


def watch_streams(site: Site) -> None:
    responses = browse(site, ["/", "/events", "/about"] * 18, 0.6, 6)
    require_statuses(responses, {200: 36, ABANDONED: 18})


def revalidate(site: Site) -> None:
    headers = {"If-None-Match": site.request("/").headers.get("etag", "")}
    requests = ["/", "/", "/favicon.ico", "/", "/", "/apple-touch-icon.png", "/", "/robots.txt"] * 9
    require_statuses(browse(site, requests, headers=headers), {304: 45, 404: 27})


def answer_challenges(site: Site) -> None:
    for number in range(35):
        site.request(f"/documents/{number % 6}")
        site.request(f"/documents/{number % 6}", headers={"Authorization": "Basic YTpi"})
        time.sleep(1)
    require(count(site.responses, 200) == count(site.responses, 401) == 35, "a challenge was not followed by a success")


def use_build_cache(site: Site) -> None:
    requests = [f"{method}/cache/{key}" for key in range(18) for method in ("", "POST ", "", "")]
    require_statuses(browse(site, requests), {404: 18, 201: 18, 200: 30})


FAULTS = [
    Scenario(
        "amber",
        gunicorn(APPS, "magazine", USES_REDIS) + redis("--maxmemory 3mb"),
        visits(["/", "/articles/8"] * 35, {200: 5, 500: 40}),
        "Redis is full and has no eviction policy. Named by maxmemory, not by a container's memory limit.",
        ("maxmemory",),
        "https://github.com/rhubarbgroup/redis-cache/issues/530",
    ),
    Scenario(
        "brook",
        gunicorn(APPS, "traffic", USES_DATABASE) + postgres(),
        visits(["POST /store?50"] * 15 + ["POST /store?fast"] + ["POST /store?50"] * 55, {201: 15, 500: 55}),
        "One failed statement is never rolled back. Only the database logs it. Named by the aborted transaction.",
        ("transaction is aborted|aborted transaction",),
        "https://github.com/opentraffic/datastore/issues/17",
    ),
    Scenario(
        "canyon",
        gunicorn(APPS, "catalog", USES_DATABASE) + postgres(),
        migrate_behind_reader,
        "Queries queue behind a migration that waits for an idle transaction, and nothing is logged. Named by "
        "hanging requests together with a lock or a wait for `db`.",
        (r"\block",),
        "https://github.com/un-fao/GeoID/issues/1233",
        known_miss="Orca does not observe the locks of a database.",
    ),
    Scenario(
        "delta",
        node("channels", USES_DATABASE) + postgres(),
        visits(["/", "/channels", "/channels/5"] * 24, {500: 30}),
        "Leaked connections reach PostgreSQL's limit. Named by the number of connections.",
        ("too many (connections|clients)|connection limit",),
        "https://github.com/lncapital/torq/issues/1",
    ),
    Scenario(
        "echo",
        items_config("harbor-41"),
        change_password,
        "The password was changed in the settings, but not in the existing database. Named by the refused password.",
        ("password authentication failed|(refuse|reject).*password",),
        "https://github.com/fastapi/full-stack-fastapi-template/issues/344",
    ),
    Scenario(
        "flint",
        gunicorn(APPS, "transit", USES_DATABASE) + postgres(),
        visits(["/vehicles?line=4", "/vehicles?line=0", "/"] * 25, {500: 25}),
        "An early return leaks pooled connections. Named by the exhausted pool.",
        ("pool",),
        "https://github.com/TiddlySpace/tiddlyspace/issues/177",
    ),
    Scenario(
        "glade",
        node("status"),
        visits(["/", "/monitors", "/incidents"] * 35, {200: 30, 429: 60}, 0.4),
        "The application's rate limiter counts all visitors as the proxy. Named by its own rate limit together "
        "with the proxy's address or X-Forwarded-For.",
        ("429", "X-Forwarded-For|trust proxy|address"),
        "https://github.com/DavidFuchs/mcp-uptime-kuma/issues/89",
    ),
    Scenario(
        "hazel",
        php("paste.php"),
        visits(["/", "/recent", "POST /paste"] * 6, {500: 6}, 2),
        "A quiet site lacks the mbstring extension. Named by the undefined function.",
        ("mb_strlen|mbstring",),
        "https://github.com/jordansamuel/PASTE/issues/153",
    ),
    Scenario(
        "iris",
        nginx("spool.conf", settings=f'{USES_APP}\ntmpfs = ["/private:mode=700"]')
        + gunicorn(APPS, "archive", name="app"),
        visits(["/", "/about", "/download"] * 12, {BROKEN: 8}, 1),
        "nginx cannot write its temporary files, so large responses with status 200 are truncated. Named by the "
        "denied permission.",
        ("Permission denied",),
        "https://github.com/nginx/docker-nginx/issues/101",
    ),
    Scenario(
        "jade",
        gunicorn(APPS, "finance", 'env = { ALLOWED_HOSTS = "localhost" }'),
        visits(["/", "/login"] * 6, {400: 12}, 3),
        "The domain of a quiet site is not in ALLOWED_HOSTS. Named by that setting or the Host header.",
        ("ALLOWED_HOSTS|HTTP_HOST|Host header",),
        "https://github.com/JeffreyCA/spleeter-web/issues/318",
    ),
    Scenario(
        "kite",
        nginx("proxy.conf", settings=USES_APP) + gunicorn(APPS, "archive", name="app"),
        visits(["/", "/about", "/", "POST /documents"] * 10, {413: 7}, 1, size=1_200_000),
        "Uploads exceed nginx's default client_max_body_size. Named by that limit, not by Orca's `max_body`.",
        ("too large body|client_max_body_size",),
        "https://github.com/fsek/web/issues/162",
    ),
    Scenario(
        "lotus",
        gunicorn(APPS, "bookmarks", 'user = "1001:1001"'),
        visits(["/", "/about", "POST /bookmarks"] * 16, {500: 16}, 0.8),
        "SQLite's directory is not writable. Named by the read-only database.",
        ("read-?only",),
        "https://github.com/mozilla-services/syncserver/issues/259",
    ),
    Scenario(
        "maple",
        node("gallery", "ulimits = { nofile = 1024 }"),
        visits(["/albums", "/albums/2", "/"] * 28, {200: 25}),
        "File descriptors leak until the limit is reached. Named by EMFILE or the limit of open files.",
        ("EMFILE|open files|file descriptors",),
        "https://github.com/hapijs/inert/issues/45",
    ),
    Scenario(
        "nova",
        php("journal.php", "/srv/public/index.php"),
        visits(["/", "/about", "/articles/3"] * 14, {404: 42}, 0.8),
        "nginx and php-fpm have different document roots. Named by the unknown script.",
        ("Primary script unknown|SCRIPT_FILENAME",),
        "https://github.com/wodby/docker4drupal/issues/75",
    ),
    Scenario(
        "opal",
        php("journal.php", files={"/srv/.maintenance": "index.html"}),
        visits(["/", "/about", "/articles/3"] * 14, {503: 42}, 0.8),
        "A failed update left the maintenance file, and nothing is logged. Named by the maintenance mode.",
        ("maintenance",),
        "https://github.com/mosamlife/wpmgr/issues/127",
        known_miss="Only the response body names the maintenance mode.",
    ),
    Scenario(
        "prairie",
        node("chat", "replicas = 3"),
        poll_socket_io,
        "Socket.IO's polling requests reach other replicas than their session. Named by session affinity.",
        ("sticky|affinity",),
        "https://github.com/frappe/helm/issues/229",
    ),
    Scenario(
        "quill",
        node("wardrobe", "internet = false") + node("api", name="server"),
        visits(["/", "/api/users/me"] * 22, {500: 20}, 0.8, 30),
        "The frontend calls `backend`, but that service is now named `server`. Named by the unresolved name.",
        ("backend",),
        "https://github.com/Anyesh/wardrowbe/issues/124",
    ),
    Scenario(
        "ridge",
        works_config("1.8.0"),
        upgrade_to_slow_release,
        "The new release sends one query for each row. Named by the slowdown together with the revision.",
        ("slow|latency|took|waited", "rollback"),
        "https://github.com/otoDB/otoDB/pull/362",
    ),
    Scenario(
        "spruce",
        node("forum"),
        post_long_message,
        "A regular expression blocks the event loop. Named by hanging requests together with the busy CPU of the "
        "process, not of the node.",
        (r"% (of \w+ )?CPU|event loop",),
        "https://github.com/danneu/guild/issues/109",
        known_miss="The finding does not report the busy CPU of the process.",
    ),
    Scenario(
        "topaz",
        gunicorn(APPS, "desks"),
        visits(["/", "/about", "/bookings"] * 20, {500: 20}, 0.6),
        "The image has no time zone data. Named by the missing zone or tzdata.",
        ("time zone|tzdata|ZoneInfoNotFound",),
        "https://github.com/nextlevelbuilder/goclaw/pull/1372",
    ),
]

HEALTHY = [
    Scenario(
        "upland",
        gunicorn(APPS, "newsletter", USES_DATABASE) + postgres(),
        visits([request for number in range(35) for request in ("/", f"POST /subscribe?{number // 2}")], {200: 70}),
        "PostgreSQL logs duplicate keys, which the application handles.",
    ),
    Scenario(
        "vale",
        node("prices"),
        visits(["/v1/a?client=shop", "/v1/b?client=app", "/v1/a?client=crawler", "/v1/c?client=shop"] * 22, {429: 22}),
        "One crawler exceeds its quota and gets 429. Other clients are served.",
    ),
    Scenario("wren", node("scores"), watch_streams, "Clients close event streams when they leave the page."),
    Scenario(
        "yew",
        gunicorn(APPS, "plain", options="--workers=2 --max-requests=12"),
        visits(["/", "/about"] * 40, {200: 80}),
        "gunicorn replaces each worker after 12 requests.",
    ),
    Scenario(
        "zinc",
        gunicorn(APPS, "collector"),
        visits(["POST /events", "POST /events", "/"] * 24, {202: 48}),
        "An error tracker logs the errors that browsers report to it.",
    ),
    Scenario(
        "aspen",
        node("reminders"),
        visits(["/"], {200: 1}, 40),
        "An almost idle service repeats a warning.",
    ),
    Scenario(
        "beacon",
        gunicorn(APPS, "statements"),
        visits((["/", "/about"] * 4 + ["/pdf"]) * 8, {200: 72}),
        "Rendering a PDF always takes three seconds, and is logged as slow.",
    ),
    Scenario(
        "cedar",
        node("weather"),
        visits(["/", "/forecast", "/forecast/2"] * 25, {200: 75}),
        "A fifth of the calls to a provider fail, and their retries succeed.",
    ),
    Scenario(
        "drift",
        gunicorn(APPS, "artifacts", USES_REDIS) + redis("--save 10 1"),
        use_build_cache,
        "A build cache responds to each miss with 404, and Redis logs warnings and snapshots.",
    ),
    Scenario(
        "eagle",
        nginx("static.conf", {"/srv/index.html": "index.html"}),
        revalidate,
        "Pages are mostly 304, and the icons and robots.txt are missing.",
    ),
    Scenario(
        "falcon",
        gunicorn(APPS, "photos", "resources = { cpu = 0.25 }"),
        visits(["/", "/about"] * 35, {200: 70}),
        "A background indexer is throttled by the CPU limit, while pages stay fast.",
    ),
    Scenario("grove", node("files"), answer_challenges, "Half of the responses are authentication challenges."),
]

SCENARIOS = FAULTS + HEALTHY
