//! The floating address: one IPv4 and one IPv6 address that the leader assigns to one node at a time, the *holder*.
//!
//! The leader stores the holder in a [`FloatingRecord`], sends each node a [`FloatingAssignment`], and reads each node's
//! [`FloatingReport`].

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::collections::SortedSet;
use crate::id::NodeId;

/// `[floating_address]` in `cluster.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FloatingSettings {
    /// At most one of each family.
    pub addresses: SortedSet<IpAddr>,
    /// The network interface, if it is not selected by its network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The program that makes the provider route an address to a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
}

/// The replicated state of the floating address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FloatingRecord {
    /// The addresses that the other fields describe.
    pub addresses: SortedSet<IpAddr>,
    pub holder: Option<NodeId>,
    /// The holder is finishing its connections before a move.
    pub is_releasing: bool,
    /// The holder has added the addresses or, if there is a program, that has succeeded for it.
    pub is_active: bool,
    /// Some holder has been active, so a host that still responds at an address is presumably that node.
    pub was_active: bool,
    /// The node to which the provider routes the addresses until the program succeeds.
    pub previous: Option<NodeId>,
    /// The error of the program's last run.
    pub program_error: Option<String>,
    /// The consecutive failures of the program for this holder, up to the number at which another node is tried.
    pub program_failures: u32,
}

/// The part of a node's desired state that concerns the floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingAssignment {
    pub addresses: SortedSet<IpAddr>,
    pub interface: Option<String>,
    /// A provider routes the addresses, so they need not be in a local network.
    pub is_routed: bool,
    /// See [`FloatingRecord::was_active`].
    pub was_active: bool,
    pub role: FloatingRole,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FloatingRole {
    /// The node does not have the addresses.
    Standby,
    Hold,
    /// The node finishes its connections, and delays new ones for the next holder.
    Release,
    /// The node continues to serve, because the program has failed to route the addresses to the next holder.
    Retain,
}

/// A node's observation of the floating address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingReport {
    /// The addresses that the other fields describe.
    pub addresses: SortedSet<IpAddr>,
    pub status: FloatingStatus,
    /// Orca is being stopped on the node, and not restarted.
    pub is_stopping: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FloatingStatus {
    /// The node could hold the addresses.
    Available,
    Held,
    /// The node has the addresses, and its connections have finished or timed out.
    Released,
    /// The node is cut off from the replicas of its routes.
    Isolated,
    /// Another host responds at an address. `is_held` is whether the node has it too.
    InUse {
        address: IpAddr,
        mac_address: String,
        is_held: bool,
    },
    Failed {
        reason: String,
    },
}

impl fmt::Display for FloatingSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_addresses(&self.addresses))?;
        if let Some(interface) = &self.interface {
            write!(f, " on {interface}")?;
        }
        if let Some(program) = &self.program {
            write!(f, " through {program}")?;
        }
        Ok(())
    }
}

impl FloatingRecord {
    pub fn is_empty(&self) -> bool {
        *self == FloatingRecord::default()
    }

    pub fn role_of(&self, node: NodeId) -> FloatingRole {
        if self.holder == Some(node) {
            if self.is_releasing { FloatingRole::Release } else { FloatingRole::Hold }
        } else if self.previous == Some(node) {
            if self.program_error.is_some() { FloatingRole::Retain } else { FloatingRole::Release }
        } else {
            FloatingRole::Standby
        }
    }
}

pub fn format_addresses(addresses: &SortedSet<IpAddr>) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}
