//! Observes the containers of a [`Cluster`] and the paths between its nodes.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::cluster::Cluster;
use super::wait::{WAIT_TIMEOUT, wait_for, wait_until};

impl Cluster {
    /// The id of a service's only container on a machine. `service` includes the project.
    #[track_caller]
    pub fn container(&self, machine: u8, service: &str) -> String {
        let filter = format!("label=orca.service={service}");
        let listed = self.run(machine, &["docker", "ps", "--quiet", "--filter", &filter]).assert_success();
        assert_eq!(listed.stdout.lines().count(), 1, "{listed}");
        listed.stdout.trim().to_owned()
    }

    #[track_caller]
    pub fn container_address(&self, machine: u8, container: &str) -> Ipv4Addr {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let inspected = self.run(machine, &["docker", "inspect", "--format", format, container]).assert_success();
        inspected.stdout.trim().parse().unwrap()
    }

    /// Waits until `orca nodes` reports a path of this kind from every node to every other, with a reason that contains
    /// `reason`.
    #[track_caller]
    pub fn wait_for_paths(&self, kind: &str, reason: &str) {
        let count = self.testbed().machines().len();
        let mut previous = Vec::new();
        wait_until(&format!("{kind} between all nodes"), WAIT_TIMEOUT, || {
            let listed = self.orca(1, &["nodes", "--json"]);
            // The command fails while there is no leader.
            let nodes = if listed.code == 0 { listed.json()["nodes"].clone() } else { Value::Null };
            let peers = nodes.as_array().into_iter().flatten().filter_map(|node| node["paths"]["peers"].as_object());
            let paths: Vec<Value> = peers.flat_map(|peers| peers.values().cloned()).collect();
            if paths != previous {
                eprintln!("paths: {}", Value::Array(paths.clone()));
            }

            let is_done =
                paths.len() == count * (count - 1) && paths.iter().all(|path| is_expected_path(path, kind, reason));
            previous = paths;
            is_done
        });
    }

    /// Runs a shell command that ends Orca's process on a systemd machine, then `meanwhile`, and waits until the next
    /// process has adopted the tunnel.
    #[track_caller]
    pub fn interrupt_orca(&self, machine: u8, command: &str, meanwhile: impl FnOnce()) {
        let before = self.main_pid(machine);
        self.run(machine, &["sh", "-c", command]).assert_success();
        meanwhile();

        let (process, _) = wait_for("a new process", WAIT_TIMEOUT, || {
            Some(self.main_pid(machine)).filter(|process| *process != before && process != "0")
        });
        wait_until("the new process to open the tunnel", WAIT_TIMEOUT, || {
            let log = self.run(machine, &["journalctl", "--no-pager", &format!("_PID={process}")]).stdout;
            log.contains("opened the tunnel between nodes")
        });
    }

    /// The main process of the `orca` unit, or `0` if it has none.
    fn main_pid(&self, machine: u8) -> String {
        let shown = self.run(machine, &["systemctl", "show", "--value", "--property=MainPID", "orca"]);
        shown.assert_success().stdout.trim().to_owned()
    }
}

fn is_expected_path(path: &Value, kind: &str, reason: &str) -> bool {
    path["kind"] == kind && path["reason"].as_str().unwrap_or_default().contains(reason)
}
