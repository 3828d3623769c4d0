//! Admits a container to [direct connections](super::direct): registers it with the eBPF hooks that redirect its
//! `connect` calls from a service's address to a replica. A DNS query triggers this and waits briefly, so that even a
//! container's first connection is direct. A forwarded connection triggers it too, because a client may never query
//! again.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;

use super::DiscoveryState;
use crate::network::callers::Caller;

/// How long an admission may take, including the wait for the container's start to finish. If it takes longer, the
/// container's first connections go through the forwarder.
const ADMISSION_TIMEOUT: Duration = Duration::from_millis(800);

pub(super) async fn admit(address: IpAddr, caller: &Caller, state: &DiscoveryState) {
    let IpAddr::V4(address) = address.to_canonical() else { return };
    let Caller::Project { project, network } = caller else { return };

    // Before the first routing tables, admitting a container would remove the eBPF map entries of the previous process.
    if !state.has_tables.load(Ordering::Relaxed) || !state.direct.needs_admission(address) {
        return;
    }

    let admission = async {
        state.docker.networks().address_owners().wait_for_start(address, project).await;
        state.direct.admit(address, project.clone(), *network).await;
    };
    // The container's next query or connection tries again.
    let _ = timeout(ADMISSION_TIMEOUT, admission).await;
}

/// Admits each client whose connection has reached the forwarder.
pub(super) async fn admit_forwarded(mut clients: mpsc::Receiver<(IpAddr, Caller)>, state: Arc<DiscoveryState>) {
    while let Some((address, caller)) = clients.recv().await {
        admit(address, &caller, &state).await;
    }
}
