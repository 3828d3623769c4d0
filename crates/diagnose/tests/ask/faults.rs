//! Forty realistic cluster faults, each with a typical question and the expected first cause. They were written
//! independently of the rules that diagnose them.

use orca_model::certificate::{CertificateFailure, HostCertificate, IssuedCertificate, Problem};
use orca_model::collections::SortedMap;
use orca_model::command::Command;
use orca_model::id::NodeId;
use orca_model::report::disk::Disk;
use orca_model::report::port_traffic::{DropReason, PortTraffic};
use orca_model::report::replica::{Cause, Engine, ExitReason, ProbeFailure, ProbeKind};
use orca_model::resource::Memory;
use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue};
use orca_model::spec::Settings;
use orca_model::state::Availability;
use orca_model::time::Timestamp;

use super::world::{Behavior, World, exit, out_of_memory, service};

pub struct Fault {
    pub name: &'static str,
    pub question: &'static str,
    pub build: fn() -> World,
    /// The words that the text or the fix of the first cause must contain.
    pub expected_words: &'static [&'static str],
}

const SHOP: &str = r#"
[[service]]
name = "web"
image = "ghcr.io/acme/web:2.3"
port = 3000
replicas = 2
domain = "shop.example.com"
health = "/"
[service.env]
API_URL = "http://api:8080"

[[service]]
name = "api"
image = "ghcr.io/acme/api:41"
port = 8080
replicas = 2
depends_on = ["db"]
readiness.path = "/healthz"
[service.env]
DATABASE_URL = "postgres://app:${secrets.DB_PASSWORD}@db:5432/app"
REDIS_URL = "redis://cache:6379"
[service.resources]
memory = "512Mi"

[[service]]
name = "db"
image = "postgres:16"
port = 5432
[service.env]
POSTGRES_PASSWORD = "${secrets.DB_PASSWORD}"
[[service.volume]]
name = "data"
path = "/var/lib/postgresql/data"

[[service]]
name = "cache"
image = "redis:7"
port = 6379

[[service]]
name = "worker"
image = "ghcr.io/acme/worker:9"
"#;

/// Three nodes on which the project [`SHOP`] has been healthy for two days.
pub fn shop() -> World {
    let mut world = World::new(&["n1", "n2", "n3"]);
    world.secret("shop/DB_PASSWORD");
    world.deploy("shop", SHOP);
    world.advance_hours(50);
    world
}

/// [`SHOP`] with `from` replaced by `to`.
pub fn shop_with(from: &str, to: &str) -> String {
    assert!(SHOP.contains(from), "{from}");
    SHOP.replace(from, to)
}

/// One service alone on one node.
pub fn single_node(text: &str, name: &str, behavior: Behavior) -> World {
    let mut world = World::new(&["srv1"]);
    world.set_next_behavior(name, behavior);
    let (project, _) = name.split_once('/').unwrap();
    world.deploy(project, text);
    world.advance_minutes(10);
    world
}

fn probe(check: &str, probe_failure: ProbeFailure, listening: Option<&[&str]>) -> Cause {
    let listening = listening.map(|sockets| sockets.iter().map(|socket| socket.parse().unwrap()).collect());
    Cause::ProbeFailing {
        purpose: ProbeKind::Readiness,
        check: check.to_owned(),
        probe_failure,
        tries: 40,
        for_ms: 90_000,
        listening,
    }
}

const DAY: u64 = 24 * 3600 * 1000;

fn set_certificate(world: &mut World, host: &str, not_after: Option<u64>, failure: Option<(Problem, &str)>) {
    let now = world.now;
    let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![]) };
    let key = SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value };
    let issued = not_after.map(|not_after| IssuedCertificate {
        intermediates: None,
        proxy_key: None,
        chain: "".into(),
        key,
        directory: Settings::ACME_DIRECTORY.to_owned(),
        issuer: "R11".to_owned(),
        not_before: Timestamp(not_after - 90 * DAY),
        not_after: Timestamp(not_after),
        renew_at: Timestamp(not_after - 30 * DAY),
    });
    let failures = failure.map(|(problem, detail)| CertificateFailure {
        at: now,
        problem,
        detail: detail.to_owned(),
        retry_at: Some(Timestamp(now.0 + DAY)),
    });
    let host_record =
        HostCertificate { issued, order: None, failures: failures.into_iter().collect(), retry_requested: false };
    world.change_state(|state| state.certificates.hosts.insert(host.to_owned(), host_record));
    world.advance_secs(3);
}

pub const FAULTS: &[Fault] = &[
    // Images.
    Fault {
        name: "a tag that was never pushed",
        question: "my new worker doesn't start",
        build: || {
            let mut world = shop();
            let image = "ghcr.io/acme/worker:1O".to_owned();
            world
                .set_next_behavior("shop/worker", Behavior::CannotStart(Cause::ImageMissing { image, present: false }));
            world.deploy("shop", &shop_with("worker:9", "worker:1O"));
            world.advance_minutes(5);
            world
        },
        expected_words: &["worker:1o", "registry"],
    },
    Fault {
        name: "a private registry without a login",
        question: "warum startet billing nicht?",
        build: || {
            let text = "[[service]]\nname = \"billing\"\nimage = \"registry.acme.dev/billing:3\"\nport = 80\n";
            let image = "registry.acme.dev/billing:3".to_owned();
            single_node(text, "office/billing", Behavior::CannotStart(Cause::ImageDenied { image, login: None }))
        },
        expected_words: &["login", "registry.acme.dev/billing:3"],
    },
    Fault {
        name: "Docker Hub's rate limit",
        question: "deploy is hanging, what is going on",
        build: || {
            let text = "[[service]]\nname = \"proxy\"\nimage = \"traefik:3\"\nport = 80\n";
            let reason = "toomanyrequests: You have reached your unauthenticated pull rate limit".to_owned();
            let cause = Cause::PullFailed { image: "traefik:3".to_owned(), reason, present: false };
            single_node(text, "edge/proxy", Behavior::CannotStart(cause))
        },
        expected_words: &["traefik:3", "rate limit"],
    },
    Fault {
        name: "built on an Apple machine",
        question: "api wont come up after i pushed from my macbook",
        build: || {
            let mut world = shop();
            let image = "ghcr.io/acme/api:42".to_owned();
            let has = "arm64".to_owned();
            let needs = "amd64".to_owned();
            world.set_next_behavior("shop/api", Behavior::CannotStart(Cause::WrongArchitecture { image, has, needs }));
            world.deploy("shop", &shop_with("api:41", "api:42"));
            world.advance_minutes(5);
            world
        },
        expected_words: &["arm64", "amd64"],
    },
    // Exits.
    Fault {
        name: "a variable that nobody set",
        question: "why does payments keep crashing",
        build: || {
            let text = "[[service]]\nname = \"payments\"\nimage = \"acme/payments:1\"\nport = 8000\n";
            let lines = ["  File \"/app/main.py\", line 12, in <module>", "KeyError: 'STRIPE_KEY'"];
            single_node(text, "shop/payments", Behavior::Exits(exit(1, &lines)))
        },
        expected_words: &["stripe_key"],
    },
    Fault {
        name: "a dependency missing from the image",
        question: "frontend restarts all the time",
        build: || {
            let text = "[[service]]\nname = \"frontend\"\nimage = \"acme/frontend:1\"\nport = 3000\n";
            let lines = ["Error: Cannot find module 'express'", "Require stack:", "- /app/server.js"];
            single_node(text, "site/frontend", Behavior::Exits(exit(1, &lines)))
        },
        expected_words: &["express"],
    },
    Fault {
        name: "a database of a newer major version on old files",
        question: "database is down since i updated it",
        build: || {
            let mut world = shop();
            let lines = [
                "FATAL:  database files are incompatible with server",
                "DETAIL:  The data directory was initialized by PostgreSQL version 16, which is not compatible with \
                 this version 17.5.",
            ];
            world.set_next_behavior("shop/db", Behavior::Exits(exit(1, &lines)));
            world.deploy("shop", &shop_with("postgres:16", "postgres:17"));
            world.advance_minutes(1);
            world
        },
        expected_words: &["version", "16", "data"],
    },
    Fault {
        name: "a command that is done",
        question: "Why does the importer not stay up?",
        build: || {
            let text = "[[service]]\nname = \"importer\"\nimage = \"acme/importer:5\"\ncommand = [\"./import\"]\n";
            single_node(text, "data/importer", Behavior::Exits(exit(0, &["imported 1204 rows"])))
        },
        expected_words: &["code 0", "keep"],
    },
    Fault {
        name: "a configuration that nginx refuses",
        question: "whats wrong with gateway",
        build: || {
            let text = "[[service]]\nname = \"gateway\"\nimage = \"acme/gateway:2\"\nport = 80\nroutes = [\"/*\"]\n\n\
                        [[service]]\nname = \"backend\"\nimage = \"acme/backend:2\"\nport = 9000\n";
            let line = "nginx: [emerg] host not found in upstream \"app:9000\" in /etc/nginx/conf.d/default.conf:4";
            single_node(text, "site/gateway", Behavior::Exits(exit(1, &[line])))
        },
        expected_words: &["app", "backend"],
    },
    // Memory.
    Fault {
        name: "killed for its memory limit",
        question: "why is api donw",
        build: || {
            let mut world = shop();
            world.set_behavior("shop/api", Behavior::Exits(out_of_memory()));
            world.advance_minutes(8);
            world
        },
        expected_words: &["memory", "512mi"],
    },
    Fault {
        name: "the heap of Node.js",
        question: "renderer crashes under load",
        build: || {
            let text = "[[service]]\nname = \"renderer\"\nimage = \"acme/renderer:8\"\nport = 3000\n";
            let lines = [
                "<--- Last few GCs --->",
                "FATAL ERROR: Reached heap limit Allocation failed - JavaScript heap out of memory",
            ];
            single_node(text, "site/renderer", Behavior::Exits(exit(134, &lines)))
        },
        expected_words: &["heap"],
    },
    Fault {
        name: "no node has the memory",
        question: "only some replicas of analytics are running, why?",
        build: || {
            let mut world = World::new(&["n1", "n2"]);
            let text = "[[service]]\nname = \"analytics\"\nimage = \"acme/analytics:1\"\nport = 80\nreplicas = 2\n\
                        [service.resources]\nmemory = \"9Gi\"\n";
            world.deploy("data", text);
            world.advance_minutes(10);
            world.apply(Command::Scale { service: service("data/analytics"), replicas: 4 });
            world.advance_minutes(10);
            world
        },
        expected_words: &["9gi", "memory"],
    },
    // Probes and ports.
    Fault {
        name: "listening on loopback",
        question: "cannot reach dashboard",
        build: || {
            let text = "[[service]]\nname = \"dashboard\"\nimage = \"acme/dash:1\"\nport = 8501\nroutes = [\"/*\"]\n";
            let cause = probe("connect to port 8501", ProbeFailure::Refused, Some(&["127.0.0.1:8501"]));
            single_node(text, "data/dashboard", Behavior::Unready(cause))
        },
        expected_words: &["127.0.0.1", "0.0.0.0"],
    },
    Fault {
        name: "listening on another port",
        question: "503 on blog.example.org",
        build: || {
            let text = "[[service]]\nname = \"ghost\"\nimage = \"ghost:5\"\nport = 80\ndomain = \"blog.example.org\"\n";
            let cause = probe("connect to port 80", ProbeFailure::Refused, Some(&["0.0.0.0:2368"]));
            single_node(text, "blog/ghost", Behavior::Unready(cause))
        },
        expected_words: &["2368", "80"],
    },
    Fault {
        name: "a health path that does not exist",
        question: "new version of web never gets healthy",
        build: || {
            let mut world = shop();
            world.set_next_behavior(
                "shop/web",
                Behavior::Unready(probe("GET /status", ProbeFailure::Status(404), None)),
            );
            let text = shop_with("web:2.3", "web:2.4").replace("health = \"/\"", "health = \"/status\"");
            world.deploy("shop", &text);
            world.advance_minutes(6);
            world
        },
        expected_words: &["/status", "404"],
    },
    Fault {
        name: "a liveness probe that kills",
        question: "search gets killed every few minutes",
        build: || {
            let text = "[[service]]\nname = \"search\"\nimage = \"acme/search:1\"\nport = 7700\nhealth = \"/health\"\n";
            let mut world = single_node(text, "shop/search", Behavior::Healthy);
            let end_reason = ExitReason::NotAlive {
                check: "GET /health".to_owned(),
                probe_failure: ProbeFailure::TimedOut,
                start_timeout_secs: None,
            };
            world.set_behavior(
                "shop/search",
                Behavior::Restarted(orca_model::report::replica::Exit { end_reason, ..exit(143, &["indexing"]) }),
            );
            world.advance_secs(30);
            world
        },
        expected_words: &["liveness", "/health"],
    },
    Fault {
        name: "an exposed port that another program has",
        question: "DNS server not answering on port 53",
        build: || {
            let text =
                "[[service]]\nname = \"pihole\"\nimage = \"pihole/pihole:2025\"\nport = 53\nexpose = [\"53/udp\"]\n";
            let mut world = single_node(text, "home/pihole", Behavior::Healthy);
            let node = world.node("srv1");
            let port = "53/udp".to_owned().try_into().unwrap();
            let reason = "systemd-resolved (process 612) uses it".to_owned();
            world.node_report_mut(node).facts.closed_ports.insert(port, reason);
            world.advance_secs(5);
            world
        },
        expected_words: &["53/udp", "systemd-resolved"],
    },
    // Disks.
    Fault {
        name: "the database's disk is full",
        question: "why is api down",
        build: || {
            let mut world = shop();
            let node = world.node_of("shop/db");
            world.node_report_mut(node).facts.disks = vec![full_disk()];
            let lines = ["PANIC:  could not write to file \"pg_wal/xlogtemp.31\": No space left on device"];
            world.set_behavior("shop/db", Behavior::Exits(exit(134, &lines)));
            let refused = probe("GET /healthz", ProbeFailure::Status(503), None);
            world.set_behavior("shop/api", Behavior::Unready(refused));
            world.advance_minutes(3);
            world
        },
        expected_words: &["db", "disk", "full"],
    },
    Fault {
        name: "a node that cannot write its ledger",
        question: "deployed 10 minutes ago but still nothing happens",
        build: || {
            let mut world = World::new(&["n1"]);
            let node = world.node("n1");
            world.node_report_mut(node).facts.error_message = Some("No space left on device (os error 28)".to_owned());
            world.node_report_mut(node).facts.disks = vec![full_disk()];
            world.set_next_behavior(
                "shop/site",
                Behavior::CannotStart(Cause::DiskFull { reason: "no space left on device".to_owned() }),
            );
            world.deploy("shop", "[[service]]\nname = \"site\"\nimage = \"acme/site:1\"\nport = 80\n");
            world.advance_minutes(1);
            world
        },
        expected_words: &["disk", "space"],
    },
    // Nodes.
    Fault {
        name: "a node is gone, and with it the database",
        question: "everything is down!!",
        build: || {
            let mut world = shop();
            let node = world.node_of("shop/db");
            world.set_behavior("shop/api", Behavior::Unready(probe("GET /healthz", ProbeFailure::Status(500), None)));
            world.disconnect(node);
            world.advance_minutes(4);
            world
        },
        expected_words: &["unreachable", "db"],
    },
    Fault {
        name: "api needs a database whose node is gone",
        question: "pourquoi api ne marche pas",
        build: || {
            let mut world = shop();
            let node = world.node_of("shop/db");
            world.set_behavior("shop/api", Behavior::Exits(exit(1, &["Error: connect EHOSTUNREACH 10.210.0.3:5432"])));
            world.disconnect(node);
            world.advance_minutes(4);
            world
        },
        expected_words: &["unreachable", "db"],
    },
    Fault {
        name: "pinned to a node that is drained",
        question: "why isn't grafana running",
        build: || {
            let mut world = World::new(&["n1", "n2", "n3"]);
            let node = world.node("n2");
            world.apply(Command::SetNodeAvailability { node, availability: Availability::Drain });
            let text = "[[service]]\nname = \"grafana\"\nimage = \"grafana/grafana:12\"\nport = 3000\n\
                        [service.placement]\nnode = \"n2\"\n";
            world.deploy("ops", text);
            world.advance_minutes(1);
            world
        },
        expected_words: &["n2", "drained", "undrain"],
    },
    // Docker.
    Fault {
        name: "the engine of a node does not answer",
        question: "what happened to n3?",
        build: || {
            let mut world = shop();
            let node = world.node("n3");
            let reason = "connection refused on /run/docker.sock".to_owned();
            world.node_report_mut(node).facts.container_engine = Engine::Unreachable { reason };
            world.advance_secs(20);
            world
        },
        expected_words: &["docker", "n3"],
    },
    Fault {
        name: "a clean-up script removes containers",
        question: "cache was gone for a moment",
        build: || {
            let mut world = shop();
            let removed = orca_model::report::replica::Exit { end_reason: ExitReason::Removed, ..exit(137, &[]) };
            world.set_behavior("shop/cache", Behavior::Restarted(removed));
            world.advance_secs(10);
            world
        },
        expected_words: &["removed", "other than orca"],
    },
    // Network.
    Fault {
        name: "a database in its own container",
        question: "notes cant connect to its database",
        build: || {
            let text = "[[service]]\nname = \"notes\"\nimage = \"acme/notes:1\"\nport = 8000\n\n\
                        [[service]]\nname = \"postgres\"\nimage = \"postgres:17\"\nport = 5432\n";
            let lines = ["Error: connect ECONNREFUSED 127.0.0.1:5432"];
            single_node(text, "home/notes", Behavior::Exits(exit(1, &lines)))
        },
        expected_words: &["127.0.0.1", "postgres:5432"],
    },
    Fault {
        name: "a host name from another tool",
        question: "wiki is broken",
        build: || {
            let text = "[[service]]\nname = \"wiki\"\nimage = \"acme/wiki:1\"\nport = 3000\n\n\
                        [[service]]\nname = \"db\"\nimage = \"mariadb:11\"\nport = 3306\n";
            let lines = ["getaddrinfo ENOTFOUND mysql.internal mysql.internal:3306"];
            single_node(text, "home/wiki", Behavior::Exits(exit(1, &lines)))
        },
        expected_words: &["mysql.internal", "db"],
    },
    Fault {
        name: "somebody stopped the cache",
        question: "lots of errors from the api",
        build: || {
            let mut world = shop();
            world.set_load("shop/api", false, 30, 0);
            world.advance_minutes(5);
            world.apply(Command::Stop { service: service("shop/cache") });
            world.set_load("shop/api", false, 30, 28);
            world.advance_minutes(4);
            world.add_log_lines(
                "shop/api",
                &["redis: dial tcp: lookup cache on 127.0.0.11:53: no such host", "GET /cart 500"],
            );
            world
        },
        expected_words: &["cache", "stopped"],
    },
    // Secrets.
    Fault {
        name: "a secret that is not set on the nodes",
        question: "mailer does not work",
        build: || {
            let mut world = shop();
            world.secret("shop/SMTP_PASSWORD");
            let name = "SMTP_PASSWORD".to_owned();
            world.set_next_behavior("shop/mailer", Behavior::CannotStart(Cause::SecretMissing { name }));
            let text = "[[service]]\nname = \"mailer\"\nimage = \"acme/mailer:1\"\n[service.env]\n\
                        PASSWORD = \"${secrets.SMTP_PASSWORD}\"\n";
            world.deploy("shop", text);
            world.advance_minutes(1);
            world
        },
        expected_words: &["smtp_password", "not set"],
    },
    Fault {
        name: "a password that was changed an hour ago",
        question: "api has been failing for an hour, what changed?",
        build: || {
            let mut world = shop();
            world.secret("shop/DB_PASSWORD");
            world.advance_minutes(2);
            world.set_next_behavior(
                "shop/api",
                Behavior::Exits(exit(1, &["FATAL: password authentication failed for user \"app\""])),
            );
            world.apply(Command::Restart { service: service("shop/api"), pull: false });
            world.advance_minutes(58);
            world
        },
        expected_words: &["db_password", "changed"],
    },
    // Certificates and domains.
    Fault {
        name: "an expired certificate",
        question: "browser says the connection is not private on shop.example.com",
        build: || {
            let mut world = shop();
            world.settings("[cluster]\nacme_email = \"ops@example.com\"\n");
            let expired_at = world.now.0 - 2 * DAY;
            let failure = (Problem::Connection, "203.0.113.7: timeout during connect (likely firewall problem)");
            set_certificate(&mut world, "shop.example.com", Some(expired_at), Some(failure));
            world
        },
        expected_words: &["certificate", "expired", "shop.example.com"],
    },
    Fault {
        name: "a domain that does not point here",
        question: "https doesn't work on the new domain",
        build: || {
            let text =
                "[[service]]\nname = \"landing\"\nimage = \"acme/landing:1\"\nport = 80\ndomain = \"acme.example\"\n";
            let mut world = single_node(text, "site/landing", Behavior::Healthy);
            world.settings("[cluster]\nacme_email = \"ops@example.com\"\n");
            set_certificate(
                &mut world,
                "acme.example",
                None,
                Some((Problem::Dns, "NXDOMAIN looking up A for acme.example")),
            );
            world
        },
        expected_words: &["acme.example", "resolve", "record"],
    },
    Fault {
        name: "two services with one route",
        question: "www.example.net still shows the old site",
        build: || {
            let mut world = World::new(&["n1"]);
            world.deploy("old", &site_toml("legacy"));
            world.advance_minutes(10);
            let other = site_toml("relaunch").replace("www.example.net", "beta.example.net");
            world.deploy("new", &other);
            world.advance_minutes(5);
            // Simulates services that were deployed by a version that allowed this.
            world.change_state(|state| {
                let deployed = state.services.get_mut(&service("new/relaunch")).unwrap();
                let target = deployed.target;
                let spec = &mut deployed.revisions.get_mut(&target).unwrap().spec;
                spec.routes = spec
                    .routes
                    .iter()
                    .cloned()
                    .map(|mut route| {
                        route.host = "www.example.net".parse().unwrap();
                        route
                    })
                    .collect();
            });
            world.advance_secs(2);
            world
        },
        expected_words: &["old/legacy", "www.example.net"],
    },
    // Deploys.
    Fault {
        name: "errors that came with a deploy",
        question: "we get 500s on shop.example.com since this afternoon",
        build: || {
            let mut world = shop();
            world.set_load("shop/web", false, 40, 0);
            world.advance_minutes(10);
            world.set_load("shop/web", true, 40, 31);
            world.deploy("shop", &shop_with("web:2.3", "web:2.4"));
            world.advance_hours(3);
            world.add_log_lines("shop/web", &["TypeError: Cannot read properties of undefined (reading 'price')"]);
            world
        },
        expected_words: &["deploy", "v2", "rollback"],
    },
    Fault {
        name: "a deploy that was taken back",
        question: "I deployed but the old version is still live",
        build: || {
            let mut world = shop();
            let lines = ["panic: template: cart.html:12: function \"money\" not defined"];
            world.set_next_behavior("shop/web", Behavior::Exits(exit(2, &lines)));
            world.deploy("shop", &shop_with("web:2.3", "web:2.4"));
            world.advance_minutes(8);
            world
        },
        expected_words: &["v2", "abandoned"],
    },
    Fault {
        name: "a migration that fails",
        question: "orders deploy failed",
        build: || {
            let mut world = World::new(&["n1"]);
            let lines = ["ERROR: column \"total\" of relation \"orders\" already exists"];
            world.set_next_behavior("shop/orders", Behavior::Exits(exit(1, &lines)));
            let text = "[[service]]\nname = \"orders\"\nimage = \"acme/orders:7\"\nport = 80\n\
                        [service.release]\ncommand = [\"./manage.py\", \"migrate\"]\n";
            world.deploy("shop", text);
            world.advance_minutes(5);
            world
        },
        expected_words: &["migrate", "failed"],
    },
    Fault {
        name: "a canary that nobody promotes",
        question: "rollout of checkout is stuck at 10%",
        build: || {
            let mut world = single_node(&canary_toml(1), "shop/checkout", Behavior::Healthy);
            world.deploy("shop", &canary_toml(2));
            world.advance_minutes(20);
            world
        },
        expected_words: &["canary", "promote"],
    },
    // Jobs.
    Fault {
        name: "the nightly backup fails",
        question: "did the backup run last night?",
        build: || {
            let mut world = shop();
            let lines = ["pg_dump: error: aborting because of server version mismatch"];
            world.set_next_behavior("shop/backup", Behavior::Exits(exit(1, &lines)));
            let text = "[[job]]\nname = \"backup\"\nimage = \"postgres:15\"\ncommand = [\"pg_dump\", \"-h\", \"db\"]\n\
                        schedule = \"0 3 * * *\"\n";
            world.deploy("shop", text);
            world.apply(Command::RunOnce { service: service("shop/backup"), command: vec![] });
            world.advance_minutes(10);
            world
        },
        expected_words: &["backup", "failed", "version"],
    },
    // Volumes.
    Fault {
        name: "files that belong to another user",
        question: "prometheus keeps restarting",
        build: || {
            let text = "[[service]]\nname = \"prometheus\"\nimage = \"prom/prometheus:3\"\nport = 9090\n\
                        [[service.volume]]\nname = \"tsdb\"\npath = \"/prometheus\"\n";
            let lines = ["level=ERROR msg=\"Error opening query log file\" file=/prometheus/queries.active \
                          err=\"open /prometheus/queries.active: permission denied\""];
            single_node(text, "ops/prometheus", Behavior::Exits(exit(2, &lines)))
        },
        expected_words: &["permission", "volume"],
    },
    // Rate limits.
    Fault {
        name: "players over the packet limit",
        question: "players get kicked from the game server",
        build: || {
            let text = "[[service]]\nname = \"minecraft\"\nimage = \"itzg/minecraft-server:java21\"\nport = 25565\n\
                        expose = [\"25565/tcp\"]\nrate_limit = { packets_per_second = 100 }\n";
            let mut world = single_node(text, "games/minecraft", Behavior::Healthy);
            let limited = Some(Timestamp(world.now.0 + 4_000));
            let drops = SortedMap::from([(DropReason::OverPacketLimit, 90_210)]);
            let traffic = PortTraffic { drops, last_limited_at: limited, ..PortTraffic::default() };
            world.node_report_mut(NodeId(1)).facts.ports.insert("25565/tcp".to_owned().try_into().unwrap(), traffic);
            world.advance_secs(5);
            world
        },
        expected_words: &["packets_per_second", "25565"],
    },
    Fault {
        name: "a database that has no connection left",
        question: "api is slow and throws errors",
        build: || {
            let mut world = shop();
            world.set_load("shop/api", false, 50, 35);
            world.advance_minutes(5);
            world.add_log_lines(
                "shop/api",
                &["ERROR pool: FATAL: sorry, too many clients already", "GET /orders 500 30001ms"],
            );
            world
        },
        expected_words: &["connections", "db"],
    },
];

fn canary_toml(tag: u32) -> String {
    format!(
        "[[service]]\nname = \"checkout\"\nimage = \"acme/checkout:{tag}\"\nport = 80\nreplicas = 3\n\
                     domain = \"pay.example.com\"\n[service.deploy]\nstrategy = \"canary\"\n"
    )
}

fn site_toml(name: &str) -> String {
    format!("[[service]]\nname = \"{name}\"\nimage = \"acme/{name}:1\"\nport = 80\ndomain = \"www.example.net\"\n")
}

fn full_disk() -> Disk {
    Disk { path: "/var/lib/orca".to_owned(), used: Memory(120 << 30), has_state: true, ..Disk::default() }
}
