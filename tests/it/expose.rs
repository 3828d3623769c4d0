//! Non-HTTP ports, forwarded by the kernel. The tests use their own machine, because a port is machine-wide.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use orca_test_bed::Part;
use serde_json::Value;

use crate::support::{Cluster, WAIT_TIMEOUT, container, requires_machines, wait_until};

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
    fn ask(&mut self) -> String {
        self.get("/version").unwrap()
    }

    pub fn get(&mut self, path: &str) -> io::Result<String> {
        write!(self.0.get_mut(), "GET {path} HTTP/1.1\r\nHost: web\r\n\r\n")?;
        let (mut line, mut length) = (String::new(), 0);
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
    let web = |version: &str| {
        let more = format!("expose = [\"{PORT}:8080/tcp\"]\ndeploy.drain_timeout_secs = 600");
        container("web", version, &more)
    };
    machine.deploy(1, &web("1")).succeeded();
    let doctor = machine.orca(1, &["doctor"]).stdout;
    assert!(doctor.contains("exposed ports  balances and drops in the kernel"), "{doctor}");
    let mut old = Client::connect(&machine);
    assert_eq!(old.ask(), "1");

    std::thread::scope(|scope| {
        let deployed = scope.spawn(|| machine.deploy(1, &web("2")));
        wait_until("new connections at the new replica", WAIT_TIMEOUT, || Client::connect(&machine).ask() == "2");
        // The old replica is not stopped while it is in use.
        assert_eq!(old.ask(), "1");
        drop(old);
        deployed.join().unwrap().succeeded();
    });

    let mut kept = Client::connect(&machine);
    machine.machine(1).kill(Part::Orca).unwrap();
    assert_eq!((kept.ask(), Client::connect(&machine).ask()), ("2".to_owned(), "2".to_owned()));
    machine.machine(1).restart().unwrap();
    wait_until("Orca to be back", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    assert_eq!((kept.ask(), Client::connect(&machine).ask()), ("2".to_owned(), "2".to_owned()));
}

#[test]
fn a_running_node_follows_the_xdp_setting_and_reports_its_hook() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    machine.deploy(1, &container("web", "1", &format!("expose = [\"{PORT}:8080/tcp\"]"))).succeeded();
    let mut kept = Client::connect(&machine);
    let set = |value: &str| {
        let file = machine.machine(1).directory().join("orca/cluster.toml");
        std::fs::write(file, format!("[network]\nxdp = \"{value}\"\n")).unwrap();
        machine.orca(1, &["deploy", "-y", "-f", "/var/lib/orca/cluster.toml"])
    };
    let hook = || machine.orca(1, &["dataplane", "--json"]).succeeded().json()["nodes"][0]["hooks"][0].clone();
    // The machine's device is a veth device, which never gets XDP; only the reason changes.
    for (value, reason) in [("off", "xdp = \"off\" is set"), ("auto", "XDP on a veth device copies every packet")] {
        set(value).succeeded();
        wait_until("the node to report the new reason", WAIT_TIMEOUT, || hook()["reason"] == reason);
        assert_eq!(hook()["hook"], "tc");
        let text = machine.orca(1, &["dataplane"]).succeeded().stdout;
        assert!(text.contains("uses tc") && text.contains(reason), "{text}");
        assert_eq!(kept.ask(), "1");
    }
    let refused = set("always").stderr;
    assert!(refused.contains(r#"`always` is not one of "auto", "on", "off""#), "{refused}");
}

/// Processes of Orca that have the exposed port open.
fn listening(machine: &Cluster) -> BTreeSet<String> {
    let sockets = machine.run(1, &["ss", "-Hltnp", &format!("sport = :{PORT}")]).succeeded().stdout;
    sockets.split("pid=").skip(1).map(|rest| rest.split(',').next().unwrap().to_owned()).collect()
}

#[test]
fn an_operator_sees_what_comes_to_a_port_and_takes_it_from_the_kernel() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    machine.deploy(1, &container("web", "1", &format!("expose = [\"{PORT}:8080/tcp\"]"))).succeeded();
    let traffic = || {
        let status = machine.orca(1, &["status", "it/web", "--json"]).succeeded().json();
        status["services"][0]["ports"][format!("{PORT}/tcp")].clone()
    };
    let serves = |words: &str| machine.orca(1, &["dataplane"]).succeeded().stdout.contains(words);
    let mut by_kernel = Client::connect(&machine);
    assert_eq!(by_kernel.ask(), "1");
    wait_until("what the kernel has counted", WAIT_TIMEOUT, || {
        let counted = traffic();
        let is_seen = |key: &str| counted[key].as_u64().is_some_and(|count| count >= 3);
        counted["connections"] == 1 && is_seen("packets") && is_seen("bytes") && counted["forwarded"] == 0
    });
    let screen = machine.orca(1, &["status", "it/web"]).succeeded().stdout;
    assert!(screen.contains(&format!("{PORT}/tcp, 1 connection")), "{screen}");

    // The command acts locally, without the cluster. The setting survives a server restart.
    let off = machine.orca(1, &["dataplane", "off"]).succeeded().stdout;
    assert!(off.contains("Connections that were forwarded by the kernel are closed"), "{off}");
    by_kernel.get("/version").expect_err("as the command says");
    wait_until("the server to follow", WAIT_TIMEOUT, || serves("switched off by `orca dataplane off`"));
    machine.machine(1).kill(Part::Orca).unwrap();
    machine.machine(1).restart().unwrap();
    wait_until("Orca to be back", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    wait_until("the port to be open", WAIT_TIMEOUT, || serves("switched off by `orca dataplane off`"));
    let mut forwarded = Client::connect(&machine);
    assert_eq!(forwarded.ask(), "1");
    wait_until("what Orca's process has counted", WAIT_TIMEOUT, || traffic()["forwarded"] == 1);

    // The process that carries the connection hands over, and keeps running for it.
    let before = listening(&machine);
    let control = machine.machine(1).control();
    machine.machine(1).start_orca(&["server", "--listen", &control, "--take-over"]).unwrap();
    wait_until("only the successor to take connections", WAIT_TIMEOUT, || {
        let now = listening(&machine);
        now.len() == 1 && now.is_disjoint(&before)
    });
    assert_eq!((forwarded.ask(), Client::connect(&machine).ask()), ("1".to_owned(), "1".to_owned()));

    wait_until("the successor's health", WAIT_TIMEOUT, || machine.machine(1).is_healthy());
    let on = machine.orca(1, &["dataplane", "on", "n1", "--json"]).succeeded().json();
    assert!(on["exposed_ports"].as_str().is_some_and(|how| how.starts_with("balances")), "{on}");
    assert_eq!((forwarded.ask(), Client::connect(&machine).ask()), ("1".to_owned(), "1".to_owned()));
    wait_until("the kernel to count again", WAIT_TIMEOUT, || traffic()["connections"] == 1);
    drop(forwarded);
    wait_until("the predecessor to end", WAIT_TIMEOUT, || {
        let running = machine.run(1, &["pidof", "orca"]).stdout;
        running.split_whitespace().all(|process| !before.contains(process))
    });

    let token = machine.orca(1, &["--quiet", "token", "create", "metrics", "--role", "viewer"]).succeeded().stdout;
    let header = format!("Authorization: Bearer {}", token.trim());
    let page = machine.run(1, &["curl", "-sf", "-H", &header, "http://127.0.0.1:6880/metrics"]).succeeded().stdout;
    let labels = format!("project=\"it\",service=\"web\",port=\"{PORT}/tcp\",node=\"n1\"");
    let line = format!("orca_exposed_connections_total{{{labels},by=\"kernel\"}} 1");
    assert!(page.lines().any(|found| found == line), "{page}");
}

#[test]
fn clients_over_the_limit_of_a_port_are_told_of() {
    requires_machines!();
    let machine = Cluster::start(1, 0);
    let port = format!("expose = [\"{PORT}:8080/tcp\"]\nrate_limit = {{ connections_per_second = 1 }}");
    machine.deploy(1, &container("web", "1", &port)).succeeded();
    let address = SocketAddr::from((machine.machine(1).address(), PORT));
    // Connections over the limit get no response from the kernel, and a reset from the forwarder.
    let flood = || {
        for _ in 0..8 {
            drop(TcpStream::connect_timeout(&address, std::time::Duration::from_millis(50)));
        }
    };
    let why = || machine.orca(1, &["why", "it/web", "--json"]).json();
    wait_until("a diagnosis", WAIT_TIMEOUT, || {
        flood();
        why()["diagnosis"]["code"] == "port-limited"
    });
    let traffic = || {
        let status: Value = machine.orca(1, &["status", "it/web", "--json"]).succeeded().json();
        status["services"][0]["ports"][format!("{PORT}/tcp")].clone()
    };
    let has_drops = |traffic: &Value| traffic["drops"]["over_connection_limit"].as_u64() > Some(0);
    assert!(has_drops(&traffic()), "{}", traffic());

    // The kernel's counters are removed with its programs.
    machine.orca(1, &["dataplane", "off"]).succeeded();
    wait_until("drops in the forwarder", WAIT_TIMEOUT, || {
        flood();
        let counted = traffic();
        counted["connections"] == 0 && counted["forwarded"].as_u64() > Some(0) && has_drops(&counted)
    });
}

#[test]
fn a_canary_gets_its_share_of_an_exposed_port_at_every_node() {
    requires_machines!();
    let cluster = Cluster::start(1, 1);
    let more = format!("expose = [\"{PORT}:8080/tcp\"]\ndeploy = {{ strategy = \"canary\", canary_weight = 20 }}");
    for version in ["1", "2"] {
        cluster.deploy(1, &container("web", version, &more)).succeeded();
    }
    for node in [1, 2] {
        let address = SocketAddr::from((cluster.machine(node).address(), PORT));
        let is_canary = || Client::try_connect(address).unwrap().ask() == "2";
        wait_until("the node to reach the canary", WAIT_TIMEOUT, || (0..20).any(|_| is_canary()));
        // 60 are expected, with a standard deviation of 7.
        let share = (0..300).filter(|_| is_canary()).count();
        assert!((25..=95).contains(&share), "the canary got {share} of 300 connections at n{node}");
    }
}
