//! Lists Docker's bridge networks for [Orca's own firewall rules](orca_dataplane::bridges).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bollard::models::Network;
use bollard::query_parameters::ListNetworksOptions;
use orca_dataplane::bridges::{self, BRIDGE_PREFIX, Bridge};
use orca_dataplane::nftables::Table;
use orca_model::collections::StableSort as _;
use orca_task::spawn_blocking;
use tokio::time::timeout;
use tracing::debug;

use crate::docker::{LABEL_CLUSTER, Networks};
use crate::host::state::{HostState, bridge_devices};

/// An unresponsive engine must not delay the creation of a container for long.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const OPTION_DEVICE: &str = "com.docker.network.bridge.name";
const OPTION_MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
/// The part of a network's ID in the name of its bridge.
const ID_LENGTH: usize = 12;

#[derive(Debug, Default)]
pub(super) struct BridgeState {
    /// Without a table, this client leaves the firewall to Docker.
    table: OnceLock<Table>,
    /// Held from the listing to the update, so that an older list never replaces a newer one.
    update: tokio::sync::Mutex<()>,
}

impl Networks<'_> {
    /// The tables and the route that this node maintains on its host.
    pub(crate) fn host_state(self) -> Arc<HostState> {
        Arc::clone(&self.state.host_state)
    }

    /// Sets the table for the rules of project networks.
    pub(crate) fn set_bridge_table(self, table: Table) {
        self.state.bridges.table.get_or_init(|| table);
    }

    /// Updates the rules for the current networks. Returns false if Docker did not list them.
    pub(crate) async fn refresh_bridge_rules(self) -> bool {
        let Some(table) = self.state.bridges.table.get().cloned() else { return true };
        let _update = self.state.bridges.update.lock().await;
        let Some(bridges) = self.list_bridges().await else { return false };

        let host_state = self.host_state();
        spawn_blocking(move || host_state.set_bridges(table, bridges)).await.is_ok()
    }

    /// Lets Docker create a network although a firewall has deleted its chains. A failed attempt would leave a bridge.
    pub(super) async fn restore_engine_chains(self) {
        if self.state.bridges.table.get().is_some()
            && let Ok(Err(error)) = spawn_blocking(bridges::restore_docker_chains).await
        {
            debug!(%error, "cannot create Docker's firewall chains");
        }
    }

    /// Docker's bridges in this network namespace; `None` if Docker did not list its networks.
    async fn list_bridges(self) -> Option<Vec<Bridge>> {
        if bridge_devices().is_empty() {
            return Some(Vec::new());
        }

        let client = self.docker.client().ok()?;
        let response = timeout(LIST_TIMEOUT, client.list_networks(None::<ListNetworksOptions>)).await.ok()?;
        let networks = response.ok()?;
        let devices = bridge_devices();

        let listed = networks.into_iter().filter_map(|network| to_bridge(network, &self.docker.config().cluster));
        let mut bridges: Vec<Bridge> = listed.filter(|bridge| devices.contains(&bridge.device)).collect();
        bridges.stable_sort();
        Some(bridges)
    }
}

fn to_bridge(network: Network, cluster: &str) -> Option<Bridge> {
    if network.driver.as_deref() != Some("bridge") {
        return None;
    }

    let options = network.options.unwrap_or_default();
    let default_device = format!("{BRIDGE_PREFIX}{}", network.id?.get(..ID_LENGTH)?);
    let ranges = network.ipam.and_then(|ipam| ipam.config).unwrap_or_default();

    Some(Bridge {
        device: options.get(OPTION_DEVICE).cloned().unwrap_or(default_device),
        subnets: ranges.into_iter().filter_map(|range| range.subnet?.parse().ok()).collect(),
        is_project: network.labels.unwrap_or_default().get(LABEL_CLUSTER).is_some_and(|owner| owner == cluster),
        is_masqueraded: options.get(OPTION_MASQUERADE).is_none_or(|value| value != "false"),
    })
}
