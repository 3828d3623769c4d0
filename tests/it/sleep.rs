//! Lets four services on three systemd machines fall asleep 50 times each, and wakes them with a request, a WebSocket, a
//! connection to an exposed port and a PostgreSQL client that uses the service's name. `cargo xtask long sleep` runs this
//! test.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use orca_test_bed::Init;
use serde_json::Value;

use crate::support::{Cluster, container_toml, wait_until};

const CYCLES: u32 = 50;
const TIMEOUT: Duration = Duration::from_secs(90);
const SLEEP: &str = "sleep_after = \"1s\"\ntls = \"off\"";
/// Every fifth connection stays open and silent for several times `sleep_after`.
const LONG_USE: Duration = Duration::from_secs(4);
const EXPOSED_PORT: u16 = 9000;
const DATABASE: &str = r#"
[[service]]
name = "db"
image = "orca-test/postgres:15"
port = 5432
sleep_after = "1s"
stop_signal = "SIGINT"
readiness = { exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"], timeout_secs = 20 }
env = { POSTGRES_HOST_AUTH_METHOD = "trust" }
volume = [{ name = "data", path = "/var/lib/postgresql/data" }]

[[service]]
name = "client"
image = "orca-test/postgres:15"
command = ["sleep", "infinity"]
init = true
ephemeral_paths = ["/var/lib/postgresql/data"]
"#;

/// Uses a service through one machine for this long, and panics if that fails.
type Client = fn(&Cluster, u8, Duration);

#[test]
fn two_hundred_cycles_of_sleep_lose_no_request() {
    let machines = Cluster::create_machines(3, Init::Systemd);
    machines.load_images(&["orca-test/app:1", "orca-test/postgres:15"]);
    (1..=3).for_each(|machine| machines.install(machine, &[]));
    machines.wait_for_voters(1, 3);

    let services = [
        container_toml("web", "1", &format!("{SLEEP}\nreplicas = 2")),
        container_toml("socket", "1", SLEEP),
        container_toml("port", "1", &format!("{SLEEP}\nexpose = [\"{EXPOSED_PORT}:8080/tcp\"]")),
    ];
    machines.deploy(1, &(services.concat() + DATABASE)).assert_success();
    query(&machines, "create table uses (id serial)");

    let clients: [(&str, Client); 4] = [("web", request), ("socket", web_socket), ("port", exposed), ("db", insert)];
    let counts = thread::scope(|scope| {
        let machines = &machines;
        clients.map(|(name, client)| scope.spawn(move || cycle(machines, name, client))).map(|it| it.join().unwrap())
    });
    eprintln!("uses of web, socket, port and db: {counts:?}");
    assert_eq!(query(&machines, "select count(*) from uses").trim(), counts[3].to_string());

    wait_until("the database to sleep", TIMEOUT, || is_sleeping(&machines, "db"));
    machines.orca(1, &["why", "it/db"]).assert_success();
    machines.write(1, "/root/cluster.toml", "[backup]\nrepository = \"/srv/shared/backups\"\n");
    machines.orca(1, &["deploy", "-y", "-f", "/root/cluster.toml"]).assert_success();
    machines.orca(1, &["backup", "create", "it/db"]).assert_success();

    let status = machines.json_on_host(&["status"]);
    for service in status["services"].as_array().unwrap() {
        assert_eq!(service["revision"], 1, "{service}");
    }
}

/// Returns the number of uses.
fn cycle(machines: &Cluster, name: &str, client: Client) -> u32 {
    let mut use_count = 0;
    for cycle in 0..CYCLES {
        let machine = u8::try_from(1 + cycle % 3).unwrap();
        // The replica is often still stopping at this moment.
        wait_until(&format!("{name} to sleep"), TIMEOUT, || is_sleeping(machines, name));
        client(machines, machine, if cycle % 5 == 0 { LONG_USE } else { Duration::ZERO });
        use_count += 1;

        // The decision to sleep falls into this range, so some of these clients race against it.
        if cycle % 2 == 1 {
            thread::sleep(Duration::from_millis(1000 + u64::from(cycle) * 40));
            client(machines, machine, Duration::ZERO);
            use_count += 1;
        }
    }
    use_count
}

fn is_sleeping(machines: &Cluster, name: &str) -> bool {
    // Each query costs a process, and the machines share two cores.
    thread::sleep(Duration::from_millis(150));
    let status: Value = machines.json_on_host(&["status", &format!("it/{name}")]);
    status["services"][0]["sleeping"] == true
}

fn connect(machines: &Cluster, machine: u8, port: u16) -> BufReader<TcpStream> {
    let stream = TcpStream::connect((machines.machine(machine).address(), port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    BufReader::new(stream)
}

/// Sends a request, and reads the head of its response.
fn exchange(stream: &mut BufReader<TcpStream>, head: &str, status: u16) {
    stream.get_mut().write_all(format!("{head}\r\n\r\n").as_bytes()).unwrap();
    let lines: Vec<String> = stream.lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(lines.first().is_some_and(|line| line.starts_with(&format!("HTTP/1.1 {status}"))), "{head}: {lines:?}");
}

fn request(machines: &Cluster, machine: u8, duration: Duration) {
    let head = format!("POST /slow?{} HTTP/1.1\r\nHost: web.test\r\nContent-Length: 0", duration.as_millis());
    exchange(&mut connect(machines, machine, 80), &head, 200);
}

fn exposed(machines: &Cluster, machine: u8, duration: Duration) {
    let mut stream = connect(machines, machine, EXPOSED_PORT);
    thread::sleep(duration);
    exchange(&mut stream, "GET /version HTTP/1.1\r\nHost: port.test", 200);
}

fn web_socket(machines: &Cluster, machine: u8, duration: Duration) {
    let head = "GET /ws HTTP/1.1\r\nHost: socket.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let mut stream = connect(machines, machine, 80);
    exchange(&mut stream, head, 101);
    thread::sleep(duration);

    // A text frame with a mask of zeros. The response must be a text frame too, and not a close frame.
    stream.get_mut().write_all(&[0x81, 0x81, 0, 0, 0, 0, b'x']).unwrap();
    let mut first_byte = [0];
    stream.read_exact(&mut first_byte).unwrap();
    assert_eq!(first_byte, [0x81]);
}

fn insert(machines: &Cluster, _machine: u8, duration: Duration) {
    query(machines, &format!("select pg_sleep({}); insert into uses default values", duration.as_secs()));
}

fn query(machines: &Cluster, statement: &str) -> String {
    let psql = ["exec", "it/client", "--", "psql", "-Atq", "--host=db", "--username=postgres", "-c", statement];
    machines.orca_on_host(&psql, "").assert_success().stdout.clone()
}
