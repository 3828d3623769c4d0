//! Applies the node's eBPF setting to the proxy's [short paths](orca_dataplane::short_path), and gives their probes the
//! network namespaces of the replicas.

use std::io;
use std::time::Duration;

use orca_dataplane::short_path::ShortPaths;
use tokio::time::timeout;

use super::expose::EbpfSwitch;
use super::namespace::Namespace;
use crate::docker::Docker;

/// The interval between checks of whether eBPF is enabled.
const SWITCH_INTERVAL: Duration = Duration::from_secs(1);

pub async fn maintain(short_paths: ShortPaths, switch: EbpfSwitch, docker: Docker) {
    loop {
        short_paths.set_enabled(!switch.is_ebpf_disabled());
        let Ok(candidate) = timeout(SWITCH_INTERVAL, short_paths.next_candidate()).await else { continue };

        let pid = docker.containers().observed_pid(candidate.replica);
        let pid = pid.ok_or_else(|| io::Error::other("this node cannot see the process of its container"));
        let namespace = pid.and_then(Namespace::open).map(|(_, file)| file);
        short_paths.probe(candidate, namespace).await;
    }
}
