//! Records the running containers, so that the next Orca process can adopt them while the engine is unavailable. With
//! `live-restore`, they keep serving during that time.
//!
//! A record is trusted only if the kernel confirms it: the process is in the container's cgroup, and its network
//! namespace has the address. The file is in the runtime directory, which a reboot clears.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use bollard::models::ContainerInspectResponse;
use orca_cluster::reconciler::{Condition, DiscoveredReplica};
use orca_model::collections::SortedMap;
use orca_model::id::{ReplicaId, Revision, ServiceName};
use orca_wire::cause::error_chain;
use orca_wire::identity::file;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::healthcheck;
use crate::docker::{Docker, Identity, address, is_running, pid, timestamp};

/// Enough for tens of thousands of containers.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The running containers of this node. Changes take effect for the next process once they are [saved](Self::save).
#[derive(Debug)]
pub(super) struct ContainerRecords {
    path: PathBuf,
    running: SortedMap<ReplicaId, ContainerRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ContainerRecord {
    replica: ReplicaId,
    service: ServiceName,
    revision: Revision,
    digest: Option<String>,
    container: String,
    pid: u32,
    /// The start time in the engine's format.
    started: String,
    address: Option<SocketAddr>,
    /// Whether the image has a `HEALTHCHECK`.
    #[serde(rename = "has_check")]
    has_healthcheck: bool,
}

impl ContainerRecords {
    pub(super) fn new(docker: &Docker) -> ContainerRecords {
        let config = docker.config();

        // Nodes on one machine share the runtime directory, and must not adopt the containers of another engine.
        let socket_hash = crc32c::crc32c(config.socket.as_os_str().as_encoded_bytes());
        let path = config.runtime_directory.join(&config.cluster).join(format!("containers-{socket_hash:08x}.json"));

        ContainerRecords { path, running: SortedMap::new() }
    }

    /// Records a container if it is running.
    pub(super) fn insert(&mut self, inspected: &ContainerInspectResponse) {
        self.running.extend(ContainerRecord::new(inspected).map(|record| (record.replica, record)));
    }

    pub(super) fn remove(&mut self, replica: ReplicaId) {
        self.running.remove(&replica);
    }

    pub(super) fn clear(&mut self) {
        self.running.clear();
    }

    /// Writes the file. A failure is only logged: an unprivileged process cannot write it, and its successor then waits
    /// for the engine.
    pub(super) fn save(&self) {
        if self.running.is_empty() && !self.path.exists() {
            return;
        }

        let records: Vec<&ContainerRecord> = self.running.values().collect();
        let json = serde_json::to_vec(&records).expect("a record has only text keys");
        if let Err(error) = file::replace(&self.path, &json) {
            debug!(error = error_chain(&error), "cannot record the running containers");
        }
    }

    /// Returns the containers of the previous process that still run, and tracks their processes.
    pub(super) fn adopt_saved(&self, docker: &Docker) -> Vec<DiscoveredReplica> {
        let Ok(json) = file::read_with_limit(&self.path, FILE_BYTES_MAX) else { return Vec::new() };
        let records: Vec<ContainerRecord> = serde_json::from_slice(&json).unwrap_or_default();

        let processes = &docker.containers().state.processes;
        let mut adopted = Vec::new();
        for record in records {
            if !record.has_address() {
                continue;
            }

            let is_adopted = processes.adopt(record.replica, &record.container, record.pid, &record.started);
            if is_adopted {
                adopted.push(record.into_discovered());
            }
        }
        adopted
    }
}

impl ContainerRecord {
    fn new(inspected: &ContainerInspectResponse) -> Option<ContainerRecord> {
        if !is_running(inspected) {
            return None;
        }

        let identity = Identity::from_labels(inspected.config.as_ref()?.labels.as_ref()?)?;
        Some(ContainerRecord {
            replica: identity.replica,
            service: identity.service,
            revision: identity.revision,
            digest: identity.digest,
            container: inspected.id.clone()?,
            pid: pid(inspected)?,
            started: inspected.state.as_ref()?.started_at.clone()?,
            address: address(inspected),
            has_healthcheck: healthcheck::has_healthcheck(inspected),
        })
    }

    /// Whether the container still has the recorded address. It may have been connected to its network again while Orca
    /// was not running.
    fn has_address(&self) -> bool {
        let Some(address) = self.address else { return true };
        fs::read_to_string(format!("/proc/{}/net/fib_trie", self.pid)).is_ok_and(|trie| is_local(&trie, address.ip()))
    }

    fn into_discovered(self) -> DiscoveredReplica {
        let ContainerRecord { replica, service, revision, digest, started, address, has_healthcheck, .. } = self;
        let since = timestamp(&started).unwrap_or_default();
        let condition = Condition::Running { address, since, has_healthcheck };

        DiscoveredReplica { replica, service, revision, digest, condition }
    }
}

/// In `fib_trie`, the line of each address is followed by one line for each of its routes.
fn is_local(trie: &str, address: IpAddr) -> bool {
    let address = address.to_string();

    trie.split("|-- ").any(|leaf| {
        let mut lines = leaf.lines().map(str::trim);
        lines.next() == Some(address.as_str()) && lines.any(|route| route == "/32 host LOCAL")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_of_the_namespace_is_local() {
        let trie = "Main:\n  +-- 10.224.1.0/24 2 0 2\n     |-- 10.224.1.0\n        /24 link UNICAST\n     \
                    |-- 10.224.1.25\n        /32 host LOCAL\n     |-- 10.224.1.255\n        /32 link BROADCAST\n";

        let results = [25, 2, 0, 255].map(|host| is_local(trie, IpAddr::from([10, 224, 1, host])));
        assert_eq!(results, [true, false, false, false]);
    }
}
