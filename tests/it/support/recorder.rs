//! Records the operations of concurrent clients for the linearizability check.
//!
//! A register is a secret: `orca secrets set` with a new value raises its version, and `orca secrets list` reads the
//! version. The clients run on the host, so they outlive the machines and reach both sides of a partition.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use orca_tests::history::{History, Read, Write};

use super::cluster::Cluster;
use super::isolation::isolated_command;
use super::node::orca_binary;
use super::process::{CommandOutput, RunningCommand};
use super::wait::{WAIT_TIMEOUT, wait_until};

const REGISTERS: [&str; 2] = ["REGISTER_A", "REGISTER_B"];
/// Each operation starts a process, so clients without a pause would starve the servers.
const PAUSE: Duration = Duration::from_millis(400);

/// One client for each server. The clients stop when this is dropped.
pub struct LinearizabilityRecorder {
    shared: Arc<Shared>,
    stops: Vec<mpsc::Sender<()>>,
    clients: Vec<JoinHandle<()>>,
    /// The addresses of all servers, separated by commas.
    addresses: String,
}

struct Shared {
    epoch: Instant,
    token: String,
    /// A file that does not exist, which hides the user's own contexts.
    contexts: PathBuf,
    /// Setting the current value again would not raise the version.
    next_value: AtomicU64,
    histories: Mutex<[History; REGISTERS.len()]>,
}

impl LinearizabilityRecorder {
    #[track_caller]
    pub fn start(cluster: &Cluster, servers: &[u8]) -> LinearizabilityRecorder {
        let created = cluster.orca(servers[0], &["--quiet", "token", "create", "recorder", "--role", "admin"]);
        let shared = Arc::new(Shared {
            epoch: Instant::now(),
            token: created.assert_success().stdout.trim().to_owned(),
            contexts: cluster.testbed().directory().join("recorder-contexts.toml"),
            next_value: AtomicU64::new(0),
            histories: Mutex::default(),
        });

        let addresses: Vec<String> = servers.iter().map(|server| cluster.machine(*server).control_address()).collect();
        let (stops, clients) = addresses
            .iter()
            .enumerate()
            .map(|(number, address)| spawn_client(Arc::clone(&shared), number, address.clone()))
            .unzip();
        let recorder = LinearizabilityRecorder { shared, stops, clients, addresses: addresses.join(",") };
        recorder.write_and_read();

        recorder
    }

    /// Waits for an acknowledged write of each register, and then for a current read.
    #[track_caller]
    pub fn write_and_read(&self) {
        for register in 0..REGISTERS.len() {
            wait_until("an acknowledged write", WAIT_TIMEOUT, || self.shared.write(&self.addresses, register));
        }
        wait_until("a current read", WAIT_TIMEOUT, || {
            self.read_with(|arguments| self.shared.orca(&self.addresses, arguments, "")).code == 0
        });
    }

    /// Records one read by another client. `orca` runs the CLI with the given arguments.
    pub fn read_with(&self, orca: impl FnOnce(&[&str]) -> CommandOutput) -> CommandOutput {
        self.shared.read(orca)
    }

    /// Stops the clients, and fails the test unless every history is linearizable. The cluster must have a quorum.
    #[track_caller]
    pub fn finish(mut self) -> Vec<History> {
        self.stops.clear();
        for client in self.clients.drain(..) {
            client.join().unwrap();
        }

        self.write_and_read();
        let histories = self.shared.histories.lock().unwrap().to_vec();
        for (name, history) in REGISTERS.iter().zip(&histories) {
            let unacknowledged = history.writes.iter().filter(|write| write.end.is_none()).count();
            let stale = history.reads.iter().filter(|read| read.is_stale).count();
            let writes = history.writes.len();
            let reads = history.reads.len();
            eprintln!("{name}: {writes} writes ({unacknowledged} unacknowledged), {reads} reads ({stale} stale)");
            assert_eq!(history.check(), Ok(()), "{name} is not linearizable: {history:?}");
        }

        histories
    }
}

/// Starts a client thread, which stops when the returned sender is dropped.
fn spawn_client(shared: Arc<Shared>, number: usize, address: String) -> (mpsc::Sender<()>, JoinHandle<()>) {
    let (stop, stopped) = mpsc::channel();
    (stop, thread::spawn(move || shared.run_client(number, &address, &stopped)))
}

impl Shared {
    /// Alternates between writes and reads until the sender is dropped.
    fn run_client(&self, number: usize, address: &str, stopped: &mpsc::Receiver<()>) {
        let mut step = number;
        while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
            if step.is_multiple_of(2) {
                self.write(address, step / 2 % REGISTERS.len());
            } else {
                self.read(|arguments| self.orca(address, arguments, ""));
            }
            step += 1;
        }
    }

    /// Returns whether the write was acknowledged. Every failure counts as an unknown outcome.
    fn write(&self, address: &str, register: usize) -> bool {
        let value = format!("value {}", self.next_value.fetch_add(1, Ordering::Relaxed));
        let start = self.epoch.elapsed();
        let output =
            self.orca(address, &["secrets", "set", REGISTERS[register], "--global", "--timeout", "2s"], &value);
        let end = (output.code == 0).then(|| self.epoch.elapsed());
        self.histories.lock().unwrap()[register].writes.push(Write { start, end });
        end.is_some()
    }

    fn read(&self, orca: impl FnOnce(&[&str]) -> CommandOutput) -> CommandOutput {
        let start = self.epoch.elapsed();
        let output = orca(&["secrets", "list", "--global", "--json"]);
        let end = self.epoch.elapsed();

        // A read without a result has no effect.
        if output.code != 0 && output.stdout.is_empty() {
            return output;
        }

        let listed = output.json();
        let secrets = listed["secrets"].as_array().unwrap();
        let is_stale = listed["stale"] == true;
        for (name, history) in REGISTERS.iter().zip(self.histories.lock().unwrap().iter_mut()) {
            let secret = secrets.iter().find(|secret| secret["name"] == *name);
            let version = secret.map_or(0, |secret| secret["version"].as_u64().unwrap());
            history.reads.push(Read { start, end, version, is_stale });
        }

        output
    }

    fn orca(&self, address: &str, arguments: &[&str], input: &str) -> CommandOutput {
        let mut command = isolated_command(&orca_binary(), self.contexts.parent().unwrap());
        command.env("ORCA_CONTEXT", &self.contexts).env("ORCA_ADDRESS", address).env("ORCA_TOKEN", &self.token);
        command.args(arguments);
        RunningCommand::start(command, input.as_bytes()).wait()
    }
}
