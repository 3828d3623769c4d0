//! Non-HTTP ports, forwarded by the kernel. The tests use their own machine, because a port is machine-wide.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use orca_model::collections::SortedSet;
use orca_test_bed::MachinePart;
use serde_json::Value;

use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, container_toml, requires_machines, wait_until};

pub const PORT: u16 = 7000;

/// A client that keeps one connection open.
pub struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(machine: &Cluster) -> Client {
        Client::try_connect((machine.machine(1).address(), PORT).into()).unwrap()
    }

    pub fn try_connect(address: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect_timeout(&address, WAIT_TIMEOUT)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.set_nodelay(true)?;
        Ok(Client(BufReader::new(stream)))
    }

    /// The version of the replica that it is connected to.
    fn replica_version(&mut self) -> String {
        self.get("/version").unwrap()
    }

    pub fn get(&mut self, path: &str) -> io::Result<String> {
        write!(self.0.get_mut(), "GET {path} HTTP/1.1\r\nHost: web\r\n\r\n")?;
        self.read_response()
    }

    /// Lets the server close first. Otherwise the client's port stays in TIME-WAIT for a minute, and a client that
    /// connects in a loop runs out of ports.
    pub fn get_and_close(mut self, path: &str) -> io::Result<String> {
        write!(self.0.get_mut(), "GET {path} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
        let body = self.read_response()?;
        io::copy(&mut self.0, &mut io::sink())?;
        Ok(body)
    }

    fn read_response(&mut self) -> io::Result<String> {
        let mut line = String::new();
        let mut length = 0;
        while line != "\r\n" {
            line.clear();
            if self.0.read_line(&mut line)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().unwrap();
            }
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body)?;
        Ok(String::from_utf8(body).unwrap().trim().to_owned())
    }
}

#[test]
fn a_connection_through_the_kernel_outlives_a_rollout_and_orca_itself() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    machine.deploy(1, &web_service("1")).assert_success();
    let doctor = machine.orca(1, &["doctor"]).stdout;
    assert!(doctor.contains("exposed ports  balances and drops in the kernel"), "{doctor}");
    let mut old = Client::connect(&machine);
    assert_eq!(old.replica_version(), "1");

    std::thread::scope(|scope| {
        let deployed = scope.spawn(|| machine.deploy(1, &web_service("2")));
        wait_until("new connections at the new replica", WAIT_TIMEOUT, || {
            Client::connect(&machine).replica_version() == "2"
        });
        // The old replica is not stopped while it is in use.
        assert_eq!(old.replica_version(), "1");
        drop(old);
        deployed.join().unwrap().assert_success();
    });

    let mut persistent = Client::connect(&machine);
    machine.machine(1).kill(MachinePart::Orca).unwrap();
    assert_eq!(
        (persistent.replica_version(), Client::connect(&machine).replica_version()),
        ("2".to_owned(), "2".to_owned())
    );

    machine.machine(1).restart().unwrap();
    wait_until("Orca to be back", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    assert_eq!(
        (persistent.replica_version(), Client::connect(&machine).replica_version()),
        ("2".to_owned(), "2".to_owned())
    );
}

fn web_service(version: &str) -> String {
    let extra = format!("expose = [\"{PORT}:8080/tcp\"]\ndeploy.drain_timeout_secs = 600");
    container_toml("web", version, &extra)
}

#[test]
#[ignore = "full tier"]
fn a_running_node_follows_the_xdp_setting_and_reports_its_hook() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    machine.deploy(1, &container_toml("web", "1", &format!("expose = [\"{PORT}:8080/tcp\"]"))).assert_success();
    let mut persistent = Client::connect(&machine);

    // The machine's device is a veth device, which never gets XDP; only the reason changes.
    for (value, reason) in [("off", "xdp = \"off\" is set"), ("auto", "XDP on a veth device copies every packet")] {
        set_xdp(&machine, value).assert_success();
        wait_until("the node to report the new reason", WAIT_TIMEOUT, || first_hook(&machine)["reason"] == reason);
        assert_eq!(first_hook(&machine)["hook"], "tc");
        let text = machine.orca(1, &["dataplane"]).assert_success().stdout;
        assert!(text.contains("uses tc") && text.contains(reason), "{text}");
        assert_eq!(persistent.replica_version(), "1");
    }

    let refused = set_xdp(&machine, "always").stderr;
    assert!(refused.contains(r#"`always` is not one of "auto", "on", "off""#), "{refused}");
}

fn first_hook(machine: &Cluster) -> Value {
    machine.orca(1, &["dataplane", "--json"]).assert_success().json()["nodes"][0]["hooks"][0].clone()
}

fn set_xdp(machine: &Cluster, value: &str) -> CommandOutput {
    let file = machine.machine(1).directory().join("orca/cluster.toml");
    std::fs::write(file, format!("[network]\nxdp = \"{value}\"\n")).unwrap();
    machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/cluster.toml"])
}

/// Processes of Orca that have the exposed port open.
fn listening_pids(machine: &Cluster) -> SortedSet<String> {
    let sockets = machine.run(1, &["ss", "-Hltnp", &format!("sport = :{PORT}")]).assert_success().stdout;
    sockets.split("pid=").skip(1).map(|rest| rest.split(',').next().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "full tier"]
fn port_traffic_is_reported_and_kernel_forwarding_can_be_switched_off() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    machine.deploy(1, &container_toml("web", "1", &format!("expose = [\"{PORT}:8080/tcp\"]"))).assert_success();
    let mut by_kernel = Client::connect(&machine);
    assert_eq!(by_kernel.replica_version(), "1");
    wait_until("the kernel's counters", WAIT_TIMEOUT, || {
        let counted = port_traffic(&machine);
        let has_counted = |key: &str| counted[key].as_u64().is_some_and(|count| count >= 3);
        counted["connections"] == 1 && has_counted("packets") && has_counted("bytes") && counted["forwarded"] == 0
    });
    let screen = machine.orca(1, &["status", "it/web"]).assert_success().stdout;
    assert!(screen.contains(&format!("{PORT}/tcp, 1 connection")), "{screen}");

    // The command acts locally, without the cluster. The setting survives a server restart.
    let off = machine.orca(1, &["dataplane", "off"]).assert_success().stdout;
    assert!(off.contains("Connections that were forwarded by the kernel are closed"), "{off}");
    by_kernel.get("/version").expect_err("the connection is closed, as the command reports");
    wait_until("the server to follow", WAIT_TIMEOUT, || {
        dataplane_reports(&machine, "switched off by `orca dataplane off`")
    });

    machine.machine(1).kill(MachinePart::Orca).unwrap();
    machine.machine(1).restart().unwrap();
    wait_until("Orca to be back", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    wait_until("the port to be open", WAIT_TIMEOUT, || {
        dataplane_reports(&machine, "switched off by `orca dataplane off`")
    });

    let mut forwarded = Client::connect(&machine);
    assert_eq!(forwarded.replica_version(), "1");
    wait_until("the forwarder's counter", WAIT_TIMEOUT, || port_traffic(&machine)["forwarded"] == 1);

    // The process that carries the connection hands over, and keeps running for it.
    let previous_pids = listening_pids(&machine);
    let control = machine.machine(1).control_address();
    machine.machine(1).start_orca(&["server", "--listen", &control, "--take-over"]).unwrap();
    wait_until("only the successor to take connections", WAIT_TIMEOUT, || {
        let current_pids = listening_pids(&machine);
        current_pids.len() == 1 && current_pids.is_disjoint(&previous_pids)
    });
    assert_eq!(
        (forwarded.replica_version(), Client::connect(&machine).replica_version()),
        ("1".to_owned(), "1".to_owned())
    );

    wait_until("the successor's health", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    let on = machine.orca(1, &["dataplane", "on", "n1", "--json"]).assert_success().json();
    assert!(on["exposed_ports"].as_str().is_some_and(|mode| mode.starts_with("balances")), "{on}");
    assert_eq!(
        (forwarded.replica_version(), Client::connect(&machine).replica_version()),
        ("1".to_owned(), "1".to_owned())
    );
    wait_until("the kernel to count again", WAIT_TIMEOUT, || port_traffic(&machine)["connections"] == 1);
    drop(forwarded);
    wait_until("the predecessor to end", WAIT_TIMEOUT, || {
        let running = machine.run(1, &["pidof", "orca"]).stdout;
        running.split_whitespace().all(|process| !previous_pids.contains(process))
    });

    let token = machine.orca(1, &["--quiet", "token", "create", "metrics", "--role", "viewer"]).assert_success().stdout;
    let header = format!("Authorization: Bearer {}", token.trim());
    let page = machine.run(1, &["curl", "-sf", "-H", &header, "http://127.0.0.1:6880/metrics"]).assert_success().stdout;
    let labels = format!("project=\"it\",service=\"web\",port=\"{PORT}/tcp\",node=\"n1\"");
    let line = format!("orca_exposed_connections_total{{{labels},by=\"kernel\"}} 1");
    assert!(page.lines().any(|found| found == line), "{page}");
}

fn dataplane_reports(machine: &Cluster, words: &str) -> bool {
    machine.orca(1, &["dataplane"]).assert_success().stdout.contains(words)
}

fn port_traffic(machine: &Cluster) -> Value {
    let status = machine.orca(1, &["status", "it/web", "--json"]).assert_success().json();
    status["services"][0]["ports"][format!("{PORT}/tcp")].clone()
}

#[test]
#[ignore = "full tier"]
fn connections_over_the_limit_of_a_port_are_reported() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    let port = format!("expose = [\"{PORT}:8080/tcp\"]\nrate_limit = {{ connections_per_second = 1 }}");
    machine.deploy(1, &container_toml("web", "1", &port)).assert_success();
    let address = SocketAddr::from((machine.machine(1).address(), PORT));

    // Connections over the limit get no response from the kernel, and a reset from the forwarder.
    wait_until("a diagnosis", WAIT_TIMEOUT, || {
        exceed_connection_limit(address);
        diagnose_web(&machine)["diagnosis"]["code"] == "port-limited"
    });
    assert!(has_drops(&port_traffic(&machine)), "{}", port_traffic(&machine));

    // The kernel's counters are removed with its programs.
    machine.orca(1, &["dataplane", "off"]).assert_success();
    wait_until("drops in the forwarder", WAIT_TIMEOUT, || {
        exceed_connection_limit(address);
        let counted = port_traffic(&machine);
        counted["connections"] == 0 && counted["forwarded"].as_u64() > Some(0) && has_drops(&counted)
    });
}

fn diagnose_web(machine: &Cluster) -> Value {
    machine.orca(1, &["why", "it/web", "--json"]).json()
}

fn has_drops(traffic: &Value) -> bool {
    traffic["drops"]["over_connection_limit"].as_u64() > Some(0)
}

fn exceed_connection_limit(address: SocketAddr) {
    for _ in 0..8 {
        drop(TcpStream::connect_timeout(&address, std::time::Duration::from_millis(50)));
    }
}

#[test]
#[ignore = "full tier"]
fn a_canary_gets_its_share_of_an_exposed_port_at_every_node() {
    requires_machines!();
    let cluster = Cluster::start(1, 1);
    let extra = format!("expose = [\"{PORT}:8080/tcp\"]\ndeploy = {{ strategy = \"canary\", canary_weight = 20 }}");
    for version in ["1", "2"] {
        cluster.deploy(1, &container_toml("web", version, &extra)).assert_success();
    }

    for node in [1, 2] {
        let address = SocketAddr::from((cluster.machine(node).address(), PORT));
        wait_until("the node to reach the canary", WAIT_TIMEOUT, || (0..20).any(|_| reaches_canary(address)));
        // 60 are expected, with a standard deviation of 7.
        let share = (0..300).filter(|_| reaches_canary(address)).count();
        assert!((25..=95).contains(&share), "the canary got {share} of 300 connections at n{node}");
    }
}

fn reaches_canary(address: SocketAddr) -> bool {
    Client::try_connect(address).unwrap().replica_version() == "2"
}
