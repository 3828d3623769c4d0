//! From source code and bare machines to HTTPS, with `orca node add` and `orca deploy` on a workstation.
//!
//! The application is the Compose project in `tests/programs/source/shop`: a built Node.js API with Socket.IO,
//! PostgreSQL, a service for uploads, a built static site and one from a mounted directory. The machines cannot reach a
//! registry, so they start with the base images. `node_add.rs` has the other cases of the first command.

mod builds;
pub mod workstation;

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use orca_model::collections::SortedSet;
use orca_test_bed::Init;
use orca_tests::pebble::{self, Pebble};
use rustls::ClientConfig;

use self::builds::BuildLog;
use self::workstation::{BARE_MACHINE, REMOVE_ORCA, Workstation};
use crate::acceptance::clients::{Clients, Request, https, tls_config_with_root};
use crate::support::{Cluster, CommandOutput, RunningCommand, WAIT_TIMEOUT, requires_machines, wait_until};

const NODES: [u8; 3] = [1, 2, 3];
const API: &str = "api.example.test";
const WWW: &str = "www.example.test";
const DOCS: &str = "docs.example.test";
const LICENCE_KEY: &str = "licence-5f0c9a1e7d2b4c68";

struct Shop {
    // The CA is dropped first, because it listens on an address of the machines' network.
    pebble: Pebble,
    machines: Cluster,
    workstation: Workstation,
    tls_config: Arc<ClientConfig>,
    builds: BuildLog,
}

#[test]
#[ignore = "full tier"]
fn two_commands_take_bare_machines_and_a_compose_project_to_https() {
    requires_machines!();
    let shop = Shop::add_servers();
    let deployed = shop.deploy_first();
    shop.check_build_secret(&deployed);
    shop.check_socket_io();

    let tls_config = shop.tls_config.clone();
    let write: Arc<Request> =
        Arc::new(move |node, order| https(&tls_config, node, API, &format!("POST /orders/{order}")));
    let writers = Clients::start(&shop.addresses(), &write);
    writers.check("the start");

    let before = shop.builds.count();
    shop.deploy().assert_success();
    assert_eq!(shop.builds.count(), before, "unchanged source builds nothing");

    shop.assert_response(API, "PUT /uploads/photo.txt?uploaded", "uploaded");
    shop.edit("api/server.js", "const version = 1;", "const version = 2;");
    // This replaces the replica of `uploads`. Its volume was seeded once, so it does not get the changed file.
    shop.edit(".env", "RELEASE=1", "RELEASE=2");
    shop.edit("data/uploads/welcome.txt", "seeded", "changed locally");
    let uploads = shop.replicas("uploads", "id");
    shop.deploy().assert_success();
    assert_eq!(shop.builds.count(), before + 1, "only the API is built");

    shop.assert_response(API, "GET /", "2 ");
    wait_until("writes by all three new replicas", WAIT_TIMEOUT, || {
        writers.check("a one-line change").bodies.iter().filter(|body| body.starts_with("2 ")).count() == 3
    });
    assert_ne!(shop.replicas("uploads", "id"), uploads);
    shop.assert_response(API, "GET /uploads/photo.txt", "uploaded");
    shop.assert_response(API, "GET /uploads/welcome.txt", "seeded");

    let replicas = shop.replicas("api", "id");
    shop.edit("api/server.js", "const version = 2;", "const version = ;");
    shop.deploy().assert_exit_code(1).assert_stderr_contains(&["SyntaxError"]);
    assert_eq!(shop.replicas("api", "id"), replicas, "a failed build replaces no replica");
    shop.assert_response(API, "GET /", "2 ");
    writers.check("a failed build");

    let acknowledged = writers.stop().acknowledged;
    let rows = https(&shop.tls_config, shop.addresses()[0], API, "GET /orders").unwrap();
    assert_eq!(rows.lines().map(|id| id.parse().unwrap()).collect::<SortedSet<u64>>(), acknowledged);
}

impl Shop {
    fn add_servers() -> Shop {
        let machines = Cluster::create_machines(3, Init::Systemd);
        machines.load_images(&["orca-test/busybox:1", "orca-test/node:1", "orca-test/postgres:15"]);
        // DNS points at the node behind ufw.
        let setup =
            pebble::Setup { address: machines.machine(2).address(), http: 80, tls: 443, rejected_nonce_percent: 0 };
        let pebble = Pebble::start_at(machines.testbed().host(), setup);
        for node in NODES {
            machines.shell(node, REMOVE_ORCA);
            // A public CA needs no such root.
            machines.write(node, "/etc/pebble.pem", fs::read(pebble.root()).unwrap());
            let environment = "[Service]\nEnvironment=ORCA_ACME_ROOT=/etc/pebble.pem\n";
            machines.write(node, "/etc/systemd/system/orca.service.d/pebble.conf", environment);
        }

        let workstation = Workstation::connect(&machines);
        let builds = BuildLog::install(&machines);
        machines.shell(2, BARE_MACHINE);

        let add = format!(
            "node add root@host1 anna@host2 root@host3 -y --acme-email ops@example.test --acme-directory {}",
            pebble.directory()
        );
        workstation
            .orca(&add)
            .assert_exit_code(1)
            .assert_stderr_contains(&["E: Failed to fetch", "repeat this command"]);
        machines.shell(1, "test ! -e /etc/systemd/system/orca.service");
        machines.shell(2, "rm /root/offline");
        workstation.orca(&add).assert_success().assert_stdout_contains(&["n1", "n2", "n3"]);
        machines.wait_for_voters(1, NODES.len());
        assert_eq!(machines.shell(2, "docker info --format '{{.LiveRestoreEnabled}}'"), "true\n");
        workstation.check_tokens_not_logged(&machines, 2);
        Shop { tls_config: tls_config_with_root(&pebble.issuing_root()), pebble, machines, workstation, builds }
    }

    fn deploy_first(&self) -> CommandOutput {
        let mut copy = Command::new("cp");
        let project = self.workstation.project();
        copy.arg("-RT").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/source/shop")).arg(&project);
        RunningCommand::start(copy, b"").wait().assert_success();
        let variables = format!("DB_PASSWORD=database-password\nLICENCE_KEY={LICENCE_KEY}\nRELEASE=1\n");
        fs::write(project.join(".env"), variables).unwrap();

        let deployed = self.deploy().assert_success();
        let images = NODES.map(|node| self.machines.shell(node, "docker images --all --quiet --no-trunc"));
        // The site has one replica, so its image is on a second node only because Orca keeps two copies of each built
        // image.
        let (_, image) = self.image_of_www();
        assert!(images.iter().filter(|listed| listed.contains(&image)).count() >= 2, "{image} in {images:#?}");
        assert_eq!(self.builds.count(), 2);
        assert_eq!(self.replicas("api", "node").len(), 3, "the API runs on every node");

        for (host, body) in [(API, "1 "), (WWW, "<h1>Shop</h1>"), (DOCS, "<h1>Manual</h1>")] {
            for node in self.addresses() {
                wait_until(&format!("a trusted certificate for {host} on {node}"), WAIT_TIMEOUT, || {
                    // Any HTTP response shows that the handshake succeeded.
                    let response = https(&self.tls_config, node, host, "GET /");
                    response.err().is_none_or(|error| error.to_string().starts_with("HTTP/"))
                });
            }
            self.assert_response(host, "GET /", body);
        }

        self.assert_response(API, "GET /uploads/welcome.txt", "seeded");
        deployed
    }

    fn check_build_secret(&self, deployed: &CommandOutput) {
        let hash = digest(&SHA256, LICENCE_KEY.as_bytes());
        let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        self.assert_response(WWW, "GET /licence.txt", &hash);

        let (node, image) = self.image_of_www();
        // The archive has the configuration, the history and the uncompressed layers.
        let archive = self.machines.shell(node, &format!("docker save {image}"));
        assert!(archive.contains(&hash), "the archive has the content of the files");
        assert!(!archive.contains(LICENCE_KEY), "the secret is in the image");
        assert!(deployed.stderr.contains("using ${secrets."), "the output of the secret is concealed: {deployed}");

        let journals = NODES.map(|node| self.machines.shell(node, "journalctl --no-pager --output=cat"));
        for log in journals.into_iter().chain([deployed.to_string(), self.builds.text()]) {
            assert!(!log.contains(LICENCE_KEY), "the secret was logged: {log}");
        }
    }

    /// Socket.IO's own client, with its default transports.
    fn check_socket_io(&self) {
        self.machines.write(3, "/root/client/root.pem", self.pebble.issuing_root());
        self.machines.write(3, "/root/client/socketio.js", include_str!("../programs/clients/socketio.js"));
        let client = format!(
            "docker run --rm --network=host --add-host={API}:{} --volume=/root/client:/srv \
             --env=NODE_EXTRA_CA_CERTS=/srv/root.pem orca-test/node:1 node socketio.js https://{API} 6",
            self.machines.machine(1).address()
        );
        self.machines
            .run(3, &["sh", "-c", &client])
            .assert_success()
            .assert_stdout_contains(&["6 clients, 6 by WebSocket"]);
    }

    #[track_caller]
    fn deploy(&self) -> CommandOutput {
        self.workstation.orca("deploy")
    }

    #[track_caller]
    fn edit(&self, file: &str, old: &str, new: &str) {
        let path = self.workstation.project().join(file);
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains(old), "no `{old}` in {file}");
        fs::write(path, text.replace(old, new)).unwrap();
    }

    /// Asserts that the response starts with this text on every node.
    #[track_caller]
    fn assert_response(&self, host: &'static str, line: &str, start: &str) {
        for node in self.addresses() {
            let response = https(&self.tls_config, node, host, line);
            assert!(
                response.as_ref().is_ok_and(|body| body.starts_with(start)),
                "{line}, {host}, {node}: {response:?}"
            );
        }
    }

    /// The distinct values of a field of a service's replicas.
    #[track_caller]
    fn replicas(&self, service: &str, field: &str) -> SortedSet<String> {
        let status = self.machines.orca(1, &["status", &format!("shop/{service}"), "--json"]).assert_success().json();
        let replicas = status["services"][0]["replicas"].as_array().unwrap().iter();
        replicas.filter(|replica| replica["leaving"] == false).map(|replica| replica[field].to_string()).collect()
    }

    /// The node that runs `www`, and the ID of its image.
    fn image_of_www(&self) -> (u8, String) {
        let script = "docker ps --quiet --filter label=orca.service=shop/www | xargs -r docker inspect -f '{{.Image}}'";
        let mut images = NODES.into_iter().map(|node| (node, self.machines.shell(node, script).trim().to_owned()));
        images.find(|(_, image)| !image.is_empty()).expect("a container of www runs")
    }

    fn addresses(&self) -> [Ipv4Addr; 3] {
        NODES.map(|node| self.machines.machine(node).address())
    }
}

impl Drop for Shop {
    /// Prints the state after a failure. The machines and the CA print their own logs.
    fn drop(&mut self) {
        if std::thread::panicking() {
            for command in ["status", "certs", "why shop/api", "logs shop/api", "events"] {
                self.workstation.orca(&format!("{command} --timeout 10s"));
            }
        }
    }
}
