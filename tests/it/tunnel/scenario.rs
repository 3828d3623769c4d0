//! Two nodes with an underlay MTU of 1450, first with the default tunnel and then with VXLAN.
//!
//! The source address that a replica sees identifies the path: it is the caller's own address through the tunnel, and the
//! gateway of the replica's network through the mesh.

use std::net::Ipv4Addr;
use std::time::Instant;

use orca_model::network::overlay::{CONTAINER_CIDR, DEFAULT_TUNNEL_PORT};
use orca_test_bed::MachinePart;

use crate::support::{Cluster, ExecSession, WAIT_TIMEOUT, request, wait_until};

const NODES: [u8; 2] = [1, 2];
const UNDERLAY_MTU: &str = "1450";
const UNREACHABLE: &str = "unreachable";
const TRANSFER_KIB: usize = 8192;

/// Every replica also listens on TCP and UDP port 9000, which no service declares.
const OWN_PROJECT: &str = r#"
[[service]]
name = "web"
image = "orca-test/app:1"
port = 8080
env = { VERSION = "web", EXTRA_PORT = "9000" }
placement.node = "n1"

[[service]]
name = "db"
image = "orca-test/app:1"
port = 8080
aliases = ["store"]
internal = true
domain = "db.test"
tls = "off"
env = { VERSION = "db", EXTRA_PORT = "9000" }
volume = [{ name = "data", path = "/data" }]
placement.node = "n2"

[[service]]
name = "worker"
image = "orca-test/app:1"
aliases = ["queue"]
env = { VERSION = "worker", EXTRA_PORT = "9000" }
# Idle UDP flows in the mesh would otherwise delay its replacement.
deploy.drain_timeout_secs = 2
placement.node = "n2"
"#;

const OTHER_PROJECT: &str = r#"
project = "other"

[[service]]
name = "one"
image = "orca-test/app:1"
port = 8080
placement.node = "n1"

[[service]]
name = "two"
image = "orca-test/app:1"
port = 8080
placement.node = "n2"
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Path {
    Tunnel,
    Mesh,
}

struct Replica {
    /// The service's name, which the replica reports as its version.
    name: &'static str,
    node: u8,
    container: String,
    address: Ipv4Addr,
}

struct Scenario<'a> {
    machines: &'a Cluster,
    web: Replica,
    db: Replica,
    worker: Replica,
    /// The replicas of the other project, one on each node.
    others: [Replica; 2],
}

/// Installs a cluster on two systemd machines, and checks all traffic between them.
pub fn run(machines: &Cluster) {
    let start_time = Instant::now();
    let scenario = Scenario::install(machines);
    log_step(start_time, "deployed");
    scenario.check_default_tunnel();
    log_step(start_time, "the default tunnel");
    scenario.select_vxlan();
    scenario.wait_for_all_ports(Path::Tunnel);
    scenario.check_large_transfers();
    scenario.wait_for_proxy(Path::Tunnel);
    log_step(start_time, "VXLAN");
    scenario.check_isolation();
    log_step(start_time, "isolation");
    scenario.check_restarts();
    log_step(start_time, "restarts");
    scenario.check_blocked_port();
    log_step(start_time, "a blocked port");
    scenario.check_replaced_replica();
    log_step(start_time, "a replaced replica");
    scenario.check_hanging_orca();
    log_step(start_time, "a hanging Orca");
    scenario.check_lost_node();
    log_step(start_time, "a lost node");
}

fn log_step(start_time: Instant, step: &str) {
    eprintln!("{:>6.1?} {step}", start_time.elapsed());
}

impl<'a> Scenario<'a> {
    fn install(machines: &'a Cluster) -> Scenario<'a> {
        for node in NODES {
            machines.run(node, &["ip", "link", "set", "eth0", "mtu", UNDERLAY_MTU]).assert_success();
            // Queries for unknown names fail immediately, and stay on the machine.
            machines.write(node, "/etc/resolv.conf", "nameserver 127.0.0.1\n");
        }

        machines.machine(1).bootstrap().unwrap();
        machines.machine(2).join(&machines.machine(1), "--agent").unwrap();
        wait_until("both nodes to be alive", WAIT_TIMEOUT, || {
            let listed = machines.orca(1, &["nodes", "--json"]).assert_success().json();
            listed["nodes"].as_array().unwrap().iter().filter(|node| node["condition"] == "alive").count() == 2
        });

        machines.write(1, "/root/apps/services/it/service.toml", format!("project = \"it\"\n{OWN_PROJECT}"));
        machines.write(1, "/root/apps/services/other/service.toml", OTHER_PROJECT);
        machines.orca(1, &["deploy", "-y", "-f", "/root/apps"]).assert_success();

        let others = [find_replica(machines, "other", "one", 1), find_replica(machines, "other", "two", 2)];
        Scenario {
            machines,
            web: find_replica(machines, "it", "web", 1),
            db: find_replica(machines, "it", "db", 2),
            worker: find_replica(machines, "it", "worker", 2),
            others,
        }
    }

    /// The default is WireGuard. A kernel without it uses the mesh, and never an unencrypted tunnel.
    fn check_default_tunnel(&self) {
        let has_wireguard =
            self.machines.run(1, &["unshare", "--net", "ip", "link", "add", "type", "wireguard"]).code == 0;
        let (kind, reason, path) =
            if has_wireguard { ("wireguard", "", Path::Tunnel) } else { ("mesh", "WireGuard", Path::Mesh) };
        self.machines.wait_for_paths(kind, reason);
        self.wait_for_all_ports(path);
        self.wait_for_proxy(path);

        for node in NODES {
            let devices = self.machines.run(node, &["ip", "link", "show", "type", "vxlan"]).assert_success();
            assert_eq!(devices.stdout.trim(), "");
        }
    }

    fn select_vxlan(&self) {
        self.machines.write(1, "/root/cluster.toml", "[network]\ntunnel = \"vxlan\"\n");
        self.machines.orca(1, &["deploy", "-y", "-f", "/root/cluster.toml"]).assert_success();
        self.machines.wait_for_paths("vxlan", "");
        self.machines
            .orca(1, &["dataplane"])
            .assert_success()
            .assert_stdout_contains(&["n1 -> n2  VXLAN", "n2 -> n1  VXLAN"]);
    }

    /// Names and aliases reach declared and undeclared ports in both directions.
    fn wait_for_all_ports(&self, path: Path) {
        let kinds: &[&str] = if path == Path::Tunnel { &["tcp", "udp", "large-udp"] } else { &["tcp", "udp"] };
        let remote = [("db", &self.db), ("store", &self.db), ("worker", &self.worker), ("queue", &self.worker)];
        self.wait_for_results(&self.web, &reach_cases(path, kinds, &self.web, &remote));
        self.wait_for_results(&self.worker, &reach_cases(path, kinds, &self.worker, &[("web", &self.web)]));
    }

    fn check_large_transfers(&self) {
        for (caller, host) in [(&self.web, "db:8080"), (&self.db, "web:8080")] {
            let body = self.exec(caller, &["fetch", host, &format!("/big?{TRANSFER_KIB}")]);
            assert_eq!(body.bytes().filter(|byte| *byte == b'x').count(), TRANSFER_KIB << 10, "from {host}");
        }
    }

    /// The proxy of the first node reaches `db` on the second.
    fn wait_for_proxy(&self, path: Path) {
        let [first, second, ..] = self.web.address.octets();
        let source = if path == Path::Tunnel { Ipv4Addr::new(first, second, 0, 1) } else { gateway(self.db.address) };
        let target = self.machines.target(1, "db");
        wait_until(&format!("a request from the proxy with the source {source}"), WAIT_TIMEOUT, || {
            let response = request(target.address, "GET", "/peer", &[("host", &target.host)], b"");
            response.is_ok_and(|response| response.body.trim() == source.to_string())
        });
    }

    /// Another project reaches only the declared port of the `internal` service, from the same node and from the other.
    fn check_isolation(&self) {
        let db = self.db.address;
        let web = self.web.address;
        let worker = self.worker.address;
        let closed = [
            "db.it:9000".to_owned(),
            "web.it:8080".to_owned(),
            "worker.it:8080".to_owned(),
            format!("{db}:9000"),
            format!("{web}:8080"),
            format!("{worker}:8080"),
        ];
        let closed: Vec<_> = closed
            .iter()
            .flat_map(|host| ["tcp", "udp"].map(|kind| (format!("{kind}:{host}"), UNREACHABLE.to_owned())))
            .collect();

        // The same addresses are reachable within the project.
        self.wait_for_results(&self.web, &[direct_case(web, &self.db, 9000), direct_case(web, &self.worker, 8080)]);
        for caller in &self.others {
            let open_case = |kind: &str| (format!("{kind}:db.it:8080"), format!("db {}", caller.address));
            self.wait_for_results(caller, &["tcp", "udp", "large-udp"].map(open_case));
            assert_eq!(self.mismatches(caller, &closed), "", "from {}", caller.name);
        }
    }

    /// Connections within a project and between projects survive, and new ones still use the tunnel.
    fn check_restarts(&self) {
        let mut held = [(&self.web, "db:8080"), (&self.db, "web:9000"), (&self.others[0], "db.it:8080")]
            .map(|(caller, host)| (self.connect(caller, host), caller.address.to_string()));
        assert_connections_open(&mut held, "before the restarts");
        for command in ["systemctl restart orca", "systemctl kill --signal=KILL orca"] {
            for node in NODES {
                let step = format!("`{command}` on n{node}");
                self.machines.interrupt_orca(node, command, || assert_connections_open(&mut held, &step));
                assert_connections_open(&mut held, &format!("after {step}"));
                let new = [("tcp:db:8080".to_owned(), format!("db {}", self.web.address))];
                assert_eq!(self.mismatches(&self.web, &new), "", "a new connection after {step}");
            }
        }

        self.machines.wait_for_paths("vxlan", "");
        assert_connections_open(&mut held, "after the restarts");
    }

    /// New connections use the mesh while the port is blocked, and an idle connection outlasts the fault.
    fn check_blocked_port(&self) {
        let mut idle = self.connect(&self.web, "db:8080");
        self.machines.testbed().block_udp(Some(DEFAULT_TUNNEL_PORT)).unwrap();
        let reason = format!("allow UDP port {DEFAULT_TUNNEL_PORT}");
        self.machines.wait_for_paths("mesh", &reason);
        self.machines.orca(1, &["dataplane"]).assert_success().assert_stdout_contains(&["n1 -> n2  mesh", &reason]);
        self.wait_for_all_ports(Path::Mesh);
        self.wait_for_proxy(Path::Mesh);

        self.machines.testbed().block_udp(None).unwrap();
        self.machines.wait_for_paths("vxlan", "");
        self.wait_for_all_ports(Path::Tunnel);
        self.wait_for_proxy(Path::Tunnel);
        assert_eq!(idle.request("/peer"), self.web.address.to_string());
    }

    /// A UDP client that connects only once follows its service to the next replica, and still uses the tunnel.
    fn check_replaced_replica(&self) {
        let command = ["/orca-test-app", "datagrams", "worker:9000"];
        let mut socket = ExecSession::start(self.machines, self.web.node, &self.web.container, &command);
        assert!(socket.receive().starts_with("10.212."));
        assert_eq!(socket.request(""), format!("worker {}", self.web.address));
        let project = OWN_PROJECT.replace("VERSION = \"worker\"", "VERSION = \"next\"");
        self.machines.write(1, "/root/apps/services/it/service.toml", format!("project = \"it\"\n{project}"));
        self.machines.orca(1, &["deploy", "-y", "-f", "/root/apps"]).assert_success();
        let expected = format!("next {}", self.web.address);
        wait_until("a response from the new replica", WAIT_TIMEOUT, || socket.request("") == expected);
    }

    /// The database accepts new connections after its node has been declared dead. Orca stays paused.
    fn check_hanging_orca(&self) {
        self.machines.machine(self.db.node).pause(MachinePart::Orca).unwrap();
        wait_until("the node to be declared dead", WAIT_TIMEOUT, || {
            let listed = self.machines.orca(1, &["nodes", "--json"]).assert_success().json();
            listed["nodes"].as_array().unwrap().iter().any(|node| node["condition"] == "dead")
        });

        let new = [("tcp:db:8080".to_owned(), format!("db {}", self.web.address))];
        assert_eq!(self.mismatches(&self.web, &new), "");
        self.wait_for_proxy(Path::Tunnel);
    }

    /// A request to a node that has lost power fails, instead of waiting until TCP gives up.
    fn check_lost_node(&self) {
        let mut connection = self.connect(&self.web, "db:8080");
        self.machines.machine(self.db.node).kill(MachinePart::Machine).unwrap();
        let response = connection.request("/peer");
        assert!(response.starts_with("db:8080: "), "{response}");
    }

    fn connect(&self, caller: &Replica, host: &str) -> ExecSession {
        let mut connection = ExecSession::connect(self.machines, caller.node, &caller.container, host);
        let peer = connection.receive();
        assert!(peer.starts_with("10.212."), "{peer}");
        connection
    }

    #[track_caller]
    fn wait_for_results(&self, caller: &Replica, cases: &[(String, String)]) {
        let mut previous = String::new();
        wait_until(&format!("the expected responses to {}", caller.name), WAIT_TIMEOUT, || {
            let mismatches = self.mismatches(caller, cases);
            if mismatches != previous {
                eprint!("{mismatches}");
            }
            previous = mismatches;
            previous.is_empty()
        });
    }

    /// Each case is a target of the test application's `reach` command and its expected result. Returns a line for each
    /// case with another result.
    fn mismatches(&self, caller: &Replica, cases: &[(String, String)]) -> String {
        let targets = cases.iter().map(|(target, _)| target.as_str());
        let output = self.exec(caller, &["reach"].into_iter().chain(targets).collect::<Vec<_>>());
        assert_eq!(output.lines().count(), cases.len(), "{output}");

        let mut mismatches = String::new();
        for ((target, expected), result) in cases.iter().zip(output.lines()) {
            // An error follows the colon.
            if result.split(':').next() != Some(expected.as_str()) {
                mismatches.push_str(&format!("{} to {target}: expected `{expected}`, got `{result}`\n", caller.name));
            }
        }
        mismatches
    }

    #[track_caller]
    fn exec(&self, replica: &Replica, arguments: &[&str]) -> String {
        let exec = ["docker", "exec", replica.container.as_str(), "/orca-test-app"];
        self.machines.run(replica.node, &[exec.as_slice(), arguments].concat()).assert_success().stdout
    }
}

fn assert_connections_open(held: &mut [(ExecSession, String)], step: &str) {
    for (connection, source) in held {
        assert_eq!(connection.request("/peer"), *source, "{step}");
    }
}

/// A target that addresses a replica directly, with the response that a caller at `web` expects.
fn direct_case(web: Ipv4Addr, replica: &Replica, port: u16) -> (String, String) {
    (format!("tcp:{}:{port}", replica.address), format!("{} {web}", replica.name))
}

/// The targets that `caller` must reach, each with the expected response.
fn reach_cases(path: Path, kinds: &[&str], caller: &Replica, names: &[(&str, &Replica)]) -> Vec<(String, String)> {
    let mut cases = Vec::new();
    for (name, replica) in names {
        let source = if path == Path::Tunnel { caller.address } else { gateway(replica.address) };
        for (kind, port) in kinds.iter().flat_map(|kind| [(kind, 8080), (kind, 9000)]) {
            cases.push((format!("{kind}:{name}:{port}"), format!("{} {source}", replica.name)));
        }
    }
    cases
}

fn find_replica(machines: &Cluster, project: &str, name: &'static str, node: u8) -> Replica {
    let container = machines.container(node, &format!("{project}/{name}"));
    let address = machines.container_address(node, &container);
    assert!(CONTAINER_CIDR.contains(&address), "{name} has the address {address}");
    Replica { name, node, container, address }
}

fn gateway(container: Ipv4Addr) -> Ipv4Addr {
    let [first, second, third, _] = container.octets();
    Ipv4Addr::new(first, second, third, 1)
}
