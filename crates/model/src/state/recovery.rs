//! The data that a disaster recovery needs in a backup of the state, and the [incarnations](crate::backup::incarnation)
//! of a restored cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::backup::incarnation::{self, RestoreKind};
use crate::id::NodeId;
use crate::state::State;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The restic host name of each restored incarnation, ending with this one. Empty for the original cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incarnations: Vec<String>,
    /// The cluster is an isolated copy, which runs no schedules and contacts no external service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
    /// The last reported labels of the nodes that have any. Placement uses the reports, which are in no backup.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_labels: BTreeMap<NodeId, BTreeMap<String, String>>,
}

impl RecoveryRecord {
    pub fn is_empty(&self) -> bool {
        *self == RecoveryRecord::default()
    }
}

impl State {
    /// The restic host name of this cluster's new backups.
    pub fn backup_host(&self) -> String {
        self.backup_hosts().pop().unwrap_or_default()
    }

    /// The restic host names of the original cluster and of each incarnation up to this one.
    pub fn backup_hosts(&self) -> Vec<String> {
        let original = self.cluster.iter().map(|cluster| cluster.name.to_string());
        original.chain(self.recovery.incarnations.iter().cloned()).collect()
    }

    /// Whether the host is another incarnation of this cluster, and not an ancestor.
    pub fn is_copy_host(&self, host: &str) -> bool {
        let name = incarnation::cluster_name(host);
        let has_same_name = self.cluster.as_ref().is_some_and(|cluster| cluster.name.as_str() == name);
        has_same_name && name != host && !self.recovery.incarnations.iter().any(|own| own == host)
    }

    /// Makes a restored state a new incarnation. `id` is random.
    pub fn start_incarnation(&mut self, kind: RestoreKind, id: u32) {
        let host = incarnation::next_host(&self.backup_host(), kind, id);
        self.recovery.incarnations.push(host);
        self.recovery.is_rehearsal = kind == RestoreKind::Rehearsal;
        self.recovery.node_labels.clear();
    }

    /// Records the labels of a node, and deletes those of removed nodes.
    pub fn record_node_labels(&mut self, node: NodeId, labels: BTreeMap<String, String>) {
        self.recovery.node_labels.insert(node, labels);
        self.recovery.node_labels.retain(|node, labels| self.nodes.contains_key(node) && !labels.is_empty());
    }
}
