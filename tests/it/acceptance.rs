//! A real application on the production install: the README's steps on three systemd machines behind ufw.
//!
//! The application is PostgreSQL, three replicas of a gunicorn application with a connection pool and migrations
//! (`tests/programs/acceptance/orders.py`), a Wasm service and a rate-limited exposed port. Clients write over HTTPS
//! and read over HTTP, through every node and through HAProxy, during all operations. No acknowledged row may be lost
//! and no request may fail. The nodes are connected by VXLAN, so no restart or crash of Orca may close a database
//! connection, direct or forwarded.

mod canary;
pub mod clients;
mod haproxy;
mod pool;

use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clients::{Clients, Request, http, https, tls_config_with_root};
use orca_model::collections::SortedSet;
use orca_test_bed::Init;
use orca_tests::knot::{self, Knot};
use orca_tests::pebble::{self, Pebble};
use rustls::ClientConfig;
use serde_json::Value;

use crate::support::{Cluster, CommandOutput, RunningCommand, WAIT_TIMEOUT, requires_machines, wait_for, wait_until};

const NODES: [u8; 3] = [1, 2, 3];
const PROJECT: &str = "/root/shop";
const SHOP: &str = "shop.example.test";
const FEED_PORT: u16 = 7000;

fn services(schema: u8) -> String {
    format!(
        r#"
[[service]]
name = "db"
image = "orca-test/postgres:15"
port = 5432
stop_signal = "SIGINT"
readiness = {{ exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"], timeout_secs = 20 }}
env = {{ POSTGRES_PASSWORD = "${{secrets.DB_PASSWORD}}" }}
volume = [{{ name = "data", path = "/var/lib/postgresql/data" }}]

[[service]]
name = "web"
image = "orca-test/orders:1"
port = 8000
replicas = 3
domains = ["{SHOP}", "*.tenants.example.test"]
readiness = {{ path = "/healthz", timeout_secs = 60 }}
depends_on = ["db"]
env = {{ SCHEMA = "{schema}", DATABASE_URL = "postgres://postgres:${{secrets.DB_PASSWORD}}@db/postgres" }}
release = {{ command = ["python3", "-m", "orders"] }}

[[service]]
name = "status"
module = "./probe.wasm"
domain = "status.example.test"
tls = "off"
replicas = 2

[[service]]
name = "feed"
image = "orca-test/app:1"
port = 8080
expose = ["{FEED_PORT}:8080/tcp"]
rate_limit = {{ connections_per_second = 5 }}
"#
    )
}

struct Shop {
    // The CA and the DNS server are dropped first, because they listen on an address of the machines' network.
    pebble: Pebble,
    dns: Knot,
    machines: Cluster,
    tls_config: Arc<ClientConfig>,
    start_time: Instant,
}

#[test]
fn a_real_application_survives_deploys_backups_reloads_restarts_and_a_restore() {
    requires_machines!();
    let shop = Shop::install();
    shop.deploy_first();
    shop.check_exposed_port();
    let balancer = shop.start_load_balancer();
    shop.check_client_address(&balancer);
    shop.check_maintenance(&balancer);

    let nodes = shop.addresses();
    let tls_config = shop.tls_config.clone();
    let write: Arc<Request> =
        Arc::new(move |node, order| https(&tls_config, node, SHOP, &format!("POST /orders/{order}")));
    let balancer_address = balancer.address;
    let balancer_port = balancer.http_port;
    let read: Arc<Request> = Arc::new(move |node, _| {
        http(balancer_address, balancer_port, "status.example.test", "GET /version")?;
        http(node, 80, "status.example.test", "GET /version")
    });
    let writers = Clients::start(&nodes, &write);
    let readers = Clients::start(&nodes, &read);
    check_clients(&shop, &readers, &writers, "the start");

    shop.deploy(2);
    check_clients(&shop, &readers, &writers, "a deploy with a migration");
    wait_until("writes by all three new replicas", WAIT_TIMEOUT, || {
        writers.check("the deploy").bodies.iter().filter(|body| body.starts_with("2 ")).count() == 3
    });

    let acknowledged_before_backup = check_clients(&shop, &readers, &writers, "the rollout").acknowledged;
    shop.orca(&["backup", "create"]).assert_success();
    let snapshot_under_load = shop.only_snapshot();
    check_clients(&shop, &readers, &writers, "a backup");

    shop.orca(&["-y", "restart", "shop/db"]).assert_success();
    check_clients(&shop, &readers, &writers, "the replacement of the database");

    let replicas = shop.replicas();
    let connections = shop.pooled_connections();
    for operation in ["reload", "restart"] {
        for node in NODES {
            let before = shop.main_process(node);
            shop.machines.run(node, &["systemctl", operation, "orca"]).assert_success();
            assert_ne!(shop.main_process(node), before, "{operation} starts a new process");
            shop.machines.wait_for_voters(node, NODES.len());
            check_clients(&shop, &readers, &writers, &format!("a {operation} of n{node}"));
        }
    }
    assert_eq!(shop.replicas(), replicas, "a planned restart replaces no replica");
    shop.check_connections_kept(&connections, "a reload or restart");

    let acknowledged = writers.stop().acknowledged;
    let stored = shop.rows();
    assert!(stored.is_superset(&acknowledged), "lost rows: {:?}", &acknowledged - &stored);

    assert_eq!(shop.rows_of_restored_dump(), stored);

    shop.orca(&["backup", "create", "shop/db"]).assert_success();
    shop.restore(&["--snapshot", &snapshot_under_load]);
    let restored = shop.rows();
    assert!(
        restored.is_superset(&acknowledged_before_backup),
        "the backup has every row that was acknowledged before it"
    );
    assert!(restored.len() < stored.len(), "the later rows are not in it");

    shop.restore(&[]);
    assert_eq!(shop.rows(), stored);
    for (order, node) in (1_000_000..).zip(nodes) {
        write(node, order).unwrap();
    }
    readers.stop();
    drop(balancer);

    let events = shop.orca(&["events", "--json", "--last", "5000"]).assert_success().stdout;
    assert!(events.contains("node_admitted") && !events.contains("node_dead"), "{events}");

    shop.check_connections_survive_crashes(&write);
    shop.check_canary_survives_node_loss();
}

/// Asserts that no request has failed up to this step, and returns the results of the writers.
fn check_clients(shop: &Shop, readers: &Clients, writers: &Clients, step: &str) -> clients::Results {
    readers.check(step);
    let written = writers.check(step);
    shop.log(&format!("{step}: {} rows, slowest write {:.1?}", written.acknowledged.len(), written.slowest));
    written
}

impl Shop {
    /// Follows "Several servers" in the README.
    fn install() -> Shop {
        let start_time = Instant::now();
        let machines = Cluster::create_machines(3, Init::Systemd);
        machines.load_images(&["orca-test/postgres:15", "orca-test/orders:1"]);
        let setup =
            pebble::Setup { address: machines.machine(2).address(), http: 80, tls: 443, rejected_nonce_percent: 0 };
        let mut pebble = Pebble::start_at(machines.testbed().host(), setup);
        let dns = Knot::start_at(machines.testbed().host(), "example.test", machines.machine(2).address());
        pebble.use_dns(dns.address());

        for node in NODES {
            machines.run(node, &["ufw", "--force", "enable"]).assert_success();
            machines.write(node, "/etc/pebble.pem", std::fs::read(pebble.root()).unwrap());
            let environment = "[Service]\nEnvironment=ORCA_ACME_ROOT=/etc/pebble.pem\n";
            machines.write(node, "/etc/systemd/system/orca.service.d/pebble.conf", environment);
            machines.install(node, &["--open-firewall"]);
        }

        let shop = Shop { tls_config: tls_config_with_root(&pebble.issuing_root()), pebble, dns, machines, start_time };
        shop.machines.wait_for_voters(3, NODES.len());
        shop.log("installed");
        shop
    }

    /// Follows "A service" and "Go live" in the README, and docs/guides/backups.md.
    fn deploy_first(&self) {
        let settings = format!(
            "[cluster]\nacme_email = \"ops@example.test\"\nacme_directory = \"{}\"\n\n\
             [backup]\nrepository = \"/var/backups/orca\"\nimages = false\n\n[network]\ntunnel = \"vxlan\"\n\n{}",
            self.pebble.directory(),
            self.dns.settings()
        );
        self.machines.write(1, &format!("{PROJECT}/cluster.toml"), settings);
        self.machines.write(1, &format!("{PROJECT}/probe.wasm"), include_bytes!("../fixtures/probe.wasm"));
        let mut set_secret = self.machines.machine(1).command("orca").unwrap();
        set_secret.args(["secrets", "set", "DB_PASSWORD", "--project", "shop"]);
        RunningCommand::start(set_secret, b"acceptance-password").wait().assert_success();
        let mut set_secret = self.machines.machine(1).command("orca").unwrap();
        set_secret.args(["secrets", "set", "TSIG_KEY", "--settings"]);
        RunningCommand::start(set_secret, knot::KEY.as_bytes()).wait().assert_success();
        self.deploy(1);
        self.machines.wait_for_paths("vxlan", "");

        for node in self.addresses() {
            wait_until("a trusted certificate", WAIT_TIMEOUT, || {
                https(&self.tls_config, node, SHOP, "GET /healthz").is_ok()
            });
            wait_until("a trusted wildcard certificate", WAIT_TIMEOUT, || {
                https(&self.tls_config, node, "ann.tenants.example.test", "GET /healthz").is_ok()
            });
        }

        self.orca(&["status"]).assert_success().assert_stdout_contains(&[&format!("https://{SHOP}")]);
        let nodes: SortedSet<String> =
            self.replicas_of("web").iter().map(|replica| replica["node"].to_string()).collect();
        assert_eq!(nodes.len(), 3, "the application reaches `db` from every node");
        self.log("deployed");
    }

    fn deploy(&self, schema: u8) {
        self.machines.write(1, &format!("{PROJECT}/service.toml"), services(schema));
        self.orca(&["deploy", "-y", "-f", PROJECT]).assert_success();
    }

    /// The port is reachable through every node, and eBPF forwards and limits its connections.
    fn check_exposed_port(&self) {
        let nodes = self.addresses();
        for node in &nodes {
            assert_eq!(http(*node, FEED_PORT, "feed", "GET /version").unwrap(), "1");
        }
        wait_until("connections and drops counted by the kernel", WAIT_TIMEOUT, || {
            for node in nodes.iter().cycle().take(60) {
                // A connection over the limit gets no response.
                drop(TcpStream::connect_timeout(&(*node, FEED_PORT).into(), Duration::from_millis(10)));
            }
            let port = &self.status("feed")["ports"][format!("{FEED_PORT}/tcp")];
            port["connections"].as_u64() > Some(0) && port["drops"]["over_connection_limit"].as_u64() > Some(0)
        });
    }

    fn main_process(&self, node: u8) -> String {
        self.machines.run(node, &["systemctl", "show", "--value", "--property=MainPID", "orca"]).assert_success().stdout
    }

    fn only_snapshot(&self) -> String {
        let listed = self.orca(&["backup", "list", "shop/db", "--json"]).assert_success().json();
        listed["volumes"][0]["snapshots"][0]["id"].as_str().unwrap_or_else(|| panic!("{listed}")).to_owned()
    }

    /// The command returns when PostgreSQL has recovered.
    fn restore(&self, options: &[&str]) {
        self.orca(&[&["-y", "backup", "restore", "shop/db"], options].concat()).assert_success();
        assert_eq!(self.status("db")["ready"], 1);
        self.log("a restore");
    }

    /// Dumps the database as docs/guides/jobs.md describes, and restores the file into another database.
    fn rows_of_restored_dump(&self) -> SortedSet<u64> {
        let dump =
            "orca run shop/db -- sh -c 'PGPASSWORD=$POSTGRES_PASSWORD pg_dump -h db -U postgres -Fc' >/root/shop.dump";
        self.machines.run(1, &["sh", "-c", dump]).assert_success();
        self.orca(&["exec", "shop/db", "--", "psql", "-U", "postgres", "-c", "CREATE DATABASE dumped"])
            .assert_success();
        let restore = "orca exec shop/db -- pg_restore -U postgres --exit-on-error -d dumped </root/shop.dump";
        self.machines.run(1, &["sh", "-c", restore]).assert_success();
        self.log("a dump");
        self.rows_of("dumped")
    }

    fn rows(&self) -> SortedSet<u64> {
        self.rows_of("postgres")
    }

    /// The ids in the table, read with `psql` in the database's container.
    fn rows_of(&self, database: &str) -> SortedSet<u64> {
        let selected = self
            .orca(&[
                "exec",
                "shop/db",
                "--",
                "psql",
                "-U",
                "postgres",
                "-At",
                "-d",
                database,
                "-c",
                "SELECT id FROM orders",
            ])
            .assert_success();
        selected.stdout.lines().map(|id| id.parse().unwrap()).collect()
    }

    /// The ids of all replicas of the project.
    fn replicas(&self) -> SortedSet<String> {
        let all = ["db", "web", "status", "feed"].into_iter().flat_map(|service| self.replicas_of(service));
        all.map(|replica| replica["id"].to_string()).collect()
    }

    fn replicas_of(&self, service: &str) -> Vec<Value> {
        self.status(service)["replicas"].as_array().unwrap().clone()
    }

    fn status(&self, service: &str) -> Value {
        let status = || self.orca(&["status", &format!("shop/{service}"), "--json"]);
        // There is no status during an election.
        let (status, _) = wait_for("a status", WAIT_TIMEOUT, || Some(status()).filter(|status| status.code == 0));
        status.json()["services"][0].clone()
    }

    #[track_caller]
    fn orca(&self, arguments: &[&str]) -> CommandOutput {
        self.machines.orca(1, arguments)
    }

    fn addresses(&self) -> [Ipv4Addr; 3] {
        NODES.map(|node| self.machines.machine(node).address())
    }

    fn log(&self, step: &str) {
        eprintln!("{:>6.1?} {step}", self.start_time.elapsed());
    }
}
