//! An authoritative DNS server for tests: Knot DNS with one zone, which accepts signed dynamic updates.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Child, Command};

use tempfile::TempDir;

use crate::pebble::{free_ports, kill_and_wait, process_loopback_address, spawn_logged, wait_until_listening};

pub const KEY_NAME: &str = "orca-acme";
/// The HMAC-SHA256 key, in base64.
pub const KEY: &str = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";

#[derive(Debug)]
pub struct Knot {
    zone: String,
    address: SocketAddr,
    directory: TempDir,
    process: Child,
}

impl Knot {
    /// Serves a zone in which every name resolves to `target`.
    pub fn start(zone: &str, target: Ipv4Addr) -> Knot {
        Knot::start_at(process_loopback_address(), zone, target)
    }

    /// Listens on this address of the host, for clients on test machines.
    pub fn start_at(listen_ip: Ipv4Addr, zone: &str, target: Ipv4Addr) -> Knot {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let [port] = free_ports(listen_ip);
        let root = directory.path().display().to_string();
        let records = format!(
            "$ORIGIN {zone}.\n$TTL 60\n@ SOA ns admin 1 60 60 600 1\n@ NS ns\nns A {listen_ip}\n@ A {target}\n* A {target}\n"
        );
        let config = format!(
            r#"server:
    rundir: "{root}"
    listen: {listen_ip}@{port}
    udp-workers: 1
    tcp-workers: 1
    background-workers: 1
log:
  - target: stderr
    any: info
database:
    storage: "{root}"
key:
  - id: {KEY_NAME}
    algorithm: hmac-sha256
    secret: {KEY}
acl:
  - id: updates
    key: {KEY_NAME}
    action: update
zone:
  - domain: {zone}
    file: "{root}/zone"
    acl: updates
"#
        );
        for (name, text) in [("zone", records), ("knot.conf", config)] {
            fs::write(directory.path().join(name), text).expect("a file can be written");
        }

        // An ordinary user's PATH may lack the directory.
        let program = if Path::new("/usr/sbin/knotd").exists() { "/usr/sbin/knotd" } else { "knotd" };
        let mut command = Command::new(program);
        command.arg("--config").arg(directory.path().join("knot.conf"));

        let process = spawn_logged(&mut command, &directory.path().join("knot.log"));
        let knot = Knot { zone: zone.to_owned(), address: (listen_ip, port).into(), directory, process };
        wait_until_listening(listen_ip, port);
        knot
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The entry of `cluster.toml` for this zone. It expects [`KEY`] in the secret `TSIG_KEY`.
    pub fn settings(&self) -> String {
        let Knot { zone, address, .. } = self;
        format!(
            "[[acme.dns]]\nzone = \"{zone}\"\nprovider = \"rfc2136\"\nserver = \"{address}\"\nkey_name = \"{KEY_NAME}\"\n\
             key = \"${{secrets.TSIG_KEY}}\"\nname_servers = [\"{address}\"]\n"
        )
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        kill_and_wait(&mut self.process);
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.directory.path().join("knot.log")).unwrap_or_default());
        }
    }
}
