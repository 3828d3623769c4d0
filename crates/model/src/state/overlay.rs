//! The allocation of [container addresses](crate::network::overlay), and the nodes' public tunnel keys.
//!
//! Containers and their Docker networks outlive an allocation, so a value is not given to another owner soon: blocks and
//! indexes are allocated round-robin, and a node's blocks in earlier ranges stay reserved for it.

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use super::State;
use crate::collections::{SortedMap, SortedSet};
use crate::id::{Label, NodeId};
use crate::network::overlay::{BLOCK_PREFIX, Overlay, TunnelPeer, WireguardKey};
use crate::version::ClusterVersion;

/// The number of hexadecimal digits in a VXLAN network identifier.
const VNI_DIGITS: usize = 6;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OverlayState {
    /// The current block of each node that has one.
    pub blocks: SortedMap<NodeId, Ipv4Net>,
    /// The blocks that nodes had before `container_cidr` changed. Their containers may still use them.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub former_blocks: SortedMap<Ipv4Net, NodeId>,
    pub last_block: Option<Ipv4Net>,
    /// The index of each project that has a service or a job. At most 255 projects have one.
    pub projects: SortedMap<Label, u8>,
    pub last_index: u8,
    pub keys: SortedMap<NodeId, WireguardKey>,
}

impl OverlayState {
    pub fn is_empty(&self) -> bool {
        *self == OverlayState::default()
    }

    /// Allocates a block in the range to each of the nodes while free ones remain, and releases the blocks of other
    /// nodes.
    pub fn allocate_blocks(&mut self, range: Option<Ipv4Net>, nodes: &SortedSet<NodeId>) {
        self.former_blocks.retain(|_, node| nodes.contains(node));
        self.blocks.retain(|node, block| {
            let is_current = range.is_some_and(|range| range.contains(&*block));
            if !is_current && nodes.contains(node) {
                self.former_blocks.insert(*block, *node);
            }
            is_current && nodes.contains(node)
        });

        let Some(range) = range else { return };
        for node in nodes {
            if self.blocks.contains_key(node) {
                continue;
            }
            let former = self.former_blocks.iter().find(|(block, owner)| *owner == node && range.contains(*block));
            let former = former.map(|(block, _)| *block);
            if let Some(block) = former.or_else(|| self.next_block(range)) {
                self.former_blocks.remove(&block);
                self.blocks.insert(*node, block);
            }
        }
    }

    fn next_block(&mut self, range: Ipv4Net) -> Option<Ipv4Net> {
        let free: Vec<Ipv4Net> = range.subnets(BLOCK_PREFIX).ok()?.filter(|block| self.is_free(block)).collect();
        let block = *free.iter().find(|block| Some(**block) > self.last_block).or(free.first())?;
        self.last_block = Some(block);
        Some(block)
    }

    fn is_free(&self, block: &Ipv4Net) -> bool {
        !self.former_blocks.contains_key(block) && !self.blocks.values().any(|taken| taken == block)
    }

    /// Allocates an index to each of the projects while free ones remain, and releases the indexes of other projects.
    /// `projects` must be sorted.
    fn allocate_indexes(&mut self, projects: &[&Label]) {
        if self.projects.keys().eq(projects.iter().copied()) {
            return;
        }

        self.projects.retain(|project, _| projects.binary_search(&project).is_ok());
        let taken: SortedSet<u8> = self.projects.values().copied().collect();
        let last = self.last_index;
        let order = (1..=u8::MAX).filter(|index| *index > last).chain(1..=last);
        let mut free = order.filter(|index| !taken.contains(index));
        for project in projects.iter().copied() {
            if self.projects.contains_key(project) {
                continue;
            }
            let Some(index) = free.next() else { return };
            self.projects.insert(project.clone(), index);
            self.last_index = index;
        }
    }
}

impl State {
    /// Brings the blocks and indexes in line with the nodes, the services and `container_cidr`. It runs after every
    /// change, so a project has its index before any of its replicas is placed.
    pub fn allocate_overlay(&mut self) {
        if self.version.is_replay_before(ClusterVersion::V2) {
            return;
        }

        let workers = self.workers();
        self.overlay.keys.retain(|node, _| workers.contains(node));
        self.overlay.allocate_blocks(self.settings.container_cidr(), &workers);
        let projects: Vec<&Label> = self.services.projects().collect();
        self.overlay.allocate_indexes(&projects);
    }

    /// The nodes that can run containers.
    pub fn workers(&self) -> SortedSet<NodeId> {
        self.nodes.iter().filter(|(_, node)| !node.witness).map(|(id, _)| *id).collect()
    }

    /// The overlay as this node sees it, if the node has a block.
    pub fn overlay_of(&self, node: NodeId) -> Option<Overlay> {
        let OverlayState { blocks, projects, keys, .. } = &self.overlay;
        let range = self.settings.container_cidr()?;
        let block = *blocks.get(&node)?;

        let others = blocks.iter().filter(|(other, _)| **other != node);
        let peers = others.map(|(other, block)| (*other, TunnelPeer { block: *block, key: keys.get(other).copied() }));
        Some(Overlay {
            kind: self.settings.tunnel,
            port: self.settings.tunnel_port(),
            vni: self.vni(),
            range,
            block,
            projects: projects.clone(),
            peers: peers.collect(),
        })
    }

    /// The VXLAN network identifier. It is taken from the random cluster ID, so that clusters on one network ignore
    /// each other's packets, and is never zero.
    fn vni(&self) -> u32 {
        let digits = self.cluster.as_ref().and_then(|cluster| cluster.id.get(..VNI_DIGITS));
        digits.and_then(|digits| u32::from_str_radix(digits, 16).ok()).unwrap_or_default().max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocate(state: &mut OverlayState, range: &str, nodes: &[u64]) -> Vec<String> {
        state.allocate_blocks(range.parse().ok(), &nodes.iter().copied().map(NodeId).collect());
        state.blocks.iter().map(|(node, block)| format!("{node} {}", block.network())).collect()
    }

    #[test]
    fn a_released_block_is_reused_last_and_a_full_range_leaves_a_node_without_one() {
        const RANGE: &str = "10.0.0.0/14";
        let mut state = OverlayState::default();
        assert_eq!(allocate(&mut state, RANGE, &[1, 2]), ["n1 10.0.0.0", "n2 10.1.0.0"]);
        assert_eq!(allocate(&mut state, RANGE, &[2, 3]), ["n2 10.1.0.0", "n3 10.2.0.0"]);
        let full = allocate(&mut state, RANGE, &[2, 3, 4, 5, 6]);
        assert_eq!(full, ["n2 10.1.0.0", "n3 10.2.0.0", "n4 10.3.0.0", "n5 10.0.0.0"]);
    }

    #[test]
    fn a_change_of_the_range_never_gives_a_node_the_former_block_of_another() {
        let mut state = OverlayState::default();
        let first = allocate(&mut state, "10.0.0.0/15", &[2, 3]);
        assert_eq!(allocate(&mut state, "10.0.0.0/12", &[2, 3]), first, "a wider range changes nothing");
        assert_eq!(allocate(&mut state, "10.8.0.0/15", &[2, 3]), ["n2 10.8.0.0", "n3 10.9.0.0"]);
        assert_eq!(allocate(&mut state, "10.0.0.0/14", &[1, 2, 3]), ["n1 10.2.0.0", "n2 10.0.0.0", "n3 10.1.0.0"]);
        assert!(allocate(&mut state, "no range", &[]).is_empty());
        assert!(state.former_blocks.is_empty());
    }

    #[test]
    fn indexes_are_stable_unique_and_reused_last() {
        let labels: Vec<Label> = (0..300).map(|number| format!("p{number:03}").parse().unwrap()).collect();
        let all: Vec<&Label> = labels.iter().collect();
        let mut state = OverlayState::default();
        state.allocate_indexes(&all[..2]);
        state.allocate_indexes(&all[1..3]);
        assert_eq!(state.projects.values().copied().collect::<Vec<_>>(), [2, 3]);
        state.allocate_indexes(&all[1..]);
        assert_eq!(state.projects.values().copied().collect::<SortedSet<_>>(), (1..=255).collect::<SortedSet<u8>>());
        assert_eq!((state.projects.len(), state.projects[all[1]], state.projects[all[255]]), (255, 2, 1));
        state.allocate_indexes(&all[2..]);
        assert_eq!(state.projects[all[256]], 2, "a waiting project gets the released index");
    }
}
