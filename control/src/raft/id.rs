//! Raft IDs. An ID belongs to one store: a server that replaces its store has lost the record of its votes, and needs a
//! new ID.

use std::fmt;

use orca_model::id::NodeId;
use serde::{Deserialize, Serialize};

/// The number of bits for the node ID. Node IDs are log indexes, which stay far below this width.
const NODE_BITS: u32 = 40;

/// A node ID in the low bits, and in the high bits the incarnation: how often that node has replaced its store. The
/// first incarnation equals the node ID, and is the only one that a cluster at version 1 has. Certificates name only
/// the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RaftId(pub u64);

impl RaftId {
    pub fn first(node: NodeId) -> RaftId {
        RaftId(node.0)
    }

    pub fn node(self) -> NodeId {
        NodeId(self.0 & ((1 << NODE_BITS) - 1))
    }

    pub fn is_first(self) -> bool {
        self == RaftId::first(self.node())
    }

    /// The next incarnation of the same node.
    #[must_use]
    pub fn next(self) -> RaftId {
        RaftId(self.0.wrapping_add(1 << NODE_BITS))
    }

    /// Whether this is a later incarnation of the same node.
    pub fn supersedes(self, other: RaftId) -> bool {
        self.node() == other.node() && self > other
    }
}

impl fmt::Display for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Raft member {}", self.node().0)?;
        if self.is_first() { Ok(()) } else { write!(f, ".{}", self.0 >> NODE_BITS) }
    }
}

impl From<u64> for RaftId {
    fn from(id: u64) -> RaftId {
        RaftId(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_incarnation_supersedes_only_ids_of_its_own_node() {
        let first = RaftId::first(NodeId(7));
        let third = first.next().next();
        assert_eq!((first, third.node()), (RaftId(7), NodeId(7)));
        assert_eq!(third.to_string(), "Raft member 7.2");
        assert!(third.supersedes(first) && !first.supersedes(third));
        assert!(!third.supersedes(third) && !third.supersedes(RaftId(6)));
    }
}
