//! The changes that other programs make to a node's routes, devices and firewall: those that the node has repaired, and
//! those that only the operator may undo.

use std::fmt;
use std::net::Ipv6Addr;

use ipnet::Ipv6Net;
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// A random unique local prefix (RFC 4193). All nodes use the same one, because it never leaves a node.
pub const CONTAINER_IPV6_PREFIX: Ipv6Net =
    Ipv6Net::new_assert(Ipv6Addr::new(0xfd4f, 0x9c2a, 0x71e3, 0, 0, 0, 0, 0), 96);

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostNetwork {
    /// The repairs of the last five minutes, at most one a minute for each subject.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repairs: Vec<Repair>,
    /// The firewalls that filter incoming packets. They may or may not allow those of Orca.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub input_firewalls: Vec<Firewall>,
    /// The firewalls that drop forwarded packets by default, if all recent outbound IPv4 connections were dropped.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outbound_blocked_by: Vec<Firewall>,
    /// The same for IPv6.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ipv6_blocked_by: Vec<Firewall>,
    /// The node has project networks, and `net.ipv4.ip_forward` is 0.
    pub is_forwarding_disabled: bool,
    /// Why the node cannot replace the missing rules of Docker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules_error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    pub subject: RepairSubject,
    /// By the node's wall clock.
    pub at: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RepairSubject {
    FirewallRules,
    ServiceRoute,
    Tunnel,
    PortPrograms,
    /// A subject of a newer release.
    #[serde(other)]
    Other,
}

/// The program with which the operator changes a set of rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firewall {
    Ufw,
    Firewalld,
    Iptables,
    Nftables { family: String, table: String, chain: String },
}

impl fmt::Display for RepairSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RepairSubject::FirewallRules => "its firewall rules",
            RepairSubject::ServiceRoute => "the route of the service addresses",
            RepairSubject::Tunnel => "the tunnel between nodes",
            RepairSubject::PortPrograms => "the eBPF programs of exposed ports",
            RepairSubject::Other => "its network settings",
        })
    }
}
