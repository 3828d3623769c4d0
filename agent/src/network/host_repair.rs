//! Restores Orca's [nftables tables and route](crate::host::state) when another program has changed them, and keeps the
//! rules for Docker's bridges up to date. The [tunnel](super::tunnel) and the [exposed ports](super::expose) repair
//! their own devices and programs.

use std::sync::Arc;
use std::time::Duration;

use orca_dataplane::bridges;
use orca_dataplane::nftables::Table;
use orca_task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use crate::docker::Docker;
use crate::host::changes::{HostChanges, next_change};
use crate::host::state::{HostState, bridge_devices};

/// The longest time between two checks. Counters and `ip_forward` change without a notification.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the names of the devices are read. Docker is queried only when they have changed.
const DEVICES_INTERVAL: Duration = Duration::from_secs(2);
/// A check is followed by a pause of this many times its duration, which limits the cost of a host that changes
/// constantly.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Returns a task that runs until it is dropped, which leaves the kernel as it is.
pub(crate) fn maintain(docker: Docker, table: Table) -> impl Future<Output = ()> {
    docker.networks().set_bridge_table(table);

    async move {
        let host_state = docker.networks().host_state();
        tokio::join!(
            follow_bridges(&docker),
            follow_changes(&host_state, HostChanges::subscribe_to_firewall().ok(), HostState::reconcile_firewall),
            follow_changes(&host_state, HostChanges::subscribe().ok(), HostState::restore_route),
        );
    }
}

/// Updates the rules for Docker's networks whenever the set of bridge devices changes.
async fn follow_bridges(docker: &Docker) {
    let removal = spawn_blocking(|| bridges::remove_abandoned_tables(|device| bridge_devices().contains(device)));
    if let Ok(Err(error)) = removal.await {
        debug!(%error, "cannot remove the nftables tables of former nodes");
    }

    // The devices of the previous iteration, and those for which the rules are known to be complete.
    let mut previous = None;
    let mut covered = None;
    loop {
        let devices = Some(bridge_devices());
        if devices != covered {
            let is_refreshed = docker.networks().refresh_bridge_rules().await;
            // A device exists before Docker lists its network, so a refresh may miss a device that has just appeared.
            // It is therefore repeated until the devices are the same in two iterations.
            if is_refreshed && devices == previous {
                covered.clone_from(&devices);
            }
        }

        previous = devices;
        sleep(DEVICES_INTERVAL).await;
    }
}

/// Runs `check` after each change that the kernel announces, or after [`CHECK_INTERVAL`] without one.
async fn follow_changes(host_state: &Arc<HostState>, changes: Option<HostChanges>, check: fn(&HostState)) {
    loop {
        let host_state = Arc::clone(host_state);
        let started_at = Instant::now();
        if let Err(error) = spawn_blocking(move || check(&host_state)).await {
            debug!(%error, "cannot check the host's network");
        }
        sleep((started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;

        // A timeout and a change both lead to the next check.
        let _ = timeout(CHECK_INTERVAL, next_change(changes.as_ref())).await;
    }
}
