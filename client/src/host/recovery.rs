//! The requests that `orca backup recover` sends over SSH to the binary on a new machine.

use std::net::IpAddr;
use std::time::Duration;

use orca_model::backup::state::StateBackup;
use orca_model::collections::SortedMap;
use orca_model::id::{ClusterId, ServiceName};
use orca_model::spec::Placement;
use orca_model::state::{Availability, NodeRole, State};
use orca_model::time::Timestamp;
use orca_wire::message::recovery::RecoveryFile;
use serde::{Deserialize, Serialize};

/// The internal command that reads a [`NodeStep`] from standard input.
pub const STEP_ARGUMENT: &str = "recovery-step";
/// The file in the data directory that holds the [`RecoveryMarker`].
pub const MARKER_FILE: &str = "recovery.json";

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeStep {
    /// Selects a backup of the state, checks the keys, and prints a [`SelectedBackup`]. It changes nothing.
    ReadBackup { file: Box<RecoveryFile>, snapshot: Option<String>, is_rehearsal: bool },
    /// Stores the marker. For a rehearsal, it also isolates the machine from all but `peers`.
    Prepare { marker: Box<RecoveryMarker>, peers: Vec<IpAddr> },
    /// Creates the first server, with these arguments of `orca server`.
    Restore { file: Box<RecoveryFile>, marker: Box<RecoveryMarker>, arguments: Vec<String> },
}

/// Distinguishes the machines of a recovery from those of the original cluster, which has the same ID. A repeated
/// command continues with the same backup and node names.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RecoveryMarker {
    pub contents: BackupContents,
    pub node_name: String,
    /// The state is restored on this machine.
    pub is_first_server: bool,
    pub is_rehearsal: bool,
}

/// The response to [`NodeStep::ReadBackup`].
#[derive(Debug, Serialize, Deserialize)]
pub struct SelectedBackup {
    pub contents: BackupContents,
    /// `None` for a rehearsal, which does not contact the original cluster.
    pub activity: Option<ClusterActivity>,
}

/// The evidence that the cluster in a backup still runs.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterActivity {
    /// The address of each of its servers that responds, by name.
    pub running_servers: SortedMap<String, String>,
    /// The time of the newest backup of the cluster, or of any restored copy.
    pub last_backup_at: Timestamp,
}

/// The parts of a backup of the state that the plan of a recovery needs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackupContents {
    pub cluster: String,
    pub cluster_id: ClusterId,
    pub backup: StateBackup,
    /// In the order in which they joined.
    pub nodes: Vec<FormerNode>,
    /// The services that require a node or labels.
    pub placements: SortedMap<ServiceName, Placement>,
    /// The `min_healthy_secs` of the services that set it.
    #[serde(default)]
    pub min_healthy: SortedMap<ServiceName, Duration>,
    /// One message for each bad file of the repository. A skipped snapshot may be a newer backup.
    #[serde(default)]
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerNode {
    pub name: String,
    pub role: NodeRole,
    pub is_witness: bool,
    pub labels: SortedMap<String, String>,
}

impl BackupContents {
    /// `None` if the state has no cluster.
    pub fn from_state(state: &State, backup: StateBackup) -> Option<BackupContents> {
        let cluster = state.cluster.as_ref()?;

        let nodes = state.nodes.iter().filter(|(_, node)| node.availability != Availability::Leave);
        let nodes = nodes.map(|(id, node)| FormerNode {
            name: node.name.clone(),
            role: node.role,
            is_witness: node.witness,
            labels: state.recovery.node_labels.get(id).cloned().unwrap_or_default(),
        });

        let services = state.services.iter().filter(|(_, deployed)| deployed.removal.is_none());
        let min_healthy =
            services.clone().filter_map(|(name, deployed)| Some((name.clone(), deployed.spec().deploy.min_healthy?)));
        let placements = services.map(|(name, deployed)| (name.clone(), deployed.spec().placement.clone()));
        let placements = placements.filter(|(_, placement)| placement.node.is_some() || !placement.labels.is_empty());

        Some(BackupContents {
            warnings: Vec::new(),
            cluster: cluster.name.to_string(),
            cluster_id: cluster.id.parse().ok()?,
            backup,
            nodes: nodes.collect(),
            placements: placements.collect(),
            min_healthy: min_healthy.collect(),
        })
    }
}
