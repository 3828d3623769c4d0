//! No connection to an exposed port may break during updates, kills and handovers. The test suite runs one round;
//! `cargo xtask churn` runs more, and prints the figures.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use orca_test_bed::MachinePart;

use crate::expose::{Client, PORT};
use crate::support::{Cluster, WAIT_TIMEOUT, container_toml, requires_machines, wait_until};

/// Threads that send requests over the long-lived connections in turn.
const PERSISTENT_THREADS: usize = 8;
/// Threads that connect, send one request and disconnect.
const RECONNECTING_THREADS: usize = 2;

/// The results observed by clients.
#[derive(Debug, Default)]
struct ClientResults {
    /// Connections that were closed while the client still used them.
    resets: Vec<String>,
    /// Responses from a replica other than the connected one.
    misdelivered: usize,
    requests: u64,
    /// The longest response time, including the connection setup if there was one.
    longest_response: Duration,
}

impl ClientResults {
    fn add(mut self, other: ClientResults) -> ClientResults {
        self.resets.extend(other.resets);
        self.misdelivered += other.misdelivered;
        self.requests += other.requests;
        self.longest_response = self.longest_response.max(other.longest_response);
        self
    }

    fn record_request(&mut self, start_time: Instant) {
        self.requests += 1;
        self.longest_response = self.longest_response.max(start_time.elapsed());
    }
}

/// Identifies the responding replica. A container is named after its number.
fn replica_hostname(client: &mut Client) -> std::io::Result<String> {
    client.get("/env?HOSTNAME")
}

/// Sends requests repeatedly over persistent connections.
fn run_persistent_client(address: SocketAddr, count: usize, should_stop: &AtomicBool) -> ClientResults {
    let mut results = ClientResults::default();
    let mut connections: Vec<_> = (0..count)
        .map(|_| {
            let mut client = Client::try_connect(address).unwrap();
            (replica_hostname(&mut client).unwrap(), client)
        })
        .collect();
    while !should_stop.load(Ordering::Relaxed) {
        connections.retain_mut(|(replica, client)| {
            let start_time = Instant::now();
            match replica_hostname(client) {
                Ok(response) => results.misdelivered += usize::from(response != *replica),
                Err(error) => {
                    results.resets.push(format!("a long connection: {error}"));
                    return false;
                }
            }
            results.record_request(start_time);
            true
        });
    }
    results
}

/// Opens a new connection for each request.
fn run_reconnecting_client(address: SocketAddr, should_stop: &AtomicBool) -> ClientResults {
    let mut results = ClientResults::default();
    while !should_stop.load(Ordering::Relaxed) {
        let start_time = Instant::now();
        if let Err(error) = Client::try_connect(address).and_then(|client| client.get_and_close("/version")) {
            results.resets.push(format!("a new connection: {error}"));
        }
        results.record_request(start_time);
    }
    results
}

/// Stops the clients, even if the test fails while they run.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "full tier"]
fn clients_of_an_exposed_port_survive_updates_kills_and_handovers() {
    requires_machines!();
    let connections = number_from_env("ORCA_TEST_CONNECTIONS", 64);
    let rounds = number_from_env("ORCA_TEST_ROUNDS", 1);
    let machine = Cluster::start(1, 0);
    let orca = machine.machine(1);

    machine.deploy(1, &web_service(0)).assert_success();
    let address = SocketAddr::from((orca.address(), PORT));

    let should_stop = AtomicBool::new(false);
    let results = thread::scope(|scope| {
        let stop_guard = StopOnDrop(&should_stop);
        let mut clients: Vec<_> = (0..PERSISTENT_THREADS)
            .map(|_| scope.spawn(|| run_persistent_client(address, connections / PERSISTENT_THREADS, &should_stop)))
            .collect();
        clients
            .extend((0..RECONNECTING_THREADS).map(|_| scope.spawn(|| run_reconnecting_client(address, &should_stop))));
        for round in 1..=rounds {
            machine.deploy_detached(1, &web_service(round)).assert_success();
            wait_for_round(address, round);

            orca.kill(MachinePart::Orca).unwrap();
            orca.restart().unwrap();
            wait_until("Orca after a kill", WAIT_TIMEOUT, || orca.is_healthy());

            let previous_pids = machine.run(1, &["pidof", "orca"]).assert_success().stdout;
            orca.start_orca(&["server", "--listen", &orca.control_address(), "--take-over"]).unwrap();
            wait_until("a successor alone", WAIT_TIMEOUT, || {
                let current_pids = machine.run(1, &["pidof", "orca"]).stdout;
                current_pids.split_whitespace().count() == 1 && current_pids != previous_pids && orca.is_healthy()
            });
            wait_for_round(address, round);
        }

        drop(stop_guard);
        clients.into_iter().map(|client| client.join().unwrap()).fold(ClientResults::default(), ClientResults::add)
    });
    let ClientResults { resets, misdelivered, requests, longest_response } = &results;
    eprintln!(
        "{rounds} updates, kills and handovers under {connections} long connections and {RECONNECTING_THREADS} visitors: {requests} \
         requests, {} resets, {misdelivered} misdeliveries, worst stall {:.0} ms",
        resets.len(),
        longest_response.as_secs_f64() * 1e3
    );
    assert!(resets.is_empty() && *misdelivered == 0, "{results:?}");
}

/// Waits until new connections reach only the replicas of this round.
fn wait_for_round(address: SocketAddr, round: usize) {
    let round = round.to_string();
    wait_until("new connections at new replicas alone", WAIT_TIMEOUT, || {
        (0..8).all(|_| Client::try_connect(address).and_then(|mut client| client.get("/env?ROUND")).unwrap() == round)
    });
}

fn web_service(version: usize) -> String {
    let extra = format!(
        "replicas = 2\nexpose = [\"{PORT}:8080/tcp\"]\ndeploy.drain_timeout_secs = 3600\nenv.ROUND = \"{version}\""
    );
    container_toml("web", "1", &extra)
}

fn number_from_env(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}
