//! The cluster that the steps share, and its clients. Machine 1 runs the commands unless a step selects another.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use orca_test_bed::Init;
use serde_json::Value;

use crate::support::{Cluster, CommandOutput, WAIT_TIMEOUT, orca_binary, request, wait_for};

const MACHINES: [u8; 3] = [1, 2, 3];
const API_CERTIFICATE: &str = "/root/orca.pem";

pub struct Installation {
    pub cluster: Cluster,
    /// An administrator's token.
    token: String,
}

/// The machine of the node with this name.
#[track_caller]
pub fn machine_number(name: &Value) -> u8 {
    let number = name.as_str().and_then(|name| name.strip_prefix('n')?.parse::<u8>().ok());
    number.unwrap_or_else(|| panic!("{name} is not the name of a node"))
}

/// The elements of a JSON array.
#[track_caller]
pub fn json_array(array: &Value) -> Vec<Value> {
    array.as_array().unwrap_or_else(|| panic!("{array} is not an array")).clone()
}

impl Installation {
    pub fn start() -> Installation {
        let cluster = Cluster::create_machines(3, Init::Systemd).without_min_healthy();
        for machine in MACHINES {
            cluster.install(machine, &[]);
        }
        cluster.wait_for_voters(1, MACHINES.len());

        cluster.write(1, "/root/cluster.toml", "[backup]\nrepository = \"/srv/shared/backups\"\n");
        cluster.orca(1, &["deploy", "-y", "-f", "/root/cluster.toml"]).assert_success();

        cluster.shell(1, &format!("orca certs trust --api >{API_CERTIFICATE}"));
        let token =
            cluster.orca(1, &["--quiet", "token", "create", "operator", "--role", "admin"]).assert_success().stdout;
        Installation { cluster, token: token.trim().to_owned() }
    }

    /// Starts the servers that an earlier step stopped, and undrains the nodes that it left drained.
    pub fn reset(&self) {
        for machine in MACHINES {
            self.cluster.run(machine, &["systemctl", "start", "orca"]).assert_success();
        }
        for machine in MACHINES {
            self.cluster.wait_for_voters(machine, MACHINES.len());
        }
        for node in self.nodes().iter().filter(|node| node["duty"] != "serve") {
            self.cluster.orca(1, &["undrain", node["name"].as_str().unwrap()]).assert_success();
        }
    }

    /// Prints the last lines that each server logged within `period`.
    pub fn print_logs(&self, period: Duration) {
        let since = format!("--since=-{}s", period.as_secs() + 1);
        for machine in MACHINES.map(|number| self.cluster.machine(number)) {
            let log = machine.run("journalctl", &["--no-pager", "--unit=orca*", "--reverse", "--lines=40", &since]);
            let log = log.unwrap_or_else(|error| format!("{error:#}"));
            eprintln!("--- orca on {}, newest first\n{log}", machine.name());
        }
    }

    /// The result of `orca … --json`, which must succeed.
    #[track_caller]
    pub fn json(&self, arguments: &[&str]) -> Value {
        self.cluster.orca(1, &[arguments, &["--json"]].concat()).assert_success().json()
    }

    pub fn nodes(&self) -> Vec<Value> {
        json_array(&self.json(&["nodes"])["nodes"])
    }

    pub fn volumes(&self) -> Vec<Value> {
        json_array(&self.json(&["volume", "ls"])["volumes"])
    }

    pub fn leader(&self) -> u8 {
        let (leader, _) =
            wait_for("a leader", WAIT_TIMEOUT, || self.nodes().into_iter().find(|node| node["leads"] == true));
        machine_number(&leader["name"])
    }

    pub fn followers(&self) -> [u8; 2] {
        let leader = self.leader();
        [leader % 3 + 1, (leader + 1) % 3 + 1]
    }

    /// An `orca` command whose context contains only the address of this machine.
    pub fn client(&self, machine: u8) -> Command {
        let mut command = Command::new(orca_binary());
        let home = self.cluster.directory();
        command.current_dir(home).env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", home);
        command.env("ORCA_ADDRESS", self.cluster.machine(machine).control_address()).env("ORCA_TOKEN", &self.token);
        command.env("LC_ALL", "C.UTF-8");
        command
    }

    /// The body of a 200 response to a request through the proxy of machine 1.
    pub fn get(&self, host: &str, path: &str) -> Option<String> {
        let proxy = SocketAddr::from((self.cluster.machine(1).address(), 80));
        let response = request(proxy, "GET", path, &[("host", host)], b"").ok()?;
        (response.status == 200).then(|| response.body.trim().to_owned())
    }

    #[track_caller]
    pub fn wait_for_body(&self, host: &str, path: &str, expected: &str) {
        wait_for(&format!("`{expected}` from {host}{path}"), WAIT_TIMEOUT, || {
            self.get(host, path).filter(|body| body == expected)
        });
    }

    /// Sends an HTTPS request to a follower, which forwards it to the leader. `path` is relative to `/api/v1`.
    pub fn curl(&self, path: &str, options: &[&str]) -> CommandOutput {
        let url = format!("https://{}/api/v1/{path}", self.cluster.machine(self.followers()[0]).control_address());
        let curl = ["curl", "--silent", "--show-error", "--fail-with-body", "--max-time", "120"];
        self.cluster.run(1, &[curl.as_slice(), &["--cacert", API_CERTIFICATE, url.as_str()], options].concat())
    }

    /// Sends a request as the administrator. It must succeed, and its response must be complete.
    #[track_caller]
    pub fn api(&self, method: &str, path: &str, body: Option<&Value>) -> CommandOutput {
        let bearer = format!("Authorization: Bearer {}", self.token);
        let body = body.map(ToString::to_string);
        let mut options = vec!["--request", method, "--header", bearer.as_str()];
        if let Some(body) = &body {
            options.extend(["--header", "Content-Type: application/json", "--data-binary", body.as_str()]);
        }
        self.curl(path, &options).assert_success()
    }
}
