//! The data that a disaster recovery needs in a backup of the state, and the [incarnations](crate::backup::incarnation)
//! of a restored cluster.

use serde::{Deserialize, Serialize};

use crate::backup::incarnation::{self, RestoreKind};
use crate::collections::SortedMap;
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
    #[serde(default, skip_serializing_if = "SortedMap::is_empty")]
    pub node_labels: SortedMap<NodeId, SortedMap<String, String>>,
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
        self.public_dns.clear();
        // The original holder may still be running, and must not be mistaken for a node of this incarnation.
        self.floating_address = Default::default();
    }

    /// Records the labels of a node, and deletes those of removed nodes.
    pub fn record_node_labels(&mut self, node: NodeId, labels: SortedMap<String, String>) {
        self.recovery.node_labels.insert(node, labels);
        self.recovery.node_labels.retain(|node, labels| self.nodes.contains_key(node) && !labels.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{Origin, Snapshot};
    use crate::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedRoot, SealedValue};
    use crate::state::Cluster;
    use crate::time::Timestamp;

    fn original() -> State {
        let sealed = Ciphertext { nonce: OpaqueBytes(Vec::new()), bytes: OpaqueBytes(Vec::new()) };
        let cluster = Cluster {
            id: String::new(),
            name: "n1".parse().unwrap(),
            created_at: Timestamp(0),
            ca_certificate: String::new(),
            ca_key: SealedValue {
                key: DataKeyId { scope: Scope::Cluster, version: 1 },
                version: 1,
                value: sealed.clone(),
            },
            root: SealedRoot { version: 1, key: sealed },
        };
        State { cluster: Some(cluster), ..State::default() }
    }

    fn restored(parent: &State, id: u32) -> State {
        let mut state = parent.clone();
        state.start_incarnation(RestoreKind::Snapshot, id);
        state
    }

    fn backup_of(state: &State) -> Snapshot {
        let snapshot = r#"{"id":"01","volume":"shop/data","at":1,"bytes":1,"added":1,"copied":"frozen"}"#;
        let origin = Origin { cluster: state.backup_host(), lineage: None, volumes: None, wal: None };
        Snapshot { origin: Some(origin), ..serde_json::from_str(snapshot).unwrap() }
    }

    #[test]
    fn a_cluster_uses_the_backups_of_its_ancestors_and_not_those_of_its_copies() {
        let original = original();
        let recovered = restored(&original, 1);
        let backups = [&original, &recovered, &restored(&original, 2), &restored(&recovered, 3)].map(backup_of);

        assert_eq!(backups.each_ref().map(|backup| original.is_own_backup(backup)), [true, false, false, false]);
        assert_eq!(backups.each_ref().map(|backup| recovered.is_own_backup(backup)), [true, true, false, false]);
    }
}
