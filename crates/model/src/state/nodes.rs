//! Queries on the nodes and their images, and the changes to the state when a restore has lost all nodes.
//!
//! The *settled* revision of a service is the newest one whose rollout succeeded. A *template* is the revision from
//! which replicas are created; later revisions that need no new replicas share it.

use crate::collections::SortedSet;
use crate::id::NodeId;
use crate::spec::Source;
use crate::state::{NodeRole, RevisionRecord, State};
use crate::time::Timestamp;
use crate::version::ClusterVersion;
use crate::volume::VolumeStatus;

/// The number of servers to create when no role is specified. Three tolerate the loss of one.
pub const DEFAULT_SERVER_COUNT: usize = 3;
/// The number of removed nodes whose names are kept. Those that still have a copy of a volume are evicted last.
const REMOVED_NODES_MAX: usize = 100;

impl State {
    /// Whether the node is a server without workloads.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.witness)
    }

    /// As [`node_name`](State::node_name), without the mark of a removed node.
    pub fn plain_node_name(&self, id: NodeId) -> String {
        let name = self.nodes.get(&id).map(|node| node.name.as_str()).or_else(|| self.removed_node_name(id));
        name.map_or_else(|| id.to_string(), str::to_owned)
    }

    pub(super) fn removed_node_name(&self, id: NodeId) -> Option<&str> {
        if self.nodes.contains_key(&id) {
            return None;
        }
        self.removed_nodes.iter().rev().find(|(removed, _)| *removed == id).map(|(_, name)| name.as_str())
    }

    pub fn record_removed_node(&mut self, id: NodeId, name: String) {
        if self.version.is_replay_before(ClusterVersion::V3) {
            return;
        }

        if self.removed_nodes.len() >= REMOVED_NODES_MAX {
            let evicted = self.removed_nodes.iter().position(|(removed, _)| !self.has_copies_on(*removed));
            self.removed_nodes.remove(evicted.unwrap_or(0));
        }
        self.removed_nodes.push_back((id, name));
    }

    fn has_copies_on(&self, node: NodeId) -> bool {
        self.volumes.values().any(|record| record.node == node || record.retained.iter().any(|copy| copy.node == node))
    }

    /// The default role of the next node that joins.
    pub fn next_role(&self) -> NodeRole {
        let servers = self.nodes.values().filter(|node| node.role == NodeRole::Server).count();
        if servers < DEFAULT_SERVER_COUNT { NodeRole::Server } else { NodeRole::Agent }
    }

    /// The images of current revisions that no registry has.
    pub fn local_images(&self) -> SortedSet<String> {
        self.local_images_where(|_| true)
    }

    /// Those of the [local images](State::local_images) of which no backup is recorded.
    pub fn local_images_without_backup(&self) -> SortedSet<String> {
        self.local_images_where(|record| {
            let backups = record.local_image.as_ref().and_then(|local| self.backups.images.get(&local.content));
            backups.is_none_or(|backups| backups.last.is_none())
        })
    }

    fn local_images_where(&self, matches: impl Fn(&RevisionRecord) -> bool) -> SortedSet<String> {
        let records = self.services.values().map(|deployed| deployed.target_record()).filter(|record| matches(record));
        let images = records.filter_map(|record| match &record.spec.source {
            Source::Image(image) if record.has_local_image() => Some(image.clone()),
            Source::Image(_) | Source::Module(_) => None,
        });
        images.collect()
    }

    /// The digests, content IDs and names of the images that a cleanup keeps: those of the current revisions and of their
    /// rollback targets. An image without a registry cannot be pulled again, so it is kept as long as its revision.
    pub fn needed_images(&self) -> SortedSet<String> {
        let mut needed = SortedSet::new();
        for (name, deployed) in &self.services {
            let revisions = self.revisions_in_use(name, deployed);
            for (revision, record) in &deployed.revisions {
                let Source::Image(image) = &record.spec.source else { continue };
                if revisions.contains(revision) || record.has_local_image() {
                    needed.extend(record.digest.clone());
                    needed.extend(record.local_image.as_ref().map(|local| local.content.clone()));
                }
                if revisions.contains(revision) {
                    needed.insert(image.clone());
                }
            }
        }
        needed
    }

    /// Forgets the nodes that had the local images. An image keeps its content ID, by which it is found in a backup or
    /// on a node that joins again. One from cluster version 1 has none, so its name is resolved again.
    pub fn unpin_local_images(&mut self) {
        let names: Vec<_> = self.services.keys().cloned().collect();
        for name in names {
            let Some(deployed) = self.services.get_mut(&name) else { continue };
            let local = deployed.revisions.values().filter(|record| record.has_local_image());
            let templates: SortedSet<_> = local.map(|record| record.template).collect();
            for record in deployed.revisions.values_mut().filter(|record| templates.contains(&record.template)) {
                record.built_on.clear();
                if record.local_image.is_none() {
                    record.digest = None;
                }
            }
        }
    }

    /// Marks all volumes as lost with their nodes, so that their services wait for a restore.
    pub fn mark_all_volumes_lost(&mut self, now: Timestamp) {
        self.mark_volumes_lost(|_| true);

        let lost = self.volumes.iter().filter(|(_, record)| record.status == VolumeStatus::Lost);
        for (volume, _) in lost {
            // The repository may have newer backups than this state knows of.
            if self.settings.backup.is_some() || self.backups.volumes.contains_key(volume) {
                self.backups.volumes.entry(volume.clone()).or_default().lost = true;
            }
        }

        // Runs missed while the cluster was down are not caught up.
        self.backups.handled_until.values_mut().for_each(|handled_until| *handled_until = now);
        self.operations.forget_resumable();
    }
}
