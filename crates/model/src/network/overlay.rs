//! Container addresses that are unique in the cluster, and the tunnel that carries them between nodes.
//!
//! Each node has a /16 block of `container_cidr`, and each project has an index from 1 to 255 that is the same on all
//! nodes. The subnet of a project on a node is `BLOCK.INDEX.0/24`, so two addresses belong to one project exactly if their
//! third octets are equal. Index 0 is the node itself. A container without such an address is reached through the mesh.

use std::fmt;
use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::collections::SortedMap;
use crate::id::{Label, NodeId};

/// The default `container_cidr`: 32 blocks.
pub const CONTAINER_CIDR: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 224, 0, 0), 11);
pub const DEFAULT_TUNNEL_PORT: u16 = 6885;
/// The number of containers that fit into a project's subnet on one node.
pub const SUBNET_CONTAINERS_MAX: u8 = 238;
/// The prefix length of a node's block.
pub const BLOCK_PREFIX: u8 = 16;
/// The prefix length of a project's subnet on one node.
pub const SUBNET_PREFIX: u8 = 24;

/// The protocol that carries container traffic between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TunnelKind {
    #[default]
    Wireguard,
    Vxlan,
}

/// A node's public WireGuard key; base64 in JSON, as `wg` prints it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WireguardKey(pub [u8; 32]);

/// Another node. Its underlay address is its mesh address in the [`Tables`](crate::route::Tables).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelPeer {
    pub block: Ipv4Net,
    /// Absent until the node has reported one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<WireguardKey>,
}

/// The container addresses and the tunnel of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    pub kind: TunnelKind,
    /// The UDP port of the tunnel on every node.
    pub port: u16,
    /// The VXLAN network identifier of the cluster: 24 bits.
    pub vni: u32,
    /// The range that contains all blocks.
    pub range: Ipv4Net,
    /// This node's block.
    pub block: Ipv4Net,
    /// The third octet of each project's addresses.
    pub projects: SortedMap<Label, u8>,
    /// The other nodes that have a block.
    pub peers: SortedMap<NodeId, TunnelPeer>,
}

impl TunnelKind {
    pub const ALL: [TunnelKind; 2] = [TunnelKind::Wireguard, TunnelKind::Vxlan];

    /// The value in `cluster.toml`.
    pub fn name(self) -> &'static str {
        match self {
            TunnelKind::Wireguard => "wireguard",
            TunnelKind::Vxlan => "vxlan",
        }
    }

    /// Whether the field can be omitted.
    pub fn is_default(&self) -> bool {
        *self == TunnelKind::default()
    }
}

impl fmt::Display for TunnelKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TunnelKind::Wireguard => "WireGuard",
            TunnelKind::Vxlan => "VXLAN",
        })
    }
}

impl TryFrom<String> for WireguardKey {
    type Error = &'static str;
    fn try_from(text: String) -> Result<WireguardKey, &'static str> {
        let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(WireguardKey).ok_or("a WireGuard key must be 32 bytes in base64")
    }
}

impl From<WireguardKey> for String {
    fn from(key: WireguardKey) -> String {
        STANDARD.encode(key.0)
    }
}

impl fmt::Debug for WireguardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from(*self))
    }
}

impl Overlay {
    /// This node's subnet of the project, if the project has an index.
    pub fn subnet(&self, project: &Label) -> Option<Ipv4Net> {
        self.projects.get(project).map(|index| subnet(self.block, *index))
    }

    /// Whether the address is in this node's subnet of the project.
    pub fn is_routed(&self, project: &Label, address: Ipv4Addr) -> bool {
        self.subnet(project).is_some_and(|subnet| subnet.contains(&address))
    }
}

/// The subnet of a block with this project index.
pub fn subnet(block: Ipv4Net, index: u8) -> Ipv4Net {
    let [first, second, ..] = block.network().octets();
    Ipv4Net::new_assert(Ipv4Addr::new(first, second, index, 0), SUBNET_PREFIX)
}

/// The tunnel address of the node that has this block.
pub fn node_address(block: Ipv4Net) -> Ipv4Addr {
    let [first, second, ..] = block.network().octets();
    Ipv4Addr::new(first, second, 0, 1)
}

/// Whether two networks have an address in common.
pub fn overlaps(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other.network()) || other.contains(&one.network())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_routed_only_in_the_subnet_of_its_node_and_project() {
        let shop: Label = "shop".parse().unwrap();
        let blog: Label = "blog".parse().unwrap();
        let overlay = Overlay {
            kind: TunnelKind::default(),
            port: DEFAULT_TUNNEL_PORT,
            vni: 1,
            range: CONTAINER_CIDR,
            block: "10.225.0.0/16".parse().unwrap(),
            projects: [(shop.clone(), 7)].into(),
            peers: SortedMap::new(),
        };

        assert_eq!(node_address(overlay.block), Ipv4Addr::new(10, 225, 0, 1));
        let addresses = [[10, 225, 7, 2], [10, 225, 8, 2], [10, 224, 7, 2]].map(Ipv4Addr::from);
        assert_eq!(addresses.map(|address| overlay.is_routed(&shop, address)), [true, false, false]);
        assert_eq!(overlay.subnet(&blog), None);
    }

    #[test]
    fn a_key_is_32_bytes_in_base64() {
        let key = WireguardKey([7; 32]);
        assert_eq!(serde_json::from_value::<WireguardKey>(serde_json::to_value(key).unwrap()).unwrap(), key);
        assert!(serde_json::from_str::<WireguardKey>("\"AQID\"").is_err());
    }
}
